//! Opens a session along a route: connects to each hop, verifies its host key and authenticates.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use backon::Retryable as _;
use castrum_model::trust::HOST_KEY_PROOF_FILE;
use futures_util::FutureExt as _;
use russh::client::{self, ChannelOpenHandle, DisconnectReason, Msg};
use russh::keys::{PublicKey, PublicKeyOrCertificate};
use russh::{Channel, cipher, compression};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::auth::authenticate;
use crate::error::{SshError, fingerprint};
use crate::host_key::{HostKeyCheck, HostKeyPolicy, key_line};
use crate::route::{Hop, Route, Target};
use crate::session::exec::Limits;
use crate::session::proxy;
use crate::session::stream::{AbortOnDrop, AbortableStream, ByteStream};
use crate::session::tunnel::Tunnel;
use crate::session::{Inner, Session};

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
    cipher::AES_256_CTR,
    cipher::AES_192_CTR,
    cipher::AES_128_CTR,
];
/// How many bytes of the host key proof file are kept; the rest is dropped.
const PROOF_BYTES: usize = 64 * 1024;
/// Limits concurrent logins to jump hosts, which many routes share. By default, `sshd` drops connections at random once
/// 10 are unauthenticated (`MaxStartups`).
static JUMP_LOGINS: Semaphore = Semaphore::const_new(8);
/// The delay before the second attempt to log in to a jump host. It doubles with each attempt.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Connection state that the `russh` handler shares with the session.
#[derive(Default)]
pub(crate) struct ConnectionInfo {
    /// The accepted host key, which must not change on rekeying.
    pub(crate) host_key: OnceLock<PublicKey>,
    /// Why the host key was refused.
    refusal: Mutex<Option<SshError>>,
    /// How the session ended.
    pub(crate) end: OnceLock<String>,
}

/// The `russh` client handler.
pub(crate) struct Client {
    check: HostKeyCheck,
    info: Arc<ConnectionInfo>,
    /// Dropped when the `russh` task ends, which wakes every task that waits for the session to close.
    _alive: watch::Sender<()>,
}

impl client::Handler for Client {
    type Error = russh::Error;

    async fn check_server_key(&mut self, presented: &PublicKeyOrCertificate) -> Result<bool, russh::Error> {
        match self.check.check(presented) {
            Ok(()) => Ok(self.info.host_key.set(presented.public_key()).is_ok()),
            Err(refusal) => {
                *self.info.refusal.lock().unwrap_or_else(PoisonError::into_inner) = Some(refusal);
                Ok(false)
            }
        }
    }

    async fn disconnected(&mut self, reason: DisconnectReason<russh::Error>) -> Result<(), russh::Error> {
        let text = match &reason {
            DisconnectReason::ReceivedDisconnect(info) => {
                format!("the server disconnected: {}", info.message)
            }
            DisconnectReason::Error(russh::Error::Disconnect | russh::Error::HUP) => {
                "the server closed the connection".to_owned()
            }
            DisconnectReason::Error(error) => error.to_string(),
        };
        let _ = self.info.end.set(text);
        match reason {
            DisconnectReason::ReceivedDisconnect(_) => Ok(()),
            DisconnectReason::Error(error) => Err(error),
        }
    }

    // `russh` accepts channels that the server opens by default. These overrides refuse every kind of
    // channel by dropping its `ChannelOpenHandle`.

    async fn server_channel_open_forwarded_tcpip(
        &mut self,
        _: Channel<Msg>,
        _: &str,
        _: u32,
        _: &str,
        _: u32,
        _: ChannelOpenHandle,
        _: &mut client::Session,
    ) -> Result<(), russh::Error> {
        Ok(())
    }

    async fn server_channel_open_forwarded_streamlocal(
        &mut self,
        _: Channel<Msg>,
        _: &str,
        _: ChannelOpenHandle,
        _: &mut client::Session,
    ) -> Result<(), russh::Error> {
        Ok(())
    }

    async fn server_channel_open_agent_forward(
        &mut self,
        _: Channel<Msg>,
        _: ChannelOpenHandle,
        _: &mut client::Session,
    ) -> Result<(), russh::Error> {
        Ok(())
    }

    async fn server_channel_open_session(
        &mut self,
        _: Channel<Msg>,
        _: ChannelOpenHandle,
        _: &mut client::Session,
    ) -> Result<(), russh::Error> {
        Ok(())
    }

    async fn server_channel_open_direct_tcpip(
        &mut self,
        _: Channel<Msg>,
        _: &str,
        _: u32,
        _: &str,
        _: u32,
        _: ChannelOpenHandle,
        _: &mut client::Session,
    ) -> Result<(), russh::Error> {
        Ok(())
    }

    async fn server_channel_open_direct_streamlocal(
        &mut self,
        _: Channel<Msg>,
        _: &str,
        _: ChannelOpenHandle,
        _: &mut client::Session,
    ) -> Result<(), russh::Error> {
        Ok(())
    }

    async fn server_channel_open_x11(
        &mut self,
        _: Channel<Msg>,
        _: &str,
        _: u32,
        _: ChannelOpenHandle,
        _: &mut client::Session,
    ) -> Result<(), russh::Error> {
        Ok(())
    }
}

/// What the last host of a route is used for.
#[derive(Clone, Copy)]
pub(crate) enum LastHop {
    Destination,
    JumpHost,
}

impl Session {
    /// Connects and authenticates to each hop of `route`. `time_limit` covers all hops together, except for the proof
    /// of the last hop's host key: the first command on a booting machine waits long for its login session. While too many
    /// logins to jump hosts are in progress, this one first waits for up to another `time_limit`. A host that is
    /// still authenticating the user at the limit gets four times as long in all.
    pub async fn open(route: &Route, time_limit: Duration) -> Result<Self, SshError> {
        let Target { address, port, .. } = &route.jumps.first().unwrap_or(&route.last).target;
        let tunnel = match &route.bastion {
            Some(bastion) => Some(bastion.tunnel(address, *port, time_limit).boxed().await?),
            None => None,
        };
        Self::open_after(tunnel, route, LastHop::Destination, time_limit).await
    }

    /// Like [`Self::open`], but ignores the route's bastion. `tunnel`, if given, is connected to the first hop.
    pub(crate) async fn open_after(
        tunnel: Option<Tunnel>,
        route: &Route,
        last_hop: LastHop,
        time_limit: Duration,
    ) -> Result<Self, SshError> {
        // After the time limit, the login starts without a permit, so that its own error is reported.
        let is_indirect = !route.jumps.is_empty() || route.proxy_command.is_some();
        let permit = if is_indirect { timeout(time_limit, JUMP_LOGINS.acquire()).await.ok() } else { None };

        let (mut stream, proxy_log): (Option<Box<dyn ByteStream>>, _) = match (tunnel, &route.proxy_command) {
            (Some(tunnel), _) => (Some(Box::new(tunnel)), None),
            (None, Some(command)) => {
                let (stream, log) =
                    proxy::spawn(command, &route.jumps.first().unwrap_or(&route.last).target)?;
                (Some(stream), Some(log))
            }
            (None, None) => (None, None),
        };

        let phase = watch::Sender::new(Phase::Connecting(route.last.target.to_string()));
        let deadline = Instant::now() + time_limit;
        let work = async {
            let mut via = None;
            for hop in &route.jumps {
                let jump = match stream.take() {
                    Some(stream) => open_hop(hop, Some(stream), via, &phase).await?,
                    None => open_jump_host(hop, via, deadline, &phase).await?,
                };
                via = Some(prove_host_key(jump, &hop.policy).await?);
            }

            // The logins to jump hosts are done, except for one that a `ProxyCommand` may make by itself.
            let mut permit = permit;
            if !route.jumps.is_empty() {
                drop(permit.take());
            }

            match (stream, last_hop) {
                (None, LastHop::JumpHost) => open_jump_host(&route.last, via, deadline, &phase).await,
                (stream, _) => open_hop(&route.last, stream, via, &phase).await,
            }
        };

        // Box the large handshake future so that it does not bloat every caller's future.
        let mut work = work.boxed();
        let mut after = time_limit;
        let mut result = timeout_at(deadline, &mut work).await;
        // A host that has completed the handshake is up, but may be overloaded. That is when operators need to log in.
        if result.is_err() && matches!(*phase.borrow(), Phase::Authenticating { .. }) {
            after += 3 * time_limit;
            result = timeout(3 * time_limit, &mut work).await;
        }
        drop(work);

        let result = result
            .unwrap_or_else(|_| Err(SshError::TimedOut { operation: phase.borrow().to_string(), after }));
        match (result, proxy_log) {
            (Ok(session), _) => prove_host_key(session, &route.last.policy).await,
            (Err(error), Some(log)) => Err(log.explain(error).await),
            (Err(error), None) => Err(error),
        }
    }
}

/// How far a login has come, with the address of the current hop.
#[derive(derive_more::Display)]
enum Phase {
    #[display("connecting to `{_0}`")]
    Connecting(String),
    #[display("the SSH handshake with `{_0}`")]
    Handshake(String),
    #[display("authenticating `{user}` at `{address}`")]
    Authenticating { user: String, address: String },
}

/// Like [`open_hop`], but reconnects until shortly before `deadline` while the host drops the connection in the handshake.
///
/// [`JUMP_LOGINS`] cannot prevent such drops: `sshd` also counts the connections of other clients, and it counts a login
/// for a moment after it has told the client of its success.
async fn open_jump_host(
    hop: &Hop,
    via: Option<Session>,
    deadline: Instant,
    phase: &watch::Sender<Phase>,
) -> Result<Session, SshError> {
    let delays = std::iter::successors(Some(FIRST_RETRY_DELAY), |delay| Some(*delay * 2))
        .take_while(|delay| Instant::now() + *delay * 2 < deadline);
    let was_dropped = |error: &SshError| {
        matches!(error, SshError::Handshake { source: russh::Error::IO(_) | russh::Error::Disconnect, .. })
    };
    (|| open_hop(hop, None, via.clone(), phase)).retry(delays).when(was_dropped).await
}

/// Opens a session to one host, over `stream` or through `via` if given. Keeps `phase` up to date for the timeout message.
async fn open_hop(
    hop: &Hop,
    stream: Option<Box<dyn ByteStream>>,
    via: Option<Session>,
    phase: &watch::Sender<Phase>,
) -> Result<Session, SshError> {
    let address = hop.target.to_string();
    let user = hop.target.user.clone();
    let check = HostKeyCheck::new(&hop.policy, &hop.target)?;
    phase.send_replace(Phase::Connecting(address.clone()));
    let abort = AbortOnDrop::default();
    let inner = match stream {
        Some(stream) => stream,
        None => open_stream(&hop.target, via.as_ref()).await?,
    };
    let stream = AbortableStream { inner, abort: abort.0.clone() };

    phase.send_replace(Phase::Handshake(address.clone()));
    let info = Arc::new(ConnectionInfo::default());
    let (alive, closed) = watch::channel(());
    let config = Arc::new(protocol_config(&check));
    let client = Client { check, info: info.clone(), _alive: alive };
    let handshake_error = |source| {
        let refusal = info.refusal.lock().unwrap_or_else(PoisonError::into_inner).take();
        let address = address.clone();
        refusal.unwrap_or_else(|| match source {
            // The only key that `russh` refuses without asking `Client`.
            russh::Error::UnknownKey => {
                SshError::HostCertificate { address, reason: "it is a user certificate".to_owned() }
            }
            source => SshError::Handshake { address, source },
        })
    };
    let mut handle = client::connect_stream(config, stream, client).await.map_err(handshake_error)?;

    phase.send_replace(Phase::Authenticating { user: user.clone(), address: address.clone() });
    authenticate(&mut handle, &address, &user, &hop.auth).await?;
    let host_key = info.host_key.get().cloned().ok_or_else(|| handshake_error(russh::Error::Inconsistent))?;
    Ok(Session(Arc::new(Inner { abort, handle, info, closed, address, user, host_key, _via: via })))
}

async fn open_stream(target: &Target, via: Option<&Session>) -> Result<Box<dyn ByteStream>, SshError> {
    if let Some(via) = via {
        return Ok(Box::new(via.open_tunnel(&target.address, target.port).await?));
    }
    let unreachable = |source| SshError::Unreachable { address: target.to_string(), source };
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
    config.keepalive_interval = Some(KEEPALIVE);
    config.keepalive_max = KEEPALIVES_MISSED;
    config.inactivity_timeout = Some(INACTIVITY_TIMEOUT);
    config.nodelay = true;
    config
}

/// Reads and verifies the host's proof of its key if `policy` requires one, before the caller receives the session.
async fn prove_host_key(session: Session, policy: &HostKeyPolicy) -> Result<Session, SshError> {
    let HostKeyPolicy::Proven(verifier) = policy else { return Ok(session) };
    let address = session.address().to_owned();
    let found = fingerprint(session.host_key());
    let limits = Limits { stdout: PROOF_BYTES, ..Limits::default() };
    let output = session.exec(&format!("cat {HOST_KEY_PROOF_FILE}"), (), &limits).await?;
    if !output.status.is_success() {
        return Err(SshError::HostKeyProofMissing { address, found });
    }
    let proof = String::from_utf8_lossy(&output.stdout);
    let verdict = verifier.verify(&key_line(session.host_key()), &proof).await;
    verdict.map_err(|reason| SshError::HostKeyUnproven { address, found, reason })?;
    Ok(session)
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
