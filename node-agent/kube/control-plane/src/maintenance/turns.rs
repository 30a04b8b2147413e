//! Decides whose turn it is to reboot.
//!
//! ```text
//!          the window is open, and all is healthy             no pod is left               the node is healthy again
//! no turn ───────────────────────────────────────▶ Draining ────────────────▶ Rebooting ───────────────────────────▶ no turn
//!    ▲                                                │ a timeout, a fault, a rollout, or the window's end
//!    └────────────────────────────────────────────────┘
//! ```
//!
//! The turn of a node that is down never expires, because the next node could fail in the same way.

#[cfg(test)]
mod tests;

use castrum_kube_api::reboots::{Health, RebootState, Report, Stage, Turn};
use castrum_model::maintenance::MaintenanceWindow;
use castrum_model::names::{NodeName, Timestamp};
use serde::Deserialize;

/// A node gets one turn in a window, and at most one in this many seconds. So it never reboots in a loop.
const MIN_REST_SECONDS: u32 = 3600;
/// A node that is still Ready in the same boot after this many milliseconds has missed its turn.
const SHUTDOWN_MS: u64 = 10 * 60_000;

#[derive(Debug, Deserialize)]
pub(super) struct Policy {
    pub(super) window: Option<MaintenanceWindow>,
    pub(super) drain_seconds: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cordon {
    Absent,
    ForReboot,
    /// An operator has undone the cordon for a reboot.
    Lifted,
    /// By an operator, a rollout or a volume move.
    Other,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct NodeFacts {
    pub(super) name: NodeName,
    pub(super) group: Option<String>,
    pub(super) is_master: bool,
    pub(super) is_ready: bool,
    /// Whether pods without tolerations can be scheduled on the node.
    pub(super) accepts_pods: bool,
    pub(super) cordon: Cordon,
    pub(super) report: Option<Report>,
}

impl NodeFacts {
    /// `None` if the node is down, or has never reported.
    fn health(&self) -> Option<Health> {
        if self.is_ready { Some(self.report.as_ref()?.health) } else { None }
    }

    pub(super) fn pending_since(&self) -> Option<Timestamp> {
        self.report.as_ref()?.pending_since
    }

    fn can_take_pods_of(&self, other: &Self) -> bool {
        let is_alike = self.group == other.group && self.cordon == Cordon::Absent;
        self.name != other.name && (self.accepts_pods || is_alike)
    }
}

pub(super) struct Facts<'a> {
    pub(super) nodes: &'a [NodeFacts],
    /// The number of etcd's members. `None` unless all of them answer and vote.
    pub(super) etcd_members: Option<usize>,
    /// Whether the node whose turn it is has pods that a drain must remove.
    pub(super) has_workloads: bool,
}

#[derive(Debug)]
pub(super) struct Decision {
    pub(super) state: RebootState,
    /// What happens, or why nothing does. `None` while no node needs a reboot.
    pub(super) note: Option<String>,
}

/// The state that follows `state`. The cordons and the evictions follow from its turn.
pub(super) fn decide(state: &RebootState, facts: &Facts<'_>, policy: &Policy, now: Timestamp) -> Decision {
    let mut state = state.clone();
    state.is_rolling_out = facts.nodes.iter().filter_map(NodeFacts::health).any(Health::is_transient);

    let window_seconds = policy.window.as_ref().map_or(0, |window| window.duration_seconds);
    let rest_ms = u64::from(window_seconds.max(MIN_REST_SECONDS)) * 1000;
    state.recent_turns.retain(|_, ended| now.0.abs_diff(ended.0) < rest_ms);

    let decider = Decider { facts, policy, now };
    let Some(mut turn) = state.turn.take() else {
        let note = decider.begin(&mut state);
        return Decision { state, note };
    };

    let name = turn.node.clone();
    let note = match decider.advance(&turn) {
        Step::Continue(stage, note) => {
            turn.stage = stage;
            state.turn = Some(turn);
            note.to_owned()
        }
        Step::Postpone(obstacle) => format!("waits, because {obstacle}"),
        Step::End(note) => {
            state.recent_turns.insert(turn.node, now);
            note.to_owned()
        }
    };
    Decision { state, note: Some(format!("{name} {note}")) }
}

/// The next step of a turn. Each text continues a sentence that begins with the node's name.
enum Step {
    Continue(Stage, &'static str),
    /// The node gives its turn back, and gets another once this obstacle is gone.
    Postpone(String),
    End(&'static str),
}

struct Decider<'a> {
    facts: &'a Facts<'a>,
    policy: &'a Policy,
    now: Timestamp,
}

impl Decider<'_> {
    /// Gives the turn to the node that has waited longest. A cordoned node is left to its operator.
    fn begin(&self, state: &mut RebootState) -> Option<String> {
        let nodes = self.facts.nodes;
        let is_due = |node: &&NodeFacts| {
            node.pending_since().is_some()
                && node.cordon == Cordon::Absent
                && !state.recent_turns.contains_key(&node.name)
        };
        let node = nodes.iter().filter(is_due).min_by_key(|node| node.pending_since())?;
        if let Some(obstacle) = self.obstacle(node) {
            return Some(format!("{} waits, because {obstacle}", node.name));
        }

        state.turn = Some(Turn {
            node: node.name.clone(),
            boot_id: node.report.as_ref()?.boot_id.clone(),
            // Without another node, a disruption budget would block the drain for ever. The kubelet stops the pods instead.
            drains: nodes.iter().any(|other| other.can_take_pods_of(node)),
            stage: Stage::Draining { until: self.now.plus(u64::from(self.policy.drain_seconds) * 1000) },
        });
        Some(format!("{} has its turn to reboot", node.name))
    }

    fn advance(&self, turn: &Turn) -> Step {
        let Some(node) = self.facts.nodes.iter().find(|node| node.name == turn.node) else {
            return Step::End("has left the cluster");
        };

        let has_rebooted = node.report.as_ref().is_some_and(|report| report.boot_id != turn.boot_id);
        let is_healthy = matches!(node.health(), Some(Health::Settling | Health::Healthy));
        match turn.stage {
            _ if has_rebooted && is_healthy => Step::End("is healthy after its reboot"),
            Stage::Draining { .. } if has_rebooted => Step::End("has rebooted by itself"),
            Stage::Draining { until } => self.drain(turn, node, until),
            Stage::Rebooting { since }
                if node.is_ready && !has_rebooted && self.now.since(since) > SHUTDOWN_MS =>
            {
                Step::End("has not rebooted; see the log of its component `os-updates`")
            }
            Stage::Rebooting { .. } => Step::Continue(turn.stage, "is not healthy again yet"),
        }
    }

    fn drain(&self, turn: &Turn, node: &NodeFacts, until: Timestamp) -> Step {
        if matches!(node.cordon, Cordon::Lifted | Cordon::Other) {
            return Step::End("does not reboot, because its cordon was changed");
        }
        if node.pending_since().is_none() {
            return Step::Postpone("it installs updates, or needs no reboot".to_owned());
        }
        if let Some(obstacle) = self.obstacle(node) {
            return Step::Postpone(obstacle);
        }

        let is_drained = !turn.drains || (node.cordon == Cordon::ForReboot && !self.facts.has_workloads);
        let is_announced = node.report.as_ref().is_some_and(|report| report.has_announced_turn);
        if self.now >= until {
            Step::End("does not reboot in this window, because it was not drained within `timeouts.drain`")
        } else if is_drained && is_announced {
            Step::Continue(Stage::Rebooting { since: self.now }, "reboots")
        } else {
            Step::Continue(turn.stage, "is being drained")
        }
    }

    /// Why `node` must not go down now.
    fn obstacle(&self, node: &NodeFacts) -> Option<String> {
        if !self.policy.window.as_ref().is_some_and(|window| window.is_open(self.now)) {
            return Some("no maintenance window is open".to_owned());
        }
        if let Some(other) = self.facts.nodes.iter().find(|other| other.health() != Some(Health::Healthy)) {
            return Some(format!("{} is down, unhealthy or changing", other.name));
        }

        match self.facts.etcd_members {
            None => Some("a member of etcd is down or joining".to_owned()),
            // A single master has no quorum to keep.
            Some(2) if node.is_master => Some("etcd needs both of its members".to_owned()),
            Some(_) => None,
        }
    }
}
