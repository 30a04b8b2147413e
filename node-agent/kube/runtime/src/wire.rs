//! Connections between nodes that have mutual TLS, and carry lines of JSON before any other protocol.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::net::sockopt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, client, server};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between TCP keepalives. A peer can be silent for long, so only they detect a power cut.
const KEEPALIVE: Duration = Duration::from_secs(5);
const MAX_LINE_BYTES: u64 = 1 << 20;

pub type ClientStream = BufReader<client::TlsStream<TcpStream>>;
pub type ServerStream = BufReader<server::TlsStream<TcpStream>>;

pub async fn connect(connector: &TlsConnector, address: IpAddr, port: u16) -> Result<ClientStream> {
    connect_at(connector, address, (address, port).into()).await
}

/// Connects to the node that has `address` in its certificate, but is reached at `endpoint`.
pub async fn connect_at(
    connector: &TlsConnector,
    address: IpAddr,
    endpoint: SocketAddr,
) -> Result<ClientStream> {
    let connect = async {
        let socket = TcpStream::connect(endpoint).await?;
        configure(&socket)?;
        connector.connect(address.into(), socket).await
    };
    let stream = timeout(CONNECT_TIMEOUT, connect).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    Ok(BufReader::new(stream.with_context(|| format!("failed to connect to {endpoint}"))?))
}

/// Returns the common name in the caller's certificate, and the first line.
pub async fn read_request<T: DeserializeOwned>(stream: &mut ServerStream) -> Result<(String, T)> {
    Ok((identify(stream)?, timeout(CONNECT_TIMEOUT, read_line(stream)).await??))
}

/// Returns the common name in the caller's certificate, and turns on keepalives.
pub fn identify(stream: &ServerStream) -> Result<String> {
    let (socket, session) = stream.get_ref().get_ref();
    configure(socket)?;
    common_name(session).context("the caller's certificate has no name")
}

fn common_name(session: &rustls::ServerConnection) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(session.peer_certificates()?.first()?).ok()?;
    let name = certificate.subject().iter_common_name().next()?;
    Some(name.as_str().ok()?.to_owned())
}

fn configure(socket: &TcpStream) -> std::io::Result<()> {
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE)?;
    socket.set_nodelay(true)
}

pub async fn write_line(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await?;
    Ok(stream.flush().await?)
}

pub async fn read_line<T: DeserializeOwned>(stream: impl AsyncBufRead + Unpin) -> Result<T> {
    let mut line = String::new();
    let length = stream.take(MAX_LINE_BYTES).read_line(&mut line).await?;
    ensure!(length > 0, "the peer has closed the connection");
    Ok(serde_json::from_str(&line)?)
}
