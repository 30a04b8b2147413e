//! A jump host whose single SSH session carries the connections to many machines.

use std::sync::Arc;
use std::time::Duration;

use russh::ChannelOpenFailure;
use tokio::time::timeout;

use crate::error::SshError;
use crate::pool::Pool;
use crate::route::Route;
use crate::session::Session;
use crate::session::tunnel::Tunnel;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

/// A jump host that connects on first use, and again after its session has ended.
#[derive(derive_more::Debug)]
#[debug("Bastion({name})")]
pub struct Bastion {
    name: String,
    pub(crate) route: Result<Route, SshError>,
    pool: Pool,
}

impl Bastion {
    /// Performs no I/O. `name` identifies the bastion in errors. An invalid `route` fails only when the bastion is used.
    pub fn new(name: String, route: Result<Route, SshError>, pool: Pool) -> Self {
        Self { name, route, pool }
    }

    /// Returns the open session, or logs in. Every error is an [`SshError::Bastion`].
    pub async fn session(&self) -> Result<Session, SshError> {
        let route = self.route.as_ref().map_err(|error| self.failed(error.clone()))?;
        self.pool.session(route, CONNECT_TIMEOUT).await.map_err(|error| self.failed(error))
    }

    /// Opens a TCP connection from the bastion to `host`. `time_limit` does not cover the login to the bastion.
    pub async fn tunnel(&self, host: &str, port: u16, time_limit: Duration) -> Result<Tunnel, SshError> {
        let session = self.session().await?;
        let address = format!("{host}:{port}");
        match timeout(time_limit, session.open_tunnel(host, port)).await {
            Ok(Ok(tunnel)) => Ok(tunnel),
            Ok(Err(SshError::TunnelRefused { reason: ChannelOpenFailure::ConnectFailed, .. })) => {
                Err(SshError::UnreachableFromBastion { address, bastion: self.name.clone() })
            }
            Ok(Err(error)) => Err(self.failed(error)),
            Err(_) => Err(SshError::TimedOut {
                operation: format!("connecting to `{address}` from the bastion `{}`", self.name),
                after: time_limit,
            }),
        }
    }

    fn failed(&self, source: SshError) -> SshError {
        SshError::Bastion { name: self.name.clone(), source: Arc::new(source) }
    }
}
