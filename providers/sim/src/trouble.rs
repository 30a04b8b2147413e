//! What can be wrong with one node while it works: its network, its disk, its clock, and what it hands to others.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, NodeName};
use castrum_provider::PowerState;

use crate::audit::Happened;
use crate::node::Node;
use crate::site::set_power;
use crate::state::State;
use crate::world::World;

/// What is wrong with a node. By default nothing is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each can be wrong beside any other")]
pub struct Trouble {
    /// Nobody reaches it: it hands out nothing, and takes no calls.
    pub unreachable: bool,
    /// It reaches nobody: it fetches nothing and hears of no manifest, and only who reaches it hears of it.
    pub cut_off: bool,
    /// Nothing more can be written to its disk.
    pub disk_full: bool,
    /// It serves wrong bytes, and manifests that were replaced since.
    pub lies: bool,
    /// How many milliseconds its clock is ahead.
    pub clock_ms: i64,
}

/// How that is said.
pub(crate) const DISK_FULL: &str = "simulated: no space left on the device";

impl World {
    /// Changes what is wrong with a node, if there is such a node. A new machine has nothing of it.
    pub fn trouble(&self, node: &NodeName, change: impl FnOnce(&mut Trouble)) {
        self.change(|state| state.trouble(node, change));
    }

    /// Cuts the power of a node; its place shows the machine as off.
    pub fn cut_power(&self, node: &NodeName) {
        self.power(node, PowerState::Off);
    }

    /// Switches a node's machine on.
    pub fn restore_power(&self, node: &NodeName) {
        self.power(node, PowerState::On);
    }

    fn power(&self, node: &NodeName, wanted: PowerState) {
        self.change(|state| {
            if let Some(machine) = state.nodes.get(node).map(|node| node.machine.clone()) {
                set_power(state, &machine, wanted);
            }
        });
    }

    /// Loses the machine of a node, with all on it.
    pub fn lose(&self, node: &NodeName) {
        self.change(|state| {
            if let Some(machine) = state.nodes.get(node).map(|node| node.machine.clone()) {
                state.past.begin(&state.place, &machine);
                state.place.remove(&machine);
                state.past.note(&state.place, &machine, state.time);
                state.lose_machine(node, false);
            }
        });
    }

    /// The components that each node carries, whatever it says of itself.
    pub fn carried(&self) -> BTreeMap<NodeName, BTreeSet<ComponentName>> {
        self.look(|state| {
            let carried = |node: &Node| node.facts.components.keys().cloned().collect();
            state.nodes.iter().map(|(name, node)| (name.clone(), carried(node))).collect()
        })
    }

    /// Who founded each membership.
    pub fn founders(&self) -> BTreeMap<ComponentName, Vec<NodeName>> {
        self.look(|state| state.around.founders.clone())
    }
}

impl State {
    fn trouble(&mut self, name: &NodeName, change: impl FnOnce(&mut Trouble)) {
        let (now, Some(node)) = (self.time, self.nodes.get_mut(name)) else { return };
        let was_heard = node.is_heard();
        change(&mut node.trouble);
        let (is_heard, trouble) = (node.is_heard(), node.trouble);
        if was_heard && !is_heard {
            node.silent_since = now;
        }
        self.record(name, || Happened::Troubled(trouble));
        self.around.forget(name);
        self.reappears(name);
        if is_heard
            && !was_heard
            && let Some(mut scene) = self.scene(name)
        {
            scene.says();
        }
    }
}
