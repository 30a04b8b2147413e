//! The client for S3 and compatible stores, Google Cloud Storage and Azure Blob Storage. Backups and the shared state both
//! use it; they differ only in their credentials and time limits.

mod error;
mod response;
mod s3;

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig};

pub(crate) use error::is_transport_error;
pub use error::{BucketError, BucketErrorKind};

/// The library's builder for one kind of store, with only the credentials set.
#[derive(Clone)]
pub enum Credentials {
    S3(Box<AmazonS3Builder>),
    Gcs(Box<GoogleCloudStorageBuilder>),
    Azure(Box<MicrosoftAzureBuilder>),
}

/// Where a bucket is, as a blueprint states it.
#[derive(Debug, Clone)]
pub struct Location {
    /// `SCHEME://BUCKET/PREFIX`.
    pub url: String,
    pub endpoint: Option<String>,
    /// The region to sign for until an S3 store names another.
    pub region: Option<String>,
}

impl Location {
    pub fn prefix(&self) -> Path {
        Path::from(self.name_and_prefix().1)
    }

    pub(crate) fn is_http(&self) -> bool {
        self.endpoint.as_deref().is_some_and(|endpoint| endpoint.starts_with("http://"))
    }

    fn name_and_prefix(&self) -> (&str, &str) {
        let (_, path) = self.url.split_once("://").unwrap_or_default();
        path.split_once('/').unwrap_or((path, ""))
    }
}

/// How long a client waits, and how often it repeats a request.
#[derive(Debug, Clone)]
pub struct Limits {
    pub connect: Duration,
    /// How long the store may stay silent.
    pub silence: Duration,
    /// How long one attempt may take, with its body.
    pub attempt: Duration,
    pub retries: usize,
    pub max_backoff: Duration,
    /// No attempt starts later than this after the first.
    pub retry_for: Duration,
}

/// Builds the clients of one bucket.
pub struct BucketBuilder {
    location: Location,
    credentials: Credentials,
    tls: ClientOptions,
    region: s3::LearnedRegion,
}

impl BucketBuilder {
    /// `tls` selects the trusted CAs.
    pub fn new(location: Location, credentials: Credentials, tls: ClientOptions) -> Self {
        Self { location, credentials, tls, region: s3::LearnedRegion::default() }
    }

    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Builds a client for the whole bucket. Sends no request.
    pub fn build(&self, limits: &Limits) -> object_store::Result<Arc<dyn ObjectStore>> {
        castrum_common::tls::install_provider();
        let (name, _) = self.location.name_and_prefix();
        let endpoint = self.location.endpoint.as_deref().map(|endpoint| endpoint.trim_end_matches('/'));

        let options = (self.tls.clone())
            .with_allow_http(self.location.is_http())
            .with_connect_timeout(limits.connect)
            .with_read_timeout(limits.silence)
            .with_timeout(limits.attempt);
        let backoff = BackoffConfig {
            init_backoff: Duration::from_millis(250),
            max_backoff: limits.max_backoff,
            base: 3.,
        };
        let retry = RetryConfig { backoff, max_retries: limits.retries, retry_timeout: limits.retry_for };

        Ok(match self.credentials.clone() {
            Credentials::S3(builder) => {
                // Not every compatible store can delete in bulk.
                let mut s3 = builder.with_bucket_name(name).with_disable_bulk_delete(true);
                if let Some(endpoint) = endpoint {
                    s3 = s3.with_endpoint(endpoint);
                }
                if let Some(region) = &self.location.region {
                    s3 = s3.with_region(region);
                }
                Arc::new(s3::build(s3.with_client_options(options).with_retry(retry), &self.region)?)
            }
            Credentials::Gcs(builder) => {
                // Bulk deletion uses the JSON API, and every other request the XML API.
                let mut gcs = builder.with_bucket_name(name).with_disable_bulk_delete(true);
                if let Some(endpoint) = endpoint {
                    gcs = gcs.with_base_url(endpoint);
                }
                Arc::new(gcs.with_client_options(options).with_retry(retry).build()?)
            }
            Credentials::Azure(builder) => {
                let mut azure = builder.with_container_name(name);
                if let Some(endpoint) = endpoint {
                    azure = azure.with_endpoint(endpoint.to_owned());
                }
                Arc::new(azure.with_client_options(options).with_retry(retry).build()?)
            }
        })
    }
}
