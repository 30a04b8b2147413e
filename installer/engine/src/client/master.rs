//! The API client for one master: HTTP/1.1 with mutual TLS over any byte stream. The certificates
//! authenticate both ends, so an SSH tunnel need not be trusted.
//!
//! All calls are idempotent, so a call that fails on a closed pooled connection is retried once on a new
//! connection.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::manifest::SignedManifest;
use castrum_model::names::NodeName;
use castrum_model::status::NodeStatus;
use castrum_model::trust::node_dns;
use castrum_model::wire::{JoinDecision, PublishResponse, WatchResponse, WireError};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::error::MasterApiError;

/// The timeout for establishing a TLS session. It allows for a slow SSH tunnel.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Manifests may have to go through a slow tunnel.
const PUBLISH_TIMEOUT: Duration = Duration::from_mins(1);
/// The master waits for workloads to stop and retries, so this call is slow.
const DECOMMISSION_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a master holds a watch request open when nothing changes. A dead connection is then detected
/// before any node's heartbeat times out.
const LONG_POLL_SECONDS: u64 = 10;
const WATCH_TIMEOUT: Duration = Duration::from_secs(LONG_POLL_SECONDS + 5);
/// The first watch response is large, because it contains the status of every node.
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
    /// Opens a new connection.
    async fn dial(&self) -> io::Result<Box<dyn Stream>>;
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

/// The CLI's client certificate and trusted CAs. Clones are cheap and share updates.
#[derive(Debug, Clone)]
pub struct ClientTls(Arc<RwLock<Arc<ClientConfig>>>);

impl ClientTls {
    /// Builds the configuration from the client certificate, its key and the cluster CA, all in PEM.
    pub fn from_pem(certificate: &str, key: &str, ca: &str) -> Result<Self, MasterApiError> {
        let certificates = |what, pem: &str| {
            let all = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
            all.map_err(|source| MasterApiError::Pem { credential: what, source })
        };
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes());
        let key = key.map_err(|source| MasterApiError::Pem { credential: "client key", source })?;
        let mut roots = RootCertStore::empty();
        for ca in certificates("cluster CA certificate", ca)? {
            roots.add(ca).map_err(MasterApiError::Credentials)?;
        }
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(MasterApiError::Credentials)?
            .with_root_certificates(roots)
            .with_client_auth_cert(certificates("client certificate", certificate)?, key)
            .map_err(MasterApiError::Credentials)?;
        Ok(Self(Arc::new(RwLock::new(Arc::new(config)))))
    }

    /// Uses the certificate and CAs of `other` for all new connections.
    pub fn replace_with(&self, other: &Self) {
        let config = other.config();
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = config;
    }

    fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The API client for one master.
pub struct MasterClient {
    node: NodeName,
    dial: Arc<dyn Dial>,
    tls: ClientTls,
    connect_timeout: Duration,
    pool: Mutex<Vec<SendRequest<Full<Bytes>>>>,
}

impl std::fmt::Debug for MasterClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MasterClient").field("node", &self.node).finish_non_exhaustive()
    }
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
    pub fn with_connect_timeout(self, connect: Duration) -> Self {
        Self { connect_timeout: connect, ..self }
    }

    /// The name of the master.
    pub fn node(&self) -> &NodeName {
        &self.node
    }

    /// Long-polls for updates since `after`, the cursor of the previous response. Returns immediately if
    /// there are updates or `after` is 0.
    pub async fn watch(&self, after: u64) -> Result<WatchResponse, MasterApiError> {
        let timeout = if after == 0 { FIRST_WATCH_TIMEOUT } else { WATCH_TIMEOUT };
        self.get(format!("/v1/watch?after={after}&wait={LONG_POLL_SECONDS}"), timeout).await
    }

    /// Sends manifests to the master. The response lists the rejected ones.
    pub async fn publish(&self, manifests: &[SignedManifest]) -> Result<PublishResponse, MasterApiError> {
        let mut answer = PublishResponse::default();
        for batch in batches(manifests).map_err(|source| self.serialize_error(source))? {
            let call = Call {
                method: Method::PUT,
                path: "/v1/manifests".to_owned(),
                body: Some(batch),
                timeout: PUBLISH_TIMEOUT,
            };
            let part: PublishResponse = self.parse_response(&self.call(&call).await?)?;
            answer.refused.extend(part.refused);
        }
        Ok(answer)
    }

    /// Sends the master the decisions on pending join requests.
    pub async fn decide_joins(&self, decisions: &[JoinDecision]) -> Result<(), MasterApiError> {
        let body = serde_json::to_vec(decisions).map_err(|source| self.serialize_error(source))?.into();
        let call = Call {
            method: Method::PUT,
            path: "/v1/joins".to_owned(),
            body: Some(body),
            timeout: CALL_TIMEOUT,
        };
        self.call(&call).await.map(drop)
    }

    /// Requests a decommission step for a node, and returns what remains of the node.
    pub async fn decommission(
        &self,
        node: &NodeName,
        leave: DecommissionStep,
    ) -> Result<DecommissionProgress, MasterApiError> {
        let body = serde_json::to_vec(&leave).map_err(|source| self.serialize_error(source))?.into();
        let call = Call {
            method: Method::PUT,
            path: format!("/v1/leave/{node}"),
            body: Some(body),
            timeout: DECOMMISSION_TIMEOUT,
        };
        self.parse_response(&self.call(&call).await?)
    }

    /// Fetches the manifest that the master stores for a node.
    pub async fn manifest(&self, node: &NodeName) -> Result<SignedManifest, MasterApiError> {
        self.get(format!("/v1/manifest/{node}?after=0&wait=0"), CALL_TIMEOUT).await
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

    /// Performs a call and returns the body of a successful response.
    async fn call(&self, call: &Call) -> Result<Bytes, MasterApiError> {
        let timed_out = |_| {
            // The other pooled connections may be dead too.
            self.pool().clear();
            MasterApiError::TimedOut { node: self.node.clone(), after: call.timeout }
        };
        let pool = self.pool().pop().filter(SendRequest::is_ready);
        let attempt = async {
            if let Some(sender) = pool {
                match self.send_request(sender, call).await {
                    Err(MasterApiError::ConnectionLost { .. }) => {}
                    answered => return answered,
                }
            }
            self.send_request(self.connect().await?, call).await
        };
        tokio::time::timeout(call.timeout, attempt).await.map_err(timed_out)?
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, MasterApiError> {
        let node = || self.node.clone();
        let server = ServerName::try_from(node_dns(&self.node));
        let server = server
            .map_err(|source| MasterApiError::InvalidRequest { node: node(), source: source.into() })?;
        let connected = async {
            let stream = self
                .dial
                .dial()
                .await
                .map_err(|source| MasterApiError::Unreachable { node: node(), source })?;
            let session = TlsConnector::from(self.tls.config()).connect(server, stream).await;
            session.map_err(|source| MasterApiError::from_handshake(&self.node, source))
        };
        let timed_out = |_| MasterApiError::TimedOut { node: node(), after: self.connect_timeout };
        let session = tokio::time::timeout(self.connect_timeout, connected).await.map_err(timed_out)??;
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
        let request = request.map_err(|source| MasterApiError::InvalidRequest {
            node: self.node.clone(),
            source: source.into(),
        })?;
        let broke = |source| MasterApiError::from_connection(&self.node, source);
        let (head, mut incoming) = sender.send_request(request).await.map_err(broke)?.into_parts();
        let mut body = BytesMut::new();
        while let Some(frame) = incoming.frame().await {
            let frame = frame.map_err(broke)?;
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
        drop(pool);
        self.check_status(head.status, body.freeze())
    }

    fn check_status(&self, status: StatusCode, body: Bytes) -> Result<Bytes, MasterApiError> {
        if status.is_success() {
            return Ok(body);
        }
        let message = serde_json::from_slice(&body).map(|message: WireError| message.error);
        let error = message.unwrap_or_else(|_| "(no details)".to_owned());
        Err(MasterApiError::Refused { node: self.node.clone(), status: status.as_u16(), error })
    }

    fn parse_response<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, MasterApiError> {
        serde_json::from_slice(body)
            .map_err(|source| MasterApiError::InvalidResponse { node: self.node.clone(), source })
    }

    fn serialize_error(&self, source: serde_json::Error) -> MasterApiError {
        MasterApiError::InvalidRequest { node: self.node.clone(), source: source.into() }
    }

    fn pool(&self) -> MutexGuard<'_, Vec<SendRequest<Full<Bytes>>>> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Splits `items` into JSON arrays of about [`BATCH_BYTES`] bytes each.
fn batches<T: Serialize>(items: &[T]) -> Result<Vec<Bytes>, serde_json::Error> {
    let mut done = Vec::new();
    let mut open = Vec::new();
    for item in items {
        let text = serde_json::to_vec(item)?;
        if !open.is_empty() && open.len() + text.len() > BATCH_BYTES {
            open.push(b']');
            done.push(Bytes::from(std::mem::take(&mut open)));
        }
        open.push(if open.is_empty() { b'[' } else { b',' });
        open.extend_from_slice(&text);
    }
    if !open.is_empty() {
        open.push(b']');
        done.push(Bytes::from(open));
    }
    Ok(done)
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
