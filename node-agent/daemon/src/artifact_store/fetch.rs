//! Downloads a blob from the node that a master assigns, else from the masters, else from other nodes that have it.
//!
//! No source is trusted: data with the wrong digest is discarded, and the next source is tried.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backon::BackoffBuilder as _;
use castrum_model::manifest::{Blob, Peer};
use castrum_model::names::Digest;
use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::body::Body as _;
use tokio::sync::watch;
use tracing::warn;

use super::download::Progress;
use super::{ArtifactStore, ArtifactStoreError, BlobWriter};
use crate::backoff::BACKOFF;
use crate::cluster::Cluster;
use crate::error::chain;
use crate::http::{HttpConnection, HttpError, with_timeout};
use crate::sync::run_blocking;

/// The timeout for the response headers and for each chunk of the body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time, a source that averages less than `MIN_BYTES_PER_SECOND` is abandoned for the next one.
const SLOW_SOURCE_GRACE: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: u64 = 16 * 1024;
/// The maximum number of passes over all sources. Another pass follows only if a source was busy (503).
const ROUNDS: u32 = 8;

/// Why downloading a blob failed.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("failed to download {digest} from any node; tried: {tried}")]
    NoSource {
        digest: Digest,
        /// The sources that were tried, each with its error.
        tried: String,
    },
    #[error("failed to store {digest}")]
    Store { digest: Digest, source: ArtifactStoreError },
    /// The node agent is shutting down, or the store was opened without access to other nodes.
    #[error("the download of {digest} was cancelled")]
    Stopped { digest: Digest },
}

/// Why the download from one source failed.
enum AttemptError {
    Busy,
    /// The source is at fault, so the next source is tried.
    Source(String),
    /// This node is at fault, for example because its disk is full.
    Store(ArtifactStoreError),
    Stopped,
}

impl From<HttpError> for AttemptError {
    fn from(error: HttpError) -> Self {
        Self::Source(chain(&error))
    }
}

impl From<ArtifactStoreError> for AttemptError {
    fn from(error: ArtifactStoreError) -> Self {
        match error {
            ArtifactStoreError::Digest { .. } | ArtifactStoreError::Size { .. } => {
                Self::Source(error.to_string())
            }
            _ => Self::Store(error),
        }
    }
}

/// The kinds of sources, in the order in which they are tried.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceKind {
    /// This node's parent in the blob's download tree, which may still be downloading the blob.
    Upstream,
    Master,
    Holder,
}

pub(super) async fn fetch(
    store: &ArtifactStore,
    blob: &Blob,
    progress: &watch::Sender<Option<Progress>>,
) -> Result<PathBuf, FetchError> {
    let digest = blob.digest.clone();
    let (Ok(_permit), Some(cluster)) = (store.fetch_permits.acquire().await, &store.cluster) else {
        return Err(FetchError::Stopped { digest });
    };

    let mut errors = Vec::new();
    for (round, delay) in (0..ROUNDS).zip(BACKOFF.build()) {
        errors.clear();
        let mut any_busy = false;
        for kind in [SourceKind::Upstream, SourceKind::Master, SourceKind::Holder] {
            let sources = match kind {
                SourceKind::Upstream if round > 0 => continue,
                SourceKind::Upstream => cluster.upstream(&digest).await.into_iter().collect(),
                SourceKind::Master => cluster.masters.all(),
                SourceKind::Holder => cluster.holders(&digest).await,
            };
            for source in sources {
                match fetch_from(store, cluster, &source, kind, blob, progress).await {
                    Ok(path) => return Ok(path),
                    Err(AttemptError::Busy) => {
                        any_busy = true;
                        errors.push(format!("{}: busy", source.name));
                    }
                    Err(AttemptError::Source(reason)) => {
                        warn!(source = %source.name, digest = digest.short(), reason, "failed to download a blob");
                        errors.push(format!("{}: {reason}", source.name));
                    }
                    Err(AttemptError::Store(source)) => return Err(FetchError::Store { digest, source }),
                    Err(AttemptError::Stopped) => return Err(FetchError::Stopped { digest }),
                }
            }
        }

        if !any_busy {
            break;
        }
        tokio::time::sleep(delay).await;
    }

    let tried = if errors.is_empty() { "no known sources".to_owned() } else { errors.join("; ") };
    Err(FetchError::NoSource { digest, tried })
}

async fn fetch_from(
    store: &ArtifactStore,
    cluster: &Cluster,
    source: &Peer,
    kind: SourceKind,
    blob: &Blob,
    progress: &watch::Sender<Option<Progress>>,
) -> Result<PathBuf, AttemptError> {
    let source_error = |reason: &str| AttemptError::Source(reason.to_owned());
    let endpoint = cluster.client.endpoint(source)?;
    let mut connection = HttpConnection::open(&endpoint).await?;
    // Follow only the upstream's download. Two masters that lack the blob would wait for each other.
    let query = if kind == SourceKind::Upstream { "?follow=true" } else { "" };
    let path = format!("/v1/blob/{}{query}", blob.digest);
    let response =
        with_timeout(READ_TIMEOUT, &endpoint.name, connection.send(Method::GET, &path, None)).await?;

    match response.status().as_u16() {
        200 => {}
        503 => return Err(AttemptError::Busy),
        404 => return Err(source_error("blob not found")),
        other => return Err(source_error(&format!("returned status {other}"))),
    }
    let mut body = response.into_body();
    if body.size_hint().exact().is_some_and(|size| size != blob.size) {
        return Err(source_error("the blob has the wrong size"));
    }

    let mut writer = BlobWriter::begin(&store.dir, &blob.digest, Some(blob.size))?;
    let file = Arc::new(writer.reader()?);
    let start = Instant::now();
    let stalled = |_| source_error("the transfer stalled");
    while let Some(frame) = tokio::time::timeout(READ_TIMEOUT, body.frame()).await.map_err(stalled)? {
        if let Some(data) = frame.map_err(|error| connection.connection_error(error))?.data_ref() {
            writer.write(data)?;
            progress.send_replace(Some(Progress { file: Arc::clone(&file), received: writer.received() }));
        }
        let elapsed = start.elapsed();
        if elapsed > SLOW_SOURCE_GRACE && writer.received() < MIN_BYTES_PER_SECOND * elapsed.as_secs() {
            return Err(source_error("the transfer is too slow"));
        }
    }

    // Finish on another thread, because syncing a large file would block the async runtime.
    Ok(run_blocking(move || writer.finish()).await.ok_or(AttemptError::Stopped)??)
}
