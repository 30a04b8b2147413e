//! One authenticated SSH connection to one machine, shared by concurrent operations.

pub(crate) mod channel;
pub(crate) mod exec;
pub(crate) mod shell;
pub(crate) mod tunnel;

pub(crate) mod connect;
mod handler;
mod launch;
mod proxy;
mod relay;
mod stream;

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::Empty;
use hyper::client::conn::http2::SendRequest;
use russh::client::Handle;
use russh::keys::PublicKey;
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::SshError;
use crate::quote::quote;
use crate::session::handler::{Client, ConnectionInfo};
use crate::session::stream::AbortOnDrop;

/// How long a machine may take to start an interactive shell.
const CHANNEL_OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// An authenticated session. Clones share the connection, which ends when all clones and channels are dropped.
#[derive(Clone, derive_more::Debug)]
#[debug("Session({}@{})", self.0.user, self.0.address)]
pub struct Session(Arc<Inner>);

/// Opens another connection to the same host, by the same route.
type LogIn = dyn Fn() -> BoxFuture<'static, Result<Session, SshError>> + Send + Sync;

struct Inner {
    abort: AbortOnDrop,
    handle: Handle<Client>,
    info: Arc<ConnectionInfo>,
    closed: watch::Receiver<()>,
    address: String,
    user: String,
    host_key: PublicKey,
    /// Whether another session carries the connection: that to a jump host or a bastion.
    is_indirect: bool,
    log_in_again: Box<LogIn>,
    /// Locked while a channel for a command is requested, so that commands take turns.
    channels: AsyncMutex<Channels>,
    relay: AsyncMutex<Weak<Relay>>,
}

/// What a session has learned about its server's limit on channels for commands (`MaxSessions`).
#[derive(Default)]
struct Channels {
    has_opened: bool,
    /// The connection for commands that this one has no room for.
    overflow: Option<Session>,
}

/// A running relay. Dropping it ends the command.
pub(crate) struct Relay {
    requests: SendRequest<Empty<Bytes>>,
    _tasks: JoinSet<()>,
}

/// Sessions are equal if they share their connection.
impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Session {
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
        self.0.is_indirect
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
