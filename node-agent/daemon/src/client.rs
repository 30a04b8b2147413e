//! HTTPS client for the API of other node agents. The server must present the called node's certificate.

mod masters;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castrum_model::manifest::Peer;
use castrum_model::trust::node_dns;
use castrum_model::wire::WireError;
use hyper::Method;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::http::{Endpoint, HttpConnection, HttpError, HttpResponse, with_timeout};

pub(crate) use masters::MasterSelector;

/// The default limit for a response body, in bytes.
const RESPONSE_LIMIT: usize = 64 * 1024;

/// The TLS configuration and the port for calls to other node agents.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) tls: Arc<ClientConfig>,
    pub(crate) port: u16,
}

impl Client {
    pub(crate) fn endpoint(&self, peer: &Peer) -> Result<Endpoint, HttpError> {
        let name = node_dns(&peer.name);
        let server = ServerName::try_from(name.clone())
            .map_err(|_| HttpError::Url { url: name, reason: "not a valid TLS server name" })?;
        Ok(Endpoint::for_agent(&self.tls, SocketAddr::new(peer.address, self.port), server))
    }

    /// Makes one call on a new connection, and parses the response. A status other than 2xx is an error.
    pub(crate) async fn json<T: DeserializeOwned>(
        &self,
        peer: &Peer,
        call: Call<'_>,
    ) -> Result<T, HttpError> {
        let response = Connection::default().call(self, peer, call).await?;
        parse_json(&self.endpoint(peer)?.name, &response)
    }
}

/// Parses a 2xx response as JSON; any other status is an error. `to` names the server in errors.
pub(crate) fn parse_json<T: DeserializeOwned>(to: &str, response: &HttpResponse) -> Result<T, HttpError> {
    check_status(to, response)?;
    serde_json::from_slice(&response.body)
        .map_err(|source| HttpError::InvalidResponse { to: to.to_owned(), source })
}

/// Turns a response other than 2xx into an error with the server's message.
pub(crate) fn check_status(to: &str, response: &HttpResponse) -> Result<(), HttpError> {
    if (200..300).contains(&response.status) {
        return Ok(());
    }
    let message = serde_json::from_slice(&response.body).map(|body: WireError| body.error);
    let error = message.unwrap_or_else(|_| "(no error message)".to_owned());
    Err(HttpError::Status { to: to.to_owned(), status: response.status, error })
}

/// A request and the limits for its response.
#[derive(Debug)]
pub(crate) struct Call<'a> {
    method: Method,
    path: &'a str,
    body: Option<Bytes>,
    timeout: Duration,
    limit: usize,
}

impl<'a> Call<'a> {
    pub(crate) fn get(path: &'a str, timeout: Duration) -> Self {
        Self { method: Method::GET, path, body: None, timeout, limit: RESPONSE_LIMIT }
    }

    pub(crate) fn with_body(method: Method, path: &'a str, body: &impl Serialize, timeout: Duration) -> Self {
        let body = serde_json::to_vec(body).expect("request bodies are plain data");
        Self { method, body: Some(body.into()), ..Self::get(path, timeout) }
    }

    pub(crate) fn limit(self, limit: usize) -> Self {
        Self { limit, ..self }
    }
}

/// A connection that is opened on first use, and reused while the calls go to the same peer.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    open: Option<(Peer, HttpConnection)>,
}

impl Connection {
    /// Calls `peer` and returns the response, whatever its status.
    pub(crate) async fn call(
        &mut self,
        client: &Client,
        peer: &Peer,
        call: Call<'_>,
    ) -> Result<HttpResponse, HttpError> {
        let endpoint = client.endpoint(peer)?;
        // Take the connection out of `self`, so that a failed or cancelled call does not leave it half-used.
        let open = self.open.take().filter(|(to, connection)| to == peer && connection.is_open());
        with_timeout(call.timeout, &endpoint.name, async {
            let mut connection = match open {
                Some((_, connection)) => connection,
                None => HttpConnection::open(&endpoint).await?,
            };
            let response = connection.round_trip(call.method, call.path, call.body, call.limit).await?;
            self.open = Some((peer.clone(), connection));
            Ok(response)
        })
        .await
    }
}
