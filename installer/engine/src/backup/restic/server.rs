//! Version 2 of restic's REST protocol, for one repository and one connection.
//! See <https://restic.readthedocs.io/en/stable/100_references.html#rest-backend>.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get, post};
use axum::{Json, Router};
use bytes::Bytes;
use castrum_model::names::Digest;
use castrum_state::backup::{BackupFileError, Repository, RepositoryFile};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, RANGE};
use hyper::server::conn::http2;
use hyper::{Method, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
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
        let service = TowerToHyperService::new(self.router(failed.clone()));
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

    fn router(self: Arc<Self>, failed: mpsc::UnboundedSender<BackupFileError>) -> Router {
        let lock = async |server: State<Arc<Self>>, Path(name), method, body| {
            server.answer_for_lock(name, &method, body)
        };
        let file = |server: State<Arc<Self>>, request: Parts, body: Bytes| async move {
            server.answer(&request, body).await.map_err(|error| {
                let _ = failed.send(error);
                StatusCode::INTERNAL_SERVER_ERROR
            })
        };

        Router::new()
            // Restic asks to create the repository's directories.
            .route("/", post(StatusCode::OK))
            .route("/locks/", get(async |server: State<Arc<Self>>| server.list_locks()))
            .route("/locks/{name}", any(lock))
            .fallback(file)
            .layer(DefaultBodyLimit::max(MAX_FILE_BYTES))
            .with_state(self)
    }

    async fn answer(&self, request: &Parts, bytes: Bytes) -> Result<Response, BackupFileError> {
        let path = request.uri.path().trim_start_matches('/');
        let Some(file) = RepositoryFile::parse(path) else {
            return Ok(match (&request.method, path.strip_suffix('/')) {
                (&Method::GET, Some(directory)) => listing(self.repository.list(directory).await?),
                _ => StatusCode::NOT_FOUND.into_response(),
            });
        };

        Ok(match request.method {
            Method::HEAD => size(self.repository.size(&file).await?),
            Method::GET => {
                let range = requested_range(request);
                let found = self.repository.read(&file, range).await?;
                self.read_bytes
                    .fetch_add(found.as_ref().map_or(0, |bytes| bytes.len() as u64), Ordering::Relaxed);
                content(found)
            }
            Method::POST if self.permission >= Permission::Append => {
                if !file.matches(&bytes) {
                    return Ok(StatusCode::BAD_REQUEST.into_response());
                }
                self.added_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                self.repository.create(&file, bytes).await?;
                StatusCode::OK.into_response()
            }
            Method::DELETE if self.permission == Permission::Delete => {
                self.repository.remove(&file).await?;
                StatusCode::OK.into_response()
            }
            _ => StatusCode::FORBIDDEN.into_response(),
        })
    }

    fn list_locks(&self) -> Response {
        let locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        listing(locks.iter().map(|(name, lock)| (name.clone(), lock.len() as u64)).collect())
    }

    fn answer_for_lock(&self, name: Digest, method: &Method, body: Bytes) -> Response {
        let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        match *method {
            Method::HEAD => size(locks.get(&name).map(|lock| lock.len() as u64)),
            Method::GET => content(locks.get(&name).cloned()),
            Method::POST if locks.len() < MAX_LOCKS => {
                locks.insert(name, body);
                StatusCode::OK.into_response()
            }
            Method::DELETE => {
                locks.remove(&name);
                StatusCode::OK.into_response()
            }
            _ => StatusCode::FORBIDDEN.into_response(),
        }
    }
}

/// Parses `bytes=FIRST-LAST`. For a whole file, restic sends `bytes=0-`.
fn requested_range(request: &Parts) -> Option<Range<u64>> {
    let (first, last) = request.headers.get(RANGE)?.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1))
}

fn content(bytes: Option<Bytes>) -> Response {
    bytes.ok_or(StatusCode::NOT_FOUND).into_response()
}

fn size(bytes: Option<u64>) -> Response {
    bytes.map(|bytes| [(CONTENT_LENGTH, bytes)]).ok_or(StatusCode::NOT_FOUND).into_response()
}

fn listing(sizes: BTreeMap<Digest, u64>) -> Response {
    let files: Vec<_> = sizes.into_iter().map(|(name, size)| ListedFile { name, size }).collect();
    ([(CONTENT_TYPE, LIST_TYPE)], Json(files)).into_response()
}

#[cfg(test)]
mod tests {
    use castrum_state::backup::BackupStore;
    use http_body_util::BodyExt as _;
    use hyper::Request;
    use hyper::service::Service as _;

    use super::*;

    #[tokio::test]
    async fn node_cannot_damage_a_repository_or_leave_it() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::Directory(directory.path().to_owned());
        let repository =
            Arc::new(Repository::open(&store, None, &"0123456789ab".parse().unwrap(), None).unwrap());
        let send = async |permission, method: &str, path: &str, body: &'static str| {
            let request = Request::builder().method(method).uri(path).body(body.to_owned()).unwrap();
            let server = Arc::new(Server::new(Arc::clone(&repository), permission));
            let service = TowerToHyperService::new(server.router(mpsc::unbounded_channel().0));
            let answer = service.call(request).await.unwrap();
            (answer.status().as_u16(), answer.into_body().collect().await.unwrap().to_bytes())
        };
        let pack = format!("/data/{}", Digest::of(b"pack"));

        assert_eq!(send(Permission::Read, "POST", &pack, "pack").await.0, 403);
        assert_eq!(send(Permission::Append, "POST", &pack, "damaged").await.0, 400);
        assert_eq!(send(Permission::Append, "POST", &pack, "pack").await.0, 200);
        assert_eq!(send(Permission::Append, "DELETE", &pack, "").await.0, 403);
        assert_eq!(send(Permission::Read, "GET", &pack, "").await.1, "pack");

        let lock = format!("/locks/{}", Digest::of(b"lock"));
        assert_eq!(send(Permission::Read, "POST", &lock, "lock").await.0, 200);
        assert_eq!(send(Permission::Read, "GET", "/locks/", "").await.1, "[]");

        assert_eq!(send(Permission::Append, "POST", "/?create=true", "").await.0, 200);
        send(Permission::Append, "POST", "/config", "first").await;
        send(Permission::Append, "POST", "/config", "second").await;
        assert_eq!(send(Permission::Read, "GET", "/config", "").await.1, "first");
        assert_eq!(send(Permission::Read, "GET", "/data/../config", "").await.0, 404);
        assert_eq!(send(Permission::Read, "GET", "/../", "").await.1, "[]");

        assert_eq!(send(Permission::Delete, "DELETE", &pack, "").await.0, 200);
        assert_eq!(send(Permission::Read, "HEAD", &pack, "").await.0, 404);
    }
}
