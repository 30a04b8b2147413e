//! The agent's HTTP/1.1 client, used for health checks and requests to other agents.
//!
//! Host names other than `localhost` (127.0.0.1) are not resolved. A static binary cannot rely on the
//! machine's resolver, and every target has an IP address.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_TYPE, HOST, USER_AGENT};
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::host::net::parse_host;
use crate::identity::IdentityError;
use crate::sync::Task;

/// How long connecting to a peer and the TLS handshake may take together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The buffer size of one connection, which bounds its memory use.
const BUFFER: usize = 64 * 1024;

/// Why an HTTP call failed. `to` names the server.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("cannot call `{url}`: {reason}")]
    Url { url: String, reason: &'static str },
    #[error("the request for {to} is not valid HTTP")]
    Request { to: String, source: hyper::http::Error },
    #[error("failed to connect to {to}")]
    Connect { to: String, source: std::io::Error },
    /// The TLS handshake failed, usually because one side rejected a certificate.
    #[error("TLS handshake with {to} failed")]
    Tls { to: String, source: std::io::Error },
    #[error("failed to load the TLS files for {to}")]
    TlsFiles { to: String, source: Box<IdentityError> },
    /// The connection broke, or the server does not speak HTTP.
    #[error("the request to {to} failed")]
    Exchange { to: String, source: hyper::Error },
    #[error("{to} did not respond within {} ms", .after.as_millis())]
    TimedOut { to: String, after: Duration },
    #[error("the response from {to} exceeds {max_bytes} bytes")]
    TooLarge { to: String, max_bytes: usize },
    #[error("{to} returned {status}: {error}")]
    Status { to: String, status: u16, error: String },
    #[error("failed to parse the response from {to}")]
    InvalidResponse { to: String, source: serde_json::Error },
}

/// The body and limits of a request.
#[derive(Debug, Clone, Copy)]
pub struct HttpRequestOptions<'a> {
    /// With a body, the method is `POST`, and otherwise `GET`.
    pub body: Option<&'a Value>,
    pub timeout: Duration,
    /// The size limit for the response body.
    pub max_bytes: usize,
}

/// A response with any status code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpResponse {
    pub status: u16,
    pub body: Bytes,
}

/// Sends one request to `url` on a new connection. `tls` is used for `https` URLs.
pub async fn request(
    tls: Option<&Arc<ClientConfig>>,
    url: &str,
    options: HttpRequestOptions<'_>,
) -> Result<HttpResponse, HttpError> {
    let (endpoint, path) = Endpoint::for_url(tls, url)?;
    let body = options.body.map(|body| Bytes::from(body.to_string()));
    let method = if body.is_some() { Method::POST } else { Method::GET };
    with_timeout(options.timeout, &endpoint.name, async {
        let mut connection = HttpConnection::connect(&endpoint).await?;
        connection.round_trip(method, &path, body, options.max_bytes).await
    })
    .await
}

/// Awaits `future`, or fails with [`HttpError::TimedOut`] after `after`.
pub(crate) async fn with_timeout<T>(
    after: Duration,
    to: &str,
    future: impl Future<Output = Result<T, HttpError>>,
) -> Result<T, HttpError> {
    tokio::time::timeout(after, future).await.map_err(|_| HttpError::TimedOut { to: to.to_owned(), after })?
}

/// The address and TLS settings of a server.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    address: SocketAddr,
    tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
    host: String,
    pub(crate) name: String,
}

impl Endpoint {
    /// The endpoint of another node agent at `address`, whose certificate must be valid for `server`.
    pub(crate) fn for_agent(
        tls: &Arc<ClientConfig>,
        address: SocketAddr,
        server: ServerName<'static>,
    ) -> Self {
        let host = server.to_str().into_owned();
        let name = format!("{host} ({address})");
        Self { address, tls: Some((Arc::clone(tls), server)), host, name }
    }

    fn for_url(tls: Option<&Arc<ClientConfig>>, url: &str) -> Result<(Self, String), HttpError> {
        let bad = |reason| HttpError::Url { url: url.to_owned(), reason };
        let uri: Uri = url.parse().map_err(|_| bad("not a valid URL"))?;
        let host = uri.host().ok_or_else(|| bad("the URL has no host"))?;
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let (tls, default_port) = match uri.scheme_str() {
            Some("http") => (None, 80),
            Some("https") => {
                let config = tls.ok_or_else(|| bad("the node has no certificate yet"))?;
                let server = ServerName::try_from(bare.to_owned())
                    .map_err(|_| bad("the host is not a valid TLS server name"))?;
                (Some((Arc::clone(config), server)), 443)
            }
            _ => return Err(bad("the URL must start with `http://` or `https://`")),
        };
        let ip = parse_host(bare).ok_or_else(|| bad("the host must be an IP address or `localhost`"))?;
        let address = (ip, uri.port_u16().unwrap_or(default_port)).into();
        let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let host = uri.authority().map_or(host, |authority| authority.as_str()).to_owned();
        Ok((Self { address, tls, host, name: url.to_owned() }, path))
    }

    async fn dial(&self) -> Result<Box<dyn Stream>, HttpError> {
        let failed = |source| HttpError::Connect { to: self.name.clone(), source };
        let stream = TcpStream::connect(self.address).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;

        let Some((config, server)) = &self.tls else { return Ok(Box::new(stream)) };
        let connector = TlsConnector::from(Arc::clone(config));
        let limited = |session: &mut rustls::ClientConnection| session.set_buffer_limit(Some(BUFFER));
        let stream = connector.connect_with(server.clone(), stream, limited).await;
        Ok(Box::new(stream.map_err(|source| HttpError::Tls { to: self.name.clone(), source })?))
    }
}

/// A bidirectional byte stream.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// An open connection for sequential requests, closed on drop.
#[derive(Debug)]
pub(crate) struct HttpConnection {
    name: String,
    host: String,
    sender: SendRequest<Full<Bytes>>,
    _driver: Task,
}

impl HttpConnection {
    /// Connects to a peer. Gives up early, so that the caller can try another one.
    pub(crate) async fn open(endpoint: &Endpoint) -> Result<Self, HttpError> {
        with_timeout(CONNECT_TIMEOUT, &endpoint.name, Self::connect(endpoint)).await
    }

    async fn connect(endpoint: &Endpoint) -> Result<Self, HttpError> {
        let stream = endpoint.dial().await?;
        let built = http1::Builder::new().max_buf_size(BUFFER).handshake(TokioIo::new(stream)).await;
        let (sender, connection) =
            built.map_err(|source| HttpError::Exchange { to: endpoint.name.clone(), source })?;
        // A connection error also reaches any pending request, so the error is ignored here.
        let driver = Task::spawn(async { drop(connection.await) });
        Ok(Self { name: endpoint.name.clone(), host: endpoint.host.clone(), sender, _driver: driver })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.sender.is_ready()
    }

    /// Sends a request, and returns the response with a streaming body.
    pub(crate) async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<Response<Incoming>, HttpError> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, &self.host)
            .header(USER_AGENT, concat!("castrum-agent/", env!("CARGO_PKG_VERSION")));
        if body.is_some() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        let request = request.body(Full::new(body.unwrap_or_default()));
        let request = request.map_err(|source| HttpError::Request { to: self.name.clone(), source })?;
        self.sender.send_request(request).await.map_err(|source| self.connection_error(source))
    }

    /// Sends a request, and reads the whole response. A body larger than `max_bytes` is an error.
    pub(crate) async fn round_trip(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
        max_bytes: usize,
    ) -> Result<HttpResponse, HttpError> {
        let (head, mut incoming) = self.send(method, path, body).await?.into_parts();
        let mut received = BytesMut::new();
        while let Some(frame) = incoming.frame().await {
            let frame = frame.map_err(|source| self.connection_error(source))?;
            let Some(data) = frame.data_ref() else { continue };
            if received.len() + data.len() > max_bytes {
                return Err(HttpError::TooLarge { to: self.name.clone(), max_bytes });
            }
            received.extend_from_slice(data);
        }
        Ok(HttpResponse { status: head.status.as_u16(), body: received.freeze() })
    }

    pub(crate) fn connection_error(&self, source: hyper::Error) -> HttpError {
        HttpError::Exchange { to: self.name.clone(), source }
    }
}
