//! The passes of `watch`. Each pass compares the cluster with the inputs of the last `apply`, and makes at most one repair.
//! A pass that finds nothing to do starts no run, so it adds nothing to the journal.

mod alerts;
mod policy;
mod repair;

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::WatchPolicy;
use castrum_kube_api::backups::BackupProblem;
use castrum_planner::data_loss::{ObservedVolume, lost_with_resources};
use castrum_planner::health::{ClusterHealth, ObservedApi};
use castrum_planner::lock::{ClusterRecord, DownNode, NodeLifecycle, RepairStep};
use castrum_planner::plan::Action;
use castrum_planner::software::{ReleaseChange, SoftwarePlan};
use itertools::Itertools;

use crate::access::environment::record_with_local_programs;
use crate::access::health::observe_api;
use crate::access::preview::{Preview, preview};
use crate::change::backups::health::BackupHealth;
use crate::change::data_loss::observe_volumes;
use crate::change::frontend::Frontend;
use crate::change::operation::{Operation, WATCH};
use crate::change::out_of_service::taint_stopped_nodes;
use crate::change::report::PlanReport;
use crate::error::{Error, ErrorClass};
use crate::project::applied_inputs::other_version;
use crate::project::context::Context;
use crate::software::Software;
use policy::WatchedNode;
use repair::{Repair, reboot, save_log};

pub use alerts::{WatchAlert, send_alerts};

/// After repeated failures, a repair is retried every 2 to the power of this many passes.
const MAX_BACKOFF_EXPONENT: u32 = 6;

/// The result of one pass.
#[derive(Debug, Default)]
pub struct WatchPass {
    /// One sentence for each completed action.
    pub actions: Vec<String>,
    /// The conditions that hold now, with their messages.
    pub alerts: BTreeMap<WatchAlert, String>,
    /// Whether every condition was checked. If not, an alert that is absent may still hold.
    pub is_complete: bool,
    /// Whether the health of the nodes and their components was checked.
    pub has_checked_nodes: bool,
    /// Whether the health of the Node objects and the releases was checked.
    pub has_checked_api: bool,
    /// The health problems that this pass saw, including those that need a second pass to become alerts.
    pub problems: BTreeSet<WatchAlert>,
}

/// The memory of one process between its passes. The timers and the budget are in the cluster's state.
#[derive(Default)]
pub struct Watch {
    /// The health problems in the last pass that checked the nodes.
    unhealthy: BTreeSet<WatchAlert>,
    /// The repairs that are still needed although they have failed.
    failures: BTreeMap<Repair, Backoff>,
    /// The number of the inputs that the last pass found to be older than the state.
    outdated_inputs: Option<u64>,
    /// Whether the last pass completed a repair.
    has_repaired: bool,
    /// The problems that the masters last reported. They keep firing while the report cannot be read.
    backup_problems: Vec<BackupProblem>,
}

/// The consecutive failures of one repair. Retries back off, because each one holds the lock and adds a run.
#[derive(Default)]
struct Backoff {
    last_error: String,
    count: u32,
    passes_to_skip: u32,
}

impl Backoff {
    /// Counts one pass, and returns whether it may make an attempt.
    fn take_turn(&mut self) -> bool {
        let is_due = self.passes_to_skip == 0;
        self.passes_to_skip = self.passes_to_skip.saturating_sub(1);
        is_due
    }

    fn record_failure(&mut self, error: &Error) {
        self.last_error = error.summary();
        self.passes_to_skip = (1 << self.count.min(MAX_BACKOFF_EXPONENT)) - 1;
        self.count += 1;
    }
}

impl Watch {
    /// Runs one pass, or does nothing if another command holds the cluster's lock. Errors become alerts. `context` must be from
    /// [`crate::ops::StateLocation::load`].
    pub async fn pass(&mut self, context: &Context, frontend: &dyn Frontend) -> WatchPass {
        let mut pass = WatchPass::default();
        match Box::pin(self.check_and_repair(context, frontend, &mut pass)).await {
            Ok(()) => pass.is_complete = true,
            Err(error) if matches!(error.class, ErrorClass::Locked | ErrorClass::Interrupted) => return pass,
            Err(error) => drop(pass.alerts.insert(WatchAlert::CheckFailed, error.summary())),
        }
        self.account_for_repairs(&mut pass);

        if context.has_kubernetes_api() {
            let health = BackupHealth::observe(context).await;
            if health.unobserved.is_none() {
                self.backup_problems = health.problems;
            }
        }
        for BackupProblem { kind, subject, message } in &self.backup_problems {
            pass.alerts.insert(WatchAlert::Backup(*kind, subject.clone()), format!("{subject}: {message}"));
        }
        pass
    }

    /// Reports a failed repair until a pass succeeds or finds nothing to repair. After a successful one, unready
    /// releases get another pass to recover, but not twice in a row, or constant repairs would silence their alerts.
    fn account_for_repairs(&mut self, pass: &mut WatchPass) {
        if !self.failures.is_empty() {
            let errors = self.failures.values().map(|backoff| &backoff.last_error).join("; ");
            pass.alerts.insert(WatchAlert::RepairFailed, errors);
        }

        let has_repaired = !pass.actions.is_empty();
        if has_repaired && !self.has_repaired {
            let is_release = |alert: &WatchAlert| matches!(alert, WatchAlert::ReleaseUnhealthy(_));
            self.unhealthy.retain(|alert| !is_release(alert) || pass.alerts.contains_key(alert));
        }
        self.has_repaired = has_repaired;
    }

    async fn check_and_repair(
        &mut self,
        context: &Context,
        frontend: &dyn Frontend,
        pass: &mut WatchPass,
    ) -> Result<(), Error> {
        let operation = Operation::begin(context, frontend, WATCH)?;
        let record = context.existing_record()?;
        let number = context.applied.as_ref().map(|applied| applied.number);
        if record.state.last_apply().map(|last| last.inputs) > number
            && std::mem::replace(&mut self.outdated_inputs, number) != number
        {
            return Err(Error::new(
                ErrorClass::Locked,
                "an `apply` has ended since this pass read its inputs",
            ));
        }

        let policy = &context.blueprint.watch;
        let preview = preview(context, frontend, Some(record.clone())).await?;
        preview.refuse_outdated_state(&context.project)?;
        let mut nodes = watched_nodes(&preview);
        let plan = preview.plan(context.platform(), &context.document, Some(&record))?;
        let obstacle = apply_obstacle(context, &record, number)?;
        let may_write = obstacle.is_none();
        pass.alerts.extend(hold(&preview, &plan, &nodes, policy).into_iter().chain(obstacle));

        if let Some(message) = pass.alerts.get_mut(&WatchAlert::Paused) {
            let health =
                ClusterHealth::new(&preview.desired, &preview.observed, &ObservedApi::Skipped, plan.now);
            if let Some(cause) =
                health.root_causes(&preview.desired, &preview.observed, &[], plan.now).first()
            {
                *message = format!("{message}; {}", policy::cause_message(cause));
            }

            // The nodes get their full time to return once the common cause has ended.
            let mut log = record.state.repairs().clone();
            log.observe([], plan.now);
            return if may_write { save_log(context, log) } else { Ok(()) };
        }

        let mut log = record.state.repairs().clone();
        log.observe(down_nodes(&preview, &nodes), plan.now);
        if may_write {
            save_log(context, log.clone())?;
            Box::pin(taint_stopped_nodes(&operation, &preview.sites, &preview.desired, &preview.observed))
                .await;
        }
        self.check_health(context, &preview, &plan, pass).await;
        if nodes.iter().any(|node| node.is_down)
            && let Some(volumes) = observe_volumes(context, &preview.desired).await
        {
            name_lost_data(&volumes, &preview, &mut nodes);
        }

        let is_waiting = pass.alerts.contains_key(&WatchAlert::Waiting);
        let mut reboots = Vec::new();
        let mut repairs = Vec::new();
        for node in nodes.iter().filter(|node| node.is_down) {
            let (step, message) = policy::next_step(node, &nodes, &log, policy, plan.now);
            match step {
                Some(RepairStep::Reboot) => reboots.push(&node.name),
                Some(RepairStep::Replace) => repairs.push(Repair::Replace(node.name.clone())),
                None => {}
            }
            pass.alerts.insert(WatchAlert::NodeDown(node.name.clone()), message);
        }
        pass.has_checked_nodes = true;
        if is_waiting {
            return Ok(());
        }

        for node in reboots {
            match reboot(&operation, &preview, node).await {
                Ok(false) => {}
                Ok(true) => {
                    pass.actions.push(format!("rebooted {node}"));
                    return Ok(());
                }
                Err(error) => drop(pass.alerts.insert(WatchAlert::RepairFailed, error.summary())),
            }
        }

        if has_possible_steps(&preview, &plan, &nodes) {
            repairs.push(Repair::Platform);
        } else {
            repairs.extend(log.may_have_lost_claims.then_some(Repair::Restore));
            repairs.extend(
                needs_software_repair(context, &preview, &record, pass).await?.then_some(Repair::Software),
            );
        }

        // A simulated site saves its state when it is dropped, which after the run would undo the repair.
        drop(preview);
        let Some(repair) = self.next_repair(repairs) else { return Ok(()) };
        match Box::pin(repair.run(&operation)).await {
            Ok(action) => {
                self.failures.remove(&repair);
                pass.actions.extend(action);
            }
            Err(error) if error.class == ErrorClass::Interrupted => return Err(error),
            Err(error) => self.failures.entry(repair).or_default().record_failure(&error),
        }
        Ok(())
    }

    /// The first of the `needed` repairs that is not backing off, so that one which keeps failing blocks no other.
    fn next_repair(&mut self, needed: Vec<Repair>) -> Option<Repair> {
        self.failures.retain(|repair, _| needed.contains(repair));
        needed.into_iter().find(|repair| self.failures.get_mut(repair).is_none_or(Backoff::take_turn))
    }

    async fn check_health(
        &mut self,
        context: &Context,
        preview: &Preview,
        plan: &PlanReport,
        pass: &mut WatchPass,
    ) {
        let Preview { desired, observed, .. } = preview;
        let api = observe_api(context, desired, observed, plan.now).await;
        let health = ClusterHealth::new(desired, observed, &api, plan.now);
        pass.alerts.extend(policy::health_alerts(&health, &mut self.unhealthy));
        policy::merge_component_alerts(
            &mut pass.alerts,
            &health.root_causes(desired, observed, &[], plan.now),
        );

        for (name, release) in &context.blueprint.software {
            if let Some(message) = pass.alerts.get_mut(&WatchAlert::ReleaseUnhealthy(name.to_string())) {
                *message = format!("{message} (in the namespace `{}`)", release.namespace);
            }
        }
        pass.has_checked_api = health.api_error.is_none();
        pass.problems.clone_from(&self.unhealthy);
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

/// Raises the alerts for the releases that need a person.
async fn needs_software_repair(
    context: &Context,
    preview: &Preview,
    record: &ClusterRecord,
    pass: &mut WatchPass,
) -> Result<bool, Error> {
    if context.blueprint.software.keys().any(|name| !context.charts.contains_key(name)) {
        pass.alerts.extend([waiting("the charts of the releases are not stored yet")]);
        return Ok(false);
    }

    let software = Software::load(context, record.pins.software.clone()).await?;
    let mut plan = software.plan(context, preview, false).await?;
    plan.postpone_changes_that_need_approval(&record.state);
    pass.alerts.extend(waiting_releases(&plan));

    let hold = software_hold(&plan);
    let is_needed = hold.is_none() && !plan.changes.is_empty();
    pass.alerts.extend(hold);
    Ok(is_needed)
}

/// The nodes whose timers run. A person may have stopped a cordoned one.
fn down_nodes(preview: &Preview, nodes: &[WatchedNode]) -> Vec<DownNode> {
    let Preview { desired, observed, .. } = preview;
    let down = nodes.iter().filter(|node| node.is_down && !node.is_cordoned).map(|node| DownNode {
        name: node.name.clone(),
        incarnation: observed
            .machine(&desired.nodes[&node.name].machine)
            .map(|machine| machine.incarnation.clone()),
        last_heartbeat: observed.heartbeat(&node.name).map(|heartbeat| heartbeat.at),
    });
    down.collect()
}

fn watched_nodes(preview: &Preview) -> Vec<WatchedNode> {
    let Preview { desired, observed, clock, .. } = preview;
    let health = ClusterHealth::new(desired, observed, &ObservedApi::Skipped, clock.now());
    let nodes = desired.nodes.iter().map(|(name, node)| WatchedNode {
        name: name.clone(),
        role: node.role,
        is_down: health.nodes[name].is_down(),
        has_machine: observed.resources.contains_key(&node.machine),
        is_cordoned: desired.state.cordons().contains_key(name),
        is_being_replaced: desired.state.lifecycles().get(name).is_some_and(NodeLifecycle::is_requested),
        is_replaceable: !desired.is_existing_host(node) && !desired.warnings.contains_key(&node.machine),
        data_loss: desired.data_loss(&node.machine),
    });
    nodes.collect()
}

/// Replaces the general warning of each node that is down with the data that it holds.
fn name_lost_data(volumes: &[ObservedVolume], preview: &Preview, nodes: &mut [WatchedNode]) {
    let Preview { desired, observed, .. } = preview;
    for node in nodes.iter_mut().filter(|node| node.is_down) {
        let machine = desired.nodes[&node.name].machine.clone();
        let losses = lost_with_resources(desired, observed, &[machine].into(), Some(volumes));
        let names = losses.iter().map(|loss| &loss.data).join(", ");
        node.data_loss = (!names.is_empty()).then(|| format!("loses {names}"));
    }
}

/// Whether `plan` has steps other than those for SSH hosts that do not answer. A run for those would fail in every
/// pass, and its backoff would delay later repairs.
fn has_possible_steps(preview: &Preview, plan: &PlanReport, nodes: &[WatchedNode]) -> bool {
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
        // A node agent that still reports can receive a new certificate or manifest without SSH.
        let host = unreachable.iter().find(|host| Some(&host.name) == name.as_ref());
        host.is_none_or(|host| !host.is_down && !matches!(step.action, Action::Ensure(_)))
    })
}

fn waiting(reason: &str) -> (WatchAlert, String) {
    (WatchAlert::Waiting, format!("waiting for `castrum apply`: {reason}"))
}

/// The alert that explains why `plan` must not run unattended.
fn hold(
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
    if let Some(path) = plan.blocked_removals.iter().find(|path| !policy::may_delete(path.node(), nodes)) {
        return Some(waiting(&format!("the deletion of {path} needs approval")));
    }
    let step = plan.forecast.steps().find(|step| policy::needs_approval(step, nodes))?;
    Some(waiting(&format!("the step `{}` needs approval", step.id)))
}

/// Like [`hold`], for releases.
fn software_hold(plan: &SoftwarePlan) -> Option<(WatchAlert, String)> {
    if let Some(reason) = &plan.unobserved {
        return Some((WatchAlert::CheckFailed, format!("the software cannot be observed: {reason}")));
    }
    (!plan.lost_fields.is_empty()).then(|| waiting("the repair of a release would delete data"))
}

/// The alert for the releases that `watch` leaves as they are.
fn waiting_releases(plan: &SoftwarePlan) -> Option<(WatchAlert, String)> {
    let postponed = plan.postponed.iter().map(|ReleaseChange { action, name, namespace, .. }| {
        format!(
            "in the namespace `{namespace}`, the {} of the release `{name}` needs approval",
            action.as_str()
        )
    });
    let reasons: Vec<_> = postponed.chain(plan.skipped.iter().map(ToString::to_string)).collect();
    (!reasons.is_empty()).then(|| waiting(&reasons.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_gives_an_unready_release_more_time_only_once() {
        let mut watch = Watch::default();

        for is_forgotten in [true, false] {
            watch.unhealthy.insert(WatchAlert::ReleaseUnhealthy("shop".to_owned()));
            watch.account_for_repairs(&mut WatchPass {
                actions: vec!["repaired".to_owned()],
                ..WatchPass::default()
            });
            assert_eq!(watch.unhealthy.is_empty(), is_forgotten);
        }
    }

    #[test]
    fn failing_repair_backs_off_and_lets_another_one_run() {
        let failing = Repair::Replace("agents-1".parse().unwrap());
        let mut watch = Watch::default();
        let mut attempts = Vec::new();
        for pass in 0..200 {
            let next = watch.next_repair(vec![failing.clone(), Repair::Platform]).expect("a repair");
            if next == failing {
                attempts.push(pass);
                watch
                    .failures
                    .entry(next)
                    .or_default()
                    .record_failure(&Error::other("the backup is too old"));
            }
        }
        assert_eq!(attempts, [0, 1, 3, 7, 15, 31, 63, 127, 191]);

        assert_eq!(watch.next_repair(Vec::new()), None);
        assert!(watch.failures.is_empty());
    }
}
