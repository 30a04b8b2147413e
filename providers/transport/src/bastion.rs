//! A jump host whose single SSH session carries the connections to many machines.

use std::sync::Arc;
use std::time::Duration;

use russh::ChannelOpenFailure;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::error::SshError;
use crate::route::Route;
use crate::session::Session;
use crate::session::connect::LastHop;
use crate::session::tunnel::Tunnel;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a failed login is reported without a new attempt, so that concurrent callers do not each try one.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A jump host that connects on first use, and again after its session has ended.
#[derive(derive_more::Debug)]
#[debug("Bastion({name})")]
pub struct Bastion {
    name: String,
    route: Result<Route, Arc<SshError>>,
    state: Mutex<State>,
}

enum State {
    Unused,
    Connected(Session),
    Failed { error: Arc<SshError>, at: Instant },
}

impl Bastion {
    /// Performs no I/O. `name` identifies the bastion in errors. An invalid `route` fails only when the bastion is used.
    pub fn new(name: String, route: Result<Route, SshError>) -> Self {
        Self { name, route: route.map_err(Arc::new), state: Mutex::new(State::Unused) }
    }

    /// Returns the open session, or logs in. Every error is an [`SshError::Bastion`].
    pub async fn session(&self) -> Result<Session, SshError> {
        let route = self.route.as_ref().map_err(|error| self.failed(Arc::clone(error)))?;
        let mut state = self.state.lock().await;
        match &*state {
            State::Connected(session) if !session.is_closed() => return Ok(session.clone()),
            State::Failed { error, at } if at.elapsed() < RETRY_DELAY => {
                return Err(self.failed(Arc::clone(error)));
            }
            _ => {}
        }
        let opened =
            Session::open_after(None, route, LastHop::JumpHost, CONNECT_TIMEOUT).await.map_err(Arc::new);
        *state = match &opened {
            Ok(session) => State::Connected(session.clone()),
            Err(error) => State::Failed { error: Arc::clone(error), at: Instant::now() },
        };
        opened.map_err(|error| self.failed(error))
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
            Ok(Err(error)) => Err(self.failed(Arc::new(error))),
            Err(_) => Err(SshError::TimedOut {
                operation: format!("connecting to `{address}` from the bastion `{}`", self.name),
                after: time_limit,
            }),
        }
    }

    fn failed(&self, source: Arc<SshError>) -> SshError {
        SshError::Bastion { name: self.name.clone(), source }
    }
}
