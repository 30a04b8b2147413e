//! Judges the additions and removals that a run has begun, whether it has ended, failed or was stopped.

use castrum_config::blueprint::NodeKind;
use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::record::{JoiningNode, LeavingNode, ScalingLog};

use crate::action::Repair;

/// The cluster at one moment. The nodes in question need not be declared.
#[derive(Clone, Copy)]
pub struct Snapshot<'a> {
    pub desired: &'a Desired,
    pub observed: &'a Observed,
    pub now: Timestamp,
}

impl Snapshot<'_> {
    /// Ends the additions and removals in `log` whose outcome is known.
    pub fn end_scaling(self, mut log: ScalingLog) -> ScalingLog {
        let leaving = |name: &NodeName| match (self.has_machine(name), self.is_healthy(name)) {
            (false, _) => LeavingNode::Deleted,
            (true, true) => LeavingNode::Healthy,
            (true, false) => LeavingNode::Unhealthy,
        };
        log.end_removals(leaving, self.now);

        let joining = |name: &NodeName| match (self.has_machine(name), self.is_healthy(name)) {
            (true, true) => JoiningNode::Healthy,
            (true, false) if !self.is_new(name) => JoiningNode::Failed,
            _ => JoiningNode::Booting,
        };
        log.end_additions(joining, |name| zone_of(self.desired, name), self.now);
        log
    }

    /// Returns the nodes that the failed run of `repair` has not added or removed, and a log that delays their next attempt.
    pub fn fail_scaling<'r>(self, repair: &'r Repair, cause: &str) -> (Vec<&'r NodeName>, ScalingLog) {
        let mut log = self.desired.state.scaling().clone();
        let mut failed = Vec::new();
        if let Repair::AddNodes(nodes) = repair {
            failed.extend(nodes.iter().filter(|node| !(self.has_machine(node) && self.is_healthy(node))));
            for node in &failed {
                log.record_failure(node, zone_of(self.desired, node), cause, self.now);
                if log.is_joining(node) && !self.has_machine(node) {
                    log.remove(node, self.now);
                }
            }
        } else if let Repair::RemoveNodes(nodes) = repair {
            failed.extend(nodes.iter().filter(|node| self.has_machine(node)));
            for node in &failed {
                log.postpone_removal(node, self.now);
            }
        }
        // A person's `apply` could come before the next pass, and would repeat the change.
        (failed, self.end_scaling(log))
    }

    /// Whether the node has a running machine that may still be booting or installing.
    pub fn is_new(self, name: &NodeName) -> bool {
        let Self { desired, observed, now } = self;
        let seconds = u64::from(desired.limits.boot_seconds) + u64::from(desired.limits.ready_seconds);
        let machine = desired.nodes.get(name).and_then(|node| observed.machine(&node.machine));
        machine.is_some_and(|machine| {
            machine.power != PowerState::Off && now.since(machine.created_at) < seconds * 1000
        })
    }

    /// Whether an agent reports all its components as healthy.
    fn is_healthy(self, name: &NodeName) -> bool {
        let components = self.desired.components(NodeKind::from(Role::Agent));
        self.observed.recent_heartbeat(name, &self.desired.limits, self.now).is_some_and(|heartbeat| {
            let phase = |component| heartbeat.status.components.get(component).map(|status| status.phase);
            components.iter().all(|component| phase(component) == Some(Phase::Healthy))
        })
    }

    fn has_machine(self, name: &NodeName) -> bool {
        self.observed.machine_path(name).is_some()
    }
}

/// The zone of a declared or a spare node.
pub fn zone_of<'a>(desired: &'a Desired, name: &NodeName) -> Option<&'a str> {
    desired.nodes.get(name).or_else(|| desired.spare_nodes.get(name))?.zone.as_deref()
}
