//! The passes of `watch`. Each pass compares the cluster with the inputs of the last `apply`, and makes at most one change.
//! A pass that finds nothing to do starts no run, so it adds nothing to the journal.

mod alerts;
mod node_objects;
mod observation;
mod os_updates;
mod relocation;
mod repair;
mod scaling;

use std::collections::{BTreeMap, BTreeSet};

use castrum_kube_api::backups::BackupProblem;
use castrum_model::names::Timestamp;
use castrum_planner::health::{ClusterHealth, ObservedApi};
use castrum_planner::record::{ClusterRecord, RepairStep};
use castrum_planner::software::{ReleaseChange, SoftwarePlan};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_reconcile::cancel::Cancel;
use castrum_watch::alert::WatchAlert;
use castrum_watch::policy::{self, WatchedNode};
use itertools::Itertools;

use crate::access::context::ClusterAccess as _;
use crate::access::health::observe_api;
use crate::access::preview::Preview;
use crate::backup::health::BackupHealth;
use crate::change::data_loss::observe_volumes;
use crate::change::frontend::Frontend;
use crate::change::operation::{Operation, WATCH};
use crate::change::out_of_service::taint_stopped_nodes;
use crate::change::report::PlanReport;
use crate::software::Software;
use node_objects::observe_readiness;
use observation::{Observation, down_nodes, has_possible_steps, name_lost_data, software_hold, waiting};
use repair::{Repair, reboot, save_log};
use scaling::Autoscaler;

pub use alerts::send_alerts;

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

impl WatchPass {
    /// Turns an error into an alert, so that one failed check prevents no other repair.
    fn unless_failed<T>(&mut self, result: Result<T, Error>) -> Option<T> {
        result.map_err(|error| self.alerts.insert(WatchAlert::CheckFailed, error.summary())).ok()
    }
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
    autoscaler: Autoscaler,
}

/// The nodes that have been down for long enough.
#[derive(Default)]
struct DueSteps {
    reboots: Vec<WatchedNode>,
    replacements: Vec<Repair>,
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
    /// [`castrum_project::applied_inputs::StateLocation::load`].
    pub async fn pass(&mut self, context: &Context, frontend: &dyn Frontend) -> WatchPass {
        let mut pass = WatchPass::default();
        match self.check_and_repair(context, frontend, &mut pass).await {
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

    /// Returns when a pod has become unschedulable, so that the next pass should begin early. Otherwise, it never returns.
    pub async fn await_unschedulable_pod(&mut self, context: &Context) {
        self.autoscaler.await_unschedulable_pod(context).await;
    }

    async fn check_and_repair(
        &mut self,
        context: &Context,
        frontend: &dyn Frontend,
        pass: &mut WatchPass,
    ) -> Result<(), Error> {
        let mut operation = Operation::begin(context, frontend, WATCH)?;
        let mut observation = self.observe(&operation).await?;
        pass.alerts.extend(observation.hold.iter().chain(&observation.obstacle).cloned());
        pass.alerts
            .extend(scaling::alerts(context, &observation).chain(os_updates::alert(context, &observation)));
        if observation.is_paused() {
            return pause(context, &observation, pass);
        }

        let due = self.check_nodes(&operation, &mut observation, pass).await?;
        if pass.alerts.contains_key(&WatchAlert::Waiting) {
            return Ok(());
        }

        // A node that installs updates may be down for its own reboot.
        let batch = observation.record.state.os_updates().batch();
        let repair = if batch.is_empty() {
            if reboot_one(&operation, &observation.preview, &due.reboots, pass).await {
                return Ok(());
            }
            self.choose_repair(context, &observation, due.replacements, pass).await?
        } else {
            Some(Repair::UpdateOs(batch.iter().cloned().collect()))
        };

        let now = observation.plan.now;
        // A simulated site saves its state when it is dropped, which after the run would undo the repair.
        drop(observation);
        match repair {
            Some(repair) => self.run(&mut operation, repair, now, pass).await,
            None => Ok(()),
        }
    }

    /// Also ends the additions, removals and updates that an earlier run has left unfinished.
    async fn observe(&mut self, operation: &Operation<'_>) -> Result<Observation, Error> {
        let context = operation.context;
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

        let observation = Observation::take(operation, record).await?;
        if observation.is_paused() || observation.obstacle.is_some() {
            return Ok(observation);
        }
        let scaling = observation.record.state.scaling().clone();
        scaling::end_changes(context, &observation.preview, scaling, observation.plan.now)?;
        os_updates::end_stopped_batch(context, &observation)?;

        let record = context.existing_record()?;
        if record.state == observation.record.state {
            return Ok(observation);
        }
        drop(observation);
        Observation::take(operation, record).await
    }

    /// Advances the timers of the nodes that are down, and raises the alerts about health.
    async fn check_nodes(
        &mut self,
        operation: &Operation<'_>,
        observation: &mut Observation,
        pass: &mut WatchPass,
    ) -> Result<DueSteps, Error> {
        let context = operation.context;
        let Observation { record, preview, plan, nodes, obstacle, .. } = observation;
        observe_readiness(context, nodes).await;

        let mut log = record.state.repairs().clone();
        log.observe(down_nodes(preview, nodes), plan.now);
        if obstacle.is_none() {
            save_log(context, log.clone())?;
            taint_stopped_nodes(operation, &preview.sites, &preview.desired, &preview.observed).await;
        }

        self.check_health(context, preview, plan, pass).await;
        if nodes.iter().any(|node| node.is_down)
            && let Some(volumes) = observe_volumes(context, &preview.desired).await
        {
            name_lost_data(&volumes, preview, nodes);
        }

        let mut due = DueSteps::default();
        for node in nodes.iter().filter(|node| node.is_down) {
            let (step, message) = policy::next_step(node, nodes, &log, &context.blueprint.watch, plan.now);
            match step {
                Some(RepairStep::Reboot) => due.reboots.push(node.clone()),
                Some(RepairStep::Replace) => due.replacements.push(Repair::Replace(node.name.clone())),
                None => {}
            }
            pass.alerts.insert(WatchAlert::NodeDown(node.name.clone()), message);
        }
        pass.has_checked_nodes = true;
        Ok(due)
    }

    /// In this order: machines and components, new nodes, volumes and releases, unneeded nodes, and OS updates.
    async fn choose_repair(
        &mut self,
        context: &Context,
        observation: &Observation,
        mut repairs: Vec<Repair>,
        pass: &mut WatchPass,
    ) -> Result<Option<Repair>, Error> {
        let Observation { record, preview, plan, nodes, .. } = observation;
        let has_steps = has_possible_steps(preview, plan, nodes);
        let has_down_nodes = nodes.iter().any(|node| node.is_down);
        let is_intact = !has_steps && !has_down_nodes;

        let scaling = self.autoscaler.decide(context, observation, is_intact).await;
        let scaling = pass.unless_failed(scaling).flatten();

        let successors = relocation::successors(&preview.desired, &preview.observed, nodes, plan.now);
        if !successors.is_empty() {
            repairs.insert(0, Repair::Relocate { successors });
        }

        let adds_nodes = matches!(scaling, Some(Repair::AddNodes(_)));
        // The run that adds nodes also takes the other steps, but may not replace a machine that had volumes.
        if has_steps && (has_down_nodes || !adds_nodes) {
            let stopped = nodes.iter().filter(|node| node.is_stopped).map(|node| node.name.clone());
            repairs.push(Repair::Platform { stopped: stopped.collect() });
        } else if !adds_nodes {
            repairs.extend(record.state.repairs().may_have_lost_claims.then_some(Repair::Restore));
            let is_needed = needs_software_repair(context, preview, record, pass).await;
            repairs.extend((pass.unless_failed(is_needed) == Some(true)).then_some(Repair::Software));
        }

        let repair = self.next_repair(repairs).or(scaling);
        let is_healthy = pass.problems.iter().all(|alert| matches!(alert, WatchAlert::ReleaseUnhealthy(_)));
        if repair.is_none() && is_intact && is_healthy {
            return os_updates::next_batch(context, observation).await;
        }
        Ok(repair)
    }

    /// A failed repair backs off in this process. The state has the failures of scaling and of OS updates.
    ///
    /// A run that scales stops early if further pods need nodes. The next pass then ends or continues it.
    async fn run(
        &mut self,
        operation: &mut Operation<'_>,
        repair: Repair,
        now: Timestamp,
        pass: &mut WatchPass,
    ) -> Result<(), Error> {
        let context = operation.context;
        let (preempter, preemption) = Cancel::new();
        operation.preemption = Some(preemption);
        let preempt = async {
            if matches!(repair, Repair::AddNodes(_) | Repair::RemoveNodes(_)) {
                self.autoscaler.await_further_demand(context).await;
                preempter.cancel();
            }
            std::future::pending::<!>().await
        };

        let result = tokio::select! {
            biased;
            result = Box::pin(repair.run(operation, now)) => result,
            never = preempt => match never {},
        };
        let result = match result {
            Err(error) if error.class == ErrorClass::Interrupted => return Err(error),
            result => result.map(|action| pass.actions.extend(action)),
        };

        match (&repair, result) {
            (Repair::UpdateOs(nodes), result) => os_updates::record_result(context, nodes, result)?,
            (Repair::AddNodes(_) | Repair::RemoveNodes(_), Err(error)) => {
                pass.actions.push(self.autoscaler.record_failure(operation, &repair, &error).await?);
            }
            (_, Ok(())) => drop(self.failures.remove(&repair)),
            (_, Err(error)) => self.failures.entry(repair).or_default().record_failure(&error),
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

/// Adds the likely cause to the alert. The nodes get their full time to return once that cause has ended.
fn pause(context: &Context, observation: &Observation, pass: &mut WatchPass) -> Result<(), Error> {
    let Observation { record, preview: Preview { desired, observed, .. }, plan, obstacle, .. } = observation;
    let health = ClusterHealth::new(desired, observed, &ObservedApi::Skipped, plan.now);
    let causes = health.root_causes(desired, observed, &[], plan.now);
    if let Some((message, cause)) = pass.alerts.get_mut(&WatchAlert::Paused).zip(causes.first()) {
        *message = format!("{message}; {}", policy::cause_message(cause));
    }

    let mut log = record.state.repairs().clone();
    log.observe([], plan.now);
    if obstacle.is_none() { save_log(context, log) } else { Ok(()) }
}

/// Reboots the first of `nodes` whose provider can do that. Returns whether there was one.
async fn reboot_one(
    operation: &Operation<'_>,
    preview: &Preview,
    nodes: &[WatchedNode],
    pass: &mut WatchPass,
) -> bool {
    for node in nodes {
        match reboot(operation, preview, node).await {
            Ok(false) => {}
            Ok(true) => {
                pass.actions.push(format!("rebooted {}", node.name));
                return true;
            }
            Err(error) => drop(pass.alerts.insert(WatchAlert::RepairFailed, error.summary())),
        }
    }
    false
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
            let next = watch.next_repair(vec![failing.clone(), Repair::Software]).expect("a repair");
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
