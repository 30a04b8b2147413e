//! A storage in S3 or a compatible store, Google Cloud Storage, or Azure Blob Storage.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use castrum_model::backup::BackupSettings;
use futures_util::{StreamExt as _, stream};
use object_store::path::Path;
use object_store::{ClientOptions, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt as _};

use super::{ByteStream, MAX_OBJECT_BYTES, Storage, check_key, credential, is_key};
use crate::bucket::{
    BucketBuilder, BucketError, BucketErrorKind, Credentials, Limits, Location, is_transport_error,
};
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
    let secret = credential.trim();
    let (credentials, expected) = match settings.to.split_once("://") {
        Some(("s3", _)) => (credential::s3(secret).map(Box::new).map(Credentials::S3), credential::S3_FORMAT),
        Some(("gs", _)) => {
            (Some(Credentials::Gcs(Box::new(credential::gcs(secret)))), credential::GCS_FORMAT)
        }
        Some(("az", _)) => {
            (credential::azure(secret).map(Box::new).map(Credentials::Azure), credential::AZURE_FORMAT)
        }
        _ => return Err(Error::storage(&settings.to, "the URL must begin with `s3://`, `gs://` or `az://`")),
    };
    let invalid = || Error::Credential { location: settings.to.clone(), expected };

    let location = Location {
        url: settings.to.clone(),
        endpoint: settings.endpoint.clone(),
        region: settings.region.clone(),
    };
    let tls = ClientOptions::new().with_no_system_certificates(location.is_http());
    let builder = BucketBuilder::new(location, credentials.ok_or_else(invalid)?, tls);

    in_bucket(&builder).map_err(|error| match error {
        object_store::Error::Generic { store: "HTTP client", .. } => Error::storage(
            &settings.to,
            "failed to load the system's CAs; install the package `ca-certificates`",
        ),
        _ => invalid(),
    })
}

/// Uses the prefix in the builder's URL. Sends no request.
pub fn in_bucket(builder: &BucketBuilder) -> object_store::Result<Arc<dyn Storage>> {
    Ok(Arc::new(Bucket {
        client: builder.build(&limits(RESPONSE_TIMEOUT))?,
        upload_client: builder.build(&limits(UPLOAD_TIMEOUT))?,
        prefix: builder.location().prefix(),
        location: builder.location().url.clone(),
    }))
}

#[cfg(test)]
pub(crate) fn from_object_store(
    store: Arc<dyn ObjectStore>,
    prefix: &str,
    location: String,
) -> Arc<dyn Storage> {
    Arc::new(Bucket {
        client: Arc::clone(&store),
        upload_client: store,
        prefix: Path::from(prefix),
        location,
    })
}

fn limits(silence: Duration) -> Limits {
    Limits {
        connect: RESPONSE_TIMEOUT,
        silence,
        attempt: Duration::from_mins(10),
        retries: 8,
        max_backoff: Duration::from_secs(4),
        // A stalled request is sent up to three times.
        retry_for: silence * 3,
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
        result.map_err(|error| {
            let BucketError { cause, fix, .. } = BucketError::from(&error);
            Error::Storage { location: self.location.clone(), cause, fix }
        })
    }

    fn if_present<T>(&self, result: object_store::Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if is_absent(&error) => Ok(None),
            result => self.checked(result).map(Some),
        }
    }

    async fn multipart_upload(&self, key: &str, first: Bytes, rest: Parts<'_>) -> Result<()> {
        let path = self.path(key)?;
        let mut upload = self.checked(self.upload_client.put_multipart(&path).await)?;
        let sent = self.send_parts(&mut *upload, first, rest).await;
        if sent.is_err() {
            let _ = tokio::time::timeout(RESPONSE_TIMEOUT, upload.abort()).await;
        }
        sent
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
            response.as_ref().is_err_and(|error| !is_absent(error) && !is_transport_error(error));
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

        self.multipart_upload(key, first, parts).await
    }

    async fn write_multipart(&self, key: &str, bytes: Bytes) -> Result<()> {
        let nothing = Parts { chunks: stream::empty().boxed(), buffer: BytesMut::new() };
        self.multipart_upload(key, bytes, nothing).await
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

fn is_absent(error: &object_store::Error) -> bool {
    BucketError::from(error).kind == BucketErrorKind::Absent
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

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

        let location = Location { url: "s3://backups".to_owned(), endpoint, region: None };
        let credentials = Credentials::S3(Box::new(credential::s3("id:secret").unwrap()));
        let builder = BucketBuilder::new(location, credentials, ClientOptions::new());
        let client = builder.build(&limits(Duration::from_secs(1))).unwrap();
        from_object_store(client, "", "s3://backups".to_owned()).read("a/b", None).await
    }

    #[tokio::test]
    async fn object_is_absent_only_if_the_bucket_says_so() {
        let (late, stalled, no_bucket) =
            tokio::join!(read_after(1, "NoSuchKey"), read_after(99, ""), read_after(0, "NoSuchBucket"));

        assert_eq!(late.unwrap(), None);
        assert!(stalled.unwrap_err().to_string().ends_with("the request timed out"));
        assert!(no_bucket.unwrap_err().to_string().ends_with("the bucket does not exist (HTTP 404)"));
    }
}
