//! Gets a bucket's credentials from the provider of its cloud. See docs/design/state.md.

use std::env;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use castrum_backup::bucket::Credentials;
use castrum_config::blueprint::ObjectStoreKind;
use castrum_provider::{Executable, StorageCredentials, search_dirs};
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AwsCredential, AwsCredentialProvider, S3ConditionalPut};
use object_store::azure::{AzureCredential, AzureCredentialProvider, MicrosoftAzureBuilder};
use object_store::gcp::{GcpCredential, GcpCredentialProvider, GoogleCloudStorageBuilder};
use tokio::sync::Mutex;

/// The lifetime of credentials that state none. The clouds' caches hand out no token with less time left.
const ASSUMED_LIFETIME: Duration = Duration::from_mins(3);

/// The credentials of the cloud's provider, or else those in the environment.
pub(super) fn for_store(store: ObjectStoreKind) -> Credentials {
    match store {
        ObjectStoreKind::S3 => {
            let mut s3 = AmazonS3Builder::from_env().with_conditional_put(S3ConditionalPut::ETagMatch);
            if let Some(credentials) = aws() {
                s3 = s3.with_credentials(credentials);
            }
            Credentials::S3(Box::new(s3))
        }
        ObjectStoreKind::Gcs => {
            let mut gcs = GoogleCloudStorageBuilder::from_env();
            if let Some(credentials) = gcp() {
                gcs = gcs.with_credentials(credentials);
            }
            Credentials::Gcs(Box::new(gcs))
        }
        ObjectStoreKind::Azure => {
            let mut blobs = MicrosoftAzureBuilder::from_env();
            if let Some(credentials) = azure() {
                blobs = blobs.with_credentials(credentials);
            }
            Credentials::Azure(Box::new(blobs))
        }
    }
}

fn aws() -> Option<AwsCredentialProvider> {
    from_provider("aws", &["AWS_ACCESS_KEY_ID", "AWS_SKIP_SIGNATURE"], |found| {
        let (key_id, secret_key) = found.access_key.unwrap_or_default();
        AwsCredential { key_id, secret_key, token: found.token }
    })
}

fn gcp() -> Option<GcpCredentialProvider> {
    from_provider("gcp", &["GOOGLE_SERVICE_ACCOUNT"], |found| GcpCredential {
        bearer: found.token.unwrap_or_default(),
    })
}

fn azure() -> Option<AzureCredentialProvider> {
    let overrides = [
        "AZURE_STORAGE_ACCESS_KEY",
        "AZURE_STORAGE_ACCOUNT_KEY",
        "AZURE_STORAGE_CLIENT_",
        "AZURE_STORAGE_MASTER_KEY",
        "AZURE_STORAGE_SAS_",
        "AZURE_STORAGE_TOKEN",
    ];
    from_provider("azure", &overrides, |found| AzureCredential::BearerToken(found.token.unwrap_or_default()))
}

/// Returns `None` if the provider is not installed, or if the name of an environment variable begins with one of
/// `overrides`. `object_store` then reads the environment itself.
fn from_provider<T: Send + Sync + 'static>(
    name: &str,
    overrides: &[&str],
    convert: fn(StorageCredentials) -> T,
) -> Option<Arc<dyn CredentialProvider<Credential = T>>> {
    for (variable, value) in env::vars_os() {
        if !value.is_empty() && overrides.iter().any(|start| variable.to_string_lossy().starts_with(start)) {
            return None;
        }
    }
    let provider = Executable::find(name, &search_dirs())?;
    Some(Arc::new(ProviderCredentials { provider, convert, cached: Mutex::default() }))
}

#[derive(derive_more::Debug)]
struct ProviderCredentials<T> {
    provider: Executable,
    #[debug(skip)]
    convert: fn(StorageCredentials) -> T,
    /// The latest credentials, and when to renew them. Unlike an `Instant`, the time includes a laptop's sleep.
    #[debug(skip)]
    cached: Mutex<Option<(Arc<T>, SystemTime)>>,
}

#[async_trait]
impl<T: Send + Sync> CredentialProvider for ProviderCredentials<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let mut cached = self.cached.lock().await;
        let now = SystemTime::now();
        if let Some((credential, renew_at)) = &*cached
            && now < *renew_at
        {
            return Ok(Arc::clone(credential));
        }

        let found = StorageCredentials::fetch(&self.provider).await.map_err(|failure| {
            object_store::Error::Generic { store: "credentials", source: Box::new(failure) }
        })?;
        let renew_at = now + found.lifetime.unwrap_or(ASSUMED_LIFETIME) / 2;
        let credential = Arc::new((self.convert)(found));
        *cached = Some((Arc::clone(&credential), renew_at));
        Ok(credential)
    }
}
