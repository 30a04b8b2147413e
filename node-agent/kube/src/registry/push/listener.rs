//! Accepts the connections to the push port.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use axum::body::Body;
use axum::response::IntoResponse as _;
use castrum_kube_api::images::PUSH_PORT;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::uploads::IDLE_TIMEOUT;
use super::{Masters, Server, access};
use crate::server::listen;

/// Keeps a flood from using up the file descriptors that image pulls need.
const MAX_CONNECTIONS: usize = 1024;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const RELAY_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(server: &Arc<Server>, acceptor: TlsAcceptor, is_load_balanced: bool) -> Result<()> {
    let listener = listen(Ipv4Addr::UNSPECIFIED, PUSH_PORT).await?;
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let slot = Arc::clone(&slots).acquire_owned().await?;
        let Ok((mut socket, client)) = listener.accept().await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };

        let server = Arc::clone(server);
        let acceptor = acceptor.clone();
        // The client reports a failed connection.
        tokio::spawn(async move {
            let _slot = slot;
            socket.set_nodelay(true)?;
            if is_load_balanced && let Some(mut first) = first_master(&server.masters, client.ip()).await? {
                tokio::io::copy_bidirectional(&mut socket, &mut first).await?;
                return Ok(());
            }
            serve(server, &acceptor, socket).await
        });
    }
}

/// All connections of a push must reach the master that has its uploads. So each master relays them to the listening
/// one with the lowest address. Returns `None` if that is this master, or if the client is a master itself.
async fn first_master(masters: &Masters, client: IpAddr) -> Result<Option<TcpStream>> {
    let mut peers = masters.peers()?;
    if peers.contains(&client) {
        return Ok(None);
    }

    peers.sort();
    for peer in peers.into_iter().filter(|peer| *peer < masters.address) {
        if let Ok(Ok(stream)) = timeout(RELAY_TIMEOUT, TcpStream::connect((peer, PUSH_PORT))).await {
            stream.set_nodelay(true)?;
            return Ok(Some(stream));
        }
    }
    Ok(None)
}

async fn serve(server: Arc<Server>, acceptor: &TlsAcceptor, socket: TcpStream) -> Result<()> {
    let stream = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(socket)).await??;
    let certified = access::certified_user(stream.get_ref().1);

    let service = service_fn(move |request: http::Request<Incoming>| {
        let response = Arc::clone(&server).respond(certified.clone(), request.map(Body::new));
        async move { Ok::<_, Infallible>(response.await.into_response()) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    Ok(http.serve_connection(TokioIo::new(stream), service).await?)
}
