//! `castrum-agent forward`: carries the CLI's connections to ports on loopback, for hosts whose SSH server forwards none.
//!
//! It speaks HTTP/2 on standard input and output, with one `CONNECT` request for each connection. So any number of
//! connections use only one of the server's `MaxSessions`.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

/// Far more than the window of one connection, so that a stalled one does not block the others.
const WINDOW_BYTES: u32 = 1 << 30;

/// Serves until standard input ends.
pub fn command() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let served = runtime.block_on(async {
        let stdio = TokioIo::new(tokio::io::join(tokio::io::stdin(), tokio::io::stdout()));
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.max_concurrent_streams(None).initial_connection_window_size(WINDOW_BYTES);
        builder.serve_connection(stdio, service_fn(respond)).await
    });

    // A read of standard input cannot be cancelled.
    runtime.shutdown_background();
    served.map_err(io::Error::other)
}

async fn respond(request: Request<Incoming>) -> Result<Response<Empty<Bytes>>, Infallible> {
    let mut response = Response::default();
    *response.status_mut() = connect(request).await;
    Ok(response)
}

async fn connect(request: Request<Incoming>) -> StatusCode {
    let address =
        request.uri().authority().and_then(|authority| authority.as_str().parse::<SocketAddr>().ok());
    let Some(address) = address.filter(|address| address.ip().is_loopback()) else {
        return StatusCode::FORBIDDEN;
    };
    let Ok(mut stream) = TcpStream::connect(address).await else { return StatusCode::BAD_GATEWAY };
    let _ = stream.set_nodelay(true);

    tokio::spawn(async move {
        if let Ok(upgraded) = hyper::upgrade::on(request).await {
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(upgraded), &mut stream).await;
        }
    });
    StatusCode::OK
}
