//! A raw HTTPS client that can use any source address and any certificate.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use castrum_model::names::Digest;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::with_deadline;

pub struct TestRequest<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub body: Bytes,
}

pub async fn send(tls: &Arc<ClientConfig>, to: SocketAddr, call: TestRequest<'_>) -> (u16, Bytes) {
    send_from(tls, Ipv4Addr::LOCALHOST.into(), to, call).await
}

/// Sends a request from the source address `from`.
pub async fn send_from(
    tls: &Arc<ClientConfig>,
    from: IpAddr,
    to: SocketAddr,
    call: TestRequest<'_>,
) -> (u16, Bytes) {
    with_deadline(call.path, async {
        let stream = dial(tls, from, to).await;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        let driver = tokio::spawn(connection);
        let request = Request::builder().method(call.method).uri(call.path).header("host", "test");
        let response = sender.send_request(request.body(Full::new(call.body)).unwrap()).await.unwrap();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.map_or_default(http_body_util::Collected::to_bytes);
        driver.abort();
        (status, body)
    })
    .await
}

pub async fn dial(tls: &Arc<ClientConfig>, from: IpAddr, to: SocketAddr) -> TlsStream<TcpStream> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from, 0).into()).unwrap();
    let stream = socket.connect(to).await.unwrap();
    TlsConnector::from(Arc::clone(tls)).connect(ServerName::from(to.ip()), stream).await.unwrap()
}

/// Writes arbitrary bytes under a digest, to simulate a corrupt or malicious artifact store.
pub fn write_unverified_blob(root: &Path, digest: &Digest, bytes: &[u8]) {
    std::fs::write(root.join("var/lib/castrum/artifacts").join(digest.to_string()), bytes).unwrap();
}
