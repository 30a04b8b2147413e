//! Version 2 of restic's REST protocol, for one repository and one connection.
//! See <https://restic.readthedocs.io/en/stable/100_references.html#rest-backend>.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get, post};
use axum::{Json, Router};
use bytes::{Bytes, BytesMut};
use castrum_model::names::Digest;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE};
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::http::{self, requested_range};
use crate::repository::RepositoryFile;
use crate::storage::MAX_OBJECT_BYTES;
use crate::{Error, Repository, Result};

/// Restic sends at most five requests at once, apart from those for its lock.
const MAX_REQUESTS: u32 = 8;
const MAX_LOCKS: usize = 4;
const MAX_LOCK_BYTES: usize = 4096;
const LIST_TYPE: &str = "application/vnd.x.restic.rest.v2";

/// What the client may do. No permission lets it overwrite a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    Read,
    /// Adds data, but no key: one invalid key can keep restic from opening the repository.
    Append,
    /// Also adds keys, and deletes. Only for a master.
    Manage,
}

pub struct Server {
    repository: Repository,
    permission: Permission,
    /// The backup controller already excludes other writers. Restic's locks exist only here, so a killed run leaves none.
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
    pub fn new(repository: Repository, permission: Permission) -> Self {
        Self { repository, permission, locks: Mutex::default(), read_bytes: 0.into(), added_bytes: 0.into() }
    }

    pub fn added_bytes(&self) -> u64 {
        self.added_bytes.load(Ordering::Relaxed)
    }

    pub fn transferred_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed) + self.added_bytes()
    }

    /// Returns the first error of the backup store. Without one it never returns, because only the client knows its result.
    pub async fn serve_until_store_fails(
        self: Arc<Self>,
        connection: impl AsyncRead + AsyncWrite + Unpin + Send,
    ) -> Error {
        let (failed, mut failures) = mpsc::unbounded_channel();
        let service = TowerToHyperService::new(self.router(failed.clone()));
        let serving =
            Box::pin(http::server(MAX_REQUESTS).serve_connection(TokioIo::new(connection), service));

        let failure = tokio::select! {
            failure = failures.recv() => failure,
            _ = serving => failures.recv().await,
        };
        failure.expect("this function has a sender")
    }

    fn router(self: Arc<Self>, failed: mpsc::UnboundedSender<Error>) -> Router {
        // The extractor `Bytes` would keep the buffer of every frame, so tiny frames could evade the body's limit.
        let lock = async |server: State<Arc<Self>>, Path(name), method, body: BytesMut| {
            server.answer_for_lock(name, &method, body.freeze())
        };
        let file = |server: State<Arc<Self>>, request: Parts, body: BytesMut| async move {
            server.answer(&request, body.freeze()).await.map_err(|error| {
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
            .layer(DefaultBodyLimit::max(MAX_OBJECT_BYTES))
            .with_state(self)
    }

    async fn answer(&self, request: &Parts, bytes: Bytes) -> Result<Response> {
        let path = request.uri.path().trim_start_matches('/');
        let Some(file) = RepositoryFile::parse(path) else {
            return Ok(match (&request.method, path.strip_suffix('/')) {
                (&Method::GET, Some(directory)) => listing(self.repository.list(directory).await?),
                _ => StatusCode::NOT_FOUND.into_response(),
            });
        };

        let needed_to_add = match file {
            RepositoryFile::Config | RepositoryFile::Hashed { directory: "keys", .. } => Permission::Manage,
            RepositoryFile::Hashed { .. } => Permission::Append,
        };
        Ok(match request.method {
            Method::HEAD => size(self.repository.size(&file).await?),
            Method::GET => {
                let range = requested_range(&request.headers);
                let found = self.repository.read(&file, range).await?;
                self.read_bytes
                    .fetch_add(found.as_ref().map_or(0, |bytes| bytes.len() as u64), Ordering::Relaxed);
                content(found)
            }
            Method::POST if self.permission >= needed_to_add => {
                if !file.matches(bytes.clone()).await {
                    return Ok(StatusCode::BAD_REQUEST.into_response());
                }
                self.added_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                self.repository.create(&file, bytes).await?;
                StatusCode::OK.into_response()
            }
            Method::DELETE if self.permission == Permission::Manage => {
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
            Method::POST if locks.len() < MAX_LOCKS && body.len() <= MAX_LOCK_BYTES => {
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
    use axum::body::to_bytes;
    use castrum_model::backup::BackupSubject;
    use hyper::Request;
    use hyper::service::Service as _;

    use super::*;
    use crate::testing::{keys, memory, store};

    #[tokio::test]
    async fn node_cannot_damage_a_repository_or_leave_it() {
        let repository = store(&memory()).repository(&BackupSubject::Images, &keys().active_id(), 0).unwrap();
        let send = async |permission, method: &str, path: &str, body: &'static str| {
            let request = Request::builder().method(method).uri(path).body(body.to_owned()).unwrap();
            let server = Arc::new(Server::new(repository.clone(), permission));
            let service = TowerToHyperService::new(server.router(mpsc::unbounded_channel().0));
            let answer = service.call(request).await.unwrap();
            (answer.status().as_u16(), to_bytes(answer.into_body(), usize::MAX).await.unwrap())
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

        let key = format!("/keys/{}", Digest::of(b"key"));
        assert_eq!(send(Permission::Append, "POST", &key, "key").await.0, 403);
        assert_eq!(send(Permission::Manage, "POST", &key, "key").await.0, 200);

        assert_eq!(send(Permission::Manage, "POST", "/?create=true", "").await.0, 200);
        send(Permission::Manage, "POST", "/config", "first").await;
        send(Permission::Manage, "POST", "/config", "second").await;
        assert_eq!(send(Permission::Read, "GET", "/config", "").await.1, "first");
        assert_eq!(send(Permission::Read, "GET", "/data/../config", "").await.0, 404);
        assert_eq!(send(Permission::Read, "GET", "/../", "").await.1, "[]");

        assert_eq!(send(Permission::Manage, "DELETE", &pack, "").await.0, 200);
        assert_eq!(send(Permission::Read, "HEAD", &pack, "").await.0, 404);
    }
}
