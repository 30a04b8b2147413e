//! Controls units through the D-Bus API of systemd. Unit states arrive as signals; nothing is polled.
//!
//! ```text
//! signals ──▶ drain (never waits for anything) ──▶ dirty units ──▶ refresher ──▶ snapshots ──▶ `changed`
//! ```
//! Signals are drained separately from method calls, because a full signal queue would block the replies. If the bus stays
//! disconnected, every unit is `Unknown` until it has been queried again.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use castrum_agent_core::{UnitSnapshot, UnitState};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, Timestamp, hex};
use futures_util::StreamExt as _;
use futures_util::stream::select;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use zbus::message::Type as MessageType;
use zbus::{Connection, DynamicType, MatchRule, Message, MessageStream, OwnedObjectPath, OwnedVariant, Type};

use crate::sync::lock;

const NAME: &str = "org.freedesktop.systemd1";
const ROOT: &str = "/org/freedesktop/systemd1";
const UNITS: &str = "/org/freedesktop/systemd1/unit";
const MANAGER: &str = "org.freedesktop.systemd1.Manager";
const UNIT: &str = "org.freedesktop.systemd1.Unit";
const SERVICE: &str = "org.freedesktop.systemd1.Service";
const PROPERTIES: &str = "org.freedesktop.DBus.Properties";

/// How long to wait for a systemd job before reporting a timeout. The job itself keeps running.
const JOB_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for a reload of live config, in which a task runs its whole script again.
const LIVE_RELOAD_TIMEOUT: Duration = Duration::from_mins(2);
const RECONNECT: Duration = Duration::from_millis(500);
/// How long unit states stay valid without a connection. Units keep running while the bus restarts.
const GRACE: Duration = Duration::from_secs(10);
/// How many finished jobs are remembered. A job can finish before the call that started it returns.
const ENDED_JOBS: usize = 64;

/// Why a systemd operation failed.
#[derive(Debug, thiserror::Error)]
pub enum SystemdError {
    #[error("systemd is not responding")]
    Disconnected,
    #[error("systemd failed to {operation}")]
    Call {
        /// The operation, as a verb phrase.
        operation: &'static str,
        source: zbus::Error,
    },
    #[error("the systemd job for `{unit}` finished with result `{result}`{detail}")]
    Job {
        unit: String,
        result: String,
        /// How the unit's process ended.
        detail: String,
    },
    #[error("the systemd job for `{unit}` did not finish within {} s", .after.as_secs())]
    TimedOut { unit: String, after: Duration },
}

/// A handle to the service manager.
#[derive(Debug, Clone, Default)]
pub struct Systemd {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    bus: Mutex<Option<Connection>>,
    units: Mutex<BTreeMap<ComponentName, UnitSnapshot>>,
    /// Units that sent a signal and must be queried.
    dirty: Mutex<BTreeSet<ComponentName>>,
    /// Units that have not been queried since the connection was lost.
    stale: Mutex<BTreeSet<ComponentName>>,
    /// The object path and the result of recently finished jobs.
    ended: Mutex<VecDeque<(String, String)>>,
    unit_files: Mutex<UnitFiles>,
    to_refresh: Notify,
    job_ended: Notify,
    changed: Notify,
    refresh_lock: tokio::sync::Mutex<()>,
}

/// The unit files that systemd may have read. It reads an added file by itself, so only a change needs a reload.
#[derive(Debug, Default)]
struct UnitFiles {
    /// `None` until this process has recorded them.
    digests: Option<BTreeMap<ComponentName, Digest>>,
    needs_reload: bool,
}

impl UnitFiles {
    fn record(&mut self, digests: BTreeMap<ComponentName, Digest>, has_release: bool) {
        self.needs_reload |= self.digests.as_ref().map_or(has_release, |before| {
            before.iter().any(|(name, digest)| digests.get(name) != Some(digest))
        });
        self.digests = Some(digests);
    }
}

impl Systemd {
    /// Keeps the D-Bus connection open and the unit states current, until the future is dropped.
    pub async fn run(self) {
        tokio::join!(self.keep_connected(), self.keep_fresh());
    }

    /// Waits until a watched unit's state or the D-Bus connection has changed since the last call.
    pub async fn changed(&self) {
        self.inner.changed.notified().await;
    }

    /// Sets the components whose units are watched.
    pub fn watch(&self, components: BTreeSet<ComponentName>) {
        let mut units = lock(&self.inner.units);
        units.retain(|name, _| components.contains(name));
        let new: Vec<_> = components.into_iter().filter(|name| !units.contains_key(name)).collect();
        if new.is_empty() {
            return;
        }
        units.extend(new.iter().map(|name| (name.clone(), UnitSnapshot::default())));
        lock(&self.inner.dirty).extend(new);
        self.inner.to_refresh.notify_one();
    }

    pub fn snapshot(&self, component: &ComponentName) -> UnitSnapshot {
        lock(&self.inner.units).get(component).cloned().unwrap_or_default()
    }

    /// Whether the unit's state was queried over the current connection.
    pub fn is_fresh(&self, component: &ComponentName) -> bool {
        self.is_connected()
            && !lock(&self.inner.stale).contains(component)
            && self.snapshot(component).state != UnitState::Unknown
    }

    pub fn is_connected(&self) -> bool {
        lock(&self.inner.bus).is_some()
    }

    /// Starts a unit, even if it has hit its restart limit, and waits up to `JOB_TIMEOUT` for the job.
    pub async fn start(&self, component: &ComponentName) -> Result<(), SystemdError> {
        let unit = unit_name(component);
        // Ignore the error: the call fails if there is nothing to reset, which is the usual case.
        let _: Result<(), _> = self.call("reset a unit", ROOT, MANAGER, "ResetFailedUnit", &(&unit,)).await;
        match self.job(component, "StartUnit", JOB_TIMEOUT).await {
            // systemd detects an added unit file by the time of its directory, which may be too coarse.
            Err(SystemdError::Call { .. }) => {
                self.reload().await?;
                self.job(component, "StartUnit", JOB_TIMEOUT).await
            }
            result => result,
        }
    }

    pub async fn restart(&self, component: &ComponentName) -> Result<(), SystemdError> {
        self.job(component, "RestartUnit", JOB_TIMEOUT).await
    }

    /// Restarts a unit unless it is stopped.
    pub async fn try_restart(&self, component: &ComponentName) -> Result<(), SystemdError> {
        self.job(component, "TryRestartUnit", JOB_TIMEOUT).await
    }

    /// Reloads a unit unless it is stopped. Restarts one that cannot be reloaded.
    pub async fn try_reload(&self, component: &ComponentName) -> Result<(), SystemdError> {
        self.job(component, "ReloadOrTryRestartUnit", LIVE_RELOAD_TIMEOUT).await
    }

    pub async fn reload_live_config(&self, component: &ComponentName) -> Result<(), SystemdError> {
        self.job(component, "ReloadUnit", LIVE_RELOAD_TIMEOUT).await
    }

    pub async fn stop(&self, component: &ComponentName) -> Result<(), SystemdError> {
        self.job(component, "StopUnit", JOB_TIMEOUT).await
    }

    /// Call it before the manifest's unit files are linked. `has_release` says whether earlier ones exist.
    pub fn record_unit_files(&self, manifest: &Manifest, has_release: bool) {
        let with_unit = manifest.components.iter().filter(|component| component.unit.is_some());
        let digests = with_unit.map(|component| (component.name.clone(), component.unit_digest()));
        lock(&self.inner.unit_files).record(digests.collect(), has_release);
    }

    /// Reloads the unit files unless the recorded ones were only added. A reload takes tenths of a second.
    pub async fn reload_if_needed(&self) -> Result<(), SystemdError> {
        if lock(&self.inner.unit_files).needs_reload {
            self.reload().await?;
            lock(&self.inner.unit_files).needs_reload = false;
        }
        Ok(())
    }

    /// Reloads all unit files, like `systemctl daemon-reload`.
    async fn reload(&self) -> Result<(), SystemdError> {
        self.call("reload its unit files", ROOT, MANAGER, "Reload", &()).await
    }

    async fn job(
        &self,
        component: &ComponentName,
        method: &'static str,
        after: Duration,
    ) -> Result<(), SystemdError> {
        let unit = unit_name(component);
        let job: OwnedObjectPath = self
            .call("start, restart, reload or stop a unit", ROOT, MANAGER, method, &(&unit, "replace"))
            .await?;
        let ended = tokio::time::timeout(after, self.wait_for_job(job.as_str())).await;
        self.refresh(component).await;
        match ended.map_err(|_| SystemdError::TimedOut { unit: unit.clone(), after })??.as_str() {
            "done" | "skipped" => Ok(()),
            result => {
                let reloads = method == "ReloadUnit";
                let detail = self.process_result(component, reloads).await.unwrap_or_default();
                Err(SystemdError::Job { unit, result: result.to_owned(), detail })
            }
        }
    }

    async fn wait_for_job(&self, job: &str) -> Result<String, SystemdError> {
        loop {
            let notified = self.inner.job_ended.notified();
            if let Some((_, result)) = lock(&self.inner.ended).iter().find(|(path, _)| path == job) {
                return Ok(result.clone());
            }
            if !self.is_connected() {
                return Err(SystemdError::Disconnected);
            }
            notified.await;
        }
    }

    async fn process_result(&self, component: &ComponentName, reloads: bool) -> Option<String> {
        let path = unit_path(component);
        if reloads {
            let result = String::try_from(self.property(&path, SERVICE, "ReloadResult").await.ok()?).ok()?;
            return Some(format!(": {result}; see `journalctl -u {}`", unit_name(component)));
        }
        let exit = self.query_exit(&path).await?;
        Some(format!(": {exit}; see `journalctl -u {}`", unit_name(component)))
    }

    /// How the process of a unit that is down has ended.
    async fn query_exit(&self, path: &str) -> Option<String> {
        let result = String::try_from(self.property(path, SERVICE, "Result").await.ok()?).ok()?;
        let code = i32::try_from(self.property(path, SERVICE, "ExecMainCode").await.ok()?).ok()?;
        let status = i32::try_from(self.property(path, SERVICE, "ExecMainStatus").await.ok()?).ok()?;
        describe_exit(&result, code, status)
    }

    async fn property(&self, path: &str, interface: &str, name: &str) -> Result<OwnedVariant, SystemdError> {
        self.call("return a unit property", path, PROPERTIES, "Get", &(interface, name)).await
    }

    /// Calls a D-Bus method of systemd. `operation` is a verb phrase for the error message.
    async fn call<R: DeserializeOwned + Type>(
        &self,
        operation: &'static str,
        path: &str,
        interface: &'static str,
        method: &'static str,
        body: &(impl Serialize + DynamicType),
    ) -> Result<R, SystemdError> {
        let bus = lock(&self.inner.bus).clone().ok_or(SystemdError::Disconnected)?;
        let reply = bus.call_method(Some(NAME), path, Some(interface), method, body).await;
        reply
            .and_then(|reply| reply.body().deserialize())
            .map_err(|source| SystemdError::Call { operation, source })
    }

    async fn keep_connected(&self) {
        let mut lost = Instant::now();
        loop {
            match self.connect().await {
                Ok(signals) => {
                    tracing::info!("connected to systemd");
                    self.drain(signals).await;
                    tracing::warn!("lost the connection to systemd");
                    self.disconnected();
                    lost = Instant::now();
                }
                Err(error) => {
                    if lost.elapsed() > GRACE {
                        self.invalidate_units();
                    }
                    tracing::debug!(error = &error as &dyn std::error::Error, "failed to connect to systemd");
                }
            }
            tokio::time::sleep(RECONNECT).await;
        }
    }

    async fn connect(&self) -> zbus::Result<impl futures_util::Stream<Item = zbus::Result<Message>> + use<>> {
        let bus = Connection::system().await?;
        let rule = || MatchRule::builder().msg_type(MessageType::Signal).sender(NAME);
        let states = rule().interface(PROPERTIES).path_namespace(UNITS).build()?;
        let jobs = rule().interface(MANAGER).member("JobRemoved").build()?;
        let states = MessageStream::for_match_rule(states, &bus, None).await?;
        let jobs = MessageStream::for_match_rule(jobs, &bus, None).await?;
        bus.call_method(Some(NAME), ROOT, Some(MANAGER), "Subscribe", &()).await?;
        *lock(&self.inner.bus) = Some(bus);
        let watched: Vec<_> = lock(&self.inner.units).keys().cloned().collect();
        lock(&self.inner.dirty).extend(watched);
        self.inner.to_refresh.notify_one();
        self.inner.changed.notify_one();
        Ok(select(states, jobs))
    }

    /// Handles signals until the connection closes. Awaiting anything else here could block D-Bus replies.
    async fn drain(&self, signals: impl futures_util::Stream<Item = zbus::Result<Message>>) {
        let mut signals = std::pin::pin!(signals);
        while let Some(Ok(signal)) = signals.next().await {
            let header = signal.header();
            if header.member().is_some_and(|member| member.as_str() == "JobRemoved") {
                self.record_finished_job(&signal);
            } else if let Some(path) = header.path() {
                self.mark_unit_dirty(path.as_str());
            }
        }
    }

    fn record_finished_job(&self, signal: &Message) {
        let body = signal.body().deserialize::<(u32, OwnedObjectPath, String, String)>();
        let Ok((_, path, _, result)) = body else { return };
        let mut ended = lock(&self.inner.ended);
        if ended.len() == ENDED_JOBS {
            ended.pop_front();
        }
        ended.push_back((path.as_str().to_owned(), result));
        drop(ended);
        self.inner.job_ended.notify_waiters();
    }

    fn mark_unit_dirty(&self, path: &str) {
        let units = lock(&self.inner.units);
        let Some(component) = units.keys().find(|name| unit_path(name) == path) else { return };
        lock(&self.inner.dirty).insert(component.clone());
        self.inner.to_refresh.notify_one();
    }

    fn disconnected(&self) {
        *lock(&self.inner.bus) = None;
        lock(&self.inner.stale).extend(lock(&self.inner.units).keys().cloned());
        self.inner.job_ended.notify_waiters();
        self.inner.changed.notify_one();
    }

    /// Resets all cached unit states to `Unknown`. Called once D-Bus has been disconnected for [`GRACE`].
    fn invalidate_units(&self) {
        let mut units = lock(&self.inner.units);
        if units.values().all(|unit| unit.state == UnitState::Unknown) {
            return;
        }
        for unit in units.values_mut() {
            *unit = UnitSnapshot::default();
        }
        self.inner.changed.notify_one();
    }

    async fn keep_fresh(&self) {
        loop {
            let dirty = std::mem::take(&mut *lock(&self.inner.dirty));
            for component in &dirty {
                self.refresh(component).await;
            }
            if dirty.is_empty() {
                self.inner.to_refresh.notified().await;
            }
        }
    }

    /// Queries a unit and updates its cached state, which a failed query leaves unchanged. Queries are
    /// serialized so that an older reply never overwrites a newer one.
    async fn refresh(&self, component: &ComponentName) {
        let _guard = self.inner.refresh_lock.lock().await;
        let Ok(fresh) = self.query_unit(component).await else { return };
        if lock(&self.inner.stale).remove(component) {
            self.inner.changed.notify_one();
        }
        if let Some(unit) = lock(&self.inner.units).get_mut(component)
            && *unit != fresh
        {
            *unit = fresh;
            self.inner.changed.notify_one();
        }
    }

    async fn query_unit(&self, component: &ComponentName) -> Result<UnitSnapshot, SystemdError> {
        let path = unit_path(component);
        let mut all: HashMap<String, OwnedVariant> =
            self.call("return a unit's state", &path, PROPERTIES, "GetAll", &(UNIT,)).await?;

        let mut text =
            |name: &str| all.remove(name).and_then(|value| String::try_from(value).ok()).unwrap_or_default();
        let active = text("ActiveState");
        let sub = text("SubState");

        let mut time = |name: &str| {
            let micros = all.remove(name).and_then(|value| u64::try_from(value).ok());
            Timestamp(micros.unwrap_or_default() / 1000)
        };
        let since = time("StateChangeTimestamp");
        let since_boot = time("StateChangeTimestampMonotonic");

        let invocation = all.remove("InvocationID").and_then(|value| Vec::<u8>::try_from(value).ok());
        let restarts = self.property(&path, SERVICE, "NRestarts").await?;

        let state = state_of(&active);
        // Also matches `auto-restart-queued`, `failed-before-auto-restart` and `dead-before-auto-restart`.
        let awaits_restart = sub.contains("auto-restart");
        let is_down = awaits_restart || state == UnitState::Failed;
        let exit = if is_down { self.query_exit(&path).await } else { None };

        Ok(UnitSnapshot {
            state,
            description: format!("{active} ({sub})"),
            awaits_restart,
            exit,
            restarts: u32::try_from(restarts).unwrap_or_default(),
            invocation: invocation.filter(|id| !id.is_empty()).map(|id| hex(&id)),
            since,
            since_boot,
        })
    }
}

/// Describes a service's `Result`, and the `si_code` and `si_status` of waitid(2) for its main process. `None` if the unit
/// has been started again.
fn describe_exit(result: &str, code: i32, status: i32) -> Option<String> {
    const NOT_ENDED: i32 = 0;
    const CLD_EXITED: i32 = 1;

    Some(match (result, code) {
        ("success", NOT_ENDED) => return None,
        ("oom-kill", _) => "out of memory".to_owned(),
        ("exit-code" | "signal" | "core-dump", NOT_ENDED) => "a command before its start failed".to_owned(),
        ("success" | "exit-code", CLD_EXITED) => format!("exit status: {status}"),
        ("success" | "signal" | "core-dump", _) => ExitStatus::from_raw(status).to_string(),
        (other, _) => format!("systemd's result: {other}"),
    })
}

fn state_of(active_state: &str) -> UnitState {
    match active_state {
        "active" | "reloading" | "refreshing" => UnitState::Active,
        "activating" => UnitState::Activating,
        "deactivating" => UnitState::Deactivating,
        "failed" => UnitState::Failed,
        "inactive" | "maintenance" => UnitState::Inactive,
        _ => UnitState::Unknown,
    }
}

pub(crate) fn unit_name(component: &ComponentName) -> String {
    format!("castrum-{component}.service")
}

/// Returns the D-Bus object path of a component's unit. Every byte except letters and digits is escaped as
/// `_` and two hex digits.
fn unit_path(component: &ComponentName) -> String {
    let escaped: String = unit_name(component)
        .bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => char::from(byte).to_string(),
            other => format!("_{other:02x}"),
        })
        .collect();
    format!("{UNITS}/{escaped}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_paths_are_escaped_as_the_service_manager_does() {
        let path = unit_path(&"node-exporter".parse().unwrap());
        assert_eq!(path, "/org/freedesktop/systemd1/unit/castrum_2dnode_2dexporter_2eservice");
    }

    #[test]
    fn exit_names_the_signal_or_the_status() {
        assert_eq!(describe_exit("core-dump", 3, 8).unwrap(), "signal: 8 (SIGFPE)");
        assert_eq!(describe_exit("exit-code", 1, 8).unwrap(), "exit status: 8");
        assert_eq!(describe_exit("oom-kill", 2, 9).unwrap(), "out of memory");
        assert_eq!(describe_exit("timeout", 2, 15).unwrap(), "systemd's result: timeout");
        assert_eq!(describe_exit("success", 0, 0), None);
    }

    #[test]
    fn only_added_unit_files_need_no_reload() {
        let needs_reload = |has_release, releases: &[&[(&str, &str)]]| {
            let mut files = UnitFiles::default();
            for units in releases {
                let digests =
                    units.iter().map(|(name, text)| (name.parse().unwrap(), Digest::of(text.as_bytes())));
                files.record(digests.collect(), has_release);
            }
            files.needs_reload
        };
        assert!(!needs_reload(false, &[&[("etcd", "a")], &[("etcd", "a"), ("web", "b")]]));
        assert!(needs_reload(true, &[&[("etcd", "a")]]), "the files of the previous process are unknown");
        assert!(needs_reload(false, &[&[("etcd", "a")], &[]]));
        assert!(needs_reload(false, &[&[("etcd", "a")], &[("etcd", "b")], &[("etcd", "a")]]));
    }

    #[tokio::test]
    async fn without_a_bus_units_are_unknown_and_calls_fail() {
        let systemd = Systemd::default();
        let etcd: ComponentName = "etcd".parse().unwrap();
        systemd.watch(BTreeSet::from([etcd.clone()]));
        assert_eq!(systemd.snapshot(&etcd).state, UnitState::Unknown);
        assert!(matches!(systemd.start(&etcd).await, Err(SystemdError::Disconnected)));
        assert!(matches!(systemd.reload().await, Err(SystemdError::Disconnected)));
    }
}
