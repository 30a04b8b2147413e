//! Cordon, drain and uncordon: records the desired availability of one node, then reconciles only that node.

use castrum_model::availability::{Availability, PinnedAvailability};
use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_planner::record::{ClusterRecord, StateChange};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::platform::PlatformSpec;
use castrum_reconcile::Outcome;
use castrum_reconcile::fleet::ManifestSyncScope;

use crate::access::preview::{Preview, preview};
use crate::backup::stages::plan::plan_claims;
use crate::backup::stages::take::back_up_before_loss;
use crate::change::approve::approve;
use crate::change::data_loss::plan_drain_losses;
use crate::change::fleet::run_fleet;
use crate::change::frontend::{Confirmation, Frontend, Report};
use crate::change::operation::{Operation, RunResult, classify};
use crate::change::safeguards::refuse_without_keyring;

/// The availability to give a node.
pub struct AvailabilityOptions {
    pub node: NodeName,
    pub want: Availability,
    /// A note that `status` shows later.
    pub reason: Option<String>,
    /// How many seconds a drain may take. `None` uses the blueprint's limit.
    pub timeout: Option<u32>,
    /// Count a drain as complete even if workload remains after the timeout.
    pub force: bool,
}

impl AvailabilityOptions {
    fn record(&self, record: &mut ClusterRecord, now: Timestamp) {
        if self.want.is_active() {
            record.state.apply(StateChange::Uncordon(self.node.clone()));
            return;
        }
        let cordon = PinnedAvailability {
            desired: self.want,
            since: now,
            reason: self.reason.clone(),
            timeout_seconds: self.timeout,
            force: self.force,
        };
        record.state.apply(StateChange::Cordon { node: self.node.clone(), cordon });
    }

    /// Whether the node reports that it has reached this availability.
    pub fn is_reached(&self, outcome: &Outcome) -> bool {
        let heartbeat = outcome.observed.heartbeat(&self.node);
        heartbeat.is_some_and(|heartbeat| match &heartbeat.status.availability {
            None => self.want.is_active(),
            Some(reported) => reported.desired == self.want && reported.reached,
        })
    }

    /// Rejects an unknown node, an unschedulable master, a node with no drainable component, and one without a machine.
    fn check(&self, current: &Preview) -> Result<(), Error> {
        let desired = &current.desired;
        let node = &self.node;
        let Some(declared) = desired.nodes.get(node) else {
            return Err(Error::unknown_node(node, desired.nodes.keys()));
        };
        if declared.role == Role::Master && !declared.schedulable {
            return Err(Error::refused(format!("{node} is a master that runs no workloads"))
                .hint("a master can be cordoned and drained only if its group is `schedulable`"));
        }
        if desired.drainable_components(declared).next().is_none() {
            return Err(Error::refused("no component of the stack has workloads that can be moved")
                .hint("a component supports cordon and drain by declaring `availability` in the stack"));
        }
        if current.observed.resources.contains_key(&declared.machine) {
            return Ok(());
        }
        Err(Error::new(ErrorClass::Infrastructure, format!("the machine of {node} was not found"))
            .hint("run `castrum status` to see the cluster's machines"))
    }
}

/// Records the wanted availability in the state file, and waits until the node reaches it or the run fails.
pub async fn set_availability(
    context: &Context,
    frontend: &dyn Frontend,
    options: &AvailabilityOptions,
) -> Result<RunResult, Error> {
    let node = &options.node;
    let verb = match options.want {
        Availability::Active => "node uncordon",
        Availability::Cordoned => "node cordon",
        Availability::Drained => "node drain",
    };
    let operation = Operation::begin(context, frontend, verb)?;

    let mut record = context.existing_record()?;
    let mut current = preview(context, frontend, Some(record.clone())).await?;
    current.refuse_outdated_state(&context.project)?;
    options.check(&current)?;
    refuse_without_keyring(&context.project, &current.observed)?;

    options.record(&mut record, current.clock.now());
    let pinned = context.desired(&as_pinned(context.platform(), &record), &current.sites)?;
    let keys = (*current.desired.keys).clone();
    current.desired = pinned.with_keys(keys).only(node.clone());
    let (forecast, deployed) = current.forecast_and_compare()?;
    let mut plan = current.report(forecast);

    // Refuse if the node has other pending changes, because its next manifest would include them.
    if let Some(component) = deployed.differing_on(node).next() {
        let text = format!(
            "`{component}` has an unapplied change on {node}, which this command would also roll out"
        );
        return Err(Error::refused(text).hint("run `castrum apply` first, or revert the change"));
    }

    if plan.has_steps() {
        if options.want == Availability::Drained {
            plan.data_loss = plan_drain_losses(context, &current.desired, node).await?;
            plan.data_loss.skips_backup = frontend.skips_backup();
            plan_claims(context, frontend, &current, &mut plan.data_loss, None).await?;
        }
        frontend.report(Report::Plan { plan: &plan, for_approval: false });
    }

    if !plan.data_loss.losses.is_empty() {
        frontend.confirm(Confirmation::DataLoss(&plan.data_loss.losses))?;
    }
    let approval = if plan.has_steps() && options.want == Availability::Drained {
        approve(frontend, Confirmation::Drain(node))?
    } else {
        approve(frontend, Confirmation::Implied(&format!("This marks {node} as {}.", options.want)))?
    };

    back_up_before_loss(context, frontend, &mut plan.data_loss).await?;
    context.project.update_state(|stored| stored.state = record.state.clone())?;

    let trust = context.trust(&record.pins.cluster_id)?;
    let scope = ManifestSyncScope::Node(node.clone());
    let fleet = run_fleet(context, &record, &current.sites, &trust, scope, current.has_unverified_state())?;
    let events = operation.start_run(&record.pins.cluster_id, &current.clock)?;
    let engine = operation.engine(&approval, current.sites, fleet, Some(trust), events);
    let outcome = operation.run(&engine, engine.converge(current.desired.clone())).await??;

    // Check the node's availability itself: a run also converges if the node is powered off.
    let is_pending = !options.is_reached(&outcome) && !options.force;
    let failure = classify(&outcome, &current.desired).or(is_pending.then_some(ErrorClass::Partial));
    Ok(RunResult::finish(&engine, outcome, failure, &[]))
}

/// Like `record_with_placeholders`, but keeps every pinned bundle, so that the node keeps its versions even if
/// the stack's sources have changed.
fn as_pinned(platform: PlatformSpec<'_>, record: &ClusterRecord) -> ClusterRecord {
    let mut assumed = platform.record_with_placeholders(Some(record.clone()));
    let pinned = record.pins.components.iter().filter(|(_, component)| component.bundle.is_some());
    assumed.pins.components.extend(pinned.map(|(name, component)| (name.clone(), component.clone())));
    assumed
}
