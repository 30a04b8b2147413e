//! Opens TCP connections to the API of a node agent: directly, or through the bastion of the node's site.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::network::AGENT_PORT;
use castrum_provider::NodeEndpoint;
use castrum_state::text::chain;
use castrum_transport::{Bastion, SshError, Tunnel};
use tokio::time::timeout;

use super::shared::FleetShared;
use crate::client::{Dial, DirectDialer, Stream};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Dials the node agent's port.
pub(super) struct AgentDialer {
    address: SocketAddr,
    bastion: Option<Arc<Bastion>>,
    /// Whether a tunnel has been opened since the last warning about the bastion.
    was_connected: AtomicBool,
}

impl AgentDialer {
    pub(super) fn new(shared: &FleetShared, endpoint: &NodeEndpoint) -> Self {
        Self {
            address: SocketAddr::new(endpoint.address, AGENT_PORT),
            bastion: shared.options.bastions.get(&endpoint.site).cloned(),
            was_connected: AtomicBool::new(false),
        }
    }
}

#[async_trait]
impl Dial for AgentDialer {
    async fn dial(&self) -> io::Result<Box<dyn Stream>> {
        let Some(bastion) = &self.bastion else {
            return timeout(CONNECT_TIMEOUT, DirectDialer(self.address).dial()).await?;
        };
        let error = match bastion.tunnel(&self.address.ip().to_string(), AGENT_PORT, CONNECT_TIMEOUT).await {
            Ok(tunnel) => {
                self.was_connected.store(true, Ordering::Relaxed);
                return Ok(Box::new(tunnel));
            }
            Err(error) => error,
        };
        if matches!(error, SshError::Bastion { .. }) && self.was_connected.swap(false, Ordering::Relaxed) {
            tracing::warn!(error = chain(&error), "lost the bastion; reconnecting");
        }
        let is_timeout = matches!(error, SshError::TimedOut { .. });
        let kind = if is_timeout { ErrorKind::TimedOut } else { ErrorKind::ConnectionRefused };
        Err(io::Error::new(kind, error))
    }
}

/// Dials a master's API like [`AgentDialer`], and falls back to an SSH tunnel.
///
/// The address of an existing host may belong to a gateway that forwards only the SSH port. The gateway may refuse
/// the node agent's port, or another service or node may answer there.
pub(super) struct FallbackDialer {
    shared: Arc<FleetShared>,
    endpoint: NodeEndpoint,
    agent: AgentDialer,
    /// Set once a peer has failed the TLS handshake, so that later connections do not wait for that peer again.
    prefers_tunnel: AtomicBool,
    has_warned: AtomicBool,
}

impl FallbackDialer {
    pub(super) fn new(shared: Arc<FleetShared>, endpoint: NodeEndpoint) -> Self {
        let agent = AgentDialer::new(&shared, &endpoint);
        Self { shared, endpoint, agent, prefers_tunnel: false.into(), has_warned: false.into() }
    }

    /// Warns once if the SSH server prohibits the tunnel, because the caller retries silently.
    fn warn_if_prohibited(&self, direct: &io::Error, tunnel: &SshError) {
        // Before the node has joined, a refusal at its own address means only that the node agent is not listening yet.
        let needs_tunnel = direct.kind() != ErrorKind::ConnectionRefused
            || self.endpoint.address != self.endpoint.peer.address
            || self.has_joined();
        if needs_tunnel
            && matches!(tunnel, SshError::ForwardingProhibited { .. })
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "the node agent of {} does not answer at {} ({direct}), and {tunnel}; open that port, or {}",
                self.endpoint.peer.name,
                self.agent.address,
                tunnel.hint().unwrap_or_default()
            );
        }
    }

    fn has_joined(&self) -> bool {
        let record = self.shared.options.trust.enrollment(&self.endpoint.peer.name);
        record.is_ok_and(|record| record.is_some_and(|record| record.key.is_some()))
    }

    /// Opens a tunnel to the node agent. Returns `None` if the SSH login fails.
    async fn tunnel(&self) -> Option<Result<Tunnel, SshError>> {
        let session = self.shared.session(&self.endpoint).await.ok()?;
        Some(session.tunnel("127.0.0.1", AGENT_PORT, CONNECT_TIMEOUT).await)
    }
}

/// Whether to try a tunnel after `error` from a machine that a provider created. A refusal can come from a firewall. But
/// before the node has joined, its node agent is just not listening yet, and SSH cannot get past a failed bastion.
fn is_tunnel_useful(error: &io::Error, has_joined: impl FnOnce() -> bool) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<SshError>());
    error.kind() != ErrorKind::ConnectionRefused
        || (!matches!(cause, Some(SshError::Bastion { .. })) && has_joined())
}

#[async_trait]
impl Dial for FallbackDialer {
    async fn dial(&self) -> io::Result<Box<dyn Stream>> {
        if self.prefers_tunnel.load(Ordering::Relaxed)
            && let Some(stream) = self.dial_fallback().await
        {
            return Ok(stream);
        }
        let error = match self.agent.dial().await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        if self.endpoint.existing.is_none() && !is_tunnel_useful(&error, || self.has_joined()) {
            return Err(error);
        }
        match self.tunnel().await {
            Some(Ok(tunnel)) => Ok(Box::new(tunnel)),
            Some(Err(refusal)) => {
                self.warn_if_prohibited(&error, &refusal);
                Err(io::Error::new(error.kind(), format!("{}; {}", chain(&error), chain(&refusal))))
            }
            None => Err(error),
        }
    }

    async fn dial_fallback(&self) -> Option<Box<dyn Stream>> {
        self.endpoint.existing.as_ref()?;
        let tunnel = self.tunnel().await.and_then(Result::ok);
        self.prefers_tunnel.store(tunnel.is_some(), Ordering::Relaxed);
        Some(Box::new(tunnel?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_connection_falls_back_to_a_tunnel_once_the_node_has_joined() {
        assert!(is_tunnel_useful(&ErrorKind::ConnectionRefused.into(), || true));
        assert!(!is_tunnel_useful(&ErrorKind::ConnectionRefused.into(), || false));
        assert!(is_tunnel_useful(&ErrorKind::TimedOut.into(), || false));
    }
}
