//! Opens a session along a route: connects to each hop, verifies its host key and authenticates.

use std::future::Future;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use castrum_model::trust::HOST_KEY_PROOF_FILE;
use russh::client::{self, ChannelOpenHandle, DisconnectReason, Msg};
use russh::keys::{PublicKey, PublicKeyOrCertificate};
use russh::{Channel, Preferred, cipher, compression};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::auth::authenticate;
use crate::error::{SshError, fingerprint};
use crate::host_key::{HostKeyCheck, HostKeyPolicy, HostKeyProof, key_line};
use crate::route::{Hop, Route};
use crate::session::exec::Limits;
use crate::session::stream::{AbortSignal, AbortableStream, ByteStream};
use crate::session::{Inner, Session};
use crate::target::Target;

/// The interval between keepalives on an idle connection.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// How many keepalives may go unanswered before the session is closed.
const KEEPALIVES_MISSED: usize = 3;
/// Ends a session that is stuck in writing, where no keepalive can be sent.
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
/// The maximum size of a host key proof.
const PROOF_BYTES: usize = 64 * 1024;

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

    async fn check_server_key(&mut self, key: &PublicKeyOrCertificate) -> Result<bool, russh::Error> {
        let key = key.public_key();
        if let Some(accepted) = self.info.host_key.get() {
            return Ok(accepted.key_data() == key.key_data());
        }
        match self.check.check(&key) {
            Ok(()) => Ok(self.info.host_key.set(key).is_ok()),
            Err(refusal) => {
                *self.info.refusal.lock().unwrap_or_else(PoisonError::into_inner) = Some(refusal);
                Ok(false)
            }
        }
    }

    async fn disconnected(&mut self, reason: DisconnectReason<russh::Error>) -> Result<(), russh::Error> {
        let text = match &reason {
            DisconnectReason::ReceivedDisconnect(info) => format!("the server ended it: {}", info.message),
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

    // Nothing is forwarded to this side: dropping the handle refuses the channel.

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

/// The current connection phase, for the timeout message.
struct Phase<'a>(&'a Mutex<String>);

impl Phase<'_> {
    fn set(&self, text: String) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = text;
    }
}

/// Opens a session along `route`, within `time_limit`.
pub(crate) async fn open(route: &Route, time_limit: Duration) -> Result<Session, SshError> {
    let phase = Mutex::new(String::new());
    let work = async {
        let mut via = None;
        for hop in route.jumps.iter().chain([&route.last]) {
            via = Some(open_hop(hop, via, &Phase(&phase)).await?);
        }
        via.ok_or_else(|| SshError::Config { location: "route".into(), reason: "it is empty".into() })
    };
    // Box the large handshake future so that it does not bloat every caller's future.
    let result = timeout(time_limit, boxed(work)).await;
    result.unwrap_or_else(|_| {
        let operation = phase.into_inner().unwrap_or_else(PoisonError::into_inner);
        Err(SshError::TimedOut { operation, after: time_limit })
    })
}

fn boxed<'a, T>(
    future: impl Future<Output = T> + Send + 'a,
) -> std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(future)
}

async fn open_hop(hop: &Hop, via: Option<Session>, phase: &Phase<'_>) -> Result<Session, SshError> {
    let address = hop.target.to_string();
    let check = HostKeyCheck::new(&hop.policy, &hop.target)?;
    phase.set(format!("connecting to `{address}`"));
    let wire = open_stream(&hop.target, via.as_ref()).await?;
    phase.set(format!("the SSH handshake with `{address}`"));
    let abort = Arc::new(AbortSignal::default());
    let guard = AbortOnDrop(Some(abort.clone()));
    let info = Arc::new(ConnectionInfo::default());
    let (alive, gone) = watch::channel(());
    let config = Arc::new(protocol(&check));
    let client = Client { check, info: info.clone(), _alive: alive };
    let mut handle = client::connect_stream(config, AbortableStream::new(wire, abort.clone()), client)
        .await
        .map_err(|error| handshake_error(&address, &info, error))?;
    phase.set(format!("authenticating `{}` at `{address}`", hop.target.user));
    authenticate(&mut handle, &address, &hop.target.user, &hop.auth).await?;
    let host_key = info.host_key.get().cloned();
    let host_key = host_key.ok_or_else(|| handshake_error(&address, &info, russh::Error::UnknownKey))?;
    guard.disarm();
    let user = hop.target.user.clone();
    let session =
        Session::new(Inner { handle, abort, info, closed: gone, address, user, host_key, _via: via });
    if let HostKeyPolicy::Proven(verifier) = &hop.policy {
        phase.set(format!("proving the host key of `{}`", session.address()));
        verify_host_key_proof(&session, verifier.as_ref()).await?;
    }
    Ok(session)
}

/// Aborts the stream unless the connection becomes a session, also when the future is dropped.
struct AbortOnDrop(Option<Arc<AbortSignal>>);

impl AbortOnDrop {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        if let Some(abort) = &self.0 {
            abort.abort();
        }
    }
}

async fn open_stream(target: &Target, via: Option<&Session>) -> Result<Box<dyn ByteStream>, SshError> {
    if let Some(via) = via {
        return Ok(Box::new(via.open_tunnel(&target.address, target.port).await?));
    }
    let unreachable = |source| SshError::Unreachable { address: target.to_string(), source };
    let stream = TcpStream::connect((target.address.as_str(), target.port)).await.map_err(unreachable)?;
    stream.set_nodelay(true).map_err(unreachable)?;
    Ok(Box::new(stream))
}

fn protocol(check: &HostKeyCheck) -> client::Config {
    client::Config {
        preferred: Preferred {
            key: check.algorithms(),
            // Large payloads are already compressed.
            compression: (&[compression::NONE]).into(),
            cipher: CIPHERS.into(),
            ..Preferred::DEFAULT
        },
        keepalive_interval: Some(KEEPALIVE),
        keepalive_max: KEEPALIVES_MISSED,
        inactivity_timeout: Some(INACTIVITY_TIMEOUT),
        nodelay: true,
        ..client::Config::default()
    }
}

fn handshake_error(address: &str, info: &ConnectionInfo, error: russh::Error) -> SshError {
    if let Some(refusal) = info.refusal.lock().unwrap_or_else(PoisonError::into_inner).take() {
        return refusal;
    }
    SshError::Handshake { address: address.to_owned(), source: error }
}

/// Reads and verifies the host's proof of its key, before the caller receives the session.
async fn verify_host_key_proof(session: &Session, verifier: &dyn HostKeyProof) -> Result<(), SshError> {
    let address = session.address().to_owned();
    let found = fingerprint(session.host_key());
    let limits = Limits { stdout: PROOF_BYTES, ..Limits::default() };
    let output = session.exec(&format!("cat {HOST_KEY_PROOF_FILE}"), (), &limits).await?;
    if !output.status.is_success() {
        return Err(SshError::HostKeyProofMissing { address, found });
    }
    let proof = String::from_utf8_lossy(&output.stdout);
    let verdict = verifier.verify(&key_line(session.host_key()), &proof).await;
    verdict.map_err(|reason| SshError::HostKeyUnproven { address, found, reason })
}
