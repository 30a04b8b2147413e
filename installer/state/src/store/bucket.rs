//! A state backend in an object store: S3 and compatible stores, Google Cloud Storage, or Azure Blob Storage.
//!
//! Credentials come from the cloud's provider or from the environment, and never from a blueprint.
//!
//! Errors from the library may contain signed URLs and server responses, so they are never printed. Each is
//! mapped to a fixed description.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use castrum_config::blueprint::{ObjectStoreKind, StateBackendConfig};
use castrum_provider::Failure;
use futures_util::TryStreamExt as _;
use object_store::aws::{AmazonS3Builder, S3ConditionalPut};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{HttpError, HttpErrorKind};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path;
use object_store::{
    BackoffConfig, Certificate, ClientOptions, Error, ObjectStore, ObjectStoreExt as _, PutMode, PutOptions,
    RetryConfig,
};

use super::backend::{BackendError, ObjectVersion, StateBackend, StoredObject, WriteCondition};
use super::credentials;
use crate::text::chain;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(10);

/// A state backend that keeps its objects under one prefix of an object store bucket.
pub struct Bucket {
    name: String,
    prefix: Path,
    store: Arc<dyn ObjectStore>,
}

impl Bucket {
    /// Configures the blueprint's bucket with credentials from the environment. Sends no request.
    pub fn open(state: &StateBackendConfig) -> Result<Self, BackendError> {
        // Fail fast, because lease renewal has a deadline and does its own retries.
        Self::with_limits(state, REQUEST_TIMEOUT, 2)
    }

    /// A client for the whole bucket, with time limits for objects of many megabytes.
    pub fn client_for_backups(state: &StateBackendConfig) -> Result<Arc<dyn ObjectStore>, BackendError> {
        Ok(Self::with_limits(state, TRANSFER_TIMEOUT, 10)?.store)
    }

    fn with_limits(
        state: &StateBackendConfig,
        timeout: Duration,
        max_retries: usize,
    ) -> Result<Self, BackendError> {
        castrum_tls::install_provider();
        let name = state.to_string();
        let refused = |cause| BackendError::Refused { backend: name.clone(), cause };
        let authorities = extra_authorities(state.store)
            .map_err(|error| refused(format!("cannot use the file in `AWS_CA_BUNDLE`: {error}")))?;
        let store = build(state, authorities, timeout, max_retries).map_err(|error| {
            refused(format!("the environment does not configure it correctly ({})", describe_error(&error)))
        })?;
        Ok(Self::from_store(store, name, &state.prefix))
    }

    /// Uses `prefix` in `store`. `name` identifies the backend in messages.
    pub fn from_store(store: Arc<dyn ObjectStore>, name: String, prefix: &str) -> Self {
        Self { name, prefix: Path::from(prefix), store }
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').fold(self.prefix.clone(), Path::join)
    }

    /// The result of a request for the object `name`, or `None` if the object does not exist.
    fn if_present<T>(&self, name: &str, result: Result<T, Error>) -> Result<Option<T>, BackendError> {
        match result {
            Err(error) if is_absent(&error) => Ok(None),
            result => result.map(Some).map_err(|error| self.failed(name, &error)),
        }
    }

    fn failed(&self, name: &str, error: &Error) -> BackendError {
        let backend = self.name.clone();
        let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
        if let Some(Failure { class, message, hint, .. }) = causes.find_map(|cause| cause.downcast_ref()) {
            let cause = hint.as_ref().map_or_else(|| message.clone(), |hint| format!("{message} ({hint})"));
            return if class.is_retryable() {
                BackendError::Unreachable { backend, cause }
            } else {
                BackendError::Refused { backend, cause }
            };
        }
        if chain(error).contains("ExpiredToken") {
            let cause = "the session has expired; log in again".to_owned();
            return BackendError::Refused { backend, cause };
        }

        match error {
            Error::AlreadyExists { .. } | Error::Precondition { .. } | Error::NotModified { .. } => {
                BackendError::Conflict { name: name.to_owned() }
            }
            Error::PermissionDenied { .. } | Error::Unauthenticated { .. } | Error::NotFound { .. } => {
                BackendError::Refused { backend, cause: describe_error(error).to_owned() }
            }
            _ => BackendError::Unreachable { backend, cause: describe_error(error).to_owned() },
        }
    }
}

#[async_trait]
impl StateBackend for Bucket {
    fn name(&self) -> String {
        self.name.clone()
    }

    async fn read(&self, name: &str) -> Result<Option<StoredObject>, BackendError> {
        let Some(got) = self.if_present(name, self.store.get(&self.path(name)).await)? else {
            return Ok(None);
        };
        let version = ObjectVersion { e_tag: got.meta.e_tag.clone(), version: got.meta.version.clone() };
        let bytes = got.bytes().await.map_err(|error| self.failed(name, &error))?;
        Ok(Some(StoredObject { bytes, version }))
    }

    async fn write(
        &self,
        name: &str,
        bytes: Bytes,
        when: WriteCondition,
    ) -> Result<ObjectVersion, BackendError> {
        let mode = match when {
            WriteCondition::Absent => PutMode::Create,
            WriteCondition::Matches(version) => PutMode::Update(version),
        };
        let put = self.store.put_opts(&self.path(name), bytes.into(), PutOptions::from(mode)).await;
        put.map(ObjectVersion::from).map_err(|error| self.failed(name, &error))
    }

    async fn list(&self, prefix: &str) -> Result<Vec<String>, BackendError> {
        let listed = self.store.list(Some(&self.path(prefix))).try_collect().await;
        let all: Vec<_> = listed.map_err(|error| self.failed(prefix, &error))?;

        let relative_name = |path: &Path| -> Option<String> {
            let parts: Vec<_> =
                path.prefix_match(&self.prefix)?.map(|part| part.as_ref().to_owned()).collect();
            Some(parts.join("/"))
        };
        let mut names: Vec<_> = all.iter().filter_map(|meta| relative_name(&meta.location)).collect();
        names.sort();
        Ok(names)
    }

    async fn remove(&self, name: &str) -> Result<(), BackendError> {
        self.if_present(name, self.store.delete(&self.path(name)).await).map(drop)
    }
}

/// The CAs to trust besides the system's, or those in `SSL_CERT_FILE`.
fn extra_authorities(store: ObjectStoreKind) -> std::io::Result<Vec<Certificate>> {
    match std::env::var_os("AWS_CA_BUNDLE") {
        Some(path) if store == ObjectStoreKind::S3 && !path.is_empty() => {
            Ok(Certificate::from_pem_bundle(&std::fs::read(path)?)?)
        }
        _ => Ok(Vec::new()),
    }
}

fn build(
    state: &StateBackendConfig,
    authorities: Vec<Certificate>,
    timeout: Duration,
    max_retries: usize,
) -> Result<Arc<dyn ObjectStore>, Error> {
    let is_http = state.endpoint.as_deref().is_some_and(|endpoint| endpoint.starts_with("http://"));
    let client = authorities
        .into_iter()
        .fold(ClientOptions::new(), ClientOptions::with_root_certificate)
        .with_allow_http(is_http)
        .with_connect_timeout(REQUEST_TIMEOUT)
        .with_timeout(timeout);

    let backoff = BackoffConfig {
        init_backoff: Duration::from_millis(100),
        max_backoff: Duration::from_secs(1),
        base: 2.,
    };
    let retry = RetryConfig { backoff, max_retries, retry_timeout: timeout };

    Ok(match state.store {
        ObjectStoreKind::S3 => {
            let mut s3 = AmazonS3Builder::from_env().with_bucket_name(&state.bucket);
            if let Some(credentials) = credentials::aws() {
                s3 = s3.with_credentials(credentials);
            }
            if let Some(endpoint) = &state.endpoint {
                s3 = s3.with_endpoint(endpoint);
            }
            if let Some(region) = &state.region {
                s3 = s3.with_region(region);
            }
            // Not every compatible store can delete in bulk.
            let s3 = s3.with_conditional_put(S3ConditionalPut::ETagMatch).with_disable_bulk_delete(true);
            Arc::new(s3.with_client_options(client).with_retry(retry).build()?)
        }
        ObjectStoreKind::Gcs => {
            let mut gcs = GoogleCloudStorageBuilder::from_env().with_bucket_name(&state.bucket);
            if let Some(credentials) = credentials::gcp() {
                gcs = gcs.with_credentials(credentials);
            }
            if let Some(endpoint) = &state.endpoint {
                gcs = gcs.with_config(GoogleConfigKey::BaseUrl, endpoint);
            }
            // Bulk deletion uses the JSON API, and every other request the XML API.
            let gcs = gcs.with_disable_bulk_delete(true);
            Arc::new(gcs.with_client_options(client).with_retry(retry).build()?)
        }
        ObjectStoreKind::Azure => {
            let mut azure = MicrosoftAzureBuilder::from_env().with_container_name(&state.bucket);
            if let Some(credentials) = credentials::azure() {
                azure = azure.with_credentials(credentials);
            }
            if let Some(endpoint) = &state.endpoint {
                azure = azure.with_endpoint(endpoint.clone());
            }
            Arc::new(azure.with_client_options(client).with_retry(retry).build()?)
        }
    })
}

/// Whether the error means a missing object rather than a missing bucket.
fn is_absent(error: &Error) -> bool {
    let message = chain(error);
    let bucket = ["NoSuchBucket", "ContainerNotFound", "bucket does not exist"];
    matches!(error, Error::NotFound { .. }) && !bucket.iter().any(|text| message.contains(text))
}

/// Maps an error to a fixed description that is safe to print.
fn describe_error(error: &Error) -> &'static str {
    match error {
        Error::NotFound { .. } => return "the bucket does not exist",
        Error::PermissionDenied { .. } => return "permission denied",
        Error::Unauthenticated { .. } => return "the credentials were rejected",
        Error::NotImplemented { .. } | Error::NotSupported { .. } => {
            return "the store does not support conditional writes";
        }
        _ => {}
    }

    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    if let Some(http) = causes.find_map(|cause| cause.downcast_ref::<HttpError>()) {
        return match http.kind() {
            _ if chain(error).contains("UnknownIssuer") => {
                "its certificate is not trusted; name the CA in `SSL_CERT_FILE`"
            }
            HttpErrorKind::Connect => "connection failed",
            HttpErrorKind::Timeout => "the request timed out",
            HttpErrorKind::Request | HttpErrorKind::Interrupted => "the connection was lost",
            _ => "unexpected response",
        };
    }

    // This text may contain secrets, so it is only matched and never printed.
    let text = chain(error);
    let known = [
        ("status code: 5", "server error"),
        ("status code: 429", "too many requests"),
        ("status code: 403", "permission denied"),
        ("status code: 401", "the credentials were rejected"),
        ("status code: 400", "bad request; check that `state.url` names the right kind of store"),
        ("redirect", "the bucket is in another region"),
        ("169.254.169.254", "no credentials were found in the environment"),
        ("Missing", "a required setting is missing from the environment"),
    ];
    known.iter().find(|(part, _)| text.contains(part)).map_or("unexpected response", |(_, cause)| cause)
}
