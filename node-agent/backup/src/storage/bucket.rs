//! A storage in S3 or a compatible store, Google Cloud Storage, or Azure Blob Storage.
//!
//! Errors from the library may contain signed URLs and server responses, so each is mapped to a fixed description.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use castrum_model::backup::BackupSettings;
use futures_util::StreamExt as _;
use object_store::client::{HttpError, HttpErrorKind};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientOptions, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt as _, RetryConfig,
};

use super::resolver::Getent;
use super::{ByteStream, MAX_OBJECT_BYTES, Storage, check_key, credential, is_key};
use crate::{Error, Result};

/// How long the bucket may stay silent before a request is repeated.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for a large upload, during which a bucket is always silent.
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(3);
const LARGE_UPLOAD_BYTES: usize = 1 << 20;
/// S3 wants at least 5 MiB, and some compatible stores want all parts but the last to be equal.
const PART_BYTES: usize = 8 << 20;

/// Configures the bucket of the blueprint's `backup` section. Sends no request.
pub fn bucket(settings: &BackupSettings, credential: &str) -> Result<Arc<dyn Storage>> {
    Ok(Arc::new(Bucket {
        client: client(settings, credential.trim(), RESPONSE_TIMEOUT)?,
        upload_client: client(settings, credential.trim(), UPLOAD_TIMEOUT)?,
        prefix: Path::from(split_url(&settings.to).2),
        location: settings.to.clone(),
    }))
}

/// Uses `prefix` in `store`, whose timeouts must suit objects of many megabytes.
pub fn from_object_store(store: Arc<dyn ObjectStore>, prefix: &str, location: String) -> Arc<dyn Storage> {
    Arc::new(Bucket {
        client: Arc::clone(&store),
        upload_client: store,
        prefix: Path::from(prefix),
        location,
    })
}

/// Splits `SCHEME://BUCKET/PREFIX`.
fn split_url(url: &str) -> (&str, &str, &str) {
    let (scheme, path) = url.split_once("://").unwrap_or_default();
    let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
    (scheme, name, prefix)
}

fn client(settings: &BackupSettings, secret: &str, timeout: Duration) -> Result<Arc<dyn ObjectStore>> {
    castrum_tls::install_provider();
    let endpoint = settings.endpoint.as_deref().map(|endpoint| endpoint.trim_end_matches('/'));
    let is_http = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
    let mut options = ClientOptions::new()
        .with_allow_http(is_http)
        .with_no_system_certificates(is_http)
        .with_connect_timeout(RESPONSE_TIMEOUT)
        .with_read_timeout(timeout)
        .with_timeout(Duration::from_mins(10));
    if cfg!(target_os = "linux") {
        options = options.with_dns_resolver(Arc::new(Getent));
    }

    // A stalled request is sent up to three times.
    let backoff = BackoffConfig {
        init_backoff: Duration::from_millis(250),
        max_backoff: Duration::from_secs(4),
        base: 3.,
    };
    let retry = RetryConfig { backoff, max_retries: 8, retry_timeout: timeout * 3 };

    let invalid = |expected| Error::Credential { location: settings.to.clone(), expected };
    let unusable = |error: object_store::Error, expected| match error {
        object_store::Error::Generic { store: "HTTP client", .. } => Error::storage(
            &settings.to,
            "failed to load the system's CAs; install the package `ca-certificates`",
        ),
        _ => invalid(expected),
    };

    match split_url(&settings.to) {
        ("s3", name, _) => {
            let mut s3 = credential::s3(secret).ok_or_else(|| invalid(credential::S3_FORMAT))?;
            if let Some(endpoint) = endpoint {
                s3 = s3.with_endpoint(endpoint);
            }
            if let Some(region) = &settings.region {
                s3 = s3.with_region(region);
            }
            // Not every compatible store can delete in bulk.
            let s3 = s3.with_bucket_name(name).with_disable_bulk_delete(true);
            let built = s3.with_client_options(options).with_retry(retry).build();
            Ok(Arc::new(built.map_err(|error| unusable(error, credential::S3_FORMAT))?))
        }
        ("gs", name, _) => {
            let mut gcs = GoogleCloudStorageBuilder::new().with_service_account_key(secret);
            if let Some(endpoint) = endpoint {
                gcs = gcs.with_base_url(endpoint);
            }
            // Bulk deletion uses the JSON API, and every other request the XML API.
            let gcs = gcs.with_bucket_name(name).with_disable_bulk_delete(true);
            let built = gcs.with_client_options(options).with_retry(retry).build();
            Ok(Arc::new(built.map_err(|error| unusable(error, credential::GCS_FORMAT))?))
        }
        ("az", name, _) => {
            let mut azure = credential::azure(secret).ok_or_else(|| invalid(credential::AZURE_FORMAT))?;
            if let Some(endpoint) = endpoint {
                azure = azure.with_endpoint(endpoint.to_owned());
            }
            let built =
                azure.with_container_name(name).with_client_options(options).with_retry(retry).build();
            Ok(Arc::new(built.map_err(|error| unusable(error, credential::AZURE_FORMAT))?))
        }
        _ => Err(Error::storage(&settings.to, "the URL must begin with `s3://`, `gs://` or `az://`")),
    }
}

struct Bucket {
    client: Arc<dyn ObjectStore>,
    upload_client: Arc<dyn ObjectStore>,
    prefix: Path,
    location: String,
}

impl Bucket {
    fn path(&self, key: &str) -> Result<Path> {
        check_key(key)?;
        Ok(key.split('/').fold(self.prefix.clone(), Path::join))
    }

    fn checked<T>(&self, result: object_store::Result<T>) -> Result<T> {
        result.map_err(|error| Error::storage(&self.location, describe(&error)))
    }

    fn if_present<T>(&self, result: object_store::Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if is_absent(&error) => Ok(None),
            result => self.checked(result).map(Some),
        }
    }

    async fn send_parts(
        &self,
        upload: &mut dyn MultipartUpload,
        mut part: Bytes,
        mut rest: Parts<'_>,
    ) -> Result<()> {
        while !part.is_empty() {
            self.checked(upload.put_part(part.into()).await)?;
            part = rest.read().await?;
        }
        self.checked(upload.complete().await).map(drop)
    }
}

#[async_trait]
impl Storage for Bucket {
    fn location(&self) -> &str {
        &self.location
    }

    async fn directories(&self) -> Result<Vec<String>> {
        let listed = self.checked(self.client.list_with_delimiter(Some(&self.prefix)).await)?;
        Ok(listed.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    async fn list(&self, directory: &str) -> Result<BTreeMap<String, u64>> {
        let path = self.path(directory)?;
        let prefix = format!("{path}/");
        let mut objects = self.client.list(Some(&path));

        let mut sizes = BTreeMap::new();
        while let Some(object) = objects.next().await {
            let object = self.checked(object)?;
            let location: &str = object.location.as_ref();
            if let Some(key) = location.strip_prefix(&prefix)
                && is_key(key)
            {
                sizes.insert(key.to_owned(), object.size);
            }
        }
        Ok(sizes)
    }

    async fn size(&self, key: &str) -> Result<Option<u64>> {
        let path = self.path(key)?;
        Ok(self.if_present(self.client.head(&path).await)?.map(|object| object.size))
    }

    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let path = self.path(key)?;
        let response = self.client.get_opts(&path, GetOptions::default().with_range(range.clone())).await;

        // A bucket refuses a range that begins after the end. The object is then truncated, but the bucket works.
        let is_refused =
            response.as_ref().is_err_and(|error| !is_absent(error) && transport_error(error).is_none());
        if is_refused
            && let Some(range) = range
            && self.size(key).await?.is_some_and(|size| size <= range.start)
        {
            return Ok(Some(Bytes::new()));
        }

        let Some(object) = self.if_present(response)? else { return Ok(None) };
        if object.range.end.saturating_sub(object.range.start) > MAX_OBJECT_BYTES as u64 {
            return Err(Error::storage(&self.location, format!("`{key}` is too large")));
        }
        self.checked(object.bytes().await).map(Some)
    }

    async fn write(&self, key: &str, bytes: Bytes) -> Result<()> {
        let path = self.path(key)?;
        let client = if bytes.len() < LARGE_UPLOAD_BYTES { &self.client } else { &self.upload_client };
        self.checked(client.put(&path, bytes.into()).await).map(drop)
    }

    async fn upload(&self, key: &str, chunks: ByteStream<'_>) -> Result<()> {
        let mut parts = Parts { chunks: chunks.fuse().boxed(), buffer: BytesMut::new() };
        let first = parts.read().await?;
        if first.len() < PART_BYTES {
            return self.write(key, first).await;
        }

        let path = self.path(key)?;
        let mut upload = self.checked(self.upload_client.put_multipart(&path).await)?;
        let sent = self.send_parts(&mut *upload, first, parts).await;
        if sent.is_err() {
            let _ = tokio::time::timeout(RESPONSE_TIMEOUT, upload.abort()).await;
        }
        sent
    }

    async fn remove(&self, key: &str) -> Result<()> {
        let path = self.path(key)?;
        let mut deleted = self.client.delete(&path).await;
        // The library does not repeat a deletion that has stalled, or that Azure has failed inside its batch response.
        if deleted.as_ref().is_err_and(|error| !is_absent(error)) {
            deleted = self.client.delete(&path).await;
        }
        self.if_present(deleted).map(drop)
    }
}

/// Cuts a stream into the parts of an upload.
struct Parts<'a> {
    chunks: ByteStream<'a>,
    buffer: BytesMut,
}

impl Parts<'_> {
    /// Returns an empty part at the end.
    async fn read(&mut self) -> Result<Bytes> {
        while self.buffer.len() < PART_BYTES
            && let Some(chunk) = self.chunks.next().await
        {
            self.buffer.extend_from_slice(&chunk?);
        }
        Ok(self.buffer.split_to(self.buffer.len().min(PART_BYTES)).freeze())
    }
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    let first: &(dyn std::error::Error + 'static) = error;
    std::iter::successors(Some(first), |&cause| cause.source())
}

fn mentions(error: &object_store::Error, text: &str) -> bool {
    causes(error).any(|cause| cause.to_string().contains(text))
}

fn transport_error(error: &object_store::Error) -> Option<HttpErrorKind> {
    causes(error).find_map(|cause| cause.downcast_ref::<HttpError>()).map(HttpError::kind)
}

fn lacks_bucket(error: &object_store::Error) -> bool {
    ["NoSuchBucket", "ContainerNotFound", "bucket does not exist"].iter().any(|text| mentions(error, text))
}

fn is_absent(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. }) && !lacks_bucket(error)
}

fn describe(error: &object_store::Error) -> &'static str {
    let known = [
        ("dns error", "`getent ahosts` cannot resolve its host name, or that of the proxy"),
        (
            "UnknownIssuer",
            "its certificate is not trusted; add its CA to the system's trust store and to `host.caCertificates`",
        ),
        ("invalid peer certificate", "its certificate is not valid"),
        ("ExpiredToken", "the credential has expired"),
        ("RequestTimeTooSkewed", "this machine's clock is wrong"),
        ("InvalidAccessKeyId", "the credential was rejected"),
        ("SignatureDoesNotMatch", "the credential was rejected"),
        ("failed to authenticate", "the credential was rejected"),
        ("cap exceeded", "its quota is exhausted"),
        ("QuotaExceeded", "its quota is exhausted"),
        ("InvalidObjectState", "a lifecycle rule has archived the object"),
        ("BlobArchived", "a lifecycle rule has archived the object"),
        ("NoSuchUpload", "it no longer knows the multipart upload"),
        ("AuthorizationHeaderMalformed", "the bucket is in another region"),
        ("Received redirect", "the bucket is in another region"),
        // The library writes `status code: 403`, or `(code: 403)` for a deletion in Azure.
        ("code: 400", "bad request"),
        ("code: 401", "the credential was rejected"),
        ("code: 403", "permission denied"),
        ("code: 404", "the bucket does not exist"),
        ("code: 429", "too many requests"),
        ("code: 507", "it is full"),
        ("code: 5", "server error"),
    ];
    if let Some((_, description)) = known.into_iter().find(|(text, _)| mentions(error, text)) {
        return description;
    }

    match transport_error(error) {
        Some(HttpErrorKind::Connect) => "connection failed",
        Some(HttpErrorKind::Timeout) => "the request timed out",
        Some(HttpErrorKind::Request | HttpErrorKind::Interrupted) => "the connection was lost",
        _ => "unexpected response",
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::testing::settings;

    /// Reads from a server that leaves `stalls` requests unanswered, and answers the next with 404 and `body`.
    async fn read_after(stalls: usize, body: &'static str) -> Result<Option<Bytes>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
        tokio::spawn(async move {
            let mut stalled = Vec::new();
            while stalled.len() < stalls {
                stalled.push(listener.accept().await.unwrap());
            }
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let response = format!("HTTP/1.1 404 Not Found\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            lines.get_mut().write_all(response.as_bytes()).await.unwrap();
        });

        let client = client(&BackupSettings { endpoint, ..settings() }, "id:secret", Duration::from_secs(1))?;
        from_object_store(client, "", "s3://backups".to_owned()).read("a/b", None).await
    }

    #[tokio::test]
    async fn object_is_absent_only_if_the_bucket_says_so() {
        let (late, stalled, no_bucket) =
            tokio::join!(read_after(1, "NoSuchKey"), read_after(99, ""), read_after(0, "NoSuchBucket"));

        assert_eq!(late.unwrap(), None);
        assert!(stalled.unwrap_err().to_string().ends_with("the request timed out"));
        assert!(no_bucket.unwrap_err().to_string().ends_with("the bucket does not exist"));
    }
}
