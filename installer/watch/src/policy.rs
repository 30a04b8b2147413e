//! Decides what `watch` may do without a person. These functions perform no I/O.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::watch::WatchPolicy;
use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_model::network::AGENT_PORT;
use castrum_model::resource::MachineSpec;
use castrum_planner::claim_backups::{ClaimPlan, PlannedBackup};
use castrum_planner::data_loss::{Data, DataLossPlan};
use castrum_planner::health::{ClusterHealth, RootCause};
use castrum_planner::plan::{Action, Step};
use castrum_planner::record::{RepairLog, RepairStep, ScalingLog};
use castrum_state::text::{clean, utc};

use crate::alert::WatchAlert;

/// The facts about one declared node.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent of each other")]
pub struct WatchedNode {
    pub name: NodeName,
    pub role: Role,
    /// Whether the node has no machine, or no heartbeat within `timeouts.heartbeat`.
    pub is_down: bool,
    /// Whether the provider confirms that the machine is off or deleted.
    pub is_stopped: bool,
    /// Only observed for a node that is down.
    pub readiness: Readiness,
    pub has_machine: bool,
    /// Whether the machine is expected to come and go: it is a spot machine, or its group has `autoscale`.
    pub is_ephemeral: bool,
    pub is_cordoned: bool,
    /// Whether `node replace` or an earlier pass has requested a replacement that is not finished.
    pub is_being_replaced: bool,
    /// Whether the command runs on this node.
    pub is_local: bool,
    /// Whether the provider can create a new machine, which is not true of existing hosts.
    pub is_replaceable: bool,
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
}

impl WatchedNode {
    /// Whether the provider has taken back an ephemeral machine. A new one is routine, and needs no budget.
    pub fn is_reclaimed(&self) -> bool {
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
            Readiness::Unknown => ("the Kubernetes API cannot be read", "see `castrum status`".to_owned()),
        };
        Some(format!(
            "the node agent of {name} does not report, but {evidence}, so it is neither rebooted nor replaced; {next_step}"
        ))
    }

    /// Whether the node's timers run. A person may have stopped a cordoned one. An API that does not answer starts no timer,
    /// and ends none, because it often fails for a moment when a master reboots.
    pub fn needs_timer(&self, log: &RepairLog) -> bool {
        let continues = self.readiness == Readiness::Unknown && log.has_timer(&self.name);
        self.is_down && !self.is_cordoned && (continues || self.reason_to_spare().is_none())
    }

    /// Whether another node may take this one's place. A machine that is only off stays while it has data.
    pub fn may_relocate(&self) -> bool {
        let is_gone = self.is_reclaimed() && self.is_down && self.readiness == Readiness::NotReady;
        let has_data = self.has_machine && self.data_loss.is_some();
        is_gone && !has_data && !self.is_cordoned && !self.is_being_replaced
    }
}

/// Whether the machine has the clouds' setting `spot`, from its group or else from its site.
pub fn is_spot(machine: &MachineSpec) -> bool {
    let of_site = machine.settings.get("spot").is_some_and(|value| value == "true");
    machine.group_settings.get("spot").and_then(serde_json::Value::as_bool).unwrap_or(of_site)
}

/// Why no repair may run, if too much of the cluster is down. Such failures usually have a cause that new machines
/// do not fix, such as a network partition. Machines that are off or deleted do not count, because their cause is known.
pub fn pause_reason(nodes: &[WatchedNode], max_percent: u64) -> Option<String> {
    let masters = || nodes.iter().filter(|node| node.role == Role::Master);
    let up = masters().filter(|node| !node.is_down).count();
    let all = masters().count();
    if up <= all / 2 {
        return Some(format!("only {up} of {all} masters are reachable"));
    }
    let allowed = (nodes.len() as u64 * max_percent / 100).max(1);
    let down = nodes.iter().filter(|node| node.is_down && !node.is_stopped).count();
    (down as u64 > allowed).then(|| {
        format!("{down} of {} nodes are down, and `watch.maxUnhealthy` allows {allowed}", nodes.len())
    })
}

/// The alerts for the problems of reachable nodes, of the API and of releases. A problem that may pass by itself must
/// also be in `previous`, which this function updates for the next pass.
pub fn health_alerts(
    health: &ClusterHealth,
    previous: &mut BTreeSet<WatchAlert>,
) -> BTreeMap<WatchAlert, String> {
    let mut alerts = BTreeMap::new();
    for (name, node) in health.nodes.iter().filter(|(_, node)| !node.is_down()) {
        if let Some(problem) = node.problems.first() {
            alerts
                .insert(WatchAlert::NodeUnhealthy(name.clone()), format!("{name} is not healthy: {problem}"));
        }
        for problem in &node.components {
            let message = format!("{} on {name} is not healthy: {problem}", problem.component);
            alerts.insert(WatchAlert::ComponentUnhealthy(name.clone(), problem.component.clone()), message);
        }
    }
    if let Some(error) = &health.api_error {
        alerts.insert(WatchAlert::ApiUnavailable, format!("the Kubernetes API cannot be read: {error}"));
    }
    for (name, problems) in &health.releases {
        let Some(problem) = problems.first() else { continue };
        let alert = WatchAlert::ReleaseUnhealthy(name.clone());
        if !problem.may_pass() {
            previous.insert(alert.clone());
        }
        alerts.insert(alert, format!("the release `{name}` is not healthy: {problem}"));
    }

    let confirmed = std::mem::replace(previous, alerts.keys().cloned().collect());
    alerts.retain(|alert, _| confirmed.contains(alert));
    alerts
}

/// Replaces the alerts of all components that share a root cause with one that names the cause.
pub fn merge_component_alerts(alerts: &mut BTreeMap<WatchAlert, String>, causes: &[RootCause]) {
    for cause in causes {
        let is_explained = |alert: &WatchAlert| {
            let WatchAlert::ComponentUnhealthy(node, component) = alert else { return false };
            cause.affected_components.get(component).is_some_and(|nodes| nodes.contains(node))
        };
        let first = alerts.keys().find(|alert| is_explained(alert)).cloned();

        alerts.retain(|alert, _| !is_explained(alert));
        alerts.extend(first.map(|alert| (alert, cause_message(cause))));
    }
}

pub fn cause_message(cause: &RootCause) -> String {
    let nodes = match cause.nodes.len() {
        0..=3 => cause.nodes.join(", "),
        count => format!("{count} nodes"),
    };
    let log = cause.log.as_ref().map_or_default(|line| format!("; log: {line}"));
    clean(&format!("{}{log}; run `{}`", cause.describe(&nodes), cause.next))
}

/// The step that is due for `node`, which is down, and the message of its alert. A missing machine needs no step, because the
/// planner creates it.
pub fn next_step(
    node: &WatchedNode,
    nodes: &[WatchedNode],
    log: &RepairLog,
    policy: &WatchPolicy,
    now: Timestamp,
) -> (Option<RepairStep>, String) {
    if let Some(reason) = node.reason_to_spare() {
        return (None, reason);
    }

    let name = &node.name;
    let names = [name.clone()];
    let is_over_budget = !node.is_reclaimed() && !log.clone().spend_budget(&names, policy, now);
    let obstacle = replacement_obstacle(node, nodes, policy)
        .or_else(|| is_over_budget.then(|| budget_message(&names, policy)));

    // After the power is cut, no process would be left to restore it.
    let is_possible = |step: &RepairStep| {
        node.has_machine && !node.is_local && (*step == RepairStep::Reboot || obstacle.is_none())
    };
    let step = log.due_step(name, policy, now).filter(is_possible);
    let refusal = obstacle.map(|obstacle| format!(" and is not replaced: {obstacle}"));
    let loss = node.data_loss.as_ref().filter(|_| !node.has_machine);
    let loss = loss.map_or_default(|loss| format!("; its machine is deleted, which {loss}"));
    (step, format!("{name} is down{}{loss}", refusal.unwrap_or_default()))
}

pub fn budget_message(nodes: &[NodeName], policy: &WatchPolicy) -> String {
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

/// Why a person must decide about the data that `plan` deletes or restores. Only a claim with a recent backup may be lost.
pub fn data_obstacle(plan: &DataLossPlan, policy: &WatchPolicy, now: Timestamp) -> Option<String> {
    let Some(max_age) = policy.max_backup_age_seconds else {
        return plan.losses.first().map(|loss| {
            format!("the repair would lose {}, and `watch.restoreVolumes` is not set", loss.data)
        });
    };

    let is_restored = |data: &Data| {
        plan.claims.iter().any(|planned| planned.needs_restore && *data == Data::Claim(planned.claim.clone()))
    };
    if let Some(loss) = plan.losses.iter().find(|loss| !is_restored(&loss.data)) {
        return Some(format!("the repair would lose {}, which no backup restores", loss.data));
    }

    plan.claims.iter().find_map(|ClaimPlan { claim, backup, .. }| match backup {
        PlannedBackup::New | PlannedBackup::Exempt => None,
        PlannedBackup::Stored { taken_at, .. } => (now.since(*taken_at) > max_age * 1000).then(|| {
            format!(
                "the newest backup of {claim}, from {}, is older than `watch.restoreVolumes.maxBackupAge`",
                utc(*taken_at)
            )
        }),
        PlannedBackup::Missing { .. } => Some(format!("{claim} has no backup")),
        PlannedBackup::Unknown { cause } => Some(format!("the backups of {claim} cannot be listed: {cause}")),
    })
}

/// Whether the replacement of `node` was already approved, or the autoscaler removes the node.
pub fn may_delete(node: Option<NodeName>, nodes: &[WatchedNode], scaling: &ScalingLog) -> bool {
    node.as_ref().is_some_and(|node| scaling.is_leaving(node))
        || find(node, nodes).is_some_and(|node| node.is_being_replaced && !node.is_local)
}

/// Whether `step` needs a person's approval even though the blueprint is unchanged.
pub fn needs_approval(step: &Step, nodes: &[WatchedNode], scaling: &ScalingLog) -> bool {
    let node = step.action.node();
    match &step.action {
        Action::Remove { .. } => !may_delete(node, nodes, scaling),
        // A person may have powered a cordoned node off for maintenance.
        Action::Ensure(_) => step.warning.is_some() || find(node, nodes).is_some_and(|node| node.is_cordoned),
        Action::Reenroll { .. } | Action::EndRestore { .. } | Action::AdvanceKeyRotation { .. } => true,
        Action::Enroll { .. }
        | Action::Upload { .. }
        | Action::SetMembers { .. }
        | Action::SetPeers { .. }
        | Action::Renew { .. }
        | Action::EndReplacement { .. }
        | Action::Decommission { .. }
        | Action::Publish { .. } => false,
    }
}

fn find(name: Option<NodeName>, nodes: &[WatchedNode]) -> Option<&WatchedNode> {
    name.and_then(|name| nodes.iter().find(|node| node.name == name))
}

#[cfg(test)]
mod tests {
    use castrum_model::names::ResourcePath;
    use castrum_model::volumes::ClaimName;
    use castrum_planner::data_loss::DataLoss;
    use castrum_planner::health::{
        AgentReachability, ComponentProblem, MachineState, NodeHealth, NodeProblem, ReleaseProblem,
    };
    use castrum_planner::plan::StepReason;
    use serde_json::json;

    use super::*;

    /// Three masters, then `agents` agents. The nodes at the indices in `down` are down.
    fn cluster(agents: usize, down: &[usize]) -> Vec<WatchedNode> {
        let node = |index: usize| WatchedNode {
            name: format!("nodes-{}", index + 1).parse().unwrap(),
            role: if index < 3 { Role::Master } else { Role::Agent },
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
    fn repairs_pause_above_the_limit_or_without_a_majority_of_masters() {
        for (down, limit, pauses) in [
            ([3, 4, 5, 6].as_slice(), 40, false),
            (&[0, 3, 4, 5, 6], 40, true),
            (&[3], 1, false),
            (&[3, 4], 1, true),
            (&[0], 100, false),
            (&[0, 1], 100, true),
        ] {
            let reason = pause_reason(&cluster(7, down), limit);
            assert_eq!(reason.is_some(), pauses, "{down:?} with {limit}");
        }
    }

    #[test]
    fn stopped_machines_count_only_toward_the_majority_of_masters() {
        for (down, pauses) in [([0, 3, 4, 5, 6].as_slice(), false), (&[0, 1], true)] {
            let mut nodes = cluster(4, down);
            for node in &mut nodes {
                node.is_stopped = node.is_down;
            }
            assert_eq!(pause_reason(&nodes, 40).is_some(), pauses, "{down:?}");
        }
    }

    #[test]
    fn spot_setting_of_a_group_overrides_that_of_its_site() {
        let is_spot_with = |site: serde_json::Value, group: serde_json::Value| {
            let machine = json!({
                "node": "agents-1",
                "role": "agent",
                "size": { "cpus": 1, "memory_mib": 1, "disk_gib": 1 },
                "disks": [],
                "open_ports": [],
                "settings": site,
                "group_settings": group,
            });
            is_spot(&serde_json::from_value(machine).unwrap())
        };

        assert!(!is_spot_with(json!({}), json!({})));
        assert!(is_spot_with(json!({ "spot": "true" }), json!({})));
        assert!(is_spot_with(json!({}), json!({ "spot": true })));
        assert!(!is_spot_with(json!({ "spot": "true" }), json!({ "spot": false })));
    }

    #[test]
    fn problem_that_may_pass_is_reported_from_its_second_pass_until_it_ends() {
        let node = NodeHealth {
            machine: MachineState::On,
            agent: AgentReachability::Reachable,
            problems: vec![NodeProblem::NotRegistered],
            components: vec![ComponentProblem {
                component: "engine".parse().unwrap(),
                phase: None,
                cause: None,
            }],
        };
        let down = NodeHealth { agent: AgentReachability::Unreachable, ..node.clone() };
        let mut health = ClusterHealth {
            nodes: [("nodes-1".parse().unwrap(), node), ("nodes-2".parse().unwrap(), down)].into(),
            api_error: None,
            releases: [("db".to_owned(), vec![ReleaseProblem::Failed]), ("shop".to_owned(), Vec::new())]
                .into(),
        };
        let mut previous = BTreeSet::new();
        let mut pass = |health: &ClusterHealth| -> Vec<_> {
            health_alerts(health, &mut previous).keys().map(WatchAlert::name).collect()
        };

        assert_eq!(pass(&health), ["release-unhealthy"]);
        assert_eq!(pass(&health), ["node-unhealthy", "component-unhealthy", "release-unhealthy"]);
        health.nodes.clear();
        assert_eq!(pass(&health), ["release-unhealthy"]);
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

    #[test]
    fn only_claims_with_a_recent_backup_may_be_lost() {
        let claim = ClaimName { namespace: "shop".to_owned(), name: "data".to_owned() };
        let is_permitted = |max_backup_age_seconds, data: Data, backup| {
            let planned = ClaimPlan {
                claim: claim.clone(),
                uid: "a".to_owned(),
                needs_restore: true,
                obstacle: None,
                backup,
                unschedulable: None,
                namesake_backup: None,
                last_restore: None,
            };
            let loss = DataLoss { data, release: None, cause: String::new() };
            let plan = DataLossPlan { losses: vec![loss], claims: vec![planned], ..DataLossPlan::default() };
            data_obstacle(
                &plan,
                &WatchPolicy { max_backup_age_seconds, ..WatchPolicy::default() },
                Timestamp(60_000),
            )
            .is_none()
        };
        let lost = || Data::Claim(claim.clone());
        let stored =
            || PlannedBackup::Stored { name: "b".to_owned(), taken_at: Timestamp(0), is_consistent: true };

        assert!(is_permitted(Some(60), lost(), stored()));
        assert!(!is_permitted(Some(59), lost(), stored()));
        assert!(!is_permitted(None, lost(), stored()));
        assert!(!is_permitted(Some(60), lost(), PlannedBackup::Missing { store: String::new() }));
        assert!(!is_permitted(Some(60), lost(), PlannedBackup::Unknown { cause: String::new() }));
        assert!(!is_permitted(Some(60), Data::Volume { name: "retained".to_owned() }, stored()));
    }

    #[test]
    fn only_the_machine_of_a_node_that_is_being_replaced_is_deleted() {
        let mut nodes = cluster(2, &[]);
        nodes[0].is_being_replaced = true;
        nodes[3].is_being_replaced = true;
        nodes[1].is_being_replaced = true;
        nodes[1].is_local = true;
        for (node, expected) in
            [("nodes-1", false), ("nodes-2", true), ("nodes-4", false), ("nodes-5", true), ("old-1", true)]
        {
            let path = ResourcePath::machine(&"here".parse().unwrap(), &node.parse().unwrap());
            let step = Step::new(Action::Remove { path }, StepReason::Replaced);
            assert_eq!(needs_approval(&step, &nodes, &ScalingLog::default()), expected, "{node}");
        }
    }
}
