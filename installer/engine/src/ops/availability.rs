//! Cordon, drain and uncordon: records the wanted availability of one node, then reconciles only that node.

use castrum_model::availability::{Availability, PinnedAvailability};
use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_planner::change::Holdings;
use castrum_planner::deployed;
use castrum_planner::lock::{Lock, StateChange};

use super::context::{Context, assumed_lock};
use super::environment::run_fleet;
use super::error::{Error, ErrorClass};
use super::frontend::{Confirmation, Frontend, Report};
use super::operation::{Operation, RunResult, classify, unless_forced};
use super::preview::{Preview, preview};
use super::safeguards::refuse_without_keyring;
use crate::fleet::HandOn;
use crate::reconcile::Outcome;

/// The availability to give a node.
pub struct AvailabilityOptions {
    /// The node.
    pub node: NodeName,
    /// Active, cordoned or drained.
    pub want: Availability,
    /// A note that `status` shows later.
    pub reason: Option<String>,
    /// How many seconds a drain may take. `None` uses the blueprint's limit.
    pub timeout: Option<u32>,
    /// Count a drain as complete even if workload remains after the timeout.
    pub force: bool,
}

impl AvailabilityOptions {
    /// What is pinned for it from now on.
    fn pin(&self, lock: &mut Lock, now: Timestamp) {
        if self.want.is_active() {
            lock.state.apply(StateChange::Uncordon(self.node.clone()));
            return;
        }
        let pinned = PinnedAvailability {
            want: self.want,
            since: now,
            reason: self.reason.clone(),
            patience_seconds: self.timeout,
            force: self.force,
        };
        lock.state.apply(StateChange::Cordon { node: self.node.clone(), cordon: pinned });
    }

    /// Whether the node says that it is so.
    pub fn is_reached(&self, outcome: &Outcome) -> bool {
        let heard = outcome.observed.nodes.get(&self.node).and_then(|seen| seen.heard.as_ref());
        heard.is_some_and(|heard| match &heard.status.availability {
            None => self.want.is_active(),
            Some(said) => said.want == self.want && said.reached,
        })
    }

    /// Refuses what cannot be meant.
    fn check(&self, seen: &Preview) -> Result<(), Error> {
        let (desired, node) = (&seen.desired, &self.node);
        let Some(declared) = desired.nodes.get(node) else {
            return Err(Error::unknown_node(node, desired.nodes.keys()));
        };
        if declared.role == Role::Master {
            return Err(Error::new(
                ErrorClass::Refused,
                format!("{node} is a master, which takes no workload anyway"),
            )
            .hint("only agents and public agents can be cordoned and drained"));
        }
        if desired.availability_of(declared.role).next().is_none() {
            return Err(Error::new(
                ErrorClass::Refused,
                "no component of the stack has workload that could be moved",
            )
            .hint("a stack says so by `availability`"));
        }
        if seen.observed.resources.contains_key(&declared.machine) {
            return Ok(());
        }
        Err(Error::new(ErrorClass::Infrastructure, format!("the machine of {node} is not seen"))
            .hint("`castrum status` shows what is"))
    }
}

/// Records the availability of a node and waits until the node reaches it, or cannot.
pub async fn set_availability(
    context: &Context,
    frontend: &dyn Frontend,
    wanted: &AvailabilityOptions,
) -> Result<RunResult, Error> {
    let verb = match wanted.want {
        Availability::Active => "node uncordon",
        Availability::Cordoned => "node cordon",
        Availability::Drained => "node drain",
    };
    let operation = Operation::begin(context, frontend, verb)?;
    let mut lock = context.existing_lock()?;
    let mut seen = preview(context, frontend, Some(lock.clone())).await?;
    wanted.check(&seen)?;
    refuse_without_keyring(context, &seen.observed)?;
    wanted.pin(&mut lock, seen.clock.now());
    let pinned = context.desired(&as_pinned(context, &lock), &seen.sites)?;
    let keys = (*seen.desired.keys).clone();
    seen.desired = pinned.with_keys(keys).only(wanted.node.clone());
    let plan = seen.report(seen.forecast()?);
    refuse_changes(&deployed::compare(&seen.desired, &seen.observed, &plan.forecast), &wanted.node)?;
    if plan.has_steps() {
        frontend.report(Report::Plan { plan: &plan, for_approval: false });
        if wanted.want == Availability::Drained {
            frontend.confirm(Confirmation::Drain(&wanted.node))?;
        }
    }
    context.project.write_lock(&lock)?;
    let trust = context.trust(&lock.pins.cluster_id)?;
    let fleet = run_fleet(context, &lock, &seen.sites, &trust, HandOn::Of(wanted.node.clone()))?;
    let events = operation.start_run(&lock.pins.cluster_id, &seen.clock)?;
    let engine = operation.engine(seen.sites, fleet, Some(trust), events);
    let outcome = unless_forced(&engine.cancel, engine.converge(seen.desired.clone())).await??;
    operation.check_lease()?;
    // The run also converges when nothing can be done, for example because the node is powered off.
    let is_pending = !wanted.is_reached(&outcome) && !wanted.force;
    let failure = classify(&outcome, &seen.desired).or(is_pending.then_some(ErrorClass::Partial));
    Ok(RunResult::finish(&engine, outcome, failure))
}

/// What is pinned, as it is: where the stack declares another source by now, the node goes on with what it has.
fn as_pinned(context: &Context, lock: &Lock) -> Lock {
    let mut assumed = assumed_lock(context, Some(lock.clone()));
    let pinned = lock.pins.components.iter().filter(|(_, component)| component.bundle.is_some());
    assumed.pins.components.extend(pinned.map(|(name, component)| (name.clone(), component.clone())));
    assumed
}

/// The node's next manifest would bring a change of the platform along, which is not what somebody meant by this. What is otherwise
/// on other nodes does not matter.
fn refuse_changes(holdings: &Holdings, node: &NodeName) -> Result<(), Error> {
    let Some(component) = holdings.differing_on(node).next() else { return Ok(()) };
    let text = format!("`{component}` is to be otherwise on {node}, and would be changed there as well");
    Err(Error::new(ErrorClass::Refused, text).hint("apply the change first, or take it back"))
}
