//! The passes of `watch`. Each pass compares the cluster with the inputs of the last `apply`, and makes at most one change.
//! A pass that finds nothing to do starts no run, so it adds nothing to the journal.
//!
//! [`decide`] chooses each action. These modules gather its facts, and carry the actions out.

mod alerts;
mod node_objects;
mod observation;
mod patches;
mod repair;
mod scaling;

use std::cell::RefCell;

use castrum_model::names::Timestamp;
use castrum_planner::record::StateChange;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_reconcile::cancel::Cancel;
use castrum_watch::action::{Action, Repair};
use castrum_watch::alert::{Alerts, WatchAlert};
use castrum_watch::decide::decide;
use castrum_watch::pass::{AlertLog, Memory};
use castrum_watch::unfinished::Snapshot;

use crate::access::patch_sources::announce_watch;
use crate::backup::health::BackupHealth;
use crate::change::frontend::Frontend;
use crate::change::operation::{Operation, WATCH};
use crate::change::out_of_service::taint_stopped_nodes;
use crate::notifier::fetch_events;
use crate::software::patches::search_patches;
use alerts::keep_firing;
use node_objects::observe_readiness;
use observation::{Observation, observe_health, plan_software, snapshot};
use repair::{reboot, save};
use scaling::Autoscaler;

pub use alerts::send_alerts;
pub use castrum_watch::pass::WatchPass;

const HOUR_MILLIS: u64 = 3_600_000;

/// One process of `watch`.
#[derive(Default)]
pub struct Watch {
    /// The caller records each pass here, and sends the alerts between the passes.
    pub alerts: AlertLog,
    memory: Memory,
    /// The number of the inputs that the last pass found to be older than the state.
    outdated_inputs: Option<u64>,
    autoscaler: Autoscaler,
    /// When the masters were last told that this process takes care of patch releases.
    announced_at: Option<Timestamp>,
}

impl Watch {
    /// Runs one pass, or does nothing if another command holds the cluster's lock. Errors become alerts. `context` must be from
    /// [`castrum_project::applied_inputs::StateLocation::load`].
    pub async fn pass(&mut self, context: &Context, frontend: &dyn Frontend) -> WatchPass {
        let mut pass = WatchPass::default();
        let found = RefCell::default();
        let earlier = self.alerts.firing.clone();
        let result = tokio::select! {
            biased;
            result = Box::pin(self.carry_out(context, frontend, &mut pass, &found)) => result,
            never = keep_firing(context, earlier, &found) => match never {},
        };
        match result {
            Ok(()) => pass.is_complete = true,
            Err(error) if matches!(error.class, ErrorClass::Locked | ErrorClass::Interrupted) => return pass,
            Err(error) => drop(pass.alerts.insert(WatchAlert::CheckFailed, error.summary())),
        }

        if context.has_kubernetes_api() {
            let health = BackupHealth::observe(context).await;
            if health.unobserved.is_none() {
                self.memory.backup_problems = health.problems;
            }
        }
        self.memory.end_pass(&mut pass);
        pass
    }

    /// Returns when a pod has become unschedulable, so that the next pass should begin early. Otherwise, it never returns.
    pub async fn await_unschedulable_pod(&mut self, context: &Context) {
        self.autoscaler.await_unschedulable_pod(context).await;
    }

    /// Silences the masters' alert about patch releases for a day. After a failure, the next attempt is still early enough.
    async fn announce(&mut self, context: &Context, now: Timestamp) {
        if self.announced_at.is_none_or(|at| now.since(at) >= HOUR_MILLIS) {
            self.announced_at = Some(now);
            let _ = announce_watch(context, now.plus(24 * HOUR_MILLIS)).await;
        }
    }

    /// Carries out each decision, until one ends the pass. `found` gets the alerts of each decision before its action begins.
    async fn carry_out(
        &mut self,
        context: &Context,
        frontend: &dyn Frontend,
        pass: &mut WatchPass,
        found: &RefCell<Alerts>,
    ) -> Result<(), Error> {
        let Context { project, blueprint, .. } = context;
        let mut operation = Operation::begin(context, frontend, WATCH)?;
        let record = context.existing_record()?;
        let number = context.applied.as_ref().map(|applied| applied.number);
        if record.state.last_apply().map(|last| last.inputs) > number
            && std::mem::replace(&mut self.outdated_inputs, number) != number
        {
            let message = "an `apply` has ended since this pass read its inputs";
            return Err(Error::new(ErrorClass::Locked, message));
        }

        let summary = |error: Error| error.summary();
        let mut observation = Observation::take(&operation, record, &self.memory).await?;
        if observation.facts.patch_window.is_some() && context.has_kubernetes_api() {
            self.announce(context, observation.plan.now).await;
        }
        loop {
            let Observation { record, preview, plan, facts } = &mut observation;
            let now = plan.now;
            let cluster @ Snapshot { desired, observed, .. } = snapshot(preview, now);
            let decision = decide(facts, &blueprint.watch, now);
            (*pass, self.memory) = (decision.pass, decision.memory);
            found.borrow_mut().clone_from(&pass.alerts);
            if let Some(change) = decision.change {
                save(project, change)?;
            }

            let Some(action) = decision.action else { return Ok(()) };
            match action {
                Action::EndEarlierRuns => {
                    let scaling = cluster.end_scaling(facts.state.scaling().clone());
                    save(project, StateChange::SetScaling(scaling))?;

                    let current = context.existing_record()?;
                    if current.state != record.state {
                        drop(observation);
                        observation = Observation::take(&operation, current, &self.memory).await?;
                    }
                    observation.facts.has_ended_earlier_runs = true;
                }
                Action::ObserveReadiness => observe_readiness(context, &mut facts.nodes).await,
                Action::ObserveHealth { may_taint } => {
                    if may_taint {
                        taint_stopped_nodes(&operation, &preview.sites, desired, observed).await;
                    }
                    observe_health(context, cluster, facts).await;
                }
                Action::ObserveDemand { may_remove } => {
                    let scaling = self.autoscaler.run(context, cluster, may_remove).await;
                    facts.scaling = Some(scaling.map_err(summary));
                }
                Action::ObserveSoftware => {
                    facts.software = Some(plan_software(context, preview, record).await.map_err(summary));
                }
                Action::ObservePatches => {
                    let events = fetch_events(frontend);
                    let used = desired.used_components();
                    facts.patches =
                        Some(Box::pin(search_patches(context, &record.pins, &used, &events)).await);
                }
                Action::BeginPatch { run, pins } => {
                    drop(observation);
                    pass.actions.extend(Box::pin(patches::begin(&operation, *run, &pins, now)).await?);
                    return Ok(());
                }
                Action::Reboot(node) => match reboot(&operation, preview, &facts.nodes, &node).await {
                    Ok(true) => {
                        pass.actions.push(format!("rebooted {node}"));
                        return Ok(());
                    }
                    failed => drop(facts.failed_reboots.insert(node, failed.err().map(summary))),
                },
                Action::Run(repair) => {
                    // A simulated site saves its state when it is dropped, which after the run would undo the repair.
                    drop(observation);
                    return self.run(&mut operation, repair, now, pass).await;
                }
            }
        }
    }

    /// A failed repair backs off in this process. The state has the failures of scaling.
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

        let work = Box::pin(async {
            if repair.is_patch() {
                return patches::finish(operation, now).await;
            }
            repair::run(&repair, operation, &context.existing_record()?, now).await
        });
        let result = tokio::select! {
            biased;
            result = work => result,
            never = preempt => match never {},
        };
        let result = match result {
            Err(error) if error.class == ErrorClass::Interrupted => return Err(error),
            result => result.map(|action| pass.actions.extend(action)),
        };

        match (&repair, result) {
            (Repair::AddNodes(_) | Repair::RemoveNodes(_), Err(error)) => {
                pass.actions.push(self.autoscaler.record_failure(operation, &repair, &error).await?);
            }
            (_, result) => self.memory.record_run(repair, result.err().as_ref().map(Error::summary)),
        }
        Ok(())
    }
}
