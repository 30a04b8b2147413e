//! One authenticated SSH connection to one machine, shared by concurrent operations.

pub(crate) mod exec;
pub(crate) mod shell;
pub(crate) mod tunnel;

mod channel;
mod connect;
mod stream;

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use russh::client::Handle;
use russh::keys::PublicKey;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::auth::Auth;
use crate::error::SshError;
use crate::host_key::HostKeyPolicy;
use crate::quote::quote;
use crate::route::Route;
use crate::session::connect::{Client, ConnectionInfo};
use crate::session::stream::AbortSignal;
use crate::target::Target;

/// How long a machine may take to open a channel or a tunnel.
pub(crate) const CHANNEL_OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// An authenticated session. Clones are the same session; it ends when the last one, and all that was opened on it,
/// is dropped.
#[derive(Clone)]
pub struct Session(Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) handle: Handle<Client>,
    pub(crate) abort: Arc<AbortSignal>,
    pub(crate) info: Arc<ConnectionInfo>,
    pub(crate) closed: watch::Receiver<()>,
    pub(crate) address: String,
    pub(crate) user: String,
    pub(crate) host_key: PublicKey,
    /// The session that this one runs through.
    pub(crate) _via: Option<Session>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.abort.abort();
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Session({}@{})", self.0.user, self.0.address)
    }
}

impl Session {
    /// Connects directly to `target` and authenticates, within `time_limit`.
    pub async fn connect(
        target: &Target,
        auth: &Auth,
        policy: HostKeyPolicy,
        time_limit: Duration,
    ) -> Result<Self, SshError> {
        Self::open(&Route::direct(target.clone(), auth.clone(), policy), time_limit).await
    }

    /// Connects along `route` and authenticates, within `time_limit`.
    pub async fn open(route: &Route, time_limit: Duration) -> Result<Self, SshError> {
        connect::open(route, time_limit).await
    }

    pub(crate) fn new(inner: Inner) -> Self {
        Self(Arc::new(inner))
    }

    pub(crate) fn handle(&self) -> &Handle<Client> {
        &self.0.handle
    }

    /// Host and port.
    pub fn address(&self) -> &str {
        &self.0.address
    }

    /// The login name.
    pub fn user(&self) -> &str {
        &self.0.user
    }

    /// The host key that was accepted.
    pub fn host_key(&self) -> &PublicKey {
        &self.0.host_key
    }

    /// Whether the session has ended.
    pub fn is_closed(&self) -> bool {
        self.0.handle.is_closed()
    }

    /// `script` as one command that runs as root: as it is for root, else through `sudo` without a password.
    pub fn as_root(&self, script: &str) -> Result<String, SshError> {
        let sudo = if self.user() == "root" { "" } else { "sudo -n " };
        Ok(format!("{sudo}sh -c {}", quote(script)?))
    }

    /// Disconnects gracefully. All clones of the session are closed too.
    pub async fn close(&self) {
        let goodbye = self.0.handle.disconnect(russh::Disconnect::ByApplication, "", "en");
        if matches!(timeout(Duration::from_secs(1), goodbye).await, Ok(Ok(()))) {
            let _ = timeout(Duration::from_secs(1), self.closed()).await;
        }
        self.0.abort.abort();
    }

    /// Waits until the session has ended.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + Sync + use<> {
        let mut closed = self.0.closed.clone();
        async move { while closed.changed().await.is_ok() {} }
    }

    /// The error for an operation on a session that has ended.
    pub(crate) fn lost(&self) -> SshError {
        let reason = self.0.info.end.get().map_or("the connection was interrupted", String::as_str);
        SshError::Lost { address: self.0.address.clone(), reason: reason.to_owned() }
    }

    pub(crate) fn timed_out(&self, operation: &str, after: Duration) -> SshError {
        SshError::TimedOut { operation: format!("{operation} on `{}`", self.0.address), after }
    }
}
