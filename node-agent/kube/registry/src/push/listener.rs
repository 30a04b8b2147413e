//! Accepts the connections to the push port.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use axum::body::Body;
use axum::response::IntoResponse as _;
use castrum_kube_api::images::PUSH_PORT;
use castrum_kube_runtime::server::listen;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::connections::Connection;
use super::uploads::IDLE_TIMEOUT;
use super::{Server, access};
use crate::masters::Masters;

/// Includes relayed connections, and leaves file descriptors for image pulls.
const MAX_SOCKETS: usize = 1024;
/// Ends a request that a client keeps alive byte by byte, also after its token was revoked.
const MAX_CONNECTION_AGE: Duration = Duration::from_hours(2);
/// How long the other side may leave data unread.
const STALL_TIMEOUT_MILLIS: u32 = 120_000;
const BUFFER_BYTES: usize = 64 << 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const RELAY_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(server: &Arc<Server>, acceptor: TlsAcceptor, is_load_balanced: bool) -> Result<()> {
    let listener = listen(Ipv4Addr::UNSPECIFIED, PUSH_PORT).await?;
    let slots = Arc::new(Semaphore::new(MAX_SOCKETS));
    loop {
        let slot = Arc::clone(&slots).acquire_owned().await?;
        let Ok((socket, client)) = listener.accept().await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };

        let server = Arc::clone(server);
        let acceptor = acceptor.clone();
        // The client reports a failed connection.
        tokio::spawn(timeout(MAX_CONNECTION_AGE, async move {
            let _slot = slot;
            configure(&socket);
            if is_load_balanced && let Some(first) = first_master(&server.masters, client.ip()).await? {
                return relay(socket, first).await;
            }

            let connection = server.connections.admit();
            tokio::select! {
                result = serve(server, &acceptor, socket, Arc::clone(&connection)) => result,
                () = connection.displaced() => Ok(()),
            }
        }));
    }
}

fn configure(socket: &TcpStream) {
    let _ = socket.set_nodelay(true);
    let _ = rustix::net::sockopt::set_tcp_user_timeout(socket, STALL_TIMEOUT_MILLIS);
}

/// Ends as soon as either side closes, so that the first master's limit on connections also frees this master's.
async fn relay(mut client: TcpStream, mut first: TcpStream) -> Result<()> {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_first, mut to_first) = first.split();
    let copied = tokio::select! {
        copied = tokio::io::copy(&mut from_client, &mut to_first) => copied,
        copied = tokio::io::copy(&mut from_first, &mut to_client) => copied,
    };
    copied?;
    Ok(())
}

/// All connections of a push must reach the master that has its uploads. So each master relays them to the listening
/// one with the lowest address. Returns `None` if that is this master, or if the client is a master itself.
/// A client on loopback comes through SSH, and has chosen this master.
async fn first_master(masters: &Masters, client: IpAddr) -> Result<Option<TcpStream>> {
    let mut peers = masters.peers()?;
    if client.is_loopback() || peers.contains(&client) {
        return Ok(None);
    }

    peers.sort();
    for peer in peers.into_iter().filter(|peer| *peer < masters.address) {
        if let Ok(Ok(stream)) = timeout(RELAY_TIMEOUT, TcpStream::connect((peer, PUSH_PORT))).await {
            configure(&stream);
            return Ok(Some(stream));
        }
    }
    Ok(None)
}

async fn serve(
    server: Arc<Server>,
    acceptor: &TlsAcceptor,
    socket: TcpStream,
    connection: Arc<Connection>,
) -> Result<()> {
    let stream = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(socket)).await??;
    let certified = access::certified_caller(stream.get_ref().1);

    let service = service_fn(move |request: http::Request<Incoming>| {
        let response =
            Arc::clone(&server).respond(Arc::clone(&connection), certified.clone(), request.map(Body::new));
        async move { Ok::<_, !>(response.await.into_response()) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_BYTES);
    Ok(http.serve_connection(TokioIo::new(stream), service).await?)
}
