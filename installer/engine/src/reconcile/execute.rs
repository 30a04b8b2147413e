//! Carrying out steps. Each becomes a job that ends with its effect, or with a classified failure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::availability::Leave;
use castrum_model::keys::{Keys, NodeKeys, Stage};
use castrum_model::manifest::{Blob, Peer};
use castrum_model::names::{NodeName, ResourcePath, Role};
use castrum_model::planted;
use castrum_model::resource::ResourceSpec;
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_planner::event::What;
use castrum_planner::lock::{ClusterState, StateChange};
use castrum_planner::observed::{Observed, Parting};
use castrum_planner::plan::{Action, EnsureStep, Step, StepId};
use castrum_provider::{
    BootData, Change, Enrollment, Ensured, Failure, FailureClass, Publication, Reach, Removed, ResourceSeen,
    Wanted,
};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::Engine;
use super::rate_limit::{LaneKey, Pace};

/// Steps under way; publications travel together, so a job may end several.
pub(super) type Job<'e> = BoxFuture<'e, Vec<Done>>;

/// A step that ended.
pub(super) struct Done {
    pub(super) step: StepId,
    pub(super) result: Result<Effect, Failed>,
}

/// A step that failed.
pub(super) struct Failed {
    pub(super) failure: Failure,
    /// Whether it took all the time that it may have: it is not tried again in this run.
    pub(super) late: bool,
}

impl From<Failure> for Failed {
    fn from(failure: Failure) -> Self {
        Self { failure, late: false }
    }
}

/// What a step did.
pub(super) enum Effect {
    Ensured(Box<ResourceSeen>, Change),
    Removed(ResourcePath, Removed),
    Enrolled(NodeName),
    Readmitted(NodeName),
    Filled(NodeName, Vec<Blob>),
    /// A change that is in the lock file now, and its description.
    Recorded(StateChange, String),
    Renewed(NodeName, NodeKeys),
    Turned(Keys),
    SeenOff(NodeName, Parting),
    Published(Publication),
}

impl Effect {
    /// The resource that was made, changed or removed.
    pub(super) fn resource(&self) -> Option<&ResourcePath> {
        match self {
            Self::Ensured(seen, _) => Some(&seen.path),
            Self::Removed(path, _) => Some(path),
            _ => None,
        }
    }

    pub(super) fn describe(&self) -> String {
        match self {
            Self::Ensured(seen, change) => match seen.machine.as_ref().and_then(|machine| machine.address) {
                Some(address) => format!("{} at {address}", word(*change)),
                None => word(*change).to_owned(),
            },
            Self::Removed(_, Removed::Removed) => "removed".to_owned(),
            Self::Removed(_, Removed::Absent) => "was gone already".to_owned(),
            Self::Enrolled(_) => "the agent runs".to_owned(),
            Self::Readmitted(_) => "it has changed over".to_owned(),
            Self::Filled(_, blobs) => format!("{} bundles are there", blobs.len()),
            Self::Recorded(_, outcome) => outcome.clone(),
            Self::Renewed(_, known) => {
                let days = known.until.since(known.issued) / (24 * 60 * 60 * 1000);
                format!("signed for {days} days")
            }
            Self::Turned(keys) => format!("the keys are in the stage `{}`", keys.stage.as_str()),
            Self::SeenOff(_, Parting::Cordoned) => "it takes nothing more".to_owned(),
            Self::SeenOff(_, Parting::Lingers(left)) => format!("{left} of its tasks have not ended in time"),
            Self::SeenOff(_, Parting::Gone) => "nothing of it is left".to_owned(),
            Self::Published(publication) => format!("{} components", publication.manifest.components.len()),
        }
    }
}

fn word(change: Change) -> &'static str {
    match change {
        Change::Created => "created",
        Change::Changed => "changed",
        Change::Unchanged => "unchanged",
    }
}

/// What only the project has, and steps need: one-time tokens in boot data, and the lock file.
#[async_trait]
pub trait ProjectPort: Send + Sync {
    /// The boot data of every machine that the steps create, made together.
    async fn tickets(
        &self,
        desired: &Desired,
        observed: &Observed,
        steps: &[Step],
    ) -> Result<Tickets, Failure>;

    /// Applies `change` to the state in the lock file, and returns the new state once it is safely stored. The result may include
    /// the changes of another run.
    async fn change_state(&self, change: StateChange) -> Result<ClusterState, Failure>;

    /// Signs another certificate for the key that a node joined with; it is in the keyring before this returns.
    async fn renew(&self, node: &NodeName, role: Role, address: IpAddr) -> Result<NodeKeys, Failure>;

    /// Takes the rotation of the keys from one stage to the next, unless it is there already: the keys as they are
    /// then. Refused while any of these nodes lacks what the next one takes.
    async fn turn_keys(&self, from: Stage, nodes: &[NodeName]) -> Result<Keys, Failure>;
}

/// Boot data by node.
pub type Tickets = BTreeMap<NodeName, BootData>;

/// No call takes longer than this; building an image may.
const STEP_DEADLINE: Duration = Duration::from_mins(30);
/// How often a master is asked what is left of a node; it holds its answer back itself.
const LEAVE_AGAIN_MS: u64 = 1_000;
/// No removal takes longer than this: one that hangs does not keep a destroy from its end.
const REMOVE_DEADLINE: Duration = Duration::from_mins(5);

pub(super) fn jobs<'e>(
    engine: &'e Engine,
    pace: &Arc<Pace>,
    steps: Vec<Step>,
    desired: &Desired,
    observed: &Observed,
    mut tickets: Tickets,
    stored: &ClusterState,
) -> Vec<Job<'e>> {
    let mut jobs: Vec<Job<'e>> = Vec::new();
    let mut publications = Vec::new();
    for Step { id, action, .. } in steps {
        let replaced = action.node().filter(|node| stored.is_replaced(node));
        let work = match action {
            Action::Ensure(step) => {
                let node = step.path.name.parse::<NodeName>().ok();
                let boot_data = node.and_then(|node| tickets.remove(&node));
                ensure(engine, Arc::clone(pace), step, boot_data).boxed()
            }
            Action::Remove { path } => remove(engine, Arc::clone(pace), path, replaced).boxed(),
            Action::Enroll { node, .. } => {
                within(STEP_DEADLINE, enroll(engine, node, desired, observed)).boxed()
            }
            Action::Readmit { node, .. } => {
                within(STEP_DEADLINE, readmit(engine, node, desired, observed)).boxed()
            }
            Action::Fill { node, blobs } => {
                within(STEP_DEADLINE, fill(engine, id.clone(), node, blobs)).boxed()
            }
            Action::Found { .. }
            | Action::Charter { .. }
            | Action::EndRestore { .. }
            | Action::RestoreAgain { .. }
            | Action::EndReplacement { .. } => {
                let change = action.state_change().expect("these actions change the state");
                within(STEP_DEADLINE, record(engine, change)).boxed()
            }
            Action::Renew { node, address } => {
                let role = desired.nodes.get(&node).map(|node| node.role);
                within(STEP_DEADLINE, renew(engine, node, role, address)).boxed()
            }
            Action::TurnKeys { from } => {
                let nodes = desired.nodes.keys().cloned().collect();
                within(STEP_DEADLINE, turn_keys(engine, from, nodes)).boxed()
            }
            Action::Leave { node, leave: Leave::Stay } => within(STEP_DEADLINE, stay(engine, node)).boxed(),
            Action::Leave { node, leave } => {
                let patience = u64::from(desired.limits.drain_seconds) * 1000;
                let deadline = STEP_DEADLINE + Duration::from_millis(patience);
                within(deadline, see_off(engine, node, leave, replaced.is_some(), patience)).boxed()
            }
            Action::Publish { manifest, content } => {
                publications.push((id, Publication { manifest, content }));
                continue;
            }
        };
        jobs.push(job(id, work));
    }
    if !publications.is_empty() {
        jobs.push(publish(engine, publications).boxed());
    }
    jobs
}

pub(super) fn removal<'e>(engine: &'e Engine, pace: &Arc<Pace>, step: &Step) -> Job<'e> {
    match &step.action {
        Action::Remove { path } => {
            job(step.id.clone(), remove(engine, Arc::clone(pace), path.clone(), None).boxed())
        }
        _ => failed(step.id.clone(), Failure::new(FailureClass::Invalid, "a destroy only removes")),
    }
}

pub(super) fn failed(step: StepId, failure: Failure) -> Job<'static> {
    std::future::ready(vec![Done { step, result: Err(failure.into()) }]).boxed()
}

fn job(step: StepId, work: BoxFuture<'_, Result<Effect, Failed>>) -> Job<'_> {
    async move { vec![Done { step, result: work.await }] }.boxed()
}

async fn within<T>(deadline: Duration, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failed> {
    let ended = tokio::time::timeout(deadline, work).await;
    ended.map_or_else(|_| Err(late(deadline)), |result| result.map_err(Failed::from))
}

fn late(deadline: Duration) -> Failed {
    let message = format!("no answer within {} seconds", deadline.as_secs());
    Failed { failure: Failure::new(FailureClass::Transient, message), late: true }
}

/// A call to a place, sent as fast as the place takes them; only the call itself counts against its deadline.
async fn call<T, F: Future<Output = Result<T, Failure>>>(
    engine: &Engine,
    pace: &Pace,
    lane: LaneKey,
    deadline: Duration,
    call: impl Fn() -> F,
) -> Result<T, Failed> {
    let timed = || async { tokio::time::timeout(deadline, call()).await.map_or(Ok(None), |r| r.map(Some)) };
    let answer = pace.send(lane, &*engine.clock, &engine.cancel, timed).await?;
    answer.ok_or_else(|| late(deadline))
}

async fn ensure(
    engine: &Engine,
    pace: Arc<Pace>,
    step: EnsureStep,
    boot_data: Option<BootData>,
) -> Result<Effect, Failed> {
    let EnsureStep { path, spec, .. } = step;
    let provider = engine.sites.of(&path).ok_or_else(|| no_site(&path))?;
    let lane = (path.site.clone(), Some(path.kind));
    let wanted = Wanted { path, spec, boot_data };
    let ensured = call(engine, &pace, lane, STEP_DEADLINE, || provider.ensure(&wanted)).await;
    let Ensured { change, seen } = ensured?;
    Ok(Effect::Ensured(Box::new(seen), change))
}

/// Removes a resource. The machine of a node that is `replaced` only while the lock file says so: after that, what is at its path is
/// the next one.
async fn remove(
    engine: &Engine,
    pace: Arc<Pace>,
    path: ResourcePath,
    replaced: Option<NodeName>,
) -> Result<Effect, Failed> {
    let provider = engine.sites.of(&path).ok_or_else(|| no_site(&path))?;
    let lane = (path.site.clone(), None);
    let remove = || async {
        match &replaced {
            Some(node) if !begin_replacement(engine, node).await? => Ok(Removed::Absent),
            _ => provider.remove(&path).await,
        }
    };
    let removed = call(engine, &pace, lane, REMOVE_DEADLINE, remove).await?;
    Ok(Effect::Removed(path, removed))
}

fn no_site(path: &ResourcePath) -> Failure {
    let message = format!("`{path}` is in a site that the blueprint does not declare");
    Failure::new(FailureClass::Invalid, message)
}

/// A node and where it is reached, once its machine has an address.
pub fn reach(name: &NodeName, node: &DesiredNode, desired: &Desired, observed: &Observed) -> Option<Reach> {
    let machine = observed.resources.get(&node.machine)?.machine.as_ref()?;
    let existing = match desired.resources.get(&node.machine) {
        Some(ResourceSpec::Machine(spec)) => spec.existing.clone(),
        _ => desired.lent.get(&node.machine).cloned(),
    };
    let peer = Peer { name: name.clone(), address: machine.address? };
    let address = machine.public_address.or(machine.address)?;
    Some(Reach { peer, role: node.role, address, existing })
}

fn enrollment(name: &NodeName, desired: &Desired, observed: &Observed) -> Result<Enrollment, Failure> {
    let node = desired.nodes.get(name);
    let Some(reach) = node.and_then(|node| reach(name, node, desired, observed)) else {
        let message = format!("the machine of {name} has no address");
        return Err(Failure::new(FailureClass::NotReady, message));
    };
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let masters = masters.filter_map(|(name, node)| Some(self::reach(name, node, desired, observed)?.peer));
    Ok(Enrollment { reach, masters: masters.collect(), agent: desired.agent.clone() })
}

fn enroll<'e>(
    engine: &'e Engine,
    name: NodeName,
    desired: &Desired,
    observed: &Observed,
) -> BoxFuture<'e, Result<Effect, Failure>> {
    let enrollment = enrollment(&name, desired, observed);
    async move {
        engine.fleet.enroll(&enrollment?).await?;
        Ok(Effect::Enrolled(name))
    }
    .boxed()
}

fn readmit<'e>(
    engine: &'e Engine,
    name: NodeName,
    desired: &Desired,
    observed: &Observed,
) -> BoxFuture<'e, Result<Effect, Failure>> {
    let enrollment = enrollment(&name, desired, observed);
    async move {
        engine.fleet.readmit(&enrollment?).await?;
        Ok(Effect::Readmitted(name))
    }
    .boxed()
}

async fn fill(engine: &Engine, id: StepId, node: NodeName, blobs: Vec<Blob>) -> Result<Effect, Failure> {
    let total = blobs.iter().map(|blob| blob.size).sum();
    let (sent, told) = (AtomicU64::new(0), AtomicU64::new(0));
    let progress = |bytes: u64| {
        let done = sent.fetch_add(bytes, Ordering::Relaxed) + bytes;
        // A word every eighth of the way is enough for people and small for the journal.
        if done.saturating_sub(told.load(Ordering::Relaxed)) >= total / 8 {
            told.store(done, Ordering::Relaxed);
            engine.events.say(What::StepProgress { id: id.clone(), done, total });
        }
    };
    engine.fleet.fill(&node, &blobs, &progress).await?;
    Ok(Effect::Filled(node, blobs))
}

/// Writes a change to the lock file, and reconciles it with what another run may have written first.
async fn record(engine: &Engine, mut change: StateChange) -> Result<Effect, Failure> {
    let skipped = match change {
        StateChange::SetBootstrapNode { .. } => planted!(FounderUnpinned),
        StateChange::SetMembers { .. } => planted!(CharterUnpinned),
        StateChange::ClearLifecycle(_) => planted!(ReplacedForEver),
        _ => false,
    };
    if skipped {
        return Ok(Effect::Recorded(change, String::new()));
    }
    let stored = engine.project.change_state(change.clone()).await?;
    let outcome = match &mut change {
        StateChange::SetBootstrapNode { component, node, .. } => {
            node.clone_from(&stored.bootstrap_nodes()[&*component]);
            format!("pinned to {node}")
        }
        StateChange::SetMembers { component, members } => {
            if stored.members().get(&*component) != Some(&*members) {
                let message = format!("another run has changed the members of {component} meanwhile");
                let hint = "run it again: it goes on from what that one has done";
                return Err(Failure::new(FailureClass::Denied, message).with_hint(hint));
            }
            match &members.change {
                Some(pending) => format!("{} is asked", pending.asked),
                None => format!("{} members", members.seats.len()),
            }
        }
        StateChange::EndRestore { .. } => "it is whole".to_owned(),
        StateChange::RestartRestore { .. } => "another one founds it".to_owned(),
        StateChange::ClearLifecycle(_) => "another is made".to_owned(),
        _ => "recorded".to_owned(),
    };
    Ok(Effect::Recorded(change, outcome))
}

/// Records that the replacement of `node` begins. Returns false if another run has already completed it.
async fn begin_replacement(engine: &Engine, node: &NodeName) -> Result<bool, Failure> {
    let stored = engine.project.change_state(StateChange::BeginReplacement(node.clone())).await?;
    Ok(stored.is_replaced(node))
}

async fn renew(
    engine: &Engine,
    node: NodeName,
    role: Option<Role>,
    address: IpAddr,
) -> Result<Effect, Failure> {
    let undeclared = || Failure::new(FailureClass::Invalid, format!("{node} is not declared"));
    let known = engine.project.renew(&node, role.ok_or_else(undeclared)?, address).await?;
    Ok(Effect::Renewed(node, known))
}

async fn turn_keys(engine: &Engine, from: Stage, nodes: Vec<NodeName>) -> Result<Effect, Failure> {
    engine.project.turn_keys(from, &nodes).await.map(Effect::Turned)
}

/// Takes back that a node leaves.
async fn stay(engine: &Engine, node: NodeName) -> Result<Effect, Failure> {
    if engine.fleet.leave(&node, Leave::Stay).await?.members == 0 {
        let message = "it had left before it was declared again, and takes no workload any more";
        let hint = format!("`castrum node replace {node}` gives it another machine");
        return Err(Failure::new(FailureClass::Denied, message).with_hint(hint));
    }
    let change = StateChange::ClearLifecycle(node);
    engine.project.change_state(change.clone()).await?;
    Ok(Effect::Recorded(change, "it takes workload again".to_owned()))
}

/// Sees a node off. What runs on one that is drained is waited for, as long as the limit says and nobody asks to stop.
async fn see_off(
    engine: &Engine,
    node: NodeName,
    leave: Leave,
    replaced: bool,
    patience_ms: u64,
) -> Result<Effect, Failure> {
    let begun = engine.clock.now();
    loop {
        // It is written down before masters are asked. Where another run is done with it, they would take the next machine for it.
        if replaced && !begin_replacement(engine, &node).await? {
            return Ok(Effect::SeenOff(node, Parting::Gone));
        }
        let left = engine.fleet.leave(&node, leave).await?;
        if leave == Leave::Cordon {
            return Ok(Effect::SeenOff(node, Parting::Cordoned));
        }
        let now = engine.clock.now();
        if left.members == 0 {
            return Ok(Effect::SeenOff(node, Parting::Gone));
        } else if now.since(begun) >= patience_ms {
            return Ok(Effect::SeenOff(node, Parting::Lingers(left.workload)));
        } else if engine.cancel.is_set() {
            let message = format!("{} of its tasks had not ended", left.workload);
            return Err(Failure::new(FailureClass::NotReady, message));
        }
        tokio::select! {
            biased;
            () = engine.cancel.wait() => {}
            () = engine.clock.sleep_until(now.plus(LEAVE_AGAIN_MS)) => {}
        }
    }
}

async fn publish(engine: &Engine, steps: Vec<(StepId, Publication)>) -> Vec<Done> {
    let (ids, publications): (Vec<_>, Vec<_>) = steps.into_iter().unzip();
    let answer = engine.fleet.publish(&publications).await;
    let ended = ids.into_iter().zip(publications).map(|(step, publication)| {
        let result = match &answer {
            Err(failure) => Err(failure.clone().into()),
            Ok(refused) => match refused.get(&publication.manifest.node) {
                // Somebody else published meanwhile: the next plan is made against what they did.
                Some(reason) => {
                    Err(Failure::new(FailureClass::NotReady, format!("refused: {reason}")).into())
                }
                None => Ok(Effect::Published(publication)),
            },
        };
        Done { step, result }
    });
    ended.collect()
}
