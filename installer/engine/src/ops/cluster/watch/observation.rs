//! Observes the cluster for one pass, and finds the reasons why nothing may change.

use castrum_config::blueprint::Blueprint;
use castrum_config::watch::WatchPolicy;
use castrum_planner::data_loss::{ObservedVolume, lost_with_resources};
use castrum_planner::health::{ClusterHealth, ObservedApi};
use castrum_planner::plan::Action;
use castrum_planner::record::{ClusterRecord, DownNode, NodeLifecycle};
use castrum_planner::software::SoftwarePlan;
use castrum_project::applied_inputs::other_version;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_watch::alert::WatchAlert;
use castrum_watch::policy::{self, Readiness, WatchedNode};
use itertools::Itertools as _;

use crate::access::environment::record_with_local_programs;
use crate::access::preview::{Preview, preview};
use crate::change::operation::Operation;
use crate::change::out_of_service::is_stopped;
use crate::change::report::PlanReport;

pub(super) struct Observation {
    pub(super) record: ClusterRecord,
    pub(super) preview: Preview,
    pub(super) plan: PlanReport,
    pub(super) nodes: Vec<WatchedNode>,
    /// The result of [`hold`].
    pub(super) hold: Option<(WatchAlert, String)>,
    /// The result of [`apply_obstacle`]. With one, not even the state may change.
    pub(super) obstacle: Option<(WatchAlert, String)>,
}

impl Observation {
    pub(super) async fn take(operation: &Operation<'_>, record: ClusterRecord) -> Result<Self, Error> {
        let Operation { context, frontend, .. } = *operation;
        let preview = preview(context, frontend, Some(record.clone())).await?;
        preview.refuse_outdated_state(&context.project)?;

        let nodes = watched_nodes(&context.blueprint, &preview);
        let plan = preview.plan(frontend, context.platform(), &context.document, Some(&record))?;
        let hold = hold(&preview, &plan, &nodes, &context.blueprint.watch);
        let obstacle =
            apply_obstacle(context, &record, context.applied.as_ref().map(|applied| applied.number))?;
        Ok(Self { record, preview, plan, nodes, hold, obstacle })
    }

    pub(super) fn is_paused(&self) -> bool {
        matches!(self.hold, Some((WatchAlert::Paused, _)))
    }
}

/// The alert that explains why nothing may change after the last `apply`. `number` is that of the inputs in use.
fn apply_obstacle(
    context: &Context,
    record: &ClusterRecord,
    number: Option<u64>,
) -> Result<Option<(WatchAlert, String)>, Error> {
    if let Some(error) = other_version(record) {
        return Ok(Some((WatchAlert::Waiting, error.summary())));
    }
    if record.state.last_apply().is_none_or(|last| last.is_platform_unfinished || Some(last.inputs) != number)
    {
        return Ok(Some(waiting("the last change has failed or was interrupted")));
    }

    let local = record_with_local_programs(context.platform(), Some(record.clone()))?;
    let message = "the last `apply` installed other builds of the nodes' programs than this machine has, so nothing is changed";
    Ok(local
        .is_some_and(|local| local.pins != record.pins)
        .then(|| (WatchAlert::Waiting, message.to_owned())))
}

/// The nodes whose timers run.
pub(super) fn down_nodes(preview: &Preview, nodes: &[WatchedNode]) -> Vec<DownNode> {
    let Preview { desired, observed, .. } = preview;
    let down = nodes.iter().filter(|node| node.needs_timer(desired.state.repairs())).map(|node| DownNode {
        name: node.name.clone(),
        incarnation: observed
            .machine(&desired.nodes[&node.name].machine)
            .map(|machine| machine.incarnation.clone()),
        last_heartbeat: observed.heartbeat(&node.name).map(|heartbeat| heartbeat.at),
    });
    down.collect()
}

pub(super) fn watched_nodes(blueprint: &Blueprint, preview: &Preview) -> Vec<WatchedNode> {
    let Preview { desired, observed, clock, .. } = preview;
    let health = ClusterHealth::new(desired, observed, &ObservedApi::Skipped, clock.now());
    let nodes = desired.nodes.iter().map(|(name, node)| WatchedNode {
        name: name.clone(),
        role: node.role,
        is_down: health.nodes[name].is_down() && !desired.state.scaling().is_joining(name),
        is_stopped: is_stopped(name, desired, observed),
        readiness: Readiness::Unknown,
        is_ephemeral: desired.machine_spec(node).is_some_and(policy::is_spot)
            || blueprint.groups.get(&node.group).is_some_and(|group| group.autoscale.is_some()),
        is_local: desired.local_master.as_ref() == Some(name),
        has_machine: observed.resources.contains_key(&node.machine),
        is_cordoned: desired.state.cordons().contains_key(name),
        is_being_replaced: desired.state.lifecycles().get(name).is_some_and(NodeLifecycle::is_requested),
        is_replaceable: !desired.is_existing_host(node) && !desired.warnings.contains_key(&node.machine),
        data_loss: desired.data_loss(&node.machine),
    });
    nodes.collect()
}

/// Replaces the general warning of each node that is down with the data that it holds.
pub(super) fn name_lost_data(volumes: &[ObservedVolume], preview: &Preview, nodes: &mut [WatchedNode]) {
    let Preview { desired, observed, .. } = preview;
    for node in nodes.iter_mut().filter(|node| node.is_down) {
        let machine = desired.nodes[&node.name].machine.clone();
        let losses = lost_with_resources(desired, observed, &[machine].into(), Some(volumes));
        let names = losses.iter().map(|loss| &loss.data).join(", ");
        node.data_loss = (!names.is_empty()).then(|| format!("loses {names}"));
    }
}

/// Whether `plan` has steps other than those for SSH hosts that do not answer, and for the silent node agents of Ready
/// nodes. A run for those would fail in every pass, and its backoff would delay later repairs.
pub(super) fn has_possible_steps(preview: &Preview, plan: &PlanReport, nodes: &[WatchedNode]) -> bool {
    let is_unreachable_host = |health: &&WatchedNode| {
        let node = &preview.desired.nodes[&health.name];
        preview.desired.is_existing_host(node)
            && preview.observed.resources.get(&node.machine).is_some_and(|host| !host.ready)
    };
    let unreachable: Vec<_> = nodes.iter().filter(is_unreachable_host).collect();
    // Later rounds assume that the steps of the first one succeeded.
    let first_round = plan.forecast.rounds.iter().find(|round| !round.steps.is_empty());
    first_round.into_iter().flat_map(|round| &round.steps).any(|step| {
        let name = step.action.node();
        let is_silent = |node: &WatchedNode| {
            Some(&node.name) == name.as_ref() && node.readiness == Readiness::Ready && !node.is_stopped
        };
        if nodes.iter().any(is_silent) {
            return false;
        }

        // A node agent that still reports can receive a new certificate or manifest without SSH.
        let host = unreachable.iter().find(|host| Some(&host.name) == name.as_ref());
        host.is_none_or(|host| !host.is_down && !matches!(step.action, Action::Ensure(_)))
    })
}

pub(super) fn waiting(reason: &str) -> (WatchAlert, String) {
    (WatchAlert::Waiting, format!("waiting for `castrum apply`: {reason}"))
}

/// The alert that explains why `plan` must not run unattended.
pub(super) fn hold(
    preview: &Preview,
    plan: &PlanReport,
    nodes: &[WatchedNode],
    policy: &WatchPolicy,
) -> Option<(WatchAlert, String)> {
    let site = preview.observed.unobserved.first();
    let site = site.map(|site| format!("site `{}` cannot be observed: {}", site.site, site.reason));
    if let Some(reason) = site.or_else(|| policy::pause_reason(nodes, policy.max_unhealthy_percent)) {
        return Some((WatchAlert::Paused, format!("repairs are paused: {reason}")));
    }
    if !preview.desired.state.restores().is_empty() || preview.desired.state.rebuild().is_some() {
        return Some(waiting("a restore is not finished"));
    }

    let scaling = preview.desired.state.scaling();
    if let Some(path) =
        plan.blocked_removals.iter().find(|path| !policy::may_delete(path.node(), nodes, scaling))
    {
        return Some(waiting(&format!("the deletion of {path} needs approval")));
    }
    let step = plan.forecast.steps().find(|step| policy::needs_approval(step, nodes, scaling))?;
    Some(waiting(&format!("the step `{}` needs approval", step.id)))
}

/// Like [`hold`], for releases.
pub(super) fn software_hold(plan: &SoftwarePlan) -> Option<(WatchAlert, String)> {
    if let Some(reason) = &plan.unobserved {
        return Some((WatchAlert::CheckFailed, format!("the software cannot be observed: {reason}")));
    }
    (!plan.lost_fields.is_empty()).then(|| waiting("the repair of a release would delete data"))
}
