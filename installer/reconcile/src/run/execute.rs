//! Executes steps. Each step becomes a job that ends with an effect or a classified failure.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use castrum_model::availability::DecommissionStep;
use castrum_model::keys::{NodeCertificate, PublicKeys};
use castrum_model::manifest::Blob;
use castrum_model::names::{NodeName, ResourceKind, ResourcePath, Role};
use castrum_model::resource::ResourceSpec;
use castrum_planner::desired::Desired;
use castrum_planner::event::EventKind;
use castrum_planner::observed::{DecommissionStage, Observed};
use castrum_planner::plan::{Action, EnsureStep, Step, StepId};
use castrum_planner::record::{ClusterState, StateChange};
use castrum_planner::wireguard::master_peers;
use castrum_provider::{
    Change, Enrollment, EnsureRequest, EnsureResponse, Failure, ObservedResource, Progress, Publication,
    RemoveOutcome, UserData,
};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::converge::Run;
use super::endpoint::reach;
use super::engine::Engine;
use super::evacuation::DeletionMoment;
use super::hook::removal_hook;
use super::progress::reported;
use super::project::UserDataByNode;
use super::rate_limit::{LaneKey, RateLimiter};

/// A running job. Manifests are published in one batch, so a job may complete several steps.
pub(super) type Job<'e> = BoxFuture<'e, Vec<StepResult>>;

pub(super) struct StepResult {
    pub(super) step: StepId,
    pub(super) result: Result<Effect, StepError>,
}

pub(super) struct StepError {
    pub(super) failure: Failure,
    /// Whether the step hit its deadline. Such a step is not retried in this run.
    pub(super) timed_out: bool,
}

impl From<Failure> for StepError {
    fn from(failure: Failure) -> Self {
        Self { failure, timed_out: false }
    }
}

/// The effect of a successful step.
pub(super) enum Effect {
    Ensured(Box<ObservedResource>, Change),
    Removed(ResourcePath, RemoveOutcome),
    Enrolled(NodeName),
    Readmitted(NodeName),
    Uploaded(NodeName, Vec<Blob>),
    /// A state change that was written to the state file, and its description.
    Recorded(StateChange, String),
    Renewed(NodeName, NodeCertificate),
    RotationAdvanced(PublicKeys),
    Decommissioned(NodeName, DecommissionStage),
    Published(Publication),
}

impl Effect {
    /// The resource that was created, changed or deleted.
    pub(super) fn resource(&self) -> Option<&ResourcePath> {
        match self {
            Self::Ensured(resource, _) => Some(&resource.path),
            Self::Removed(path, _) => Some(path),
            _ => None,
        }
    }

    pub(super) fn describe(&self) -> String {
        match self {
            Self::Ensured(resource, change) => {
                let change = match change {
                    Change::Created => "created",
                    Change::Changed => "changed",
                    Change::Unchanged => "unchanged",
                };
                let address = resource.machine.as_ref().and_then(|machine| machine.address);
                address.map_or_else(|| change.to_owned(), |address| format!("{change} at {address}"))
            }
            Self::Removed(_, RemoveOutcome::Removed) => "removed".to_owned(),
            Self::Removed(_, RemoveOutcome::Absent) => "already deleted".to_owned(),
            Self::Enrolled(_) => "agent started".to_owned(),
            Self::Readmitted(_) => "switched to the new keyring".to_owned(),
            Self::Uploaded(_, blobs) => format!("uploaded {} bundles", blobs.len()),
            Self::Recorded(_, outcome) => outcome.clone(),
            Self::Renewed(_, certificate) => {
                let days = certificate.expires.since(certificate.issued) / (24 * 60 * 60 * 1000);
                format!("certificate issued for {days} days")
            }
            Self::RotationAdvanced(keys) => format!("key rotation is now in stage `{}`", keys.stage),
            Self::Decommissioned(_, DecommissionStage::Cordoned) => "cordoned".to_owned(),
            Self::Decommissioned(_, DecommissionStage::DrainTimedOut(remaining)) => {
                format!("{remaining} workloads did not stop before the timeout")
            }
            Self::Decommissioned(_, DecommissionStage::Removed) => "drained and removed".to_owned(),
            Self::Published(publication) => format!("{} components", publication.manifest.components.len()),
        }
    }
}

/// The time limit of one step. Generous, because a provider may have to build an image.
const STEP_DEADLINE: Duration = Duration::from_mins(30);
/// The pause between decommission requests.
const DECOMMISSION_POLL_MS: u64 = 1_000;
/// The time limit of installing or erasing an inventory host. Zeroing a large hard disk takes hours, and the provider
/// limits each boot stage itself.
pub const HOST_DEADLINE: Duration = Duration::from_hours(24);
/// The time limit of one deletion, so that a hung call cannot block `destroy`.
/// A deletion with a provider's warning gets [`HOST_DEADLINE`], because it may boot a host to erase its disk.
const REMOVE_DEADLINE: Duration = Duration::from_mins(5);

/// Turns steps into jobs. `stored` is the state as written in the state file.
pub(super) fn jobs<'e>(
    run: &Run<'e>,
    steps: Vec<Step>,
    desired: &Desired,
    observed: &Observed,
    mut user_data_by_node: UserDataByNode,
    stored: &ClusterState,
) -> Vec<Job<'e>> {
    let Run { engine, ref rate_limiter, .. } = *run;
    let mut jobs: Vec<Job<'e>> = Vec::new();
    let mut publications = Vec::new();
    for Step { id, action, .. } in steps {
        let replaced = action.node().filter(|node| stored.is_replaced(node));
        let work = match action {
            Action::Ensure(step) => {
                let node = step.path.name.parse::<NodeName>().ok();
                let user_data = node.and_then(|node| user_data_by_node.remove(&node));
                let work = ensure(engine, Arc::clone(rate_limiter), step, user_data);
                reported(engine, id.clone(), work).boxed()
            }
            Action::Remove { path } => {
                reported(engine, id.clone(), remove(engine, Arc::clone(rate_limiter), path, replaced)).boxed()
            }
            Action::Enroll { node, .. } => {
                let enrollment = enrollment(&node, desired, observed);
                timed(async move { engine.fleet.enroll(&enrollment?).await.map(|()| Effect::Enrolled(node)) })
            }
            Action::Reenroll { node, .. } => {
                let enrollment = enrollment(&node, desired, observed);
                timed(
                    async move { engine.fleet.readmit(&enrollment?).await.map(|()| Effect::Readmitted(node)) },
                )
            }
            Action::Upload { node, blobs } => timed(upload(engine, id.clone(), node, blobs)),
            Action::SetMembers { .. }
            | Action::SetPeers { .. }
            | Action::EndRestore { .. }
            | Action::EndReplacement { .. } => {
                let change = action.state_change().expect("these actions change the state");
                timed(record(engine, change))
            }
            Action::Renew { node, address } => {
                let role = desired.nodes.get(&node).map(|node| node.role);
                timed(renew(engine, node, role, address))
            }
            Action::AdvanceKeyRotation { from } => {
                let nodes: Vec<_> = desired.nodes.keys().cloned().collect();
                timed(async move {
                    engine.project.advance_rotation(from, &nodes).await.map(Effect::RotationAdvanced)
                })
            }
            Action::Decommission { node, stage: DecommissionStep::Cancel } => {
                timed(cancel_decommission(engine, node))
            }
            Action::Decommission { node, stage } => {
                let drain_timeout_ms = u64::from(desired.limits.drain_seconds) * 1000;
                let deadline = STEP_DEADLINE + Duration::from_millis(drain_timeout_ms);
                let hook = removal_hook(&node, desired, observed, engine.clock.now());
                let machine = observed.machine_path(&node).cloned();
                let work = async move {
                    if stage == DecommissionStep::Cordon {
                        if let Some((endpoint, run)) = &hook {
                            let limit = STEP_DEADLINE + Duration::from_secs(run.timeout_seconds.into());
                            with_deadline(limit, engine.fleet.run_hook(endpoint, run)).await?;
                        }
                        engine.evacuate(&node).await?;
                    } else if let Some(machine) = &machine {
                        engine.confirm_deletion(machine, DeletionMoment::BeforeDrain).await?;
                    }

                    let request = decommission(engine, node, stage, replaced.is_some(), drain_timeout_ms);
                    with_deadline(deadline, request).await
                };
                reported(engine, id.clone(), work).boxed()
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

/// The job for a deletion step of `destroy`. Any other kind of step fails.
pub(super) fn removal<'e>(engine: &'e Engine, rate_limiter: &Arc<RateLimiter>, step: Step) -> Job<'e> {
    match step.action {
        Action::Remove { path } => {
            let work = remove(engine, Arc::clone(rate_limiter), path, None);
            job(step.id.clone(), reported(engine, step.id, work))
        }
        _ => failed(step.id, Failure::invalid("`destroy` can only run deletion steps")),
    }
}

pub(super) fn failed(step: StepId, failure: Failure) -> Job<'static> {
    std::future::ready(vec![StepResult { step, result: Err(failure.into()) }]).boxed()
}

fn job<'e>(step: StepId, work: impl Future<Output = Result<Effect, StepError>> + Send + 'e) -> Job<'e> {
    async move { vec![StepResult { step, result: work.await }] }.boxed()
}

/// Limits `work` to [`STEP_DEADLINE`].
fn timed<'e>(
    work: impl Future<Output = Result<Effect, Failure>> + Send + 'e,
) -> BoxFuture<'e, Result<Effect, StepError>> {
    with_deadline(STEP_DEADLINE, work).boxed()
}

async fn with_deadline<T>(
    deadline: Duration,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, StepError> {
    Ok(tokio::time::timeout(deadline, work).await.map_err(|_| timeout_error(deadline))??)
}

fn timeout_error(deadline: Duration) -> StepError {
    let message = format!("timed out after {} seconds", deadline.as_secs());
    StepError { failure: Failure::transient(message), timed_out: true }
}

/// Calls a provider through the rate limiter. Time spent waiting for the limiter does not count against
/// `deadline`.
async fn call<T, F: Future<Output = Result<T, Failure>>>(
    engine: &Engine,
    rate_limiter: &RateLimiter,
    lane: LaneKey,
    deadline: Duration,
    call: impl Fn() -> F,
) -> Result<T, StepError> {
    let attempt = || async { tokio::time::timeout(deadline, call()).await.ok().transpose() };
    let response = rate_limiter.send(lane, &*engine.clock, &engine.cancel, attempt).await?;
    response.ok_or_else(|| timeout_error(deadline))
}

async fn ensure(
    engine: &Engine,
    rate_limiter: Arc<RateLimiter>,
    step: EnsureStep,
    user_data: Option<UserData>,
) -> Result<Effect, StepError> {
    let EnsureStep { path, spec, .. } = step;
    let provider = engine.sites.provider_for(&path).ok_or_else(|| no_site(&path))?;
    let lane = (path.site.clone(), Some(path.kind));
    let is_host = matches!(&spec, ResourceSpec::Machine(machine) if machine.host.is_some());
    let deadline = if is_host { HOST_DEADLINE } else { STEP_DEADLINE };
    let request = EnsureRequest { path, spec, user_data };
    let ensured = call(engine, &rate_limiter, lane, deadline, || provider.ensure(&request)).await;
    let EnsureResponse { change, resource } = ensured?;
    Ok(Effect::Ensured(Box::new(resource), change))
}

/// Deletes a resource. The machine of a `replaced` node is deleted only while the state file still marks the
/// replacement, because afterwards its path refers to the new machine.
async fn remove(
    engine: &Engine,
    rate_limiter: Arc<RateLimiter>,
    path: ResourcePath,
    replaced: Option<NodeName>,
) -> Result<Effect, StepError> {
    let provider = engine.sites.provider_for(&path).ok_or_else(|| no_site(&path))?;
    let lane = (path.site.clone(), None);
    let remove = || async {
        if let Some(node) = &replaced
            && !begin_replacement(engine, node).await?
        {
            return Ok(RemoveOutcome::Absent);
        }
        if path.kind == ResourceKind::Machine {
            engine.confirm_deletion(&path, DeletionMoment::BeforeDeletion).await?;
        }
        provider.remove(&path).await
    };
    let warnings = path.node().and_then(|node| provider.capabilities().warnings.remove(&node));
    let may_erase = warnings.is_some_and(|warnings| warnings.remove.is_some());
    let deadline = if may_erase { HOST_DEADLINE } else { REMOVE_DEADLINE };
    let removed = call(engine, &rate_limiter, lane, deadline, remove).await?;
    Ok(Effect::Removed(path, removed))
}

fn no_site(path: &ResourcePath) -> Failure {
    let message = format!("`{path}` is in a site that the blueprint does not declare");
    Failure::invalid(message)
}

fn enrollment(name: &NodeName, desired: &Desired, observed: &Observed) -> Result<Enrollment, Failure> {
    let node = desired.nodes.get(name);
    let Some(endpoint) = node.and_then(|node| reach(name, node, desired, observed)) else {
        let message = format!("the machine of {name} has no address");
        return Err(Failure::not_ready(message));
    };
    let masters = master_peers(desired, observed, &endpoint.site);
    Ok(Enrollment { endpoint, masters, agent: desired.agent(name).clone() })
}

async fn upload(engine: &Engine, id: StepId, node: NodeName, blobs: Vec<Blob>) -> Result<Effect, Failure> {
    let total = blobs.iter().map(|blob| blob.size).sum();
    let sent = AtomicU64::new(0);
    let reported = AtomicU64::new(0);
    let progress = |bytes: u64| {
        let done = sent.fetch_add(bytes, Ordering::Relaxed) + bytes;
        // Report every eighth of the total, which keeps the journal small.
        if done.saturating_sub(reported.load(Ordering::Relaxed)) >= total / 8 {
            reported.store(done, Ordering::Relaxed);
            engine.events.emit(EventKind::StepProgress { id: id.clone(), done, total });
        }
    };
    engine.fleet.upload(&node, &blobs, &progress).await?;
    Ok(Effect::Uploaded(node, blobs))
}

/// Writes a change to the state file. Fails if another run has written a different member list first.
async fn record(engine: &Engine, change: StateChange) -> Result<Effect, Failure> {
    let stored = engine.project.change_state(change.clone()).await?;
    let outcome = match &change {
        StateChange::SetMembers { component, members } => {
            if stored.members().get(component) != Some(members) {
                let message = format!("another run changed the members of {component} concurrently");
                let hint = "run the command again; it continues from the other run's changes";
                return Err(Failure::denied(message).with_hint(hint));
            }
            match &members.change {
                Some(pending) => format!("requested on {}", pending.executor),
                None if members.members.len() == 1 => "1 member".to_owned(),
                None => format!("{} members", members.members.len()),
            }
        }
        StateChange::SetPeers(list) => {
            let keys = list.nodes.values().filter(|node| node.key.is_some()).count();
            let stage = if list.is_active { "" } else { ", not in use yet" };
            format!("{keys} of {} keys{stage}", list.nodes.len())
        }
        StateChange::EndRestore { .. } => "restore complete".to_owned(),
        StateChange::ClearLifecycle(_) => "ready for the new machine".to_owned(),
        _ => "recorded".to_owned(),
    };
    Ok(Effect::Recorded(change, outcome))
}

/// Records in the state file that the replacement of `node` begins; `false` if none is requested any more.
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
    let undeclared = || Failure::invalid(format!("{node} is not declared"));
    let certificate = engine.project.renew(&node, role.ok_or_else(undeclared)?, address).await?;
    Ok(Effect::Renewed(node, certificate))
}

async fn cancel_decommission(engine: &Engine, node: NodeName) -> Result<Effect, Failure> {
    if engine.fleet.decommission(&node, DecommissionStep::Cancel).await?.members == 0 {
        let message =
            "the node was decommissioned before it was declared again, and no longer accepts workloads";
        let hint = format!(
            "a Kubernetes node registers again within five minutes, so run `castrum apply` then; otherwise, \
             `castrum node replace {node}` gives it a new machine without its volumes"
        );
        return Err(Failure::denied(message).with_hint(hint));
    }
    let change = StateChange::ClearLifecycle(node);
    engine.project.change_state(change.clone()).await?;
    Ok(Effect::Recorded(change, "accepting workloads again".to_owned()))
}

/// Cordons, drains or force-removes `node` through a master. A cordon returns at once; the others repeat
/// until no component lists the node as a member, `timeout_ms` has passed, or the run is cancelled. A drain
/// that is still blocked at the timeout fails, because a forced removal would override the blocker.
async fn decommission(
    engine: &Engine,
    node: NodeName,
    step: DecommissionStep,
    replaced: bool,
    timeout_ms: u64,
) -> Result<Effect, Failure> {
    let started_at = engine.clock.now();
    loop {
        // Record the replacement before calling the masters. If another run has already completed it, they
        // would decommission the new machine.
        if replaced && !begin_replacement(engine, &node).await? {
            return Ok(Effect::Decommissioned(node, DecommissionStage::Removed));
        }

        let remaining = engine.fleet.decommission(&node, step).await?;
        if step == DecommissionStep::Cordon {
            return Ok(Effect::Decommissioned(node, DecommissionStage::Cordoned));
        }
        if remaining.members == 0 {
            return Ok(Effect::Decommissioned(node, DecommissionStage::Removed));
        }

        let now = engine.clock.now();
        let timed_out = now.since(started_at) >= timeout_ms;
        if timeout_ms > 0
            && let Some(blocker) = remaining.blocker
        {
            if timed_out {
                let message = format!("{node} was not drained within {} s: {blocker}", timeout_ms / 1000);
                let hint = "the node stays cordoned; resolve that and run `castrum apply`, or set `timeouts.drain` to `0s` to override it";
                return Err(Failure::denied(message).with_hint(hint));
            }
            Progress::current().report(&blocker);
        }

        if timed_out {
            return Ok(Effect::Decommissioned(node, DecommissionStage::DrainTimedOut(remaining.workload)));
        } else if engine.cancel.is_set() {
            let message = format!("interrupted with {} workloads still running", remaining.workload);
            return Err(Failure::not_ready(message));
        }

        engine.sleep_until(now.plus(DECOMMISSION_POLL_MS)).await;
    }
}

async fn publish(engine: &Engine, steps: Vec<(StepId, Publication)>) -> Vec<StepResult> {
    let (ids, publications): (Vec<_>, Vec<_>) = steps.into_iter().unzip();
    let response = engine.fleet.publish(&publications).await;
    let results = ids.into_iter().zip(publications).map(|(step, publication)| {
        let result = match response.as_ref().map(|refused| refused.get(&publication.manifest.node)) {
            Err(failure) => Err(failure.clone().into()),
            // Another run published in the meantime. The next plan starts from that run's manifest.
            Ok(Some(reason)) => Err(Failure::not_ready(format!("refused: {reason}")).into()),
            Ok(None) => Ok(Effect::Published(publication)),
        };
        StepResult { step, result }
    });
    results.collect()
}
