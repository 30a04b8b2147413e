//! One simulated node: a model of its host (power, files, units, tasks), and the real agent state machine on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_agent_core::{
    Action, Backend, ComponentObservation, NodeFacts, NodeMachine, NodeState, Observation, UnitSnapshot,
    UnitState, resume_status,
};
use castrum_model::availability::RemainingWorkloads;
use castrum_model::boot::{BOOT_FILE, BootConfig};
use castrum_model::manifest::{Check, ComponentManifest, Manifest};
use castrum_model::names::{ClusterId, ComponentName, Digest, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::status::{CheckResult, FailedAgentUpdate, NodeStatus};
use castrum_model::wire::{ManifestVersion, StateCopy};
use castrum_provider::BootDevice;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::events::NodeEvent;
use crate::lazy::{FromLine, Lazy};

/// The error message for a full disk.
pub(crate) const DISK_FULL: &str = "simulated: no space left on the device";

/// The faults injected into one node. The default is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the faults are independent")]
pub struct NodeFaults {
    /// Inbound connections fail, so the node serves no blobs and no requests.
    pub unreachable: bool,
    /// Outbound connections fail, so the node fetches no blobs or manifests. Its status is visible only to
    /// callers that connect to it.
    pub cut_off: bool,
    pub disk_full: bool,
    /// OS updates fail.
    pub no_package_mirror: bool,
    /// The node serves corrupt blobs and superseded manifests.
    pub serves_bad_data: bool,
    /// How far the node's clock is ahead, in milliseconds.
    pub clock_ms: i64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) machine: ResourcePath,
    pub(crate) role: Role,
    /// The boot config from the node's user data; `None` if the CLI installs the node agent over SSH.
    pub(crate) boot: Option<BootConfig>,
    pub(crate) system: OsState,
    /// When the latest boot began, and when it ended.
    #[serde(default)]
    pub(crate) powered_at: Timestamp,
    pub(crate) booted_at: Option<Timestamp>,
    /// The selected boot device. It changes only the console's text.
    pub(crate) boot_device: Option<BootDevice>,
    pub(crate) agent: AgentState,
    /// Whether the machine is paused. The provider reports this.
    pub(crate) paused: bool,
    /// Whether the machine hangs. The provider still reports it as running.
    pub(crate) hung: bool,
    /// The node agent's state machine. Like each lazy field, it has its own line in the world's file.
    #[serde(skip, default = "Lazy::placeholder")]
    pub(crate) core: Lazy<NodeMachine<Identity>>,
    /// The node's files, blobs and accounts. The other fields of `NodeFacts` are unused.
    #[serde(skip)]
    pub(crate) files: Lazy<NodeFacts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) state_copy: Option<StateCopy>,
    #[serde(skip)]
    pub(crate) units: Lazy<BTreeMap<ComponentName, Unit>>,
    /// For each component that is draining this node, the workloads that still run.
    pub(crate) tasks: BTreeMap<ComponentName, RemainingWorkloads>,
    /// The digest of the running node agent binary.
    pub(crate) agent_binary: Option<Digest>,
    pub(crate) failed_agent_update: Option<FailedAgentUpdate>,
    /// When the node stopped reporting. Meaningless while it reports.
    pub(crate) last_heartbeat: Timestamp,
    #[serde(skip)]
    pub(crate) faults: NodeFaults,
    #[serde(skip)]
    pub(crate) run: VolatileState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OsState {
    Off,
    Booting,
    Up,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AgentState {
    Absent,
    /// The node agent is running and has no certificate yet.
    Joining,
    Running,
}

/// The [`Backend`] of a simulated node. Manifests are not signed, and saving the state does nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Identity {
    name: NodeName,
    pub(crate) incarnation: String,
}

impl Backend for Identity {
    type Envelope = Arc<Manifest>;
    type VerifyError = !;
    type SaveError = !;

    fn node(&self) -> &NodeName {
        &self.name
    }

    fn incarnation(&self) -> String {
        self.incarnation.clone()
    }

    fn is_trusted(&self, _: &Arc<Manifest>) -> bool {
        true
    }

    fn verify(&self, manifest: &Arc<Manifest>) -> Result<Arc<Manifest>, !> {
        Ok(Arc::clone(manifest))
    }

    fn save(&mut self, _: &NodeState<Arc<Manifest>>) -> Result<(), !> {
        Ok(())
    }
}

/// The line of a state machine is its identity and its state.
impl FromLine for NodeMachine<Identity> {
    fn from_line(line: &str) -> serde_json::Result<Self> {
        let (identity, state) = serde_json::from_str(line)?;
        Ok(Self::new(identity, state))
    }
}

/// The accepted manifest in the line of a state machine.
impl FromLine for Arc<Manifest> {
    fn from_line(line: &str) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Accepted {
            manifest: Arc<Manifest>,
        }
        serde_json::from_str(line).map(|(_, state): (Identity, Accepted)| state.manifest)
    }
}

impl FromLine for NodeFacts {
    fn from_line(line: &str) -> serde_json::Result<Self> {
        serde_json::from_str(line)
    }
}

impl FromLine for BTreeMap<ComponentName, Unit> {
    fn from_line(line: &str) -> serde_json::Result<Self> {
        serde_json::from_str(line)
    }
}

impl FromLine for Option<NodeStatus> {
    fn from_line(line: &str) -> serde_json::Result<Self> {
        serde_json::from_str(line)
    }
}

/// A systemd unit.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Unit {
    state: UnitState,
    since: Timestamp,
    /// How often the unit was started. The count serves as its systemd invocation ID.
    pub(crate) starts: u64,
    pub(crate) started_since_boot: bool,
    /// How many of the configured start failures have happened.
    pub(crate) failures: u32,
    /// The error of its last start, which stands in for its journal.
    pub(crate) log: Option<String>,
}

/// An action in progress, with the manifest that it began with.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    pub(crate) action: Action,
    pub(crate) manifest: Arc<Manifest>,
}

/// The checks of one running process.
#[derive(Debug, Clone, Default)]
pub(crate) struct Checks {
    /// When the checks return their next results; `None` if no run is scheduled.
    pub(crate) next: Option<Timestamp>,
    pub(crate) results: Vec<(Check, CheckResult)>,
}

impl Checks {
    /// The results of the checks that `component` still defines in the same way.
    pub(crate) fn results_of(&self, component: &ComponentManifest) -> BTreeMap<String, CheckResult> {
        let current = self.results.iter().filter(|(check, _)| component.checks.contains(check));
        current.map(|(check, result)| (check.name.clone(), result.clone())).collect()
    }
}

/// The state of a node that is not saved to the world's file, except for the status of a settled node.
#[derive(Debug, Clone, Default)]
pub(crate) struct VolatileState {
    /// Changes with every power loss and replacement, so that events scheduled before then are dropped.
    pub(crate) boot_count: u64,
    /// The actions in progress, by ID.
    pub(crate) jobs: BTreeMap<u64, Job>,
    pub(crate) last_job: u64,
    pub(crate) checks: BTreeMap<ComponentName, Checks>,
    /// The components from which a master has removed this node. The node's agent is not informed.
    pub(crate) removed_from: BTreeSet<ComponentName>,
    /// The components for which the end of a task is scheduled.
    pub(crate) ending: BTreeSet<ComponentName>,
    pub(crate) wake_at: Option<Timestamp>,
    /// The node agent binary of the self-update in progress.
    pub(crate) pending_agent: Option<Digest>,
    /// Events that came due while the node was frozen.
    pub(crate) deferred: Vec<NodeEvent>,
    /// The node agent's current status. The masters see it once it has been reported.
    pub(crate) status: Lazy<Option<NodeStatus>>,
    pub(crate) report_scheduled: bool,
    /// The value of `Peers::version` when the node's last status reached the masters; 0 if none has.
    pub(crate) reported_version: u64,
    /// When the node's join request was approved.
    pub(crate) joined_at: Timestamp,
    /// Set if the node was loaded as settled, until its node agent next runs.
    pub(crate) settled: Option<Settled>,
}

impl Node {
    pub(crate) fn new(
        name: NodeName,
        machine: ResourcePath,
        role: Role,
        incarnation: String,
        user_data: Option<&str>,
    ) -> Self {
        Self {
            machine,
            role,
            boot: user_data.and_then(boot_config),
            system: OsState::Booting,
            powered_at: Timestamp(0),
            booted_at: None,
            boot_device: None,
            agent: AgentState::Absent,
            paused: false,
            hung: false,
            core: NodeMachine::new(Identity { name, incarnation }, NodeState::default()).into(),
            files: Lazy::default(),
            state_copy: None,
            units: Lazy::default(),
            tasks: BTreeMap::new(),
            agent_binary: None,
            failed_agent_update: None,
            last_heartbeat: Timestamp(0),
            faults: NodeFaults::default(),
            run: VolatileState::default(),
        }
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.paused || self.hung
    }

    /// Whether the node agent has joined, and its machine is up and not frozen.
    pub(crate) fn is_running(&self) -> bool {
        self.agent == AgentState::Running && self.system == OsState::Up && !self.is_frozen()
    }

    /// Whether the node's status reaches the CLI. That takes outbound connectivity or, on a master, inbound.
    pub(crate) fn is_reporting(&self) -> bool {
        let reached = self.role == Role::Master && !self.faults.unreachable;
        self.is_running() && (!self.faults.cut_off || reached)
    }

    /// The time on the node's own clock.
    pub(crate) fn clock(&self, now: Timestamp) -> Timestamp {
        Timestamp(now.0.saturating_add_signed(self.faults.clock_ms))
    }

    /// Cuts the power: processes and memory are lost, and disks are kept.
    pub(crate) fn lose_power(&mut self) {
        self.system = OsState::Off;
        self.paused = false;
        self.hung = false;
        for unit in self.units.values_mut() {
            unit.state = UnitState::Inactive;
            unit.started_since_boot = false;
        }
        self.tasks.values_mut().for_each(|tasks| *tasks = RemainingWorkloads::default());
        self.run.boot_count += 1;
        self.run.report_scheduled = false;
        self.run.jobs.clear();
        self.run.deferred.clear();
        self.run.ending.clear();
    }

    /// Starts a new node agent process from the saved state. Only unit starts continue: systemd runs them.
    pub(crate) fn start_agent(&mut self, cluster: &ClusterId, now: Timestamp) {
        self.run.jobs.retain(|_, job| job.action.starts());
        self.run.checks.clear();
        self.run.wake_at = None;
        self.run.pending_agent = None;
        self.run.settled = None;

        // Start later than the previous process, even in the same instant: start times order the statuses.
        let last = self.run.status.take();
        let mut started_at = self.clock(now);
        if let Some(last) =
            last.as_ref().filter(|last| (started_at..started_at.plus(100)).contains(&last.started_at))
        {
            started_at = last.started_at.plus(1);
        }
        let identity = self.core.backend().clone();
        let boot_id = format!("{}-{}", identity.incarnation, self.run.boot_count);
        let Identity { name, incarnation } = identity.clone();
        let mut initial = NodeStatus::initial(cluster.clone(), name, incarnation, boot_id, started_at);
        initial.agent.clone_from(&self.agent_binary);
        initial.credentials.clone_from(&self.files.credentials);
        self.core = NodeMachine::new(identity, self.core.state().clone()).into();
        self.core.start(self.run.status.insert(resume_status(initial, last)), now);
    }

    pub(crate) fn activating_units(&self) -> Vec<ComponentName> {
        let activating = self.units.iter().filter(|(_, unit)| unit.state == UnitState::Activating);
        activating.map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn set_unit(&mut self, name: &ComponentName, state: UnitState, now: Timestamp) -> &mut Unit {
        let since = self.clock(now);
        let unit = self.units.entry(name.clone()).or_default();
        unit.state = state;
        unit.since = since;
        unit
    }

    /// Resolves the node agent's pending unit starts, and returns the host's state for its next round.
    pub(crate) fn observe(&mut self, manifest: Arc<Manifest>) -> Observation {
        let Ok(()) = self.core.resolve_starts(|name| Some(snapshot(self.units.get(name))));
        let observe = |name: ComponentName| {
            let component = manifest.component(&name);
            let checks = component.zip(self.run.checks.get(&name));
            let observed = ComponentObservation {
                unit: snapshot(self.units.get(&name)),
                checks: checks.map_or_default(|(component, checks)| checks.results_of(component)),
                workloads: self.tasks.get(&name).cloned(),
                recount_workload: false,
            };
            (name, observed)
        };
        let components = self.core.watched_components().into_iter().map(observe).collect();
        Observation { manifest, files: NodeFacts::clone(&self.files), components, reading_logs: false }
    }
}

/// What systemd would report. `since_boot` stays 0, so the agent does not wait to see whether a new process stays up.
fn snapshot(unit: Option<&Unit>) -> UnitSnapshot {
    let state = unit.map_or(UnitState::Inactive, |unit| unit.state);
    UnitSnapshot {
        state,
        description: state.to_string(),
        invocation: unit.filter(|unit| unit.started_since_boot).map(|unit| unit.starts.to_string()),
        since: unit.map_or_default(|unit| unit.since),
        ..UnitSnapshot::default()
    }
}

/// The node agent's boot config in cloud-init user data; `None` if the data has none.
fn boot_config(user_data: &str) -> Option<BootConfig> {
    let document: Value = serde_json::from_str(user_data.strip_prefix("#cloud-config\n")?).ok()?;
    let files = document.get("write_files")?.as_array()?;
    let file = files.iter().find(|file| file.get("path").and_then(Value::as_str) == Some(BOOT_FILE))?;
    serde_json::from_str(file.get("content")?.as_str()?).ok()
}

/// The facts about a settled node that are needed without its state machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Settled {
    pub(crate) boot_count: u64,
    /// The accepted manifest.
    pub(crate) manifest: ManifestVersion,
}
