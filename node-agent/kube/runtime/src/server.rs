//! The HTTPS server through which a master gives other nodes a limited view of the API. RBAC can limit neither the
//! fields of an object nor the items of a list.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::map_request;
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use kube::Client;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::api;
use crate::tls::TlsFiles;

/// The longest silence in a stream.
pub const HEARTBEAT: Duration = Duration::from_secs(5);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of failed checks in a row after which the API counts as down.
const MAX_API_FAILURES: u32 = 3;

/// Answers GET requests on `port` with `router`. While the API is down, the caches of this master may be stale. The
/// server then closes all connections, so that clients turn to another master.
pub async fn serve(client: &Client, tls: &TlsFiles, port: u16, router: Router) -> Result<()> {
    let acceptor = tls.acceptor()?;
    let router = router.layer(map_request(async |request: Request| {
        if request.method() == Method::GET { Ok(request) } else { Err(StatusCode::FORBIDDEN) }
    }));

    loop {
        let listener = listen(Ipv4Addr::UNSPECIFIED, port).await?;
        tokio::select! {
            result = serve_https(listener, &acceptor, router.clone()) => return result,
            () = api_outage(client) => tracing::warn!("the API is down; refusing connections until it returns"),
        }
        while !api::is_ready(client).await {
            sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Answers all requests with `router`, also while the API is down.
pub async fn serve_https(listener: TcpListener, acceptor: &TlsAcceptor, router: Router) -> Result<()> {
    let service = TowerToHyperService::new(router);
    let respond = |stream: TlsStream<TcpStream>| async move {
        Ok(http1::Builder::new().serve_connection(TokioIo::new(stream), service).await?)
    };
    accept_tls_from(listener, acceptor, respond).await
}

async fn api_outage(client: &Client) {
    let mut failures = 0;
    while failures < MAX_API_FAILURES {
        sleep(HEARTBEAT).await;
        failures = if api::is_ready(client).await { 0 } else { failures + 1 };
    }
}

pub async fn listen(address: Ipv4Addr, port: u16) -> Result<TcpListener> {
    TcpListener::bind((address, port)).await.with_context(|| format!("failed to listen on port {port}"))
}

/// Waits for a connection. Retries after a failure, as when a flood of connections has used up the file descriptors.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(connection) => return connection,
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Calls `respond` for each client that completes the handshake. Dropping the future closes all connections.
///
/// `axum::serve` would let endless responses continue, and a slow handshake in its listener would delay all other clients.
pub async fn accept_tls<F: Future<Output = Result<()>> + Send + 'static>(
    acceptor: &TlsAcceptor,
    port: u16,
    respond: impl FnOnce(TlsStream<TcpStream>) -> F + Clone + Send + 'static,
) -> Result<()> {
    accept_tls_from(listen(Ipv4Addr::UNSPECIFIED, port).await?, acceptor, respond).await
}

/// Like [`accept_tls`], for a listener on one address.
pub async fn accept_tls_from<F: Future<Output = Result<()>> + Send + 'static>(
    listener: TcpListener,
    acceptor: &TlsAcceptor,
    respond: impl FnOnce(TlsStream<TcpStream>) -> F + Clone + Send + 'static,
) -> Result<()> {
    /// Beyond this, the oldest handshake ends, because each can hold 64 KiB for a client without a certificate.
    const MAX_HANDSHAKES: usize = 1024;

    let mut connections = JoinSet::new();
    let mut handshakes: VecDeque<oneshot::Sender<()>> = VecDeque::new();
    loop {
        // The client reports a failed connection.
        while connections.try_join_next().is_some() {}
        let (socket, _) = accept(&listener).await;

        handshakes.retain(|handshake| !handshake.is_closed());
        if handshakes.len() == MAX_HANDSHAKES {
            handshakes.pop_front();
        }
        let (keep, evicted) = oneshot::channel();
        handshakes.push_back(keep);

        let _ = socket.set_nodelay(true);
        let handshake = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(socket));
        let handshake = async move {
            tokio::select! {
                stream = handshake => Ok(stream??),
                _ = evicted => Err(anyhow::anyhow!("too many clients are in their handshake")),
            }
        };
        let respond = respond.clone();
        connections.spawn(async move { respond(handshake.await?).await });
    }
}

/// An endless response. It has the output of `encode` and a newline at once, after each change of `state`, and after
/// each [`HEARTBEAT`].
pub fn stream_changes<T: Send + Sync + 'static>(
    mut state: watch::Receiver<T>,
    encode: impl FnMut(&T) -> serde_json::Result<String> + Send + 'static,
) -> Response {
    state.mark_changed();
    let changes = stream::unfold((state, encode), |(mut state, mut encode)| async move {
        if let Ok(Err(_closed)) = timeout(HEARTBEAT, state.changed()).await {
            return None;
        }
        let lines = encode(&state.borrow_and_update()).map(|text| text + "\n");
        Some((lines, (state, encode)))
    });
    ([(CONTENT_TYPE, "application/json")], Body::from_stream(changes)).into_response()
}
