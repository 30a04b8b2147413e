//! One simulated node: a machine with an operating system, and on it an agent that holds facts and a manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_agent_core::{
    Action, Attempt, Ill, NodeFacts, Probation, UnitState, changed, is_tried, keeps_former, recalled,
    way_back,
};
use castrum_model::boot::{BOOT_FILE, BootConfig};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, ResourcePath, Role, Timestamp};
use castrum_model::status::{FellBack, GivenUp, NodeStatus, Phase, WayBack};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::state::What;
use crate::trouble::Trouble;

/// One node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) machine: ResourcePath,
    pub(crate) role: Role,
    pub(crate) incarnation: String,
    /// What its boot data lets it join with; `None` if the installer brings the agent.
    pub(crate) boot: Option<BootConfig>,
    pub(crate) system: System,
    pub(crate) agent: Agent,
    /// Paused from outside, which the place can tell.
    pub(crate) paused: bool,
    /// Hung, which nobody outside can tell.
    pub(crate) hung: bool,
    pub(crate) facts: NodeFacts,
    pub(crate) manifest: Option<Arc<Manifest>>,
    pub(crate) content: Option<Digest>,
    /// What it was well with before the manifest that is on probation, or that it went back from.
    #[serde(default)]
    pub(crate) before: Option<Arc<Manifest>>,
    #[serde(default)]
    pub(crate) probation: Option<Probation>,
    #[serde(default)]
    pub(crate) fell_back: Option<FellBack>,
    /// What it could be recalled to, and the manifest that has that.
    #[serde(default)]
    pub(crate) way_back: Option<WayBack>,
    #[serde(default)]
    former: Option<Arc<Manifest>>,
    /// The agent that runs.
    #[serde(default)]
    pub(crate) program: Option<Digest>,
    /// The one that was tried before and did not come up.
    #[serde(default)]
    pub(crate) given_up: Option<GivenUp>,
    /// How often each component's start has failed.
    pub(crate) failed_starts: BTreeMap<ComponentName, u32>,
    /// When its agent last spoke, if it does not speak now.
    pub(crate) silent_since: Timestamp,
    #[serde(skip)]
    pub(crate) trouble: Trouble,
    #[serde(skip)]
    pub(crate) run: Run,
}

/// How far the operating system is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum System {
    Off,
    Booting,
    Up,
}

/// How far the agent is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Agent {
    Absent,
    /// It runs, and has no certificate yet.
    Joining,
    Running,
}

/// What ends with the process that simulates.
#[derive(Debug, Clone, Default)]
pub(crate) struct Run {
    /// Tells what was planned for this life of the machine from what was planned for an earlier one.
    pub(crate) life: u64,
    pub(crate) in_flight: BTreeSet<Action>,
    pub(crate) checking: BTreeSet<ComponentName>,
    /// The components that let go of it for good. It does not know.
    pub(crate) left: BTreeSet<ComponentName>,
    /// The components of which workload is about to end.
    pub(crate) ending: BTreeSet<ComponentName>,
    pub(crate) since: BTreeMap<ComponentName, (Phase, Timestamp)>,
    pub(crate) wake_at: Option<Timestamp>,
    /// The agent that is to succeed the one that runs.
    pub(crate) successor: Option<Digest>,
    /// What came due while it was frozen.
    pub(crate) deferred: Vec<What>,
    pub(crate) started_at: Timestamp,
    pub(crate) sequence: u64,
    /// What it says of itself; heard by others once it is `said`.
    pub(crate) status: Option<Arc<NodeStatus>>,
    pub(crate) reporting: bool,
    /// The version of its last heard word.
    pub(crate) said: u64,
    /// When it was admitted.
    pub(crate) admitted_at: Timestamp,
}

/// The failed attempts to start a component. Their error stands in for the unit's journal.
pub(crate) fn failed_start<'a>(facts: &'a NodeFacts, name: &ComponentName) -> Option<&'a Attempt> {
    let mut failed = facts.attempts.iter().filter(|attempt| attempt.error.is_some());
    failed.find(|attempt| attempt.action.starts() && attempt.action.component() == Some(name))
}

impl Node {
    pub(crate) fn new(
        machine: ResourcePath,
        role: Role,
        incarnation: String,
        boot_data: Option<&str>,
    ) -> Self {
        Self {
            machine,
            role,
            incarnation,
            boot: boot_data.and_then(boot_config),
            system: System::Booting,
            agent: Agent::Absent,
            paused: false,
            hung: false,
            facts: NodeFacts::default(),
            manifest: None,
            content: None,
            before: None,
            probation: None,
            fell_back: None,
            way_back: None,
            former: None,
            program: None,
            given_up: None,
            failed_starts: BTreeMap::new(),
            silent_since: Timestamp(0),
            trouble: Trouble::default(),
            run: Run::default(),
        }
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.paused || self.hung
    }

    /// Whether its agent works and speaks.
    pub(crate) fn is_awake(&self) -> bool {
        self.agent == Agent::Running && self.system == System::Up && !self.is_frozen()
    }

    /// Whether it speaks, and somebody hears it: a master is heard by whoever reaches it.
    pub(crate) fn is_heard(&self) -> bool {
        let reached = self.role == Role::Master && !self.trouble.unreachable;
        self.is_awake() && (!self.trouble.cut_off || reached)
    }

    /// What its own clock shows.
    pub(crate) fn clock(&self, now: Timestamp) -> Timestamp {
        Timestamp(now.0.saturating_add_signed(self.trouble.clock_ms))
    }

    pub(crate) fn generation(&self) -> u64 {
        let newest = self.fell_back.as_ref().map(|fell_back| fell_back.generation);
        newest.or(self.manifest.as_ref().map(|manifest| manifest.generation)).unwrap_or_default()
    }

    /// The power goes: what was in memory is gone, disks are kept.
    pub(crate) fn lose_power(&mut self) {
        self.system = System::Off;
        (self.paused, self.hung) = (false, false);
        self.facts.units_loaded = None;
        for held in self.facts.components.values_mut() {
            held.unit.state = UnitState::Inactive;
        }
        self.lose_memory();
        self.run.life += 1;
        self.run.reporting = false;
        self.run.in_flight.clear();
        self.run.deferred.clear();
        self.run.ending.clear();
        self.facts.components.values_mut().for_each(|held| held.workload = held.workload.map(|_| 0));
    }

    /// The agent's process ends: what it had in memory is gone. Starts under way are the service manager's.
    pub(crate) fn lose_memory(&mut self) {
        self.facts.attempts.clear();
        self.facts.components.values_mut().for_each(|held| held.checks.clear());
        self.run.in_flight.retain(Action::starts);
        self.run.checking.clear();
        self.run.wake_at = None;
        self.run.successor = None;
    }

    /// Takes a newer manifest; what it was well with is kept while that is on probation.
    pub(crate) fn accept(&mut self, next: &Arc<Manifest>, now: Timestamp) {
        let next = &recalled(Arc::clone(next), self.former.as_deref());
        self.forget_other_checks(next);
        let was_well = |manifest: &Arc<Manifest>| {
            manifest.components.iter().all(|component| {
                let held = self.facts.components.get(&component.name);
                held.is_some_and(|held| held.settled.as_ref() == Some(&component.process_digest()))
            })
        };
        let mut known = self.before.take().into_iter().chain(self.manifest.clone().filter(was_well));
        self.before = known.find(|before| is_tried(before, next));
        let kept = self.former.take().filter(|former| keeps_former(former, self.way_back.as_ref(), next));
        self.former = kept.or_else(|| self.before.clone().filter(|before| way_back(before, next).is_some()));
        self.way_back = self.former.as_ref().and_then(|former| way_back(former, next));
        self.probation = self.before.is_some().then(|| Probation::begun(now));
        (self.manifest, self.content) = (Some(Arc::clone(next)), Some(next.content.clone()));
        self.fell_back = None;
        self.facts.attempts.clear();
    }

    /// Goes back to what it was well with.
    pub(crate) fn fall_back(&mut self, Ill { component: failed, why }: Ill, now: Timestamp) {
        let (Some(before), Some(next)) = (self.before.clone(), self.manifest.clone()) else { return };
        self.probation = None;
        self.forget_other_checks(&before);
        let components = changed(&before, &next);
        let attempt = failed.as_ref().and_then(|name| failed_start(&self.facts, name));
        let log = attempt.and_then(|attempt| attempt.error.clone()).into_iter().collect();
        self.fell_back =
            Some(FellBack { generation: next.generation, components, failed, why, log, at: now });
        self.content = Some(before.content.clone());
        self.manifest = Some(before);
        self.facts.attempts.clear();
    }

    /// What a check found says nothing of another one of the same name.
    pub(crate) fn forget_other_checks(&mut self, next: &Manifest) {
        let before =
            self.manifest.as_ref().map(|manifest| manifest.components.as_slice()).unwrap_or_default();
        for component in &next.components {
            let (Some(before), Some(held)) = (
                before.iter().find(|before| before.name == component.name),
                self.facts.components.get_mut(&component.name),
            ) else {
                continue;
            };
            held.checks.retain(|name, _| {
                let same = |check: &&castrum_model::manifest::Check| check.name == *name;
                component.checks.iter().find(same) == before.checks.iter().find(same)
            });
        }
    }

    /// A new agent process: its words come after those of the one before, and a probation begins anew with it.
    pub(crate) fn start_agent(&mut self, now: Timestamp) {
        self.probation = self.probation.take().map(|_| Probation::begun(now));
        let shown = self.clock(now);
        let again = shown == self.run.started_at;
        self.run.started_at = if again { shown.plus(1) } else { shown };
        self.run.sequence = 0;
    }
}

/// The agent's config in cloud-init user-data; `None` if the data has none.
fn boot_config(user_data: &str) -> Option<BootConfig> {
    let document: Value = serde_json::from_str(user_data.strip_prefix("#cloud-config\n")?).ok()?;
    let files = document.get("write_files")?.as_array()?;
    let file = files.iter().find(|file| file.get("path").and_then(Value::as_str) == Some(BOOT_FILE))?;
    serde_json::from_str(file.get("content")?.as_str()?).ok()
}
