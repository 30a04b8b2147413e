//! The facts about one node, and the state that follows from them.

use castrum_config::watch::WatchPolicy;
use castrum_model::names::{GroupName, NodeName, Role, Timestamp};
use castrum_model::network::AGENT_PORT;
use castrum_planner::record::{DownNode, RepairLog, RepairStep};

/// The facts about one declared node.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent of each other")]
pub struct WatchedNode {
    pub name: NodeName,
    pub role: Role,
    pub group: GroupName,
    pub zone: Option<String>,
    pub last_heartbeat: Option<Timestamp>,
    /// Whether the node has no machine, or no heartbeat within `timeouts.heartbeat`.
    pub is_down: bool,
    /// Whether the provider confirms that the machine is off or deleted.
    pub is_stopped: bool,
    /// Only observed for a node that is down.
    pub readiness: Readiness,
    pub has_machine: bool,
    /// Tells the node's machine from its earlier ones.
    pub incarnation: Option<String>,
    /// Whether the machine is expected to come and go: it is a spot machine, or its group has `autoscale`.
    pub is_ephemeral: bool,
    pub is_cordoned: bool,
    /// Whether `node replace` or an earlier pass has requested a replacement that is not finished.
    pub is_being_replaced: bool,
    /// Whether the command runs on this node.
    pub is_local: bool,
    /// Whether the provider can create a new machine, which is not true of existing hosts.
    pub is_replaceable: bool,
    /// Whether the node is an existing host that does not answer over SSH.
    pub is_unreachable_host: bool,
    /// The warning about the workload data that is lost with the machine.
    pub data_loss: Option<String>,
}

/// What Kubernetes says about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// The Node is not Ready, or does not exist, or the stack has no Kubernetes.
    NotReady,
    /// The API has not answered.
    Unknown,
    NotAsked,
}

/// The stage of a node's repair. An `obstacle` says why its machine must not be replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeState {
    /// The node agent reports, or the autoscaler is adding the node.
    Up,
    /// The node agent is silent, but the node may still serve. It is left alone.
    Spared { reason: String },
    /// The node has no machine. The planner creates one.
    Missing { obstacle: Option<String> },
    /// The node waits for a timer, for the start of its machine, or for a person.
    Down { obstacle: Option<String> },
    /// The node has been down for long enough to be rebooted.
    RebootDue { obstacle: Option<String> },
    /// The node has stayed down since its reboot, and nothing forbids its replacement.
    ReplacementDue,
}

impl WatchedNode {
    /// Whether the provider has taken back an ephemeral machine. A new one is routine, and needs no budget.
    pub(crate) fn is_reclaimed(&self) -> bool {
        self.is_ephemeral && self.is_stopped
    }

    /// Why the node may still serve although it is down, with the next step for a person. Such a node is left alone.
    pub fn reason_to_spare(&self) -> Option<String> {
        let name = &self.name;
        if !self.is_down || self.is_stopped {
            return None;
        }

        let (evidence, next_step) = match self.readiness {
            Readiness::NotReady => return None,
            Readiness::Ready => (
                "Kubernetes reports its Node as Ready",
                format!(
                    "run `castrum node ssh {name} -- sudo systemctl restart castrum-agent`, and check that the masters' \
                     port {AGENT_PORT}/tcp is open"
                ),
            ),
            Readiness::Unknown | Readiness::NotAsked => {
                ("the Kubernetes API cannot be read", "see `castrum status`".to_owned())
            }
        };
        Some(format!(
            "the node agent of {name} does not report, but {evidence}, so it is neither rebooted nor replaced; {next_step}"
        ))
    }

    /// Set if the node's timers run. A person may have stopped a cordoned node. An API that does not answer starts no timer,
    /// and ends none, because it often fails for a moment when a master reboots.
    pub(crate) fn outage(&self, log: &RepairLog) -> Option<DownNode> {
        let continues = self.readiness == Readiness::Unknown && log.has_timer(&self.name);
        let is_timed = self.is_down && !self.is_cordoned && (continues || self.reason_to_spare().is_none());
        is_timed.then(|| DownNode {
            name: self.name.clone(),
            incarnation: self.incarnation.clone(),
            last_heartbeat: self.last_heartbeat,
        })
    }

    /// Whether another node may take this one's place. A machine that is only off stays while it has data.
    pub(crate) fn may_relocate(&self) -> bool {
        let is_gone = self.is_reclaimed() && self.is_down && self.readiness == Readiness::NotReady;
        let has_data = self.has_machine && self.data_loss.is_some();
        is_gone && !has_data && !self.is_cordoned && !self.is_being_replaced
    }
}

/// The state that `node` has reached at `now`. `log` has its timers, so a new process continues where the last one stopped.
pub(crate) fn transition(
    node: &WatchedNode,
    nodes: &[WatchedNode],
    log: &RepairLog,
    policy: &WatchPolicy,
    now: Timestamp,
) -> NodeState {
    if !node.is_down {
        return NodeState::Up;
    }
    if let Some(reason) = node.reason_to_spare() {
        return NodeState::Spared { reason };
    }

    let names = [node.name.clone()];
    let is_over_budget = !node.is_reclaimed() && !log.clone().spend_budget(&names, policy, now);
    let obstacle = replacement_obstacle(node, nodes, policy)
        .or_else(|| is_over_budget.then(|| budget_message(&names, policy)));

    match log.due_step(&node.name, policy, now) {
        _ if !node.has_machine => NodeState::Missing { obstacle },
        // After the power of the local node is cut, no process would be left to restore it.
        Some(RepairStep::Reboot) if !node.is_local => NodeState::RebootDue { obstacle },
        Some(RepairStep::Replace) if obstacle.is_none() => NodeState::ReplacementDue,
        _ => NodeState::Down { obstacle },
    }
}

impl NodeState {
    /// The message of the alert `node-down`.
    pub(crate) fn alert(&self, node: &WatchedNode) -> Option<String> {
        let (obstacle, loss) = match self {
            Self::Up => return None,
            Self::Spared { reason } => return Some(reason.clone()),
            Self::Missing { obstacle } => (obstacle.as_ref(), node.data_loss.as_ref()),
            Self::Down { obstacle } | Self::RebootDue { obstacle } => (obstacle.as_ref(), None),
            Self::ReplacementDue => (None, None),
        };
        let refusal = obstacle.map_or_default(|obstacle| format!(" and is not replaced: {obstacle}"));
        let loss = loss.map_or_default(|loss| format!("; its machine is deleted, which {loss}"));
        Some(format!("{} is down{refusal}{loss}", node.name))
    }
}

pub(crate) fn budget_message(nodes: &[NodeName], policy: &WatchPolicy) -> String {
    let limit = policy.max_replacements_per_day;
    format!(
        "a new machine for {} would exceed `watch.maxReplacementsPerDay`, which is {limit}; `castrum apply` ignores that limit",
        nodes.join(", ")
    )
}

/// Why the machine of `node`, which is down, must not be replaced now.
fn replacement_obstacle(node: &WatchedNode, nodes: &[WatchedNode], policy: &WatchPolicy) -> Option<String> {
    let forbids_loss = node.has_machine && policy.max_backup_age_seconds.is_none();
    // Its disks are intact, and a new machine would need the same capacity as its start.
    let is_only_off = node.has_machine && node.is_reclaimed();
    if node.is_cordoned {
        Some("cordoned nodes are not replaced".to_owned())
    } else if node.is_local {
        Some("only another master's `watch` may do that".to_owned())
    } else if !node.is_replaceable {
        Some("its provider cannot create another host".to_owned())
    } else if let Some(loss) = node.data_loss.as_ref().filter(|_| is_only_off) {
        let name = &node.name;
        Some(format!(
            "its machine is only off, and a replacement {loss}; `castrum node replace {name}` gives that data up"
        ))
    } else if let Some(loss) = node.data_loss.as_ref().filter(|_| forbids_loss) {
        Some(format!("a replacement {loss}; `watch.restoreVolumes` permits a restore from backups"))
    } else {
        let other = nodes.iter().find(|other| other.is_being_replaced && other.name != node.name)?;
        Some(format!("the replacement of {} is not finished", other.name))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Three masters, then `agents` agents. The nodes at the indices in `down` are down.
    pub(crate) fn cluster(agents: usize, down: &[usize]) -> Vec<WatchedNode> {
        let node = |index: usize| WatchedNode {
            name: format!("nodes-{}", index + 1).parse().unwrap(),
            role: if index < 3 { Role::Master } else { Role::Agent },
            group: "nodes".parse().unwrap(),
            zone: None,
            last_heartbeat: None,
            incarnation: Some("a".to_owned()),
            is_unreachable_host: false,
            is_down: down.contains(&index),
            is_stopped: false,
            readiness: Readiness::NotReady,
            has_machine: true,
            is_ephemeral: false,
            is_cordoned: false,
            is_being_replaced: false,
            is_local: false,
            is_replaceable: true,
            data_loss: None,
        };
        (0..3 + agents).map(node).collect()
    }

    #[test]
    fn only_one_uncordoned_replaceable_node_without_data_is_replaced() {
        let is_replaced = |max_backup_age_seconds, change: fn(&mut [WatchedNode])| {
            let mut nodes = cluster(2, &[3]);
            change(&mut nodes);
            replacement_obstacle(
                &nodes[3],
                &nodes,
                &WatchPolicy { max_backup_age_seconds, ..WatchPolicy::default() },
            )
            .is_none()
        };
        assert!(is_replaced(None, |_| {}));
        assert!(is_replaced(None, |nodes| nodes[3].role = Role::Master));
        assert!(!is_replaced(Some(1), |nodes| nodes[3].is_cordoned = true));
        assert!(!is_replaced(Some(1), |nodes| nodes[3].is_local = true));
        assert!(!is_replaced(Some(1), |nodes| nodes[3].is_replaceable = false));
        assert!(!is_replaced(Some(1), |nodes| nodes[4].is_being_replaced = true));
        assert!(!is_replaced(Some(1), |nodes| {
            nodes[3].is_ephemeral = true;
            nodes[3].is_stopped = true;
            nodes[3].data_loss = Some("loses data".into());
        }));
        for age in [None, Some(1)] {
            assert_eq!(
                is_replaced(age, |nodes| nodes[3].data_loss = Some("loses data".into())),
                age.is_some()
            );
        }
    }
}
