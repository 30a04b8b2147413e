//! Downloads a blob from the masters, or else from other nodes that have it.
//!
//! No source is trusted: data with the wrong digest is discarded, and the next source is tried.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use castrum_model::manifest::{Blob, Peer};
use castrum_model::names::Digest;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::{Method, Response};
use tracing::warn;

use super::{ArtifactStore, ArtifactStoreError, BlobWriter};
use crate::backoff::Backoff;
use crate::cluster::Cluster;
use crate::error::chain;
use crate::http::{HttpConnection, HttpError, with_timeout};

/// The timeout for the response headers and for each chunk of the body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time, a source that averages less than `MIN_BYTES_PER_SECOND` is abandoned for the next one.
const SLOW_SOURCE_GRACE: Duration = Duration::from_secs(30);
/// The slowest acceptable download rate.
const MIN_BYTES_PER_SECOND: u64 = 16 * 1024;
/// How many times all sources are tried while at least one reports that it is busy.
const ROUNDS: u32 = 8;

/// Why downloading a blob failed.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// No source provided the blob.
    #[error("failed to download {digest} from any node; tried: {tried}")]
    NoSource {
        /// The blob.
        digest: Digest,
        /// The sources that were tried, each with its error.
        tried: String,
    },
    /// The blob could not be stored on this node.
    #[error("failed to store {digest}")]
    Store {
        /// The blob.
        digest: Digest,
        /// The underlying error.
        source: ArtifactStoreError,
    },
    /// The agent is shutting down.
    #[error("the download of {digest} was cancelled")]
    Stopped {
        /// The blob.
        digest: Digest,
    },
}

/// The result of downloading from one source.
enum Outcome {
    Stored,
    Busy,
    Failed(String),
}

/// The failures of one pass over all sources.
#[derive(Default)]
struct Attempts {
    errors: Vec<String>,
    busy: bool,
}

pub(super) async fn fetch(store: &ArtifactStore, blob: &Blob) -> Result<PathBuf, FetchError> {
    let stopped = || FetchError::Stopped { digest: blob.digest.clone() };
    let _permit = store.fetch_permits.acquire().await.map_err(|_| stopped())?;
    let Some(cluster) = &store.cluster else { return Err(stopped()) };
    let mut backoff = Backoff::default();
    let mut tried = Attempts::default();
    for _ in 0..ROUNDS {
        tried = Attempts::default();
        if fetch_from_any(store, cluster, &cluster.masters.all(), blob, &mut tried).await?
            || fetch_from_any(store, cluster, &cluster.holders(&blob.digest).await, blob, &mut tried).await?
        {
            return Ok(store.path(&blob.digest));
        }
        if !tried.busy {
            break;
        }
        tokio::time::sleep(backoff.next()).await;
    }
    let errors =
        if tried.errors.is_empty() { "no known sources".to_owned() } else { tried.errors.join("; ") };
    Err(FetchError::NoSource { digest: blob.digest.clone(), tried: errors })
}

/// Tries each source in turn, and returns whether one provided the blob.
async fn fetch_from_any(
    store: &ArtifactStore,
    cluster: &Cluster,
    sources: &[Peer],
    blob: &Blob,
    tried: &mut Attempts,
) -> Result<bool, FetchError> {
    for source in sources {
        match fetch_from(store, cluster, source, blob).await? {
            Outcome::Stored => return Ok(true),
            Outcome::Busy => {
                tried.busy = true;
                tried.errors.push(format!("{}: busy", source.name));
            }
            Outcome::Failed(reason) => {
                warn!(source = %source.name, digest = blob.digest.short(), reason, "failed to download a blob");
                tried.errors.push(format!("{}: {reason}", source.name));
            }
        }
    }
    Ok(false)
}

/// Downloads from one source. Returns an error only for local failures.
async fn fetch_from(
    store: &ArtifactStore,
    cluster: &Cluster,
    source: &Peer,
    blob: &Blob,
) -> Result<Outcome, FetchError> {
    let (mut link, response) = match open(cluster, source, &blob.digest).await {
        Ok(opened) => opened,
        Err(error) => return Ok(Outcome::Failed(chain(&error))),
    };
    match response.status().as_u16() {
        200 => {}
        503 => return Ok(Outcome::Busy),
        404 => return Ok(Outcome::Failed("blob not found".to_owned())),
        other => return Ok(Outcome::Failed(format!("returned status {other}"))),
    }
    if response.body().size_hint().exact().is_some_and(|size| size != blob.size) {
        return Ok(Outcome::Failed("the blob has the wrong size".to_owned()));
    }
    let failed = |source| FetchError::Store { digest: blob.digest.clone(), source };
    let writer = store.writer(&blob.digest, Some(blob.size)).map_err(failed)?;
    let writer = match receive(&mut link, response.into_body(), writer).await {
        Ok(writer) => writer,
        Err(TransferError::Source(reason)) => return Ok(Outcome::Failed(reason)),
        Err(TransferError::Store(error)) => return classify_error(error, &blob.digest),
    };
    // Syncing a large file is slow and would block the runtime's thread.
    match crate::sync::run_blocking(move || writer.finish()).await {
        Some(Ok(_)) => Ok(Outcome::Stored),
        Some(Err(error)) => classify_error(error, &blob.digest),
        None => Err(FetchError::Stopped { digest: blob.digest.clone() }),
    }
}

/// Blames wrong data on the source, and returns any other failure, such as a full disk, as a local error.
fn classify_error(error: ArtifactStoreError, digest: &Digest) -> Result<Outcome, FetchError> {
    match error {
        ArtifactStoreError::Digest { .. } | ArtifactStoreError::Size { .. } => {
            Ok(Outcome::Failed(error.to_string()))
        }
        source => Err(FetchError::Store { digest: digest.clone(), source }),
    }
}

async fn open(
    cluster: &Cluster,
    source: &Peer,
    digest: &Digest,
) -> Result<(HttpConnection, Response<Incoming>), HttpError> {
    let endpoint = cluster.client.endpoint(source)?;
    let mut link = HttpConnection::open(&endpoint).await?;
    let path = format!("/v1/blob/{digest}");
    let response = with_timeout(READ_TIMEOUT, endpoint.name(), link.send(Method::GET, &path, None)).await?;
    Ok((link, response))
}

enum TransferError {
    Source(String),
    Store(ArtifactStoreError),
}

async fn receive(
    link: &mut HttpConnection,
    mut body: Incoming,
    mut writer: BlobWriter,
) -> Result<BlobWriter, TransferError> {
    let start = Instant::now();
    loop {
        let frame = tokio::time::timeout(READ_TIMEOUT, body.frame()).await;
        let Some(frame) = frame.map_err(|_| TransferError::Source("the transfer stalled".to_owned()))? else {
            return Ok(writer);
        };
        let frame = frame.map_err(|error| TransferError::Source(chain(&link.connection_error(error))))?;
        if let Some(data) = frame.data_ref() {
            writer.write(data).map_err(TransferError::Store)?;
        }
        let time = start.elapsed();
        if time > SLOW_SOURCE_GRACE && writer.received() < MIN_BYTES_PER_SECOND * time.as_secs() {
            return Err(TransferError::Source("the transfer is too slow".to_owned()));
        }
    }
}
