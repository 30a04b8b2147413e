//! The limits of what `watch` may do without a person. They apply to a decision, and again to the plan of its run.

use castrum_config::watch::WatchPolicy;
use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_model::resource::MachineSpec;
use castrum_planner::claim_backups::{ClaimPlan, PlannedBackup};
use castrum_planner::data_loss::{Data, DataLossPlan};
use castrum_planner::plan::{Action, Step};
use castrum_planner::record::{RepairLog, ScalingLog};
use castrum_planner::software::SoftwarePlan;
use castrum_state::text::utc;

use crate::action::Repair;
use crate::alert::{Alert, WatchAlert, waiting};
use crate::facts::{Facts, Reboots};
use crate::node::{Readiness, WatchedNode, budget_message};

/// Whether the machine has the clouds' setting `spot`, from its group or else from its site.
pub fn is_spot(machine: &MachineSpec) -> bool {
    let of_site = machine.settings.get("spot").is_some_and(|value| value == "true");
    machine.group_settings.get("spot").and_then(serde_json::Value::as_bool).unwrap_or(of_site)
}

/// The alert that explains why the forecast must not run unattended.
pub(crate) fn hold(facts: &Facts, policy: &WatchPolicy) -> Option<Alert> {
    let Facts { nodes, state, unobserved, rounds, blocked_removals, .. } = facts;
    let site = unobserved.first();
    let site = site.map(|site| format!("site `{}` cannot be observed: {}", site.site, site.reason));
    if let Some(reason) = site.or_else(|| pause_reason(nodes, policy.max_unhealthy_percent)) {
        return Some((WatchAlert::Paused, format!("repairs are paused: {reason}")));
    }
    if !state.restores().is_empty() || state.rebuild().is_some() {
        return Some(waiting("a restore is not finished"));
    }

    if let Some(path) = blocked_removals.iter().find(|path| !may_delete(path.node(), nodes, state.scaling()))
    {
        return Some(waiting(&format!("the deletion of {path} needs approval")));
    }
    let mut steps = rounds.iter().flat_map(|round| &round.steps);
    let step = steps.find(|step| needs_approval(step, nodes, state.scaling()))?;
    Some(waiting(&format!("the step `{}` needs approval", step.id)))
}

/// Like [`hold`], for releases.
pub(crate) fn software_hold(plan: &SoftwarePlan) -> Option<Alert> {
    if let Some(reason) = &plan.unobserved {
        return Some((WatchAlert::CheckFailed, format!("the software cannot be observed: {reason}")));
    }
    (!plan.lost_fields.is_empty()).then(|| waiting("the repair of a release would delete data"))
}

/// Why `repair` must not run after all. `facts` and `software` are from the new observation that its plan has made.
pub fn refusal(
    repair: &Repair,
    facts: &Facts,
    software: &SoftwarePlan,
    policy: &WatchPolicy,
) -> Option<String> {
    if let Repair::Replace(replaced) = repair
        && facts.nodes.iter().any(|node| node.name == *replaced && !node.is_down)
    {
        return Some(format!("{replaced} is reachable again and was not replaced"));
    }
    let is_disturbed = facts.reboots == Reboots::InProgress || facts.nodes.iter().any(|node| node.is_down);
    if *repair == Repair::BeginPatch && is_disturbed {
        return Some("a node has gone down, or is about to reboot".to_owned());
    }
    hold(facts, policy).or_else(|| software_hold(software)).map(|(_, message)| message)
}

/// The log after the budget has paid for the machines that a run has `created` in place of lost ones.
pub fn spend_budget(
    created: &[NodeName],
    facts: &Facts,
    policy: &WatchPolicy,
    now: Timestamp,
) -> Result<RepairLog, String> {
    let mut budgeted = created.to_vec();
    budgeted.retain(|name| !facts.nodes.iter().any(|node| node.name == *name && node.is_reclaimed()));

    let mut log = facts.state.repairs().clone();
    if !log.spend_budget(&budgeted, policy, now) {
        return Err(budget_message(&budgeted, policy));
    }
    log.may_have_lost_claims |= !created.is_empty() && policy.max_backup_age_seconds.is_some();
    Ok(log)
}

/// Whether the forecast has steps other than those for SSH hosts that do not answer, and for the silent node agents of Ready
/// nodes. A run for those would fail in every pass, and its backoff would delay later repairs.
pub(crate) fn has_possible_steps(facts: &Facts) -> bool {
    // Later rounds assume that the steps of the first one succeeded.
    let first_round = facts.rounds.iter().find(|round| !round.steps.is_empty());
    first_round.into_iter().flat_map(|round| &round.steps).any(|step| {
        let Some(node) = find(step.action.node(), &facts.nodes) else { return true };
        let is_silent = node.readiness == Readiness::Ready && !node.is_stopped;
        // A node agent that still reports can receive a new certificate or manifest without SSH.
        let needs_ssh = node.is_down || matches!(step.action, Action::Ensure(_));
        !(is_silent || (needs_ssh && node.is_unreachable_host))
    })
}

/// Why no repair may run, if too much of the cluster is down. Such failures usually have a cause that new machines
/// do not fix, such as a network partition. Machines that are off or deleted do not count, because their cause is known.
fn pause_reason(nodes: &[WatchedNode], max_percent: u64) -> Option<String> {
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
fn may_delete(node: Option<NodeName>, nodes: &[WatchedNode], scaling: &ScalingLog) -> bool {
    node.as_ref().is_some_and(|node| scaling.is_leaving(node))
        || find(node, nodes).is_some_and(|node| node.is_being_replaced && !node.is_local)
}

/// Whether `step` needs a person's approval even though the blueprint is unchanged.
fn needs_approval(step: &Step, nodes: &[WatchedNode], scaling: &ScalingLog) -> bool {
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
    use castrum_planner::plan::StepReason;
    use serde_json::json;

    use super::*;
    use crate::node::tests::cluster;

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
