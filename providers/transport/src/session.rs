//! One authenticated SSH connection to one machine, shared by concurrent operations.

pub(crate) mod channel;
pub(crate) mod exec;
pub(crate) mod shell;
pub(crate) mod tunnel;

pub(crate) mod connect;
mod launch;
mod proxy;
mod relay;
mod stream;

use std::sync::{Arc, Weak};
use std::time::Duration;

use russh::client::Handle;
use russh::keys::PublicKey;
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::time::timeout;

use crate::auth::Auth;
use crate::error::SshError;
use crate::host_key::HostKeyPolicy;
use crate::pool::Pool;
use crate::quote::quote;
use crate::route::Route;
use crate::session::channel::Channels;
use crate::session::connect::{Client, ConnectionInfo, Link, Login};
use crate::session::relay::Relay;
use crate::session::stream::AbortOnDrop;
use crate::target::Target;

/// How long a machine may take to start an interactive shell.
const CHANNEL_OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// An authenticated session. Clones share the connection, which ends when all clones and channels are dropped.
#[derive(Clone, derive_more::Debug)]
#[debug("Session({}@{})", self.0.user, self.0.address)]
pub struct Session(Arc<Inner>);

struct Inner {
    abort: AbortOnDrop,
    handle: Handle<Client>,
    info: Arc<ConnectionInfo>,
    closed: watch::Receiver<()>,
    address: String,
    user: String,
    host_key: PublicKey,
    /// How the connection was made, so that another one like it can be.
    login: Login,
    /// Locked while a channel for a command is requested, so that commands take turns.
    channels: AsyncMutex<Channels>,
    relay: AsyncMutex<Weak<Relay>>,
}

/// Sessions are equal if they share their connection.
impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Session {
    /// Logs in to `target` directly, over a connection that no [`Pool`] shares.
    pub async fn connect(
        target: &Target,
        auth: &Auth,
        policy: HostKeyPolicy,
        time_limit: Duration,
    ) -> Result<Self, SshError> {
        Pool::default().session(&Route::direct(target.clone(), auth.clone(), policy), time_limit).await
    }

    /// The server as `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.0.address
    }

    pub fn user(&self) -> &str {
        &self.0.user
    }

    pub fn host_key(&self) -> &PublicKey {
        &self.0.host_key
    }

    pub fn is_closed(&self) -> bool {
        self.0.handle.is_closed()
    }

    pub(crate) fn is_indirect(&self) -> bool {
        matches!(self.0.login.link, Link::Bastion(_) | Link::Jump(_))
    }

    /// Wraps `script` in a command that runs as root, using passwordless `sudo` unless the user is root. It sets the usual
    /// umask, because under that of a hardened host, services could not enter the directories that `script` creates.
    pub fn as_root(&self, script: &str) -> Result<String, SshError> {
        let sudo = if self.user() == "root" { "" } else { "sudo -n " };
        Ok(format!("{sudo}sh -c {}", quote(&format!("umask 022; {script}"))?))
    }

    /// Disconnects gracefully, and aborts the connection after at most 2 s. This closes all clones too.
    pub async fn close(&self) {
        let goodbye = self.0.handle.disconnect(russh::Disconnect::ByApplication, "", "en");
        if matches!(timeout(Duration::from_secs(1), goodbye).await, Ok(Ok(()))) {
            let _ = timeout(Duration::from_secs(1), self.closed()).await;
        }
        self.0.abort.0.abort();
    }

    /// Waits until the session has ended.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + Sync + use<> {
        let mut closed = self.0.closed.clone();
        async move { while closed.changed().await.is_ok() {} }
    }

    /// The error for an operation on a session that has ended.
    fn lost(&self) -> SshError {
        let reason = self.0.info.end.get().map_or("the connection was interrupted", String::as_str);
        SshError::Lost { address: self.0.address.clone(), reason: reason.to_owned() }
    }

    /// Runs `work` with a time limit. `operation` describes the work in the timeout error.
    async fn within<T>(
        &self,
        limit: Duration,
        operation: &str,
        work: impl Future<Output = Result<T, SshError>>,
    ) -> Result<T, SshError> {
        let timed_out = |_| SshError::TimedOut {
            operation: format!("{operation} on `{}`", self.0.address),
            after: limit,
        };
        timeout(limit, work).await.map_err(timed_out)?
    }
}
