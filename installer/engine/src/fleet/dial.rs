//! Opens TCP connections to the API of a node agent: directly, or through the bastion of the node's site.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::network::AGENT_PORT;
use castrum_provider::NodeEndpoint;
use castrum_transport::{Bastion, SshError};
use tokio::time::timeout;

use super::FleetShared;
use crate::client::{Dial, DirectDialer, Stream};
use crate::text::chain;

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
            bastion: shared.bastions.get(&endpoint.site).cloned(),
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
        Err(io::Error::new(
            if is_timeout { ErrorKind::TimedOut } else { ErrorKind::ConnectionRefused },
            error,
        ))
    }
}

/// Dials a master's API like [`AgentDialer`]. Falls back to an SSH tunnel, unless the connection was actively refused.
pub(super) struct FallbackDialer {
    shared: Arc<FleetShared>,
    endpoint: NodeEndpoint,
    agent: AgentDialer,
}

impl FallbackDialer {
    pub(super) fn new(shared: Arc<FleetShared>, endpoint: NodeEndpoint) -> Self {
        Self { agent: AgentDialer::new(&shared, &endpoint), shared, endpoint }
    }
}

#[async_trait]
impl Dial for FallbackDialer {
    async fn dial(&self) -> io::Result<Box<dyn Stream>> {
        let error = match self.agent.dial().await {
            Ok(stream) => return Ok(stream),
            // Skip the tunnel: the node agent is not listening yet, or SSH would fail at the bastion too.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Err(error),
            Err(error) => error,
        };
        let Ok(session) = self.shared.session(&self.endpoint).await else { return Err(error) };
        let tunnel =
            session.tunnel("127.0.0.1", AGENT_PORT, CONNECT_TIMEOUT).await.map_err(io::Error::other)?;
        Ok(Box::new(tunnel))
    }
}
