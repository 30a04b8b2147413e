//! The simulated world: the resources, nodes and clock of one cluster, across all its simulated sites.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use castrum_agent_core::UnitState;
use castrum_model::names::{ClusterId, ComponentName, NodeName, ResourcePath, Timestamp};
use castrum_provider::{Clock, PowerState};
use tokio::sync::Notify;

use crate::audit::{Audit, SimEvent, SimEventKind};
use crate::clock::SimClock;
use crate::cpu::CpuMeter;
use crate::node::{AgentState, Node, NodeFaults};
use crate::persistence::{WorldError, WorldFile};
use crate::state::WorldState;

/// The simulated resources and nodes of one cluster. All its sites and all CLI runs share one world.
#[derive(Debug)]
pub struct World {
    state: Mutex<WorldState>,
    file: Mutex<Option<WorldFile>>,
    pub(crate) clock: SimClock,
    /// Notified after every change.
    pub(crate) changed: Notify,
    /// Whether the world was loaded from a file and [`Self::warm_up`] has not run yet.
    needs_warm_up: AtomicBool,
    is_read_only: bool,
    cpu: CpuMeter,
}

/// How many milliseconds a loaded world runs before the first observation, so that every check has a result.
const WARM_UP_MS: u64 = 60_000;

impl World {
    /// A world in which nothing exists yet.
    pub fn new(cluster: ClusterId) -> Arc<Self> {
        Self::from_state(WorldState::new(cluster), false)
    }

    /// A world that loads its file but never saves it, so that it cannot undo the work of another process.
    pub fn read_only(cluster: ClusterId) -> Arc<Self> {
        Self::from_state(WorldState::new(cluster), true)
    }

    fn from_state(state: WorldState, is_read_only: bool) -> Arc<Self> {
        let clock = SimClock::default();
        clock.resume_from(state.time);
        Arc::new(Self {
            state: Mutex::new(state),
            file: Mutex::new(None),
            clock,
            changed: Notify::new(),
            needs_warm_up: AtomicBool::new(false),
            is_read_only,
            cpu: CpuMeter::new(),
        })
    }

    /// Clones the world, including operations in progress. The copy has no connected CLI run and no file.
    pub fn copy(&self) -> Arc<Self> {
        Self::from_state(WorldState { attached: 0, ..self.with_state(|state| state.clone()) }, false)
    }

    /// Saves the world to `path` from now on, and first loads it if the file exists.
    pub(crate) fn persist_to(&self, path: PathBuf) -> Result<(), WorldError> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = &*file {
            return file.check_same_path(&path);
        }
        let mut opened = WorldFile::new(path, self.is_read_only);
        let mut state = self.lock();
        if self.cpu.measure(|| opened.load(&mut state))? {
            self.clock.resume_from(state.time);
            self.needs_warm_up.store(true, Ordering::Relaxed);
        }
        *file = Some(opened);
        Ok(())
    }

    /// Skips [`WARM_UP_MS`] once after loading a world, as real nodes keep running between two commands.
    pub(crate) fn warm_up(&self) {
        if self.needs_warm_up.swap(false, Ordering::Relaxed) {
            self.clock.skip(WARM_UP_MS);
            self.changed.notify_waiters();
        }
    }

    fn lock(&self) -> MutexGuard<'_, WorldState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Processes all due events, then runs `work` on the state. Does not save or notify.
    pub(crate) fn with_state<R>(&self, work: impl FnOnce(&mut WorldState) -> R) -> R {
        let now = self.now();
        let mut state = self.lock();
        self.cpu.measure(|| {
            state.advance(now);
            work(&mut state)
        })
    }

    /// Runs `work` on the state, saves the world if it has a file and a save is due, and wakes waiting tasks.
    pub(crate) fn change<R>(&self, work: impl FnOnce(&mut WorldState) -> R) -> R {
        let result = self.with_state(|state| {
            let result = work(state);
            state.advance(state.time);
            if let Some(file) = &mut *self.file.lock().unwrap_or_else(PoisonError::into_inner) {
                file.save(state, false);
            }
            result
        });
        self.changed.notify_waiters();
        result
    }

    pub fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(self.clock.clone())
    }

    /// Counts resources and running node agents, and finds duplicate resources.
    pub fn audit(&self) -> Audit {
        self.with_state(|state| {
            let many = state.resources.by_path.iter().filter(|(_, all)| all.len() > 1);
            Audit {
                duplicates: many.map(|(path, all)| (path.clone(), all.len())).collect(),
                resources: state.resources.by_path.values().map(Vec::len).sum(),
                created: state.resources.created,
                agents: state.nodes.values().filter(|node| node.is_running()).count(),
            }
        })
    }

    /// The number of calls to `observe`, `ensure`, `remove` and `power`, including rejected calls.
    pub fn calls(&self) -> BTreeMap<String, u32> {
        self.with_state(|state| {
            let mut verbs = BTreeMap::new();
            for (name, count) in &state.calls {
                if let [_, verb, _] = name.split('/').collect::<Vec<_>>().as_slice() {
                    *verbs.entry((*verb).to_owned()).or_insert(0) += count;
                }
            }
            verbs
        })
    }

    pub fn resources(&self) -> BTreeSet<ResourcePath> {
        self.with_state(|state| state.resources.by_path.keys().cloned().collect())
    }

    /// The phase of each node's components, as text that does not depend on timing or event
    /// order.
    pub fn summary(&self) -> BTreeMap<NodeName, Vec<String>> {
        self.with_state(|state| {
            let lines = |node: &Node| {
                let status = node.run.status.as_ref();
                let components = status.into_iter().flat_map(|status| &status.components);
                components.map(|(name, component)| format!("{name} {}", component.phase)).collect()
            };
            state.nodes.iter().map(|(name, node)| (name.clone(), lines(node))).collect()
        })
    }

    /// The machine ID (incarnation) and join time of every node that has joined.
    pub fn joined_nodes(&self) -> BTreeMap<NodeName, (String, Timestamp)> {
        self.with_state(|state| {
            let joined = state.nodes.iter().filter(|(_, node)| node.agent == AgentState::Running);
            let describe = |node: &Node| (node.core.backend().incarnation.clone(), node.run.joined_at);
            joined.map(|(name, node)| (name.clone(), describe(node))).collect()
        })
    }

    /// Starts recording events for [`Self::events`].
    pub fn record(&self) {
        self.with_state(|state| state.event_log = Some(Vec::new()));
    }

    /// The events since [`Self::record`] was called.
    pub fn events(&self) -> Vec<SimEvent> {
        self.with_state(|state| state.event_log.clone().unwrap_or_default())
    }

    /// Hangs a node. It stops responding, but the provider still reports it as running.
    pub fn hang(&self, node: &NodeName) {
        self.change(|state| state.freeze(node, |node| node.hung = true));
    }

    /// Resumes a hung or paused node.
    pub fn thaw(&self, node: &NodeName) {
        self.change(|state| {
            state.thaw(node);
            let path = state.nodes.get(node).map(|node| node.machine.clone());
            let machine = path.and_then(|path| state.resources.find_mut(&path)?.machine.as_mut());
            // Do not power on a machine whose power was cut in the meantime.
            if let Some(machine) = machine.filter(|machine| machine.power == PowerState::Paused) {
                machine.power = PowerState::On;
            }
        });
    }

    /// Kills the node agent like `kill -9`. systemd starts a new one.
    pub fn kill_agent(&self, node: &NodeName) {
        self.change(|state| state.start_agent(node));
    }

    /// Crashes a component's process on a node, leaving its unit failed.
    pub fn crash(&self, node: &NodeName, component: &ComponentName) {
        self.change(|state| {
            let now = state.time;
            let found = state.nodes.get_mut(node);
            if let Some(found) = found.filter(|found| found.core.state().components.contains_key(component)) {
                found.wake();
                found.set_unit(component, UnitState::Failed, now);
                found.run.checks.remove(component);
                state.log_event(node, || SimEventKind::Crashed(component.clone()));
            }
            state.converge(node);
        });
    }

    /// Changes the faults of a node, if it exists. A replacement machine starts without faults.
    pub fn change_faults(&self, node: &NodeName, change: impl FnOnce(&mut NodeFaults)) {
        self.change(|state| state.change_faults(node, change));
    }

    /// Cuts the power of a node. The provider reports the machine as off.
    pub fn cut_power(&self, node: &NodeName) {
        self.power(node, PowerState::Off);
    }

    pub fn restore_power(&self, node: &NodeName) {
        self.power(node, PowerState::On);
    }

    fn power(&self, node: &NodeName, desired: PowerState) {
        self.change(|state| {
            if let Some(machine) = state.nodes.get(node).map(|node| node.machine.clone()) {
                state.set_power(&machine, desired);
            }
        });
    }

    /// Destroys a node's machine and its data, without involving the CLI.
    pub fn lose(&self, node: &NodeName) {
        self.change(|state| {
            if let Some(machine) = state.nodes.get(node).map(|node| node.machine.clone()) {
                state.history.record_initial(&state.resources, &machine);
                state.resources.remove(&machine);
                state.history.record(&state.resources, &machine, state.time);
                state.lose_machine(node, false);
            }
        });
    }

    /// The components that are installed on each node, regardless of its reported status.
    pub fn installed_components(&self) -> BTreeMap<NodeName, BTreeSet<ComponentName>> {
        self.with_state(|state| {
            let installed = |node: &Node| node.core.state().components.keys().cloned().collect();
            state.nodes.iter().map(|(name, node)| (name.clone(), installed(node))).collect()
        })
    }

    /// When any component last changed its phase. For a healthy cluster, that is when it became healthy.
    pub fn last_change(&self) -> Timestamp {
        self.with_state(|state| {
            let statuses = state.nodes.values().filter_map(|node| node.run.status.as_ref());
            let phases = statuses.flat_map(|status| status.components.values());
            phases.map(|component| component.since).max().unwrap_or_default()
        })
    }

    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        let file = self.file.get_mut().unwrap_or_else(PoisonError::into_inner);
        let state = self.state.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = file {
            self.cpu.measure(|| file.save(state, true));
        }
    }
}
