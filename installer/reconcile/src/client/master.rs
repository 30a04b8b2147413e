//! The API client for one master: HTTP/1.1 with mutual TLS over any byte stream. The certificates
//! authenticate both ends, so an SSH tunnel need not be trusted.
//!
//! All calls are idempotent, so a call that fails on a closed pooled connection is retried once on a new
//! connection.

use std::collections::BTreeSet;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::manifest::SignedManifest;
use castrum_model::names::{Digest, NodeName};
use castrum_model::status::NodeStatus;
use castrum_model::trust::node_dns;
use castrum_model::wire::{JoinDecision, PublishResponse, StateCopy, WatchResponse, WireError};
use castrum_state::keyring::tls::ClientTls;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;

use super::error::MasterApiError;

/// The timeout for establishing a TLS session. It allows for a slow SSH tunnel.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A run waits for every master to store the state, so a frozen one must not hold it up for long.
const STATE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for publishing manifests, which may have to go through a slow tunnel.
const PUBLISH_TIMEOUT: Duration = Duration::from_mins(1);
/// The timeout of a decommission call, for which the master runs up to two scripts of 45 s each.
const DECOMMISSION_TIMEOUT: Duration = Duration::from_secs(100);
/// How long a master holds a watch request open when nothing changes. A dead connection is then detected
/// before any node's heartbeat times out.
const LONG_POLL_SECONDS: u64 = 10;
const WATCH_TIMEOUT: Duration = Duration::from_secs(LONG_POLL_SECONDS + 5);
/// The timeout of the first watch call, whose response has the status of every node.
const FIRST_WATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// The response size limit, which fits the statuses of several thousand nodes.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// The approximate size of a batch of manifests. A master accepts bodies of up to 8 MiB.
const BATCH_BYTES: usize = 2 << 20;
/// The size of the connection pool: one connection for the watch and one for other calls.
const POOL_SIZE: usize = 2;

/// A bidirectional byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Opens connections to one master's API port.
#[async_trait]
pub trait Dial: Send + Sync {
    async fn dial(&self) -> io::Result<Box<dyn Stream>>;

    /// Opens a connection by another route, after the peer that [`Self::dial`] reached failed the TLS handshake.
    /// Returns `None` if no other route works.
    async fn dial_fallback(&self) -> Option<Box<dyn Stream>> {
        None
    }
}

/// Dials a master directly over TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectDialer(pub SocketAddr);

#[async_trait]
impl Dial for DirectDialer {
    async fn dial(&self) -> io::Result<Box<dyn Stream>> {
        let stream = TcpStream::connect(self.0).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }
}

pub struct MasterClient {
    node: NodeName,
    dial: Arc<dyn Dial>,
    tls: ClientTls,
    connect_timeout: Duration,
    pool: Mutex<Vec<SendRequest<Full<Bytes>>>>,
}

/// One API request and its timeout.
struct Call {
    method: Method,
    path: String,
    body: Option<Bytes>,
    timeout: Duration,
}

impl MasterClient {
    /// Creates a client that connects lazily through `dial`. The server must present the certificate of
    /// `node`.
    pub fn new(node: NodeName, dial: Arc<dyn Dial>, tls: ClientTls) -> Self {
        Self { node, dial, tls, connect_timeout: CONNECT_TIMEOUT, pool: Mutex::default() }
    }

    /// Sets the timeout for establishing a TLS session. The default is 10 seconds.
    #[must_use]
    pub fn with_connect_timeout(self, connect_timeout: Duration) -> Self {
        Self { connect_timeout, ..self }
    }

    pub fn node(&self) -> &NodeName {
        &self.node
    }

    /// Long-polls for updates since `after`, the cursor of the previous response. Returns immediately if
    /// there are updates or `after` is 0.
    pub async fn watch(&self, after: u64) -> Result<WatchResponse, MasterApiError> {
        let timeout = if after == 0 { FIRST_WATCH_TIMEOUT } else { WATCH_TIMEOUT };
        self.get(format!("/v1/watch?after={after}&wait={LONG_POLL_SECONDS}"), timeout).await
    }

    /// Sends manifests to the master, in batches. The response lists the nodes whose manifest it rejected.
    pub async fn publish(&self, manifests: &[SignedManifest]) -> Result<PublishResponse, MasterApiError> {
        let mut response = PublishResponse::default();
        for batch in batches(manifests).map_err(|source| self.invalid_request(source))? {
            let part: PublishResponse =
                self.parse_response(&self.put("/v1/manifests", batch, PUBLISH_TIMEOUT).await?)?;
            response.refused.extend(part.refused);
        }
        Ok(response)
    }

    /// Sends the master the decisions on pending join requests.
    pub async fn decide_joins(&self, decisions: &[JoinDecision]) -> Result<(), MasterApiError> {
        let body = serde_json::to_vec(decisions).map_err(|source| self.invalid_request(source))?.into();
        self.put("/v1/joins", body, CALL_TIMEOUT).await.map(drop)
    }

    /// Has the master cordon, drain, force-remove or reactivate `node`. Returns what remains of it.
    pub async fn decommission(
        &self,
        node: &NodeName,
        step: DecommissionStep,
    ) -> Result<DecommissionProgress, MasterApiError> {
        let body = serde_json::to_vec(&step).map_err(|source| self.invalid_request(source))?.into();
        self.parse_response(&self.put(&format!("/v1/leave/{node}"), body, DECOMMISSION_TIMEOUT).await?)
    }

    /// Fetches the manifest that the master stores for a node.
    pub async fn manifest(&self, node: &NodeName) -> Result<SignedManifest, MasterApiError> {
        self.get(format!("/v1/manifest/{node}?after=0&wait=0"), CALL_TIMEOUT).await
    }

    pub async fn store_state(&self, copy: &StateCopy) -> Result<(), MasterApiError> {
        let body = serde_json::to_vec(copy).map_err(|source| self.invalid_request(source))?.into();
        self.put("/v1/state", body, STATE_TIMEOUT).await.map(drop)
    }

    pub async fn revoke(&self, keys: &BTreeSet<Digest>) -> Result<(), MasterApiError> {
        let body = serde_json::to_vec(keys).map_err(|source| self.invalid_request(source))?.into();
        self.put("/v1/revocations", body, STATE_TIMEOUT).await.map(drop)
    }

    /// Fetches the master's copy of the state, unless that has the digest `known`.
    pub async fn state_copy(&self, known: Option<&Digest>) -> Result<Option<StateCopy>, MasterApiError> {
        let query = known.map_or_default(|digest| format!("?known={}", digest.as_str()));
        self.get(format!("/v1/state{query}"), CALL_TIMEOUT).await
    }

    /// Fetches the master's own status.
    pub async fn self_status(&self) -> Result<NodeStatus, MasterApiError> {
        self.get("/v1/self".to_owned(), CALL_TIMEOUT).await
    }

    /// The SSH host keys of the node's machine, as `TYPE BASE64`. Every node answers this, not only masters.
    pub async fn host_keys(&self) -> Result<BTreeSet<String>, MasterApiError> {
        self.get("/v1/host-keys".to_owned(), CALL_TIMEOUT).await
    }

    async fn get<T: DeserializeOwned>(&self, path: String, timeout: Duration) -> Result<T, MasterApiError> {
        let call = Call { method: Method::GET, path, body: None, timeout };
        self.parse_response(&self.call(&call).await?)
    }

    async fn put(&self, path: &str, body: Bytes, timeout: Duration) -> Result<Bytes, MasterApiError> {
        self.call(&Call { method: Method::PUT, path: path.to_owned(), body: Some(body), timeout }).await
    }

    /// Returns the body of a 2xx response. Retries once on a new connection if a pooled one was lost.
    async fn call(&self, call: &Call) -> Result<Bytes, MasterApiError> {
        let timed_out = |_| {
            // Drop the other pooled connections, because they may be dead too.
            self.pool().clear();
            MasterApiError::TimedOut { node: self.node.clone(), after: call.timeout }
        };
        let pooled = self.pool().pop().filter(SendRequest::is_ready);
        let attempt = async {
            if let Some(sender) = pooled {
                match self.send_request(sender, call).await {
                    Err(MasterApiError::ConnectionLost { .. }) => {}
                    result => return result,
                }
            }
            self.send_request(self.connect().await?, call).await
        };
        tokio::time::timeout(call.timeout, attempt).await.map_err(timed_out)?
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, MasterApiError> {
        let node = || self.node.clone();
        let server =
            ServerName::try_from(node_dns(&self.node)).map_err(|source| self.invalid_request(source))?;
        let timed_out = |_| MasterApiError::TimedOut { node: node(), after: self.connect_timeout };
        let handshake = |stream: Box<dyn Stream>, deadline: Instant| {
            let session = TlsConnector::from(self.tls.config()).connect(server.clone(), stream);
            async move {
                let session = timeout_at(deadline, session).await.map_err(timed_out)?;
                session.map_err(|source| MasterApiError::from_handshake(&self.node, source))
            }
        };

        let deadline = Instant::now() + self.connect_timeout;
        let stream = timeout_at(deadline, self.dial.dial()).await.map_err(timed_out)?;
        let stream = stream.map_err(|source| MasterApiError::Unreachable { node: node(), source })?;
        let session = match handshake(stream, deadline).await {
            Ok(session) => session,
            Err(error) => {
                let deadline = Instant::now() + self.connect_timeout;
                let stream = timeout_at(deadline, self.dial.dial_fallback()).await.ok().flatten();
                handshake(stream.ok_or(error)?, deadline).await?
            }
        };

        let (sender, connection) = http1::handshake(TokioIo::new(session))
            .await
            .map_err(|source| MasterApiError::from_connection(&self.node, source))?;
        // The task ends when the sender is dropped. Connection errors are reported through the pending
        // request.
        tokio::spawn(async { drop(connection.await) });
        Ok(sender)
    }

    async fn send_request(
        &self,
        mut sender: SendRequest<Full<Bytes>>,
        call: &Call,
    ) -> Result<Bytes, MasterApiError> {
        let mut request =
            Request::builder().method(&call.method).uri(&call.path).header(HOST, node_dns(&self.node));
        if call.body.is_some() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        let request = request.body(Full::new(call.body.clone().unwrap_or_default()));
        let request = request.map_err(|source| self.invalid_request(source))?;

        let connection_error = |source| MasterApiError::from_connection(&self.node, source);
        let (head, mut incoming) = sender.send_request(request).await.map_err(connection_error)?.into_parts();
        let mut body = BytesMut::new();
        while let Some(frame) = incoming.frame().await {
            let frame = frame.map_err(connection_error)?;
            let Some(data) = frame.data_ref() else { continue };
            if body.len() + data.len() > MAX_RESPONSE_BYTES {
                return Err(MasterApiError::TooLarge { node: self.node.clone(), cap: MAX_RESPONSE_BYTES });
            }
            body.extend_from_slice(data);
        }

        let mut pool = self.pool();
        if pool.len() < POOL_SIZE {
            pool.push(sender);
        }

        if head.status.is_success() {
            return Ok(body.freeze());
        }
        let message = serde_json::from_slice(&body).map(|message: WireError| message.error);
        let error = message.unwrap_or_else(|_| "(no details)".to_owned());
        Err(MasterApiError::Refused { node: self.node.clone(), status: head.status.as_u16(), error })
    }

    fn parse_response<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, MasterApiError> {
        serde_json::from_slice(body)
            .map_err(|source| MasterApiError::InvalidResponse { node: self.node.clone(), source })
    }

    fn invalid_request(&self, source: impl Error + Send + Sync + 'static) -> MasterApiError {
        MasterApiError::InvalidRequest { node: self.node.clone(), source: source.into() }
    }

    fn pool(&self) -> MutexGuard<'_, Vec<SendRequest<Full<Bytes>>>> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Splits `items` into JSON arrays of about [`BATCH_BYTES`] bytes each.
fn batches<T: Serialize>(items: &[T]) -> Result<Vec<Bytes>, serde_json::Error> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    for item in items {
        let text = serde_json::to_vec(item)?;
        if !batch.is_empty() && batch.len() + text.len() > BATCH_BYTES {
            batch.push(b']');
            batches.push(Bytes::from(std::mem::take(&mut batch)));
        }
        batch.push(if batch.is_empty() { b'[' } else { b',' });
        batch.extend_from_slice(&text);
    }
    if !batch.is_empty() {
        batch.push(b']');
        batches.push(Bytes::from(batch));
    }
    Ok(batches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_preserve_order_and_respect_the_size_limit() {
        let items: Vec<String> = (0..100).map(|number| format!("{number}{}", "x".repeat(100_000))).collect();
        let batches = batches(&items).unwrap();
        assert!(batches.len() > 3 && batches.iter().all(|batch| batch.len() < BATCH_BYTES + 200_000));
        let read: Vec<String> =
            batches.iter().flat_map(|batch| serde_json::from_slice::<Vec<String>>(batch).unwrap()).collect();
        assert_eq!(read, items);
        assert!(super::batches::<String>(&[]).unwrap().is_empty());
    }
}
