//! Keeps one connection to each host, and shares it between all callers.
//!
//! Hosts limit connections: `ufw limit` refuses the sixth in 30 seconds, and a hardware key asks for a touch at each login.

mod backoff;
mod history;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use tokio::sync::Mutex as AsyncMutex;

use self::backoff::FailedLogin;
use self::history::{Attempt, History, RATE_LIMIT_WAIT};
use crate::auth::Auth;
use crate::error::SshError;
use crate::host_key::HostKeyPolicy;
use crate::route::{Hop, Route};
use crate::runtime::{RUNTIME, detached};
use crate::session::Session;
use crate::session::connect::{Link, Login};
use crate::target::Target;

/// How long the pool keeps a connection that no caller asks for, such as that to a released host.
const IDLE_TIMEOUT: Duration = Duration::from_hours(1);

/// Connections to hosts and jump hosts, by route and identity. Clones share them.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Pool")]
pub struct Pool {
    entries: Arc<Mutex<BTreeMap<String, Entry>>>,
    history: Option<History>,
}

struct Entry {
    /// Locked during a login, so that concurrent callers wait for its result.
    slot: Arc<AsyncMutex<Slot>>,
    used_at: Instant,
}

#[derive(Default)]
struct Slot {
    session: Option<Session>,
    failure: Option<FailedLogin>,
}

impl Pool {
    /// A pool that records its connections in `directory`, so that it recognizes a rate limit that earlier processes have hit.
    pub fn with_history(directory: PathBuf) -> Self {
        Self { history: Some(History { directory }), ..Self::default() }
    }

    /// Returns the session to the route's destination. Logs in to each hop that has no connection that still responds.
    ///
    /// Every call verifies the host keys by its own policies. After a failed login, calls get its error until the next
    /// attempt is due. `time_limit` applies to each hop.
    pub fn session(
        &self,
        route: &Route,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Session, SshError>> {
        let pool = self.clone();
        let route = route.clone();
        // An abandoned login would count against the host's limits, and serve no later caller.
        detached(async move { pool.follow(&route, time_limit).await }).boxed()
    }

    /// Disconnects from all hosts, and waits until that is done. This also ends each `ProxyCommand`.
    pub fn close(&self) {
        let entries = std::mem::take(&mut *self.entries());
        let open = entries.into_values().filter_map(|entry| entry.slot.try_lock().ok()?.session.take());
        let mut sessions: Vec<Session> = open.collect();
        if sessions.is_empty() {
            return;
        }

        let (done, wait) = std::sync::mpsc::channel();
        RUNTIME.spawn(async move {
            // A jump host must carry the disconnection of the hosts behind it.
            let behind: Vec<_> = sessions.extract_if(.., |session| session.is_indirect()).collect();
            join_all(behind.iter().map(Session::close)).await;
            join_all(sessions.iter().map(Session::close)).await;
            let _ = done.send(());
        });
        let _ = wait.recv();
    }

    async fn follow(&self, route: &Route, time_limit: Duration) -> Result<Session, SshError> {
        let mut link = match (&route.bastion, &route.proxy_command) {
            (Some(bastion), _) => Link::Bastion(Arc::clone(bastion)),
            (None, Some(command)) => Link::Command(command.clone()),
            (None, None) => Link::Direct,
        };

        for (index, hop) in route.jumps.iter().enumerate() {
            let login = Login::new(hop, link, time_limit)?;
            link = Link::Jump(self.hop_session(route.key(index), login, route.is_paced).await?);
        }
        let login = Login::new(&route.last, link, time_limit)?;
        self.hop_session(route.key(route.jumps.len()), login, route.is_paced).await
    }

    async fn hop_session(&self, key: String, login: Login, is_paced: bool) -> Result<Session, SshError> {
        let requested_at = Instant::now();
        let slot = self.slot(key);

        // Not under the lock, so that concurrent callers wait for a hung host only once.
        let open = slot.lock().await.session.clone();
        if let Some(session) = &open
            && session.can_replace(&login).await?
        {
            return Ok(session.clone());
        }

        let mut slot = slot.lock().await;
        if let Some(newer) = &slot.session
            && open.as_ref() != Some(newer)
            && newer.can_replace(&login).await?
        {
            return Ok(newer.clone());
        }
        if let Some(failure) = &slot.failure {
            let retry_at = if is_paced { failure.retry_at() } else { failure.at };
            if requested_at < retry_at && failure.applies_to(&login.check) {
                return Err(failure.error.clone());
            }
        }

        let result = if is_paced { self.log_in_past_rate_limit(&login).await } else { login.run().await };
        match &result {
            Ok(session) => *slot = Slot { session: Some(session.clone()), failure: None },
            Err(error) => {
                slot.failure =
                    Some(FailedLogin::new(error.clone(), login.check, slot.failure.as_ref(), Instant::now()));
            }
        }
        result
    }

    /// Logs in. If a host refuses the connection after it has just accepted others, waits once for its rate limit to expire.
    async fn log_in_past_rate_limit(&self, login: &Login) -> Result<Session, SshError> {
        let mut result = login.run().await;
        let (Some(history), Link::Direct) = (&self.history, &login.link) else { return result };

        let hop = &login.hop;
        if record(history, hop, &result) {
            tracing::warn!(
                "`{}` refuses SSH connections after several in a row, as `ufw limit` does; waiting {} seconds",
                hop.target,
                RATE_LIMIT_WAIT.as_secs()
            );
            tokio::time::sleep(RATE_LIMIT_WAIT).await;
            result = login.run().await;
            record(history, hop, &result);
        }
        result
    }

    fn slot(&self, key: String) -> Arc<AsyncMutex<Slot>> {
        let mut entries = self.entries();
        let used_at = Instant::now();
        let slot = entries.get(&key).map_or_default(|entry| Arc::clone(&entry.slot));

        entries.retain(|_, entry| used_at - entry.used_at < IDLE_TIMEOUT);
        entries.insert(key, Entry { slot: Arc::clone(&slot), used_at });
        slot
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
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
}

/// Adds a login to the history. Returns whether a rate limit has probably refused it.
fn record(history: &History, hop: &Hop, result: &Result<Session, SshError>) -> bool {
    let is_accepted = match result {
        Err(SshError::Unreachable { source, .. }) if source.kind() == ErrorKind::ConnectionRefused => false,
        Err(SshError::Unreachable { .. } | SshError::TimedOut { .. }) => return false,
        _ => true,
    };
    let second = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    history::suggests_rate_limit(&history.add(&hop.target, Attempt { second, is_accepted }))
}
