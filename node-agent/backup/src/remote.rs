//! A storage at the other end of a byte stream, such as an SSH channel. Neither end trusts the other.
//!
//! The protocol is HTTP/2 with `POST /OPERATION/KEY`. An absent object is a 404, and any other error has its cause as body.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::body::{Body, to_bytes};
use axum::extract::{DefaultBodyLimit, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router};
use bytes::Bytes;
use castrum_model::names::ClusterId;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::header::RANGE;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};

pub use crate::http::WINDOW_BYTES;
use crate::http::{self, FRAME_BYTES, requested_range};
use crate::names::cluster_of;
use crate::storage::{ByteStream, MAX_OBJECT_BYTES, Storage, check_key, is_key};
use crate::{Error, Result};

const MAX_REQUESTS: u32 = 16;
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// On a slow link, a ping waits behind a whole window of data.
const PING_TIMEOUT: Duration = Duration::from_mins(1);
const MAX_CAUSE_CHARS: usize = 500;
const CONNECTION_LOST: &str = "the connection was lost";

/// The clusters whose backups the peer may use. It can never change an epoch or a recovery file.
#[derive(Debug, Clone)]
pub struct Scope {
    /// This cluster is also readable.
    pub writable: Option<ClusterId>,
    pub readable: Vec<ClusterId>,
}

impl Scope {
    fn includes(&self, cluster: &ClusterId) -> bool {
        self.writable.as_ref() == Some(cluster) || self.readable.contains(cluster)
    }

    fn allows(&self, key: &str, is_change: bool) -> bool {
        let segments: Vec<_> = key.split('/').collect();
        let Some(cluster) = cluster_of(segments[0]) else { return false };
        let is_data =
            matches!(segments[1..], ["index"] | ["probes" | "records" | "restic" | "snapshots", _, ..]);
        let is_writable = is_data && self.writable.as_ref() == Some(&cluster);
        is_key(key) && self.includes(&cluster) && (is_writable || !is_change)
    }
}

/// Serves `storage` until the peer closes the connection. Fails if the connection breaks, or the peer stops answering.
pub async fn serve<S>(storage: Arc<dyn Storage>, scope: Scope, stream: S) -> Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let lost = Error::storage(storage.location(), CONNECTION_LOST);
    let router: Router = Router::new()
        .fallback(handle)
        .layer(DefaultBodyLimit::max(MAX_OBJECT_BYTES))
        .with_state(Arc::new(Export { storage, scope }));

    let serving = http::server(MAX_REQUESTS)
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    Box::pin(serving).await.map_err(|_| lost)
}

struct Export {
    storage: Arc<dyn Storage>,
    scope: Scope,
}

async fn handle(State(export): State<Arc<Export>>, request: Parts, body: Bytes) -> Response {
    match export.answer(&request, body).await {
        Ok(response) => response,
        Err(Error::Storage { cause, .. }) => (StatusCode::INTERNAL_SERVER_ERROR, cause).into_response(),
        Err(error) => (StatusCode::BAD_REQUEST, error.to_string()).into_response(),
    }
}

impl Export {
    async fn answer(&self, request: &Parts, body: Bytes) -> Result<Response> {
        let Self { storage, scope } = self;
        let (operation, key) = request.uri.path().trim_start_matches('/').split_once('/').unwrap_or_default();
        let may_read = scope.allows(key, false);
        let may_change = scope.allows(key, true);

        match operation {
            "directories" => {
                let mut names = storage.directories().await?;
                names.retain(|name| scope.allows(name, false));
                Ok(Json(names).into_response())
            }
            "list" if may_read => Ok(Json(storage.list(key).await?).into_response()),
            "size" if may_read => Ok(Json(storage.size(key).await?).into_response()),
            "read" if may_read => {
                let found = storage.read(key, requested_range(&request.headers)).await?;
                Ok(found.ok_or(StatusCode::NOT_FOUND).into_response())
            }
            "write" if may_change => storage.write(key, body).await.map(|()| StatusCode::OK.into_response()),
            "remove" if may_change => storage.remove(key).await.map(|()| StatusCode::OK.into_response()),
            _ => Err(Error::Invalid(format!("this connection may not {operation} `{key}`"))),
        }
    }
}

/// Uses the storage that the peer serves. Dropping the last reference closes the connection.
pub async fn connect<S>(stream: S, location: String) -> Result<Arc<dyn Storage>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_stream_window_size(WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .initial_max_send_streams(MAX_REQUESTS as usize)
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true);

    let handshake = Box::pin(builder.handshake::<_, Body>(TokioIo::new(stream))).await;
    let (sender, connection) = handshake.map_err(|_| Error::storage(&location, CONNECTION_LOST))?;
    tokio::spawn(connection);
    Ok(Arc::new(Remote { sender, location }))
}

struct Remote {
    sender: SendRequest<Body>,
    location: String,
}

impl Remote {
    fn failed(&self, cause: &str) -> Error {
        let printable = cause.chars().filter(|character| !character.is_control());
        Error::storage(&self.location, printable.take(MAX_CAUSE_CHARS).collect::<String>())
    }

    async fn call(
        &self,
        operation: &str,
        key: &str,
        range: Option<Range<u64>>,
        body: Bytes,
    ) -> Result<Option<Bytes>> {
        check_key(key)?;
        let mut request = Request::post(format!("http://store/{operation}/{key}"));
        if let Some(range) = range {
            request = request.header(RANGE, format!("bytes={}-{}", range.start, range.end.saturating_sub(1)));
        }
        let request = request.body(Body::from(body)).expect("a valid key is a valid path");

        let mut sender = self.sender.clone();
        let response = sender.send_request(request).await.map_err(|_| self.failed(CONNECTION_LOST))?;
        let status = response.status();
        let body = to_bytes(Body::new(response.into_body()), MAX_OBJECT_BYTES).await;
        let body = body.map_err(|_| self.failed(CONNECTION_LOST))?;

        match status {
            StatusCode::OK => Ok(Some(body)),
            StatusCode::NOT_FOUND if operation == "read" => Ok(None),
            _ => Err(self.failed(&String::from_utf8_lossy(&body))),
        }
    }

    async fn query<T: DeserializeOwned>(&self, operation: &str, key: &str) -> Result<T> {
        let body = self.call(operation, key, None, Bytes::new()).await?.unwrap_or_default();
        serde_json::from_slice(&body).map_err(|_| self.failed("unexpected response"))
    }
}

#[async_trait]
impl Storage for Remote {
    fn location(&self) -> &str {
        &self.location
    }

    async fn directories(&self) -> Result<Vec<String>> {
        self.query("directories", "all").await
    }

    async fn list(&self, directory: &str) -> Result<BTreeMap<String, u64>> {
        let mut sizes: BTreeMap<String, u64> = self.query("list", directory).await?;
        sizes.retain(|key, _| is_key(key));
        Ok(sizes)
    }

    async fn size(&self, key: &str) -> Result<Option<u64>> {
        self.query("size", key).await
    }

    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        self.call("read", key, range, Bytes::new()).await
    }

    async fn write(&self, key: &str, bytes: Bytes) -> Result<()> {
        self.call("write", key, None, bytes).await.map(drop)
    }

    async fn upload(&self, _: &str, _: ByteStream<'_>) -> Result<()> {
        Err(self.failed("only the machine that serves it can add the snapshot of a component"))
    }

    async fn remove(&self, key: &str) -> Result<()> {
        self.call("remove", key, None, Bytes::new()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::cluster_key;
    use crate::storage::probe;
    use crate::testing::memory;

    #[tokio::test]
    async fn peer_is_confined_to_its_scope() {
        let [own, readable, other] = [1, 2, 3].map(|byte| ClusterId::from_bytes([byte; 6]));
        let storage = memory();
        for cluster in [&readable, &other] {
            storage.write(&cluster_key(cluster, "index"), "0123".into()).await.unwrap();
        }
        let scope = Scope { writable: Some(own.clone()), readable: vec![readable.clone()] };
        assert!(!scope.allows(&cluster_key(&own, "records/../epoch"), true));

        let (server_end, client_end) = tokio::io::duplex(1 << 16);
        let server = tokio::spawn(serve(storage, scope, server_end));
        let remote = tokio::spawn(connect(client_end, "peer".to_owned())).await.unwrap().unwrap();

        probe(&*remote, Some(&own)).await.unwrap();
        assert_eq!(remote.directories().await.unwrap(), ["cluster-020202020202"]);
        assert_eq!(remote.read(&cluster_key(&readable, "index"), Some(1..3)).await.unwrap().unwrap(), "12");
        assert_eq!(remote.read(&cluster_key(&own, "index"), None).await.unwrap(), None);

        remote.read(&cluster_key(&other, "index"), None).await.unwrap_err();
        remote.remove(&cluster_key(&readable, "index")).await.unwrap_err();
        for path in ["epoch", "epoch/x", "keyring.age", "keys.age"] {
            remote.write(&cluster_key(&own, path), Bytes::new()).await.unwrap_err();
        }

        drop(remote);
        assert!(
            tokio::time::timeout(Duration::from_secs(30), server).await.is_ok(),
            "the server ends with its client"
        );
    }
}
