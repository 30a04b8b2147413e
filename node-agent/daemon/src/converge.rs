//! The main loop. It drives the [`NodeMachine`], and performs the I/O that this state machine asks for.
//!
//! ```text
//! new manifest · unit changed · check result · action ended · wake-up time
//!        │
//!        ▼
//!     observe ──▶ reconcile ──▶ spawn actions ──▶ sync checks ──▶ publish the status
//! ```
//! A round is synchronous. Actions, checks and journal reads run as tasks, and their results start the next round.

mod agent_update;
mod journal;
mod peers;
mod restarts;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use castrum_agent_core::{
    Action, BakeOutcome, ComponentObservation, NodeMachine, Now, Observation, Rejection, Round,
};
use castrum_model::availability::{Availability, RemainingWorkloads};
use castrum_model::manifest::{ComponentManifest, Manifest, SignedManifest};
use castrum_model::names::{ComponentName, Digest, Role, Timestamp};
use castrum_model::preflight::Measurements;
use castrum_model::status::NodeStatus;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tracing::{error, field, info, warn};

use crate::actions::ActionExecutor;
use crate::actions::facts::probe;
use crate::checks::{CheckHistory, CheckRunner, CheckUpdate, Invocations, ScheduledCheck};
use crate::clock::{monotonic, wall_clock};
use crate::error::chain;
use crate::host::files::FileError;
use crate::relay::FORWARDING_TIME;
use crate::self_update::trial::SelfUpdateState;
use crate::state_file::{StateFile, StateFileError};
use crate::sync::lock;
use agent_update::PendingUpdate;
use journal::read_journal;
pub use peers::PeerHandler;
use restarts::RestartTimers;
use status::StatusPublisher;
pub use status::first_status;

/// The longest wait for the next round after a failed one, in milliseconds.
const RETRY_ROUND_MS: u64 = 5_000;
/// How often a master that expects uploads looks for them, in milliseconds. The first components then start
/// while the other bundles are being uploaded.
const UPLOAD_POLL_MS: u64 = 150;
/// How long a master expects further uploads after its artifact store has changed.
const UPLOAD_GAP: Duration = Duration::from_secs(3);
/// How often a master deletes unused blobs, in milliseconds. It also does so after each new manifest.
const COLLECT_EVERY_MS: u64 = 3_600_000;
/// How long a backup snapshot is kept after the last manifest stops referencing it. Another node may be about
/// to restore from it.
const SNAPSHOT_GRACE: Duration = Duration::from_secs(15);

/// How long the next round waits for further events, so that one round handles a burst of them.
const EVENT_DELAY: Duration = Duration::from_millis(10);
/// The same wait after a check that only repeated its verdict.
const REFRESHED_RESULT_DELAY: Duration = Duration::from_secs(1);
/// The same wait if nothing depends on the result. It paces the rounds of an idle node, which repair drift.
const UNCHANGED_RESULT_DELAY: Duration = Duration::from_secs(8);

/// How often a drained node checks that it still has no workloads.
const RECOUNT_EVERY: Duration = Duration::from_mins(1);

/// Why a round failed.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error("failed to observe the node")]
    Observe(#[from] FileError),
    #[error("failed to save the node state")]
    Save(#[from] StateFileError),
}

#[derive(Debug)]
struct FinishedAction {
    action: Action,
    /// The measurements, which only a preflight action returns, or the action's error.
    result: Result<Option<Measurements>, String>,
    /// The answer to an availability request.
    workloads: Option<RemainingWorkloads>,
}

/// The node's main loop.
#[derive(Debug)]
pub struct Converger {
    executor: Arc<ActionExecutor>,
    machine: NodeMachine<StateFile>,
    checks: CheckRunner,
    restart_timers: RestartTimers,
    journal_reads: JoinSet<(ComponentName, Vec<String>)>,
    /// The answer to the last drain request of each component, and when it arrived.
    workloads: BTreeMap<ComponentName, (RemainingWorkloads, Instant)>,
    status: StatusPublisher,
    accepted: watch::Sender<Option<Arc<Manifest>>>,
    self_update: SelfUpdateState,
    pending_update: Option<PendingUpdate>,
    actions: JoinSet<FinishedAction>,
    /// The manifest generation and the monotonic time of the last garbage collection of blobs.
    collected: (u64, Timestamp),
    /// Whether new credentials were installed. The agent must restart to use them.
    credentials_changed: bool,
}

impl Converger {
    /// Continues from the state machine's saved state. Announces each accepted manifest through `accepted`.
    pub fn new(
        executor: Arc<ActionExecutor>,
        mut machine: NodeMachine<StateFile>,
        self_update: SelfUpdateState,
        status: watch::Sender<NodeStatus>,
        accepted: watch::Sender<Option<Arc<Manifest>>>,
    ) -> Self {
        let history = CheckHistory::open(executor.paths.history());
        machine.start(&status.borrow(), monotonic());

        let converger = Self {
            checks: CheckRunner::new(Arc::clone(&executor.context.tls.components), history),
            restart_timers: RestartTimers::default(),
            workloads: BTreeMap::new(),
            status: StatusPublisher::new(executor.paths.clone(), status),
            executor,
            machine,
            journal_reads: JoinSet::new(),
            accepted,
            self_update,
            pending_update: None,
            actions: JoinSet::new(),
            collected: (0, Timestamp(0)),
            credentials_changed: false,
        };
        converger.announce_manifest();
        converger
    }

    /// Converges until `stop` completes, an agent update is ready, or the credentials change.
    pub async fn run(
        mut self,
        mut manifests: watch::Receiver<Option<SignedManifest>>,
        stop: impl Future<Output = ()>,
    ) {
        let mut stop = std::pin::pin!(stop);
        let systemd = self.executor.systemd.clone();
        let mut wake = Instant::now();
        let mut reports = tokio::time::interval(Duration::from_secs(1));
        reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if wake <= Instant::now() {
                wake = instant(self.round());
            }

            let mut delay = EVENT_DELAY;
            tokio::select! {
                () = &mut stop => return,
                Ok(()) = manifests.changed() => {
                    let offered = manifests.borrow_and_update().clone();
                    if let Some(signed) = offered && !self.start_update_if_needed(&signed) {
                        self.accept(signed);
                    }
                }
                () = systemd.changed() => {}
                Some(Ok(finished)) = self.actions.join_next() => self.finish(finished),
                event = agent_update::next_event(&mut self.pending_update) => {
                    let must_exit = self.handle_update_event(event);
                    if must_exit {
                        return;
                    }
                }
                report = self.checks.next_report() => {
                    delay = match self.checks.record(report) {
                        CheckUpdate::Changed => EVENT_DELAY,
                        CheckUpdate::Refreshed => REFRESHED_RESULT_DELAY,
                        CheckUpdate::Unchanged => UNCHANGED_RESULT_DELAY,
                    };
                }
                Some(read) = self.journal_reads.join_next() => {
                    if let Ok((component, log)) = read {
                        self.machine.set_log(&component, log);
                    }
                }
                _ = reports.tick(), if self.status.has_wireguard() => {
                    self.status.refresh_wireguard_report();
                    continue;
                }
                () = tokio::time::sleep_until(wake.into()) => {}
            }

            wake = wake.min(Instant::now() + delay);
            if self.credentials_changed {
                info!("restarting to use new credentials");
                return;
            }
        }
    }

    fn accept(&mut self, signed: SignedManifest) {
        let generation = signed.generation;
        match self.machine.accept(signed, monotonic()) {
            Ok(true) => {
                info!(generation, "accepted a manifest");
                self.status.manifest_accepted();
                self.announce_manifest();
            }
            Ok(false) => {}
            // Not an error: the CLI publishes a manifest for this machine after its first heartbeat.
            Err(rejection @ Rejection::OtherMachine(_)) => {
                info!(generation, reason = chain(&rejection), "ignored a manifest for another machine");
            }
            Err(rejection) => {
                error!(generation, reason = chain(&rejection), "rejected a manifest");
                self.status.manifest_failed(chain(&rejection));
            }
        }
    }

    /// Passes the accepted manifest to the API server, and tells the systemd client which components to watch.
    fn announce_manifest(&self) {
        let Some(manifest) = self.machine.manifest() else { return };
        self.executor.context.update_from_manifest(manifest);
        let is_fresh = self.machine.state().components.is_empty();
        self.executor.context.set_preflight(manifest.preflight.clone(), is_fresh);
        self.accepted.send_replace(Some(Arc::clone(manifest)));
        self.executor.systemd.watch(self.machine.watched_components());
    }

    /// Observes the node, starts due actions and publishes the status. Returns when to do so again.
    fn round(&mut self) -> Option<Timestamp> {
        let now = now();
        if let Some(signed) = self.machine.take_unsaved(now.monotonic) {
            self.accept(signed);
        }
        let upload = self.expects_upload().then(|| now.monotonic.plus(UPLOAD_POLL_MS));
        let Some(manifest) = self.machine.manifest().cloned() else {
            self.status.report_blobs(self.executor.context.artifact_store.digests());
            return upload.into_iter().chain(self.machine.retry_unsaved_at()).min();
        };
        let result = self.converge(manifest, now).map_err(|error| chain(&error));
        let wake_at = result.clone().unwrap_or_else(|error| {
            error!(error, "failed to converge");
            Some(now.monotonic.plus(RETRY_ROUND_MS))
        });
        self.status.round_ended(result.err());
        [wake_at, upload, self.machine.retry_unsaved_at()].into_iter().flatten().min()
    }

    /// Another process stores the uploads, so no event announces them.
    fn expects_upload(&self) -> bool {
        let context = &self.executor.context;
        context.identity.role == Role::Master
            && (self.machine.manifest().is_none() || context.artifact_store.changed_within(UPLOAD_GAP))
    }

    fn converge(&mut self, manifest: Arc<Manifest>, now: Now) -> Result<Option<Timestamp>, RoundError> {
        let systemd = &self.executor.systemd;
        self.machine.resolve_starts(|name| systemd.is_fresh(name).then(|| systemd.snapshot(name)))?;
        if let Err(error) = self.executor.context.remove_unused_snapshots(SNAPSHOT_GRACE) {
            warn!(error = chain(&error), "failed to remove the snapshots of finished restores");
        }
        let generation = manifest.generation;
        let observation = self.observe(manifest)?;
        let Some(round) = self.machine.reconcile(observation, now)? else {
            let reason =
                self.machine.state().rolled_back.as_ref().map(|rollback| rollback.reason.to_string());
            error!(generation, reason, "rolled back to the previous release");
            self.announce_manifest();
            return Ok(Some(now.monotonic));
        };
        match &round.bake {
            Some(BakeOutcome::Passed) => info!(generation, "the change passed its bake time"),
            Some(BakeOutcome::FailedIrreversibly(reason)) => {
                error!(
                    generation,
                    reason = reason.to_string(),
                    "the change failed and cannot be rolled back"
                );
            }
            _ => {}
        }
        for component in round.manifest.components.iter().filter(|c| round.read_logs.contains(&c.name)) {
            let name = component.name.clone();
            let unit = component.unit_name();
            self.journal_reads.spawn(async move { (name, read_journal(&unit).await) });
        }
        for action in &round.decision.actions {
            if self.machine.begin_action(&round, action)? {
                self.spawn(&round.manifest, action);
            }
        }
        self.checks.sync(self.scheduled_checks(&round));
        self.restart_failing_units(&round, now.monotonic);
        let Round { manifest, decision, .. } = &round;
        if decision.actions.is_empty() && decision.wake_at.is_none() && self.machine.is_idle() {
            match manifest.role {
                Role::Master => self.collect_relayed_blobs(manifest, now.monotonic),
                Role::Agent | Role::PublicAgent => self.remove_unpacked_bundles(&round),
            }
        }

        let uncounted = round.decision.availability.as_ref().is_some_and(|status| {
            status.desired == Availability::Drained && status.workload.is_none() && status.note.is_none()
        });
        let pending = self.checks.is_pending() || uncounted;
        let warm_up_until = self.machine.warming_up(&round, pending, now.monotonic);
        if warm_up_until.is_none() {
            let certificates = lock(&self.executor.context.certificates).clone();
            self.status.report(&self.machine, &round, certificates, self.executor.systemd.is_connected());
            self.checks.save_history();
        }
        Ok(round.wake_at.into_iter().chain(warm_up_until).min())
    }

    fn observe(&self, manifest: Arc<Manifest>) -> Result<Observation, FileError> {
        let observe = |name: ComponentName| {
            let component = manifest.component(&name);
            let checks = component.map_or_default(|component| {
                self.checks.fresh_results(&name, &component.checks, &self.invocations(&manifest, component))
            });
            let unit = self.executor.systemd.snapshot(&name);
            let answer = self.workloads.get(&name);
            let workloads = answer.map(|(workloads, _)| workloads.clone());
            let recount_workload = answer.is_some_and(|(_, at)| at.elapsed() > RECOUNT_EVERY);
            (name, ComponentObservation { unit, checks, workloads, recount_workload })
        };
        let components = self.machine.watched_components().into_iter().map(observe).collect();
        let mut files = probe(&self.executor.paths, &manifest)?;
        files.blobs = self.executor.context.artifact_store.digests();
        files.pinned =
            self.executor.context.agent_binaries().into_iter().chain(self.pending_agent()).collect();
        Ok(Observation { manifest, files, components, reading_logs: !self.journal_reads.is_empty() })
    }

    /// Starts a task that performs `action`. The state machine must already have recorded the action as begun.
    fn spawn(&mut self, manifest: &Arc<Manifest>, action: &Action) {
        // Close the preflight listeners first, so that the component can bind its ports.
        if let Action::Start { component, .. } | Action::Restart { component, .. } = action {
            self.executor.context.listeners.close(component);
        }
        if matches!(action, Action::Activate { .. }) {
            self.announce_manifest();
        }

        info!(component = action.component().map(field::display), "{}", action.as_str());
        let executor = Arc::clone(&self.executor);
        let manifest = Arc::clone(manifest);
        let action = action.clone();
        self.actions.spawn(async move {
            let mut workloads = None;
            let result = match &action {
                Action::Preflight { is_fresh, .. } => executor.measure(&manifest, *is_fresh).await.map(Some),
                Action::SetAvailability { component, desired } => {
                    executor.set_availability(component, *desired).await.map(|answer| {
                        workloads = Some(answer);
                        None
                    })
                }
                _ => executor.perform(&manifest, &action).await.map(|()| None),
            };
            FinishedAction { action, result: result.map_err(|error| chain(&error)), workloads }
        });
    }

    fn finish(&mut self, FinishedAction { action, result, workloads }: FinishedAction) {
        if let (Action::SetAvailability { component, desired }, Some(workloads)) = (&action, workloads) {
            self.workloads.remove(component);
            if *desired == Availability::Drained {
                info!(%component, count = workloads.count, blocker = workloads.blocker, "counted workloads");
                self.workloads.insert(component.clone(), (workloads, Instant::now()));
            }
        }
        match (self.machine.finish_action(&action, result, now()), &action) {
            (None, Action::InstallCredentials { .. }) => self.credentials_changed = true,
            (None, Action::Forget { .. }) => self.announce_manifest(),
            (None, _) => {}
            (Some(error), _) => {
                warn!(component = action.component().map(field::display), error, "{}", action.as_str());
                if matches!(action, Action::InstallCredentials { .. }) {
                    self.status.manifest_failed(error);
                }
            }
        }
    }

    /// Needs no wake-up time, because every failed check starts a round.
    fn restart_failing_units(&mut self, round: &Round, now: Timestamp) {
        for component in &round.manifest.components {
            let Some(check) = self.restart_timers.advance(round, component, now) else { continue };
            if !self.machine.runs_checks(round, component) {
                continue;
            }

            let name = component.name.clone();
            let systemd = self.executor.systemd.clone();
            warn!(component = %name, check, "restarting the unit, because its check keeps failing");
            tokio::spawn(async move {
                if let Err(error) = systemd.try_restart(&name).await {
                    warn!(component = %name, error = chain(&error), "the restart has not succeeded");
                }
            });
        }
    }

    fn scheduled_checks(&self, round: &Round) -> Vec<(ComponentName, ScheduledCheck)> {
        let mut scheduled = Vec::new();
        for component in round.manifest.components.iter().filter(|c| self.machine.runs_checks(round, c)) {
            let invocations = self.invocations(&round.manifest, component);
            for check in &component.checks {
                let check = ScheduledCheck { check: check.clone(), invocations: invocations.clone() };
                scheduled.push((component.name.clone(), check));
            }
        }
        scheduled
    }

    /// Identifies the current process of a component and of its dependencies. Check results are valid only for these processes.
    fn invocations(&self, manifest: &Manifest, component: &ComponentManifest) -> Invocations {
        let dependencies = manifest.with_dependencies(&component.name);
        let invocation = |name: &ComponentName| self.executor.systemd.snapshot(name).invocation;
        dependencies.into_iter().map(|name| (name.clone(), invocation(name))).collect()
    }

    /// On a converged agent, deletes the downloaded bundles once no other node is sent here for them.
    fn remove_unpacked_bundles(&self, round: &Round) {
        let mut keep = round.facts.blobs.clone();
        for bundle in round.manifest.components.iter().filter_map(|component| component.bundle.as_ref()) {
            keep.remove(&bundle.digest);
        }
        if let Err(error) = self.executor.context.artifact_store.collect_garbage(&keep, FORWARDING_TIME) {
            warn!(error = chain(&error), "failed to remove unpacked bundles");
        }
    }

    /// On a converged master, deletes blobs that no manifest references. Recent blobs are kept, so this repeats
    /// periodically.
    fn collect_relayed_blobs(&mut self, manifest: &Manifest, now: Timestamp) {
        let (generation, at) = self.collected;
        if generation == manifest.generation && now.since(at) < COLLECT_EVERY_MS {
            return;
        }
        self.collected = (manifest.generation, now);
        let bundles = manifest.components.iter().filter_map(|component| component.bundle.as_ref());
        let restores = manifest.components.iter().filter_map(|component| component.restore.as_ref());
        let snapshots = restores.map(|restore| &restore.snapshot);
        let own: BTreeSet<Digest> = bundles.chain(snapshots).map(|blob| blob.digest.clone()).collect();
        if let Err(error) = self.executor.context.collect_garbage(&own) {
            warn!(error = chain(&error), "failed to remove unused blobs");
        }
    }
}

fn now() -> Now {
    Now { monotonic: monotonic(), wall: wall_clock() }
}

/// Converts a monotonic timestamp to an `Instant`. `None` means an hour from now.
fn instant(at: Option<Timestamp>) -> Instant {
    let pause = at.map_or(3600 * 1000, |at| at.since(monotonic()).max(1));
    Instant::now() + Duration::from_millis(pause)
}
