//! The frame of an operation that changes a cluster: its exclusive lock, its journal and the result of its run.

use std::sync::Arc;

use castrum_model::names::{ClusterId, Role, Timestamp};
use castrum_model::status::Phase;
use castrum_planner::desired::Desired;
use castrum_planner::event::What;
use castrum_planner::plan::{Area, Progress};
use castrum_provider::{Clock, Fleet};

use super::context::Context;
use super::environment::clock;
use super::error::{Error, ErrorClass};
use super::files::cannot_write;
use super::frontend::{Activity, Frontend};
use crate::cancel::Cancel;
use crate::events::{Events, Listener};
use crate::keyring::trust::{Trust, unix_seconds};
use crate::reconcile::{Engine, Noop, Outcome, ProjectPort, Sites, TrustedProject};
use crate::state::{Guard, Holder, Journal, Lease, Project, ProjectError, StateError, TakeError, told};

/// An operation in progress. It holds the project's file lock and, with remote state, the lease until it is dropped.
pub(super) struct Operation<'a> {
    pub(super) context: &'a Context,
    pub(super) frontend: &'a dyn Frontend,
    /// The command's name in the journal and in the lock.
    verb: &'static str,
    /// The run id.
    id: String,
    _guard: Guard,
}

/// How a run of the engine ended.
pub struct RunResult {
    /// The last plan and observation.
    pub outcome: Outcome,
    /// Why the run did not reach its goal. `None` on success.
    pub failure: Option<ErrorClass>,
    /// The time at which the run ended.
    pub ended_at: Timestamp,
}

impl RunResult {
    /// The number of the failure's class, or 0 on success.
    pub fn code(&self) -> u8 {
        self.failure.map_or(0, ErrorClass::code)
    }

    /// Emits the last event of a run and returns its result.
    pub(super) fn finish(engine: &Engine, outcome: Outcome, failure: Option<ErrorClass>) -> Self {
        let result = Self { outcome, failure, ended_at: engine.clock.now() };
        let (progress, debt) = (result.outcome.progress, result.outcome.plan.debt.clone());
        engine.events.say(What::RunFinished { progress, debt, code: result.code() });
        result
    }
}

impl<'a> Operation<'a> {
    /// Locks the cluster against all other operations.
    pub(super) fn begin(
        context: &'a Context,
        frontend: &'a dyn Frontend,
        verb: &'static str,
    ) -> Result<Self, Error> {
        let (project, id) = (&context.project, format!("{:x}-{:x}", unix_seconds(), std::process::id()));
        project.check_bucket()?;
        project.make_work_dir()?;
        let holder = Holder { run: id.clone(), pid: std::process::id(), verb: verb.to_owned() };
        let guard = Guard::take(&project.work_dir(), &holder).map_err(|error| match error {
            ProjectError::Held { .. } => Error::of(ErrorClass::Locked, &error)
                .hint("wait until it has ended; `castrum events --follow` shows what it does"),
            _ => error.into(),
        })?;
        let operation = Self { context, frontend, verb, id, _guard: guard };
        if let Some(shared) = project.shared() {
            let wait = |lease: &Lease| {
                frontend.note(&format!(
                    "{} may be at work; its lease is watched for {} s, and taken over if it is not renewed\n",
                    told(lease),
                    lease.length_ms / 1000
                ));
            };
            shared.take(&holder, &wait).map_err(|error| untaken(&error, project))?;
            project.meet()?;
        }
        Ok(operation)
    }

    /// Opens the journal and emits the first event of the run.
    pub(super) fn start_run(&self, cluster: &ClusterId, clock: &Arc<dyn Clock>) -> Result<Events, Error> {
        let project = &self.context.project;
        let path = project.journal_path();
        let journal = Journal::open(&path).map_err(|error| cannot_write(&path, &error))?;
        let nodes = self.context.blueprint.groups.values().map(|group| group.count as usize).sum();
        let mut listeners: Vec<Box<dyn Listener>> = vec![Box::new(journal)];
        listeners.extend(self.frontend.listener(Activity::Run { nodes, clock }));
        if let Some(remote) = project.shared().and_then(|shared| shared.chronicle()) {
            listeners.push(Box::new(remote));
        }
        let events = Events::new(&self.id, Arc::clone(clock), listeners);
        events.say(What::RunStarted { verb: self.verb.to_owned(), cluster: cluster.clone() });
        Ok(events)
    }

    /// Builds the engine for the run. It stops when the user cancels or the lease is lost. Without `trust` it can neither
    /// enroll nodes nor change the lock file.
    pub(super) fn engine(
        &self,
        sites: Sites,
        fleet: Arc<dyn Fleet>,
        trust: Option<Arc<Trust>>,
        events: Events,
    ) -> Engine {
        let project: Arc<dyn ProjectPort> = match trust {
            Some(trust) => Arc::new(TrustedProject { trust, project: Arc::clone(&self.context.project) }),
            None => Arc::new(Noop),
        };
        let lease = self.context.project.shared().and_then(|shared| shared.tenure());
        let cancel = self.frontend.cancellation().bound_to(lease);
        Engine { clock: clock(&sites), sites, fleet, project, events, cancel }
    }

    /// Fails if the lease was lost during the run.
    pub(super) fn check_lease(&self) -> Result<(), Error> {
        let Some(shared) = self.context.project.shared() else { return Ok(()) };
        match shared.tenure() {
            Some(tenure) if !tenure.holds() => Err(StateError::Gone(shared.gone(&tenure)).into()),
            _ => Ok(()),
        }
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        if let Some(shared) = self.context.project.shared() {
            shared.release();
        }
    }
}

fn untaken(error: &TakeError, project: &Project) -> Error {
    match error {
        TakeError::Held(lease) => Error::of(ErrorClass::Locked, error).hint(format!(
            "wait until it has ended; if it never will, `castrum unlock {} -f {}` breaks its lease",
            lease.id,
            project.blueprint_path().display()
        )),
        TakeError::Careless(_) => Error::of(ErrorClass::Preflight, error)
            .hint("use a store that knows `If-Match` and `If-None-Match` on writes, as S3 does"),
        TakeError::Place(place) => Error::of(ErrorClass::Other, error).hint(place.remedy()),
    }
}

/// Awaits `work`, but abandons it when the user cancels a second time.
pub(super) async fn unless_forced<T>(cancel: &Cancel, work: impl Future<Output = T>) -> Result<T, Error> {
    tokio::select! {
        result = work => Ok(result),
        () = cancel.wait_for_force() => Err(Error::new(ErrorClass::Interrupted, "interrupted")),
    }
}

/// Classifies the outcome of `destroy` or `recover`, where every failure is a partial result.
pub(super) fn classify_progress(outcome: &Outcome) -> Option<ErrorClass> {
    match outcome.progress {
        None => Some(ErrorClass::Interrupted),
        Some(Progress::Converged) => None,
        Some(_) => Some(ErrorClass::Partial),
    }
}

/// Classifies the outcome of a reconcile loop. `None` means that the cluster converged.
pub(super) fn classify(outcome: &Outcome, desired: &Desired) -> Option<ErrorClass> {
    Some(match outcome.progress {
        None => ErrorClass::Interrupted,
        Some(Progress::Converged) => return None,
        Some(_) if outcome.plan.debt.iter().any(|debt| debt.area == Area::Preflight) => ErrorClass::Preflight,
        Some(_) if outcome.plan.debt.iter().any(|debt| debt.area == Area::Health) => ErrorClass::Health,
        Some(_) if usable(outcome, desired) => ErrorClass::Partial,
        Some(_) => match outcome.plan.debt.iter().map(|debt| debt.area).min() {
            Some(Area::Safety) => ErrorClass::Refused,
            Some(Area::Preflight) => ErrorClass::Preflight,
            Some(Area::Infrastructure) => ErrorClass::Infrastructure,
            Some(Area::Boot) => ErrorClass::Boot,
            Some(Area::Health | Area::Platform) | None => ErrorClass::Platform,
        },
    })
}

/// Whether the platform can be used all the same: a majority of masters is healthy in every component.
fn usable(outcome: &Outcome, desired: &Desired) -> bool {
    let masters = || desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let carried = &desired.carried[&Role::Master];
    let healthy = |name| {
        let heard = outcome.observed.nodes.get(name).and_then(|seen| seen.heard.as_ref());
        heard.is_some_and(|heard| {
            let phase = |component| heard.status.components.get(component).map(|status| status.phase);
            carried.iter().all(|component| phase(component) == Some(Phase::Healthy))
        })
    };
    masters().filter(|(name, _)| healthy(*name)).count() > masters().count() / 2
}
