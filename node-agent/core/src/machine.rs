//! [`NodeMachine`]: the rules of the node agent, shared by the daemon and the simulator.
//!
//! A driver owns the state machine, performs all I/O, and runs one round after every event:
//!
//! ```text
//! events:  accept(manifest) · finish_action(..) · set_log(..) · a unit or a check changed · wake-up time
//!
//! round:   resolve_starts ──▶ observe the host ──▶ reconcile ──▶ begin_action, for each ──▶ run checks ──▶ write_status
//! ```
//!
//! Each change of the [`NodeState`] is saved through the [`Backend`] before it takes effect. If the save fails,
//! the state stays as it was. The driver therefore never acts on state that a crash could lose.

mod actions;
mod manifests;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Debug;
use std::sync::Arc;

use castrum_model::availability::RemainingWorkloads;
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_model::status::{CheckResult, NodeStatus, Phase};

use crate::bake::{Bake, BakeOutcome};
use crate::batch_rollback::apply_batch_rollback;
use crate::crash_loop::Crashes;
use crate::decide::{Decision, decide};
use crate::facts::{Action, Attempt, ComponentFacts, NodeFacts, UnitFacts, UnitSnapshot};
use crate::generation::Envelope;
use crate::state::{ComponentState, NodeState};

pub use manifests::Rejection;

/// How long a successful action other than a start counts towards the backoff of a repeat, in milliseconds.
const REMEMBER_SUCCESS_MS: u64 = 60_000;
/// How many milliseconds a restarted node agent may keep the previous status while it observes the node.
const WARM_UP_MS: u64 = 5_000;

/// What [`NodeMachine`] needs from its driver: the node's identity, signature checks and durable storage.
pub trait Backend: Debug {
    /// The form in which manifests arrive and are stored.
    type Envelope: Envelope;
    /// Why a manifest is not authentic, or cannot be parsed.
    type VerifyError: Error + 'static;
    type SaveError: Error + 'static;

    fn node(&self) -> &NodeName;

    /// An ID that distinguishes this host from earlier and later hosts with the same node name.
    fn incarnation(&self) -> String;

    /// Whether a key that the node trusts signed the manifest. This agent need not be able to parse it.
    fn is_trusted(&self, envelope: &Self::Envelope) -> bool;

    /// Checks the signature and parses the manifest.
    fn verify(&self, envelope: &Self::Envelope) -> Result<Arc<Manifest>, Self::VerifyError>;

    /// Stores the state durably and atomically.
    fn save(&mut self, state: &NodeState<Self::Envelope>) -> Result<(), Self::SaveError>;

    /// The error with its causes, in one line for the node's status.
    fn describe(error: &Self::SaveError) -> String {
        error.to_string()
    }
}

/// The current time on both of the node's clocks.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// The time for timeouts and backoff. It never jumps.
    pub monotonic: Timestamp,
    /// The time for timestamps in the node's status.
    pub wall: Timestamp,
}

/// What the driver sees on the host at the start of a round.
#[derive(Debug)]
pub struct Observation {
    /// The [`NodeMachine::manifest`] for which the host was observed.
    pub manifest: Arc<Manifest>,
    /// The facts about files, blobs, accounts and credentials. [`NodeMachine`] fills in all other facts.
    pub files: NodeFacts,
    /// An entry for each of the [`NodeMachine::watched_components`].
    pub components: BTreeMap<ComponentName, ComponentObservation>,
    /// Whether a log that an earlier round requested is still being read. A rollback waits to include that log.
    pub reading_logs: bool,
}

/// What the driver sees of one component.
#[derive(Debug, Default)]
pub struct ComponentObservation {
    pub unit: UnitSnapshot,
    /// The last results of the current checks against the current process.
    pub checks: BTreeMap<String, CheckResult>,
    /// The answer to the last drain request; `None` if the node is not draining or has no answer yet.
    pub workloads: Option<RemainingWorkloads>,
    /// Whether that answer is old enough to repeat the request.
    pub recount_workload: bool,
}

/// The result of [`NodeMachine::reconcile`].
#[derive(Debug)]
pub struct Round {
    /// The manifest that the node converges to.
    pub manifest: Arc<Manifest>,
    /// The observation, combined with the state of the [`NodeMachine`].
    pub facts: NodeFacts,
    /// The actions that are due, and the phase of each component.
    pub decision: Decision,
    /// How this round judged the baking change; `None` if no change was baking.
    pub bake: Option<BakeOutcome>,
    /// Components that just crashed or are slow to start. The driver passes their last log lines to [`NodeMachine::set_log`].
    pub read_logs: Vec<ComponentName>,
    /// When to run the next round, unless an event comes first.
    pub wake_at: Option<Timestamp>,
    units: BTreeMap<ComponentName, UnitSnapshot>,
    /// The time of the round, by the wall clock.
    at: Timestamp,
}

/// The state machine of one node agent process.
#[derive(Debug, Clone)]
pub struct NodeMachine<B: Backend> {
    backend: B,
    state: NodeState<B::Envelope>,
    /// `state.manifest`, parsed and with any batch rollback applied. `None` if it is untrusted or cannot be parsed.
    accepted: Option<Arc<Manifest>>,
    /// `state.last_good`, parsed.
    last_good: Option<Arc<Manifest>>,
    /// `state.pre_batch`, parsed.
    pre_batch: Option<Arc<Manifest>>,
    /// A manifest that could not be saved, and when to retry. No peer sends it a second time.
    unsaved: Option<(B::Envelope, Timestamp)>,
    bake: Option<Bake>,
    running: BTreeSet<Action>,
    /// When the last preflight began. Its report has this time, because it may have missed any later repair.
    preflight_began: Timestamp,
    attempts: BTreeMap<Action, Attempt>,
    crashes: Crashes,
    warm_up_until: Option<Timestamp>,
}

impl<B: Backend> NodeMachine<B> {
    /// Loads a saved state. Call [`Self::start`] before the first round.
    pub fn new(backend: B, state: NodeState<B::Envelope>) -> Self {
        // Skip verification: both were verified on acceptance, and the key may have been rotated since.
        let [last_good, pre_batch] =
            [&state.last_good, &state.pre_batch].map(|stored| stored.as_ref()?.contents());
        let accepted = state.manifest.as_ref().and_then(|stored| backend.verify(stored).ok());
        let mut machine = Self {
            accepted: accepted.map(|manifest| apply_batch_rollback(manifest, pre_batch.as_deref())),
            backend,
            state,
            last_good,
            pre_batch,
            unsaved: None,
            bake: None,
            running: BTreeSet::new(),
            preflight_began: Timestamp::default(),
            attempts: BTreeMap::new(),
            crashes: Crashes::default(),
            warm_up_until: None,
        };
        machine.keep_newest_live_config();
        machine
    }

    /// Starts the timers of a new agent process whose first status is `status`. An interrupted bake starts over.
    pub fn start(&mut self, status: &NodeStatus, now: Timestamp) {
        self.restart_bake(now);
        self.warm_up_until = (!status.components.is_empty()).then(|| now.plus(WARM_UP_MS));
        // A missing kernel feature is fixed by a reboot, so measure again. A failed save only keeps the old warning.
        if self.state.preflight.as_ref().is_some_and(|report| report.kernel_warnings().next().is_some()) {
            drop(self.update(|state| state.preflight = None));
        }
    }

    pub fn backend(&self) -> &B {
        &self.backend
    }

    /// The persistent state, as it was last saved.
    pub fn state(&self) -> &NodeState<B::Envelope> {
        &self.state
    }

    /// The components that are installed, or that the manifest names.
    pub fn watched_components(&self) -> BTreeSet<ComponentName> {
        let desired = self.manifest().into_iter().flat_map(|manifest| &manifest.components);
        self.state.components.keys().chain(desired.map(|component| &component.name)).cloned().collect()
    }

    /// Decides what is due, records which components are healthy, and evaluates the change that is baking.
    ///
    /// Returns `None` if the node rolled back. The driver must then observe the host again, for the previous manifest.
    pub fn reconcile(&mut self, observation: Observation, now: Now) -> Result<Option<Round>, B::SaveError> {
        let Observation { manifest, files, mut components, reading_logs } = observation;
        self.attempts.retain(|action, attempt| {
            action.starts()
                || attempt.error.is_some()
                || now.monotonic.since(attempt.last) < REMEMBER_SUCCESS_MS
        });
        let facts = self.facts(files, &mut components);
        let decision = decide(&manifest, &facts, now.monotonic);
        self.record_healthy(&manifest, &decision)?;

        let bake = self.baking().zip(self.bake.as_mut());
        let bake = bake
            .map(|((before, next), bake)| bake.evaluate(&before, &next, &facts, &decision, now.monotonic));
        let mut next_evaluation = None;
        match &bake {
            Some(BakeOutcome::Pending(until)) => next_evaluation = Some(*until),
            Some(BakeOutcome::Passed | BakeOutcome::FailedIrreversibly(_)) => self.end_bake()?,
            Some(BakeOutcome::Failed(reason)) if !reading_logs => {
                self.roll_back(reason.clone(), now.wall)?;
                return Ok(None);
            }
            Some(BakeOutcome::Failed(_)) | None => {}
        }

        let units = components.into_iter().map(|(name, observed)| (name, observed.unit)).collect();
        let read_logs = self.crashes.observe(&manifest, &facts, &decision, &units, now.monotonic);
        let wake_at = [decision.wake_at, next_evaluation, self.crashes.next_stable(now.monotonic)];
        let wake_at = wake_at.into_iter().flatten().min();
        Ok(Some(Round { manifest, facts, decision, bake, read_logs, wake_at, units, at: now.wall }))
    }

    /// Whether the component's checks should run: it is running and has joined, and its process is not about to be replaced.
    /// Call it after beginning the round's actions.
    pub fn runs_checks(&self, round: &Round, component: &ComponentManifest) -> bool {
        let name = &component.name;
        matches!(round.decision.phase(name), Some(Phase::Settling | Phase::Healthy | Phase::Failing))
            && !self.is_starting(name)
            && round.facts.is_up(component)
    }

    /// Stores the last log lines of a component from [`Round::read_logs`].
    pub fn set_log(&mut self, component: &ComponentName, log: Vec<String>) {
        self.crashes.set_log(component, log);
    }

    /// Combines the observation with the state in `self`. Moves the check results out of `observed`.
    fn facts(
        &self,
        files: NodeFacts,
        observed: &mut BTreeMap<ComponentName, ComponentObservation>,
    ) -> NodeFacts {
        let mut components = BTreeMap::new();
        for (name, state) in &self.state.components {
            let observed = observed.entry(name.clone()).or_default();
            let facts = ComponentFacts {
                wave: state.wave,
                unit: UnitFacts {
                    state: observed.unit.state,
                    restarts: observed.unit.restarts,
                    since: observed.unit.since_boot,
                    started_with: state.started.clone(),
                },
                needs_reload: state.needs_reload,
                availability_request: state.availability_request,
                workload: observed.workloads.as_ref().map(|left| left.count),
                recount_workload: observed.recount_workload,
                drain_blocker: observed.workloads.take().and_then(|left| left.blocker),
                healthy_with: state.healthy_with.clone(),
                restored: state.restored.clone(),
                last_member_operation: state.last_member_operation,
                checks: std::mem::take(&mut observed.checks),
            };
            components.insert(name.clone(), facts);
        }

        NodeFacts {
            units_loaded: self.state.units_loaded.clone(),
            components,
            preflight: self.state.preflight.clone(),
            baking: self.bake.is_some(),
            hooks: self.state.hooks.clone(),
            os_update_pending: self.state.os_update_pending,
            attempts: self.attempts.values().cloned().collect(),
            ..files
        }
    }

    /// Records the configuration of each healthy component as good, and resets the backoff of its actions.
    fn record_healthy(&mut self, manifest: &Manifest, decision: &Decision) -> Result<(), B::SaveError> {
        for component in manifest.components.iter().filter(|component| decision.is_healthy(&component.name)) {
            self.attempts.retain(|action, attempt| {
                // These requests can keep failing while the component is healthy, so they keep their backoff.
                let is_request =
                    matches!(action, Action::ChangeMembers { .. } | Action::SetAvailability { .. });
                // The backoff also paces the requests of a drain that is in progress.
                let is_polling = matches!(action, Action::SetAvailability { .. })
                    && decision.availability.as_ref().is_some_and(|status| !status.reached);
                action.component() != Some(&component.name)
                    || (is_request && attempt.error.is_some())
                    || is_polling
            });
            self.update_component(&component.name, |state| {
                state.healthy_with = Some(component.process_digest());
            })?;
        }
        Ok(())
    }

    /// Changes the persistent state. Nothing is saved if nothing changes, and nothing changes if the save fails.
    fn update(&mut self, change: impl FnOnce(&mut NodeState<B::Envelope>)) -> Result<(), B::SaveError> {
        let mut next = self.state.clone();
        change(&mut next);
        if next != self.state {
            self.backend.save(&next)?;
            self.state = next;
        }
        Ok(())
    }

    /// Changes the persistent state of one component, if it is installed.
    fn update_component(
        &mut self,
        name: &ComponentName,
        change: impl FnOnce(&mut ComponentState),
    ) -> Result<(), B::SaveError> {
        let Some(current) = self.state.components.get_mut(name) else { return Ok(()) };
        // This runs in every round, and usually changes nothing: avoid copying the whole state.
        let before = current.clone();
        change(current);
        if *current == before {
            return Ok(());
        }
        self.backend
            .save(&self.state)
            .inspect_err(|_| drop(self.state.components.insert(name.clone(), before)))
    }
}
