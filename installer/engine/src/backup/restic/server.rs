//! Version 2 of restic's REST protocol, for one repository and one connection.
//! See <https://restic.readthedocs.io/en/stable/100_references.html#rest-backend>.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use castrum_model::names::Digest;
use castrum_state::backup::{BackupFileError, Repository, RepositoryFile};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, RANGE};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde::Serialize;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

/// How many bytes restic may send before the server has read them.
pub(super) const WINDOW_BYTES: u32 = 8 << 20;
/// Restic aims at files of 16 MiB, and one blob can add 8 MiB.
const MAX_FILE_BYTES: usize = 64 << 20;
/// Restic sends at most five requests at once, apart from those for its lock.
const MAX_REQUESTS: u32 = 8;
const MAX_LOCKS: usize = 4;
const LIST_TYPE: &str = "application/vnd.x.restic.rest.v2";

/// What the client may do. No permission lets it overwrite a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Permission {
    Read,
    Append,
    Delete,
}

pub(super) struct Server {
    repository: Arc<Repository>,
    permission: Permission,
    /// The cluster's lock already excludes other writers. Restic's locks exist only here, so a killed run leaves none.
    locks: Mutex<BTreeMap<Digest, Bytes>>,
    read_bytes: AtomicU64,
    added_bytes: AtomicU64,
}

#[derive(Serialize)]
struct ListedFile {
    name: Digest,
    size: u64,
}

type Answer = Response<Full<Bytes>>;

impl Server {
    pub(super) fn new(repository: Arc<Repository>, permission: Permission) -> Self {
        Self { repository, permission, locks: Mutex::default(), read_bytes: 0.into(), added_bytes: 0.into() }
    }

    pub(super) fn added_bytes(&self) -> u64 {
        self.added_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn transferred_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed) + self.added_bytes()
    }

    /// Returns the first error of the backup store. Without one it never returns, because only the client knows its result.
    pub(super) async fn serve_until_store_fails(
        self: Arc<Self>,
        connection: DuplexStream,
    ) -> BackupFileError {
        let (failed, mut failures) = mpsc::unbounded_channel();
        let service = service_fn(|request: Request<Incoming>| {
            let server = Arc::clone(&self);
            let failed = failed.clone();
            async move {
                let (head, body) = request.into_parts();
                let Ok(body) = Limited::new(body, MAX_FILE_BYTES).collect().await else {
                    return Ok::<_, Infallible>(status(StatusCode::BAD_REQUEST));
                };
                Ok(server.answer(Request::from_parts(head, body.to_bytes())).await.unwrap_or_else(|error| {
                    let _ = failed.send(error);
                    status(StatusCode::INTERNAL_SERVER_ERROR)
                }))
            }
        });
        let serving = http2::Builder::new(TokioExecutor::new())
            .initial_connection_window_size(WINDOW_BYTES)
            .initial_stream_window_size(WINDOW_BYTES)
            .max_frame_size(1 << 18)
            .max_concurrent_streams(MAX_REQUESTS)
            .serve_connection(TokioIo::new(connection), service);

        let failure = tokio::select! {
            failure = failures.recv() => failure,
            _ = serving => failures.recv().await,
        };
        failure.expect("this function has a sender")
    }

    async fn answer(&self, request: Request<Bytes>) -> Result<Answer, BackupFileError> {
        let path = request.uri().path().trim_start_matches('/');
        if let Some(name) = path.strip_prefix("locks/") {
            return Ok(self.answer_for_lock(name, &request));
        }
        let Some(file) = RepositoryFile::parse(path) else {
            return Ok(match (request.method(), path.strip_suffix('/')) {
                (&Method::GET, Some(directory)) => listing(self.repository.list(directory).await?),
                // Restic asks to create the repository's directories.
                (&Method::POST, None) if path.is_empty() => status(StatusCode::OK),
                _ => status(StatusCode::NOT_FOUND),
            });
        };

        Ok(match *request.method() {
            Method::HEAD => size(self.repository.size(&file).await?),
            Method::GET => {
                let range = requested_range(&request);
                let found = self.repository.read(&file, range).await?;
                self.read_bytes
                    .fetch_add(found.as_ref().map_or(0, |bytes| bytes.len() as u64), Ordering::Relaxed);
                content(found)
            }
            Method::POST if self.permission >= Permission::Append => {
                let bytes = request.into_body();
                if !file.matches(&bytes) {
                    return Ok(status(StatusCode::BAD_REQUEST));
                }
                self.added_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                self.repository.create(&file, bytes).await?;
                status(StatusCode::OK)
            }
            Method::DELETE if self.permission == Permission::Delete => {
                self.repository.remove(&file).await?;
                status(StatusCode::OK)
            }
            _ => status(StatusCode::FORBIDDEN),
        })
    }

    fn answer_for_lock(&self, name: &str, request: &Request<Bytes>) -> Answer {
        let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        let Ok(name) = name.parse() else {
            return listing(locks.iter().map(|(name, lock)| (name.clone(), lock.len() as u64)).collect());
        };
        match *request.method() {
            Method::HEAD => size(locks.get(&name).map(|lock| lock.len() as u64)),
            Method::GET => content(locks.get(&name).cloned()),
            Method::POST if locks.len() < MAX_LOCKS => {
                locks.insert(name, request.body().clone());
                status(StatusCode::OK)
            }
            Method::DELETE => {
                locks.remove(&name);
                status(StatusCode::OK)
            }
            _ => status(StatusCode::FORBIDDEN),
        }
    }
}

/// Parses `bytes=FIRST-LAST`. For a whole file, restic sends `bytes=0-`.
fn requested_range(request: &Request<Bytes>) -> Option<Range<u64>> {
    let (first, last) =
        request.headers().get(RANGE)?.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1))
}

fn status(code: StatusCode) -> Answer {
    let mut answer = Answer::default();
    *answer.status_mut() = code;
    answer
}

fn content(bytes: Option<Bytes>) -> Answer {
    bytes.map_or_else(|| status(StatusCode::NOT_FOUND), |bytes| Response::new(bytes.into()))
}

fn size(bytes: Option<u64>) -> Answer {
    let Some(bytes) = bytes else { return status(StatusCode::NOT_FOUND) };
    let mut answer = status(StatusCode::OK);
    answer.headers_mut().insert(CONTENT_LENGTH, bytes.into());
    answer
}

fn listing(sizes: BTreeMap<Digest, u64>) -> Answer {
    let files: Vec<_> = sizes.into_iter().map(|(name, size)| ListedFile { name, size }).collect();
    let mut answer = content(Some(serde_json::to_vec(&files).expect("a list of plain data").into()));
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(LIST_TYPE));
    answer
}

#[cfg(test)]
mod tests {
    use castrum_state::backup::BackupStore;

    use super::*;

    #[tokio::test]
    async fn node_cannot_damage_a_repository_or_leave_it() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::Directory(directory.path().to_owned());
        let repository =
            Arc::new(Repository::open(&store, None, &"0123456789ab".parse().unwrap(), None).unwrap());
        let send = async |permission, method: &str, path: &str, body: &'static str| {
            let request = Request::builder().method(method).uri(path).body(Bytes::from(body)).unwrap();
            let answer = Server::new(Arc::clone(&repository), permission).answer(request).await.unwrap();
            (answer.status().as_u16(), answer.into_body().collect().await.unwrap().to_bytes())
        };
        let pack = format!("/data/{}", Digest::of(b"pack"));

        assert_eq!(send(Permission::Read, "POST", &pack, "pack").await.0, 403);
        assert_eq!(send(Permission::Append, "POST", &pack, "damaged").await.0, 400);
        assert_eq!(send(Permission::Append, "POST", &pack, "pack").await.0, 200);
        assert_eq!(send(Permission::Append, "DELETE", &pack, "").await.0, 403);
        assert_eq!(send(Permission::Read, "GET", &pack, "").await.1, "pack");

        send(Permission::Append, "POST", "/config", "first").await;
        send(Permission::Append, "POST", "/config", "second").await;
        assert_eq!(send(Permission::Read, "GET", "/config", "").await.1, "first");
        assert_eq!(send(Permission::Read, "GET", "/data/../config", "").await.0, 404);
        assert_eq!(send(Permission::Read, "GET", "/../", "").await.1, "[]");

        assert_eq!(send(Permission::Delete, "DELETE", &pack, "").await.0, 200);
        assert_eq!(send(Permission::Read, "HEAD", &pack, "").await.0, 404);
    }
}
