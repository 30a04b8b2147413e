//! Carries out one repair, within the policy's limits.

use castrum_model::names::{NodeName, ResourcePath, Role, Timestamp};
use castrum_planner::plan::StepId;
use castrum_planner::record::{ClusterRecord, StateChange};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_provider::{FailureClass, PowerState};
use castrum_state::store::Project;
use castrum_watch::action::Repair;
use castrum_watch::node::WatchedNode;
use castrum_watch::policy;
use castrum_watch::unfinished::zone_of;

use super::node_objects::{delete_node, observe_readiness};
use super::observation::{plan_facts, watched_nodes};
use crate::access::preview::Preview;
use crate::change::approve::approve;
use crate::change::check::CheckedPlan;
use crate::change::checked_plan;
use crate::change::execute::ApplyResult;
use crate::change::frontend::Confirmation;
use crate::change::intent::{Goal, Intent};
use crate::change::operation::Operation;
use crate::change::prepare::Plan;
use crate::change::quorum::require_quorum_without;
use crate::change::safeguards::irreversible_differences;

/// Runs the repair from `record`, and returns a sentence that describes it. `None` if there turns out to be nothing to do.
pub(super) async fn run(
    repair: &Repair,
    operation: &Operation<'_>,
    record: &ClusterRecord,
    now: Timestamp,
) -> Result<Option<String>, Error> {
    let Operation { context, frontend, .. } = *operation;
    let policy = &context.blueprint.watch;
    let mut checked = plan(repair, operation, record, now).await?;

    // This plan is from a new observation, so the policy must hold for it too.
    let Plan { preview, report, .. } = checked.plan();
    let facts = plan_facts(watched_nodes(&context.blueprint, preview), preview, report);
    if let Some(reason) = policy::refusal(repair, &facts, &report.software, policy) {
        return Err(Error::refused(reason));
    }
    if *repair == Repair::Restore && !report.data_loss.restores_claims() {
        let mut log = facts.state.repairs().clone();
        log.may_have_lost_claims = false;
        return save(&context.project, StateChange::SetRepairs(log)).map(|()| None);
    }
    let created = new_machines(checked.plan());
    let log = policy::spend_budget(&created, &facts, policy, report.now).map_err(Error::refused)?;

    let removals = preview.removals();
    let mut nodes = facts.nodes;
    nodes.retain(|node| node.is_down && removals.contains(&preview.desired.nodes[&node.name].machine));
    confirm_outages(context, &mut nodes).await?;
    for node in &nodes {
        // A master that only seems dead would keep its keys, and a volume would be in use twice.
        if node.role == Role::Master || !report.data_loss.losses.is_empty() {
            require_quorum_without(preview, &node.name)?;
            power_off(preview, &preview.desired.nodes[&node.name].machine).await?;
        }
    }
    if let Repair::Relocate { successors } = repair {
        release_nodes(context, preview, successors.keys()).await?;
    }

    checked.change_state(StateChange::SetRepairs(log));
    let approved = checked.approve(frontend, Confirmation::Implied("This repairs the cluster."))?;
    let result = Box::pin(approved.execute(operation)).await?;
    if let Some(class) = result.run.failure {
        pause_failed_zones(&context.project, &result)?;
        let platform = result.run.outcome.plan.failures.iter();
        let platform = platform.map(|failure| format!("{}: {}", failure.subject, failure.reason));
        let software = result.errors.iter().map(Error::summary);
        let causes = platform.chain(software).take(1).collect();
        return Err(Error { causes, ..Error::new(class, "the run did not complete") });
    }

    let mut log = result.record.state.repairs().clone();
    log.end_outages(&created);
    save(&context.project, StateChange::SetRepairs(log))?;
    Ok(Some(repair.describe(&created)))
}

/// If volumes that are already lost may not be restored, the plan leaves them out. Their node is still worth a new machine.
async fn plan<'a>(
    repair: &Repair,
    operation: &Operation<'a>,
    record: &ClusterRecord,
    now: Timestamp,
) -> Result<CheckedPlan<'a>, Error> {
    let policy = &operation.context.blueprint.watch;
    let patches_releases = record.state.patches().run.as_ref().is_some_and(|run| !run.releases.is_empty());
    let changes_releases = *repair == Repair::Software || (repair.is_patch() && patches_releases);
    let goal = if changes_releases { Goal::RepairSoftware } else { Goal::RepairPlatform };
    let plan = async |allows_restores| {
        let mut record = record.clone();
        if let Some(change) = repair.state_change(&record.state, now) {
            record.state.apply(change);
        }
        checked_plan(operation, Intent { goal, allows_restores, next: Some(record), ..Intent::default() })
            .await
    };

    let is_repair = !repair.is_patch() && !matches!(repair, Repair::AddNodes(_) | Repair::RemoveNodes(_));
    let checked = plan(is_repair && policy.max_backup_age_seconds.is_some()).await?;
    let Plan { report, preview, .. } = checked.plan();

    // Only a dead machine justifies a loss.
    let scaling = preview.desired.state.scaling();
    let is_shrinking =
        preview.removals().iter().filter_map(ResourcePath::node).any(|node| scaling.is_leaving(&node));
    if let Some(loss) = report.data_loss.losses.first().filter(|_| is_shrinking || !is_repair) {
        return Err(Error::refused(format!("the change would lose {loss}")));
    }
    if *repair == Repair::BeginPatch
        && let Some((component, _)) = irreversible_differences(&report.changes).next()
    {
        return Err(Error::refused(format!("the change of `{component}` could not be rolled back")));
    }
    if !is_repair {
        return Ok(checked);
    }

    let Some(obstacle) = policy::data_obstacle(&report.data_loss, policy, report.now) else {
        return Ok(checked);
    };
    if !report.data_loss.losses.is_empty() || *repair == Repair::Restore {
        return Err(Error::refused(obstacle));
    }

    drop(checked);
    let checked = plan(false).await?;
    let is_lossless = checked.plan().report.data_loss.losses.is_empty();
    if is_lossless { Ok(checked) } else { Err(Error::refused(obstacle)) }
}

/// Fails if one of `nodes` may serve. Kubernetes is asked again, because the decision to stop them can be minutes old.
async fn confirm_outages(context: &Context, nodes: &mut [WatchedNode]) -> Result<(), Error> {
    observe_readiness(context, nodes).await;
    nodes.iter().find_map(WatchedNode::reason_to_spare).map_or(Ok(()), |reason| Err(Error::refused(reason)))
}

/// Prepares reclaimed nodes to leave their groups. Fails if the machine of one has started since the decision.
async fn release_nodes(
    context: &Context,
    preview: &Preview,
    nodes: impl Iterator<Item = &NodeName>,
) -> Result<(), Error> {
    let observed = &preview.observed;
    for node in nodes {
        match observed.machine_path(node).and_then(|path| observed.machine(path)) {
            None => delete_node(context, node).await?,
            Some(machine) if machine.power == PowerState::Off => {}
            Some(_) => return Err(Error::refused(format!("{node} runs again and was not replaced"))),
        }
    }
    Ok(())
}

/// The nodes that get a new machine in place of a lost one.
fn new_machines(plan: &Plan<'_>) -> Vec<NodeName> {
    let desired = &plan.preview.desired;
    let created = plan.report.forecast.created().filter_map(ResourcePath::node);
    created
        .filter(|node| !desired.state.scaling().is_joining(node))
        .filter(|node| desired.nodes.get(node).is_some_and(|node| !desired.is_existing_host(node)))
        .collect()
}

/// Pauses each group in the zones where a run has failed to create or to start one of its machines.
fn pause_failed_zones(project: &Project, result: &ApplyResult) -> Result<(), Error> {
    let ApplyResult { run, desired, record, .. } = result;
    if run.failure == Some(ErrorClass::Interrupted) {
        return Ok(());
    }

    let mut log = record.state.scaling().clone();
    for (step, failure) in &run.outcome.observed.failures {
        if let StepId::Ensure { path } = step
            && let Some(node) = path.node()
        {
            log.record_failure(&node, zone_of(desired, &node), &failure.message, run.ended_at);
        }
    }
    save(project, StateChange::SetScaling(log))
}

pub(super) fn save(project: &Project, change: StateChange) -> Result<(), Error> {
    Ok(project.update_state(|record| record.state.apply(change))?)
}

/// Cuts the power of a machine that the plan deletes, and fails unless its provider then reports it as off. A machine that
/// cannot be stopped, such as a spot instance on AWS, is deleted at once.
async fn power_off(preview: &Preview, machine: &ResourcePath) -> Result<(), Error> {
    let name = &machine.name;
    let unconfirmed = || Error::refused(format!("the provider has not confirmed that {name} is off"));
    let provider = preview.sites.provider_for(machine).ok_or_else(unconfirmed)?;
    let power = provider.power().ok_or_else(unconfirmed)?;
    let failed = |failure| Error::from_failure(&format!("failed to cut the power of {name}: "), failure);

    if power.state(machine).await.map_err(failed)? == PowerState::Off {
        return Ok(());
    }
    match power.kill(machine).await {
        Err(failure) if failure.class == FailureClass::Unsupported => {
            return provider.remove(machine).await.map(drop).map_err(failed);
        }
        result => result.map_err(failed)?,
    }
    if power.state(machine).await.map_err(failed)? == PowerState::Off { Ok(()) } else { Err(unconfirmed()) }
}

/// Cycles the power of a node's machine, and does not wait for the node. Returns `false` if its provider cannot do that.
/// The shutdown is graceful if the machine still responds, because its pods may still run.
pub(super) async fn reboot(
    operation: &Operation<'_>,
    preview: &Preview,
    nodes: &[WatchedNode],
    node: &NodeName,
) -> Result<bool, Error> {
    let mut watched: Vec<_> = nodes.iter().filter(|watched| watched.name == *node).cloned().collect();
    confirm_outages(operation.context, &mut watched).await?;
    require_quorum_without(preview, node)?;

    // A reboot that fails or is impossible counts too, so that the replacement follows.
    let mut log = operation.context.existing_record()?.state.repairs().clone();
    log.record_reboot(node, preview.clock.now());
    save(&operation.context.project, StateChange::SetRepairs(log))?;

    let machine = &preview.desired.nodes[node].machine;
    let Some(power) = preview.sites.provider_for(machine).and_then(|provider| provider.power()) else {
        return Ok(false);
    };
    approve(operation.frontend, Confirmation::Implied(&format!("This reboots {node}.")))?;

    let failed = |failure| Error::from_failure(&format!("failed to reboot {node}: "), failure);
    if power.set(machine, PowerState::Off).await.is_err() {
        match power.kill(machine).await {
            Err(failure) if failure.class == FailureClass::Unsupported => return Ok(false),
            result => result.map_err(failed)?,
        }
    }
    power.set(machine, PowerState::On).await.map_err(failed)?;
    Ok(true)
}
