//! Logs in to one host: connects, verifies the host key and authenticates.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use castrum_model::trust::HOST_KEY_PROOF_FILE;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use russh::{cipher, client, compression, kex};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::{Mutex as AsyncMutex, Semaphore, watch};
use tokio::time::{sleep, timeout};

use crate::auth::authenticate;
use crate::bastion::Bastion;
use crate::error::{SshError, fingerprint};
use crate::host_key::{HostKeyCheck, HostKeyPolicy, key_line};
use crate::route::Hop;
use crate::runtime::detached;
use crate::session::exec::Limits;
use crate::session::handler::{Client, ConnectionInfo};
use crate::session::proxy;
use crate::session::stream::{AbortOnDrop, AbortableStream, ByteStream};
use crate::session::{Inner, Session};
use crate::target::Target;

/// How long one address of a host may take to accept a connection, if there is another one to try.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between keepalives on an idle connection.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// How many keepalives may go unanswered before the session is closed.
const KEEPALIVES_MISSED: usize = 3;
/// How long a session may be silent. This ends one that is stuck in writing and cannot send keepalives.
const INACTIVITY_TIMEOUT: Duration = Duration::from_secs(25);
/// AES-GCM comes first: with hardware support, its measured throughput was 25% higher than that of
/// `ChaCha20`.
const CIPHERS: &[cipher::Name] = &[
    cipher::AES_256_GCM,
    cipher::CHACHA20_POLY1305,
    cipher::AES_128_GCM,
    cipher::AES_256_CTR,
    cipher::AES_192_CTR,
    cipher::AES_128_CTR,
];
/// How many bytes of the host key proof file are kept; the rest is dropped.
const PROOF_BYTES: usize = 64 * 1024;
/// Key exchanges besides the default ones of `russh`. Some hardened servers allow only the large groups.
const FURTHER_KEY_EXCHANGES: [kex::Name; 2] = [kex::DH_G16_SHA512, kex::DH_G18_SHA512];
/// Limits concurrent logins through a `ProxyCommand`, each of which may log in to the same jump host. By default, `sshd`
/// drops connections at random once 10 are unauthenticated (`MaxStartups`).
static PROXY_LOGINS: Semaphore = Semaphore::const_new(8);
/// The delays before further connections to a host that drops them in the handshake. They are few, because of `ufw limit`.
const DROP_RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(200), Duration::from_millis(600), Duration::from_secs(2)];

/// What carries the connection to a host.
#[derive(Clone)]
pub(crate) enum Link {
    Direct,
    /// The command line of a `ProxyCommand`.
    Command(String),
    Bastion(Arc<Bastion>),
    Jump(Session),
}

/// Everything that a login to one host needs.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) hop: Hop,
    pub(crate) link: Link,
    /// The hop's policy, resolved.
    pub(crate) check: HostKeyCheck,
    /// A host that is still authenticating the user at this limit gets four times as long in all. It does not cover the proof
    /// of the host key: the first command on a booting machine waits long for its login session.
    pub(crate) time_limit: Duration,
}

type Connecting<'a> = BoxFuture<'a, Result<Box<dyn ByteStream>, SshError>>;

impl Login {
    pub(crate) fn new(hop: &Hop, link: Link, time_limit: Duration) -> Result<Self, SshError> {
        Ok(Self { check: HostKeyCheck::new(&hop.policy, &hop.target)?, hop: hop.clone(), link, time_limit })
    }

    /// Opens a new connection. It runs on the pool's runtime, which must also drive the connection.
    pub(crate) fn run(&self) -> BoxFuture<'static, Result<Session, SshError>> {
        // Other clients, such as scanners, can fill the `MaxStartups` of any server.
        fn was_dropped(error: &SshError) -> bool {
            let SshError::Handshake { source, .. } = error else { return false };
            matches!(**source, russh::Error::IO(_) | russh::Error::Disconnect)
        }

        let login = self.clone();
        let work = async move {
            let mut result = login.connect().await;
            for delay in DROP_RETRY_DELAYS {
                if result.as_ref().is_err_and(was_dropped) {
                    sleep(delay).await;
                    result = login.connect().await;
                }
            }

            let session = result?;
            session.prove_host_key(&login.hop.policy).await?;
            Ok(session)
        };
        detached(work.boxed()).boxed()
    }

    async fn connect(&self) -> Result<Session, SshError> {
        let target = &self.hop.target;
        match &self.link {
            Link::Direct => self.open(open_tcp(target).boxed()).await,
            Link::Jump(jump) => {
                let tunnel = async { Ok(boxed(jump.open_tunnel(&target.address, target.port).await?)) };
                self.open(tunnel.boxed()).await
            }
            Link::Bastion(bastion) => {
                let tunnel = bastion.tunnel(&target.address, target.port, self.time_limit).await?;
                self.open(ready(Ok(boxed(tunnel))).boxed()).await
            }
            Link::Command(command) => {
                // After the time limit, the login starts without a permit, so that its own error is reported.
                let _permit = timeout(self.time_limit, PROXY_LOGINS.acquire()).await.ok();
                let (stream, log) = proxy::spawn(command, target)?;
                match self.open(ready(Ok(stream)).boxed()).await {
                    Ok(session) => Ok(session),
                    Err(error) => Err(log.explain(error).await),
                }
            }
        }
    }

    /// Waits for `stream`, and opens a session over it within the time limit.
    async fn open(&self, stream: Connecting<'_>) -> Result<Session, SshError> {
        let phase = watch::Sender::new(Phase::Connecting(self.hop.target.to_string()));
        // Box the large handshake future so that it does not bloat every caller's future.
        let mut work = async { handshake(self, stream.await?, &phase).await }.boxed();

        let mut after = self.time_limit;
        let mut result = timeout(self.time_limit, &mut work).await;
        // A host that has completed the handshake is up, but may be overloaded. That is when operators need to log in.
        if result.is_err() && matches!(*phase.borrow(), Phase::Authenticating { .. }) {
            after += 3 * self.time_limit;
            result = timeout(3 * self.time_limit, &mut work).await;
        }
        result.unwrap_or_else(|_| Err(SshError::TimedOut { operation: phase.borrow().to_string(), after }))
    }
}

fn boxed(stream: impl ByteStream + 'static) -> Box<dyn ByteStream> {
    Box::new(stream)
}

/// How far a login has come, with the host's address.
#[derive(derive_more::Display)]
enum Phase {
    #[display("connecting to `{_0}`")]
    Connecting(String),
    #[display("the SSH handshake with `{_0}`")]
    Handshake(String),
    #[display("authenticating `{user}` at `{address}`")]
    Authenticating { user: String, address: String },
}

/// Keeps `phase` up to date for the timeout message.
async fn handshake(
    login: &Login,
    inner: Box<dyn ByteStream>,
    phase: &watch::Sender<Phase>,
) -> Result<Session, SshError> {
    let Login { hop, check, .. } = login;
    let address = hop.target.to_string();
    let user = hop.target.user.clone();
    let abort = AbortOnDrop::default();
    let stream = AbortableStream { inner, abort: abort.0.clone() };

    phase.send_replace(Phase::Handshake(address.clone()));
    let info = Arc::new(ConnectionInfo::default());
    let (alive, closed) = watch::channel(());
    let config = Arc::new(protocol_config(check));
    let client = Client { check: check.clone(), info: info.clone(), _alive: alive };
    let handshake_error = |source| {
        let refusal = info.refusal.lock().unwrap_or_else(PoisonError::into_inner).take();
        let address = address.clone();
        refusal.unwrap_or_else(|| match source {
            // The only key that `russh` refuses without asking `Client`.
            russh::Error::UnknownKey => {
                SshError::HostCertificate { address, reason: "it is a user certificate".to_owned() }
            }
            source => SshError::Handshake { address, source: Arc::new(source) },
        })
    };
    let mut handle = client::connect_stream(config, stream, client).await.map_err(handshake_error)?;

    phase.send_replace(Phase::Authenticating { user: user.clone(), address: address.clone() });
    authenticate(&mut handle, &address, &user, &hop.auth).await?;
    let host_key =
        info.host_key.get().ok_or_else(|| handshake_error(russh::Error::Inconsistent))?.public_key();

    let repeated = login.clone();
    Ok(Session(Arc::new(Inner {
        abort,
        handle,
        info,
        closed,
        address,
        user,
        host_key,
        is_indirect: matches!(login.link, Link::Bastion(_) | Link::Jump(_)),
        log_in_again: Box::new(move || repeated.run()),
        channels: AsyncMutex::default(),
        relay: AsyncMutex::default(),
    })))
}

async fn open_tcp(target: &Target) -> Result<Box<dyn ByteStream>, SshError> {
    let unreachable =
        |source| SshError::Unreachable { address: target.to_string(), source: Arc::new(source) };
    let addresses = lookup_host((target.address.as_str(), target.port)).await.map_err(unreachable)?.collect();
    let stream = connect_to_any(addresses).await.map_err(unreachable)?;
    stream.set_nodelay(true).map_err(unreachable)?;
    Ok(Box::new(stream))
}

/// Tries IPv4 first, because the host's end of the connection becomes its node address. Returns the first error, since a
/// later one often says only that this machine has no IPv6.
async fn connect_to_any(mut addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    addresses.sort_by_key(SocketAddr::is_ipv6);

    let mut first_error = None;
    for address in &addresses {
        let limit = if addresses.last() == Some(address) { Duration::MAX } else { ADDRESS_TIMEOUT };
        match timeout(limit, TcpStream::connect(*address)).await.unwrap_or_else(|elapsed| Err(elapsed.into()))
        {
            Ok(stream) => return Ok(stream),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
}

fn protocol_config(check: &HostKeyCheck) -> client::Config {
    let mut config = client::Config::default();
    config.preferred.key = check.algorithms().into();
    config.preferred.host_key_certificates = check.certificate_algorithms().into();
    // Disable compression, because large payloads are already compressed.
    config.preferred.compression = (&[compression::NONE]).into();
    config.preferred.cipher = CIPHERS.into();
    config.preferred.kex.to_mut().extend(FURTHER_KEY_EXCHANGES);
    config.keepalive_interval = Some(KEEPALIVE);
    config.keepalive_max = KEEPALIVES_MISSED;
    config.inactivity_timeout = Some(INACTIVITY_TIMEOUT);
    config.nodelay = true;
    config
}

impl Session {
    /// Whether the host has a key that `login` trusts, and still has this connection, which a reboot ends unnoticed.
    /// Fails if the host does not answer within the time limit.
    pub(crate) async fn can_replace(&self, login: &Login) -> Result<bool, SshError> {
        let Login { hop, check, time_limit, .. } = login;
        let is_trusted = self.0.info.host_key.get().is_some_and(|key| check.check(key).is_ok());
        if !is_trusted {
            return Ok(false);
        }

        let ping = async { Ok(self.0.handle.send_ping().await.is_ok()) };
        let is_sent =
            self.within(*time_limit, "waiting for a sign of life from the SSH server", ping).await?;
        let is_alive = is_sent && self.0.info.end.get().is_none() && !self.is_closed();
        Ok(is_alive && self.prove_host_key(&hop.policy).await.is_ok())
    }

    /// Reads and verifies the host's proof of its key if `policy` requires one, before the caller receives the session.
    async fn prove_host_key(&self, policy: &HostKeyPolicy) -> Result<(), SshError> {
        let HostKeyPolicy::Proven(verifier) = policy else { return Ok(()) };
        let address = self.address().to_owned();
        let found = fingerprint(self.host_key());
        let limits = Limits { stdout: PROOF_BYTES, ..Limits::default() };
        let output = self.exec(&format!("cat {HOST_KEY_PROOF_FILE}"), (), &limits).await?;
        if !output.status.is_success() {
            return Err(SshError::HostKeyProofMissing { address, found });
        }
        let proof = String::from_utf8_lossy(&output.stdout);
        let verdict = verifier.verify(&key_line(self.host_key()), &proof).await;
        verdict.map_err(|reason| SshError::HostKeyUnproven { address, found, reason })
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn ipv6_is_used_only_if_ipv4_fails() {
        let [ipv6, ipv4] = ["[::1]:0", "127.0.0.1:0"].map(|address| TcpListener::bind(address).unwrap());
        let addresses = vec![ipv6.local_addr().unwrap(), ipv4.local_addr().unwrap()];
        assert!(connect_to_any(addresses).await.unwrap().peer_addr().unwrap().is_ipv4());

        // A dropped listener would stay open in a child that another test is just starting.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addresses = vec![ipv6.local_addr().unwrap(), closed.local_addr().unwrap()];
        assert!(connect_to_any(addresses).await.unwrap().peer_addr().unwrap().is_ipv6());
    }
}
