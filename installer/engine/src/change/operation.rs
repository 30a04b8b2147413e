//! The common parts of every operation that changes a cluster: its exclusive lock, its journal and the result
//! of its run.

use std::sync::{Arc, Once};
use std::time::Duration;

use castrum_model::names::{ClusterId, Role, Timestamp};
use castrum_model::status::Phase;
use castrum_planner::desired::Desired;
use castrum_planner::event::EventKind;
use castrum_planner::plan::{FailureArea, FailureReason, PlanFailure, Progress, Subject};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::files::cannot_write;
use castrum_provider::{Clock, Fleet};
use castrum_reconcile::cancel::Cancel;
use castrum_reconcile::{Engine, Noop, Outcome, ProjectPort, Sites, TrustedProject, copy_state_to_masters};
use castrum_state::events::{Events, Listener, Recorder};
use castrum_state::keyring::trust::{Trust, unix_seconds};
use castrum_state::store::{
    AcquireLeaseError, CommandLock, Journal, Lease, LockHolder, Project, ProjectError, describe_lease,
    user_at_host,
};

use super::approve::Approval;
use super::frontend::Frontend;
use crate::access::state_copy::stale_state;
use crate::notifier::Activity;

/// The verb of a pass of `watch`.
pub(crate) const WATCH: &str = "watch";
const PASS_NOTE: &str = "waiting for `castrum watch` to finish its pass; a repair can take minutes\n";
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(200);

/// An operation in progress. It holds the project's file lock and, with remote state, the lease until it is dropped.
pub(crate) struct Operation<'a> {
    pub(crate) context: &'a Context,
    pub(crate) frontend: &'a dyn Frontend,
    /// The command's name in the journal and in the lock.
    verb: &'static str,
    run_id: String,
    /// The events of the run.
    pub(super) recorder: Recorder,
    /// `None` in a dry run, which blocks no other command, and in a nested operation.
    lock: Option<CommandLock>,
    /// Stops the run like a cancellation by the user.
    pub(crate) preemption: Option<Cancel>,
}

/// How a run of the engine ended.
pub struct RunResult {
    pub outcome: Outcome,
    /// Why the run did not reach its goal. `None` on success.
    pub failure: Option<ErrorClass>,
    pub ended_at: Timestamp,
}

impl RunResult {
    /// The process exit code, which is 0 on success.
    pub fn code(&self) -> u8 {
        self.failure.map_or(0, ErrorClass::code)
    }

    /// Emits the last event of a run and returns its result. `errors` are those of the software layer.
    pub(crate) fn finish(
        engine: &Engine,
        outcome: Outcome,
        failure: Option<ErrorClass>,
        errors: &[Error],
    ) -> Self {
        let result = Self { outcome, failure, ended_at: engine.clock.now() };
        engine.events.emit(result.last_event(errors));
        result
    }

    fn last_event(&self, software_errors: &[Error]) -> EventKind {
        // The outcome describes only the platform.
        let progress = match self.failure {
            Some(ErrorClass::Interrupted) => None,
            Some(ErrorClass::Software | ErrorClass::Health) => Some(Progress::Partial),
            _ => self.outcome.progress,
        };
        let software = software_errors.iter().filter(|error| error.class != ErrorClass::Interrupted);
        let software = software.map(|error| PlanFailure {
            subject: Subject::Software,
            reason: FailureReason::Software { message: error.message.clone(), causes: error.causes.clone() },
            since: self.ended_at,
            area: FailureArea::Software,
        });
        let failures = self.outcome.plan.failures.iter().cloned().chain(software).collect();
        EventKind::RunFinished { progress, failures, code: self.code() }
    }
}

impl<'a> Operation<'a> {
    /// Takes the file lock and any remote lease, waiting for a dead holder's to expire. Fails on a live one, unless a person's
    /// command finds a pass of `watch`.
    pub(crate) fn begin(
        context: &'a Context,
        frontend: &'a dyn Frontend,
        verb: &'static str,
    ) -> Result<Self, Error> {
        let project = &context.project;
        let run_id = format!("{:x}-{:x}", unix_seconds(), std::process::id());
        project.check_bucket()?;
        let mut operation = Self {
            context,
            frontend,
            verb,
            run_id,
            recorder: Recorder::default(),
            lock: None,
            preemption: None,
        };
        if frontend.is_dry_run() {
            return Ok(operation);
        }

        project.create_work_dir()?;
        let holder =
            LockHolder { run: operation.run_id.clone(), pid: std::process::id(), verb: verb.to_owned() };
        let announced = Once::new();
        let announce_pass = || announced.call_once(|| frontend.note(PASS_NOTE));
        let await_pass = |other: &str| {
            let waits = other == WATCH && verb != WATCH;
            if waits {
                announce_pass();
                std::thread::sleep(LOCK_RETRY_DELAY);
            }
            waits
        };

        operation.lock = loop {
            match CommandLock::take(&project.work_dir(), &holder) {
                Err(ProjectError::Locked { verb: Some(other), .. }) if await_pass(&other) => {}
                taken => break Some(taken?),
            }
        };

        if let Some(remote) = project.remote() {
            let wait = |lease: &Lease| {
                if lease.holder.verb == WATCH {
                    return announce_pass();
                }
                frontend.note(&format!(
                    "the state is leased by {}; waiting {} s, then taking over the lease unless it is renewed\n",
                    describe_lease(lease),
                    lease.length_ms / 1000
                ));
            };
            loop {
                match remote.acquire_lease(&holder, &wait) {
                    Err(AcquireLeaseError::Held(lease)) if await_pass(&lease.holder.verb) => {}
                    acquired => break acquired.map_err(|error| lease_error(&error, project))?,
                }
            }
            project.sync_with_backend()?;
        }
        Ok(operation)
    }

    /// Another run under this operation's lock, with its own entry in the journal.
    pub(crate) fn nested<'b>(&'b self, context: &'b Context, verb: &'static str) -> Operation<'b> {
        let run_id = format!("{}-{verb}", self.run_id);
        Operation {
            context,
            verb,
            run_id,
            recorder: Recorder::default(),
            lock: None,
            preemption: None,
            ..*self
        }
    }

    /// Opens the journal and emits the first event of the run.
    pub(crate) fn start_run(&self, cluster: &ClusterId, clock: &Arc<dyn Clock>) -> Result<Events, Error> {
        let project = &self.context.project;
        let path = project.journal_path();
        let journal = Journal::open(&path).map_err(|error| cannot_write(&path, &error))?;
        let nodes = self.context.blueprint.groups.values().map(|group| group.count as usize).sum();
        let mut listeners: Vec<Box<dyn Listener>> = vec![Box::new(journal), Box::new(self.recorder.clone())];
        listeners.extend(self.frontend.listener(Activity::Run { nodes, clock }));
        if let Some(remote) = project.remote().and_then(|remote| remote.journal_listener()) {
            listeners.push(Box::new(remote));
        }
        let events = Events::new(&self.run_id, Arc::clone(clock), listeners);

        let user = Some(self.context.current_administrator(cluster).unwrap_or_else(user_at_host));
        events.emit(EventKind::RunStarted { command: self.verb.to_owned(), cluster: cluster.clone(), user });
        Ok(events)
    }

    /// Builds the engine for the run. It stops when the user cancels or the lease is lost. Without `trust` it can neither
    /// enroll nodes nor change the state file.
    pub(crate) fn engine(
        &self,
        approval: &Approval,
        sites: Sites,
        fleet: Arc<dyn Fleet>,
        trust: Option<Arc<Trust>>,
        events: Events,
    ) -> Engine {
        let project: Arc<dyn ProjectPort> = match trust {
            Some(trust) => Arc::new(TrustedProject {
                trust,
                project: Arc::clone(&self.context.project),
                fleet: Arc::clone(&fleet),
            }),
            None => Arc::new(Noop),
        };
        let lease = self.context.project.remote().and_then(|remote| remote.lease_guard());
        let cancel =
            self.frontend.cancellation().with_lease_guard(lease).with_preemption(self.preemption.clone());
        let sites = sites.removing_only(approval.removals());
        Engine { project, events, cancel, ..Engine::observer(sites, fleet, None) }
    }

    /// Awaits `work`, which is a loop of `engine`. Fails if the user forces an exit or the lease was lost. The loop itself
    /// cannot tell a lost lease from a cancellation by the user.
    pub(crate) async fn run<T>(&self, engine: &Engine, work: impl Future<Output = T>) -> Result<T, Error> {
        let copy_state = || copy_state_to_masters(&self.context.project, &*engine.fleet);
        copy_state().await;
        let output = tokio::select! {
            biased;
            () = engine.fleet.wait_for_newer_state() => return Err(stale_state(&self.context.project)),
            output = unless_forced(&engine.cancel, Box::pin(work)) => output?,
        };
        copy_state().await;
        if let Some(remote) = self.context.project.remote() {
            remote.require_lease()?;
        }
        Ok(output)
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        if self.lock.is_some()
            && let Some(remote) = self.context.project.remote()
        {
            remote.release();
        }
    }
}

fn lease_error(error: &AcquireLeaseError, project: &Project) -> Error {
    match error {
        AcquireLeaseError::Held(lease) => Error::from_error(ErrorClass::Locked, error).hint(format!(
            "wait for the other command to finish; if it has died, break its lease with `castrum state unlock {} -f {}`",
            lease.id,
            project.blueprint_path().display()
        )),
        AcquireLeaseError::Probe(cause) => {
            let class = if cause.is_temporary() { ErrorClass::Other } else { ErrorClass::Preflight };
            Error::from_error(class, error).hint(cause.hint())
        }
        AcquireLeaseError::Backend(cause) => Error::from_error(ErrorClass::Other, error).hint(cause.hint()),
    }
}

/// Awaits `work`, but drops it and fails as `Interrupted` when the user cancels a second time.
pub(crate) async fn unless_forced<T>(cancel: &Cancel, work: impl Future<Output = T>) -> Result<T, Error> {
    tokio::select! {
        result = work => Ok(result),
        () = cancel.wait_for_force() => Err(Error::new(ErrorClass::Interrupted, "interrupted")),
    }
}

/// Classifies the outcome of `destroy` or `recover`, where every failure is a partial result.
pub(crate) fn classify_progress(outcome: &Outcome) -> Option<ErrorClass> {
    match outcome.progress {
        None => Some(ErrorClass::Interrupted),
        Some(Progress::Converged) => None,
        Some(_) => Some(ErrorClass::Partial),
    }
}

/// Classifies the outcome of a reconcile loop. `None` means that the cluster converged.
pub(crate) fn classify(outcome: &Outcome, desired: &Desired) -> Option<ErrorClass> {
    let areas = || outcome.plan.failures.iter().map(|failure| failure.area);
    Some(match outcome.progress {
        None => ErrorClass::Interrupted,
        Some(Progress::Converged) => return None,
        Some(_) if areas().any(|area| area == FailureArea::Preflight) => ErrorClass::Preflight,
        Some(_) if areas().any(|area| area == FailureArea::Health) => ErrorClass::Health,
        Some(_) if is_usable(outcome, desired) => ErrorClass::Partial,
        Some(_) => match areas().min() {
            Some(FailureArea::Safety) => ErrorClass::Refused,
            Some(FailureArea::Preflight) => ErrorClass::Preflight,
            Some(FailureArea::Infrastructure) => ErrorClass::Infrastructure,
            Some(FailureArea::Boot) => ErrorClass::Boot,
            Some(FailureArea::Software) => ErrorClass::Software,
            Some(FailureArea::Health | FailureArea::Platform) | None => ErrorClass::Platform,
        },
    })
}

/// Whether the cluster is usable despite failures: every component is healthy on a majority of the masters, or of those
/// that are members. The two differ after `etcd recover`.
fn is_usable(outcome: &Outcome, desired: &Desired) -> bool {
    let components = desired.components(Role::Master.into());
    let healthy = |name| {
        outcome.observed.heartbeat(name).is_some_and(|heartbeat| {
            let phase = |component| heartbeat.status.components.get(component).map(|status| status.phase);
            components.iter().all(|component| phase(component) == Some(Phase::Healthy))
        })
    };

    let masters = || desired.masters().map(|(name, _)| name);
    let member_lists = desired.state.members();
    let members = || member_lists.values().flat_map(|list| list.members.keys());
    masters().filter(|name| healthy(*name)).count() > masters().count() / 2
        || members().filter(|name| healthy(*name)).count() > members().count() / 2
}

#[cfg(test)]
mod tests {
    use castrum_planner::observed::Observed;
    use castrum_planner::plan::Plan;
    use serde_json::json;

    use super::*;

    #[test]
    fn last_event_reports_failed_or_interrupted_software_on_a_converged_platform() {
        let last_event = |class| {
            let plan = Plan::default();
            let observed = Observed::default();
            let outcome = Outcome { progress: Some(Progress::Converged), plan, observed };
            let error = Error { causes: vec!["no such image".to_owned()], ..Error::new(class, "failed") };
            json!(RunResult { outcome, failure: Some(class), ended_at: Timestamp(1) }.last_event(&[error]))
        };
        let failed = last_event(ErrorClass::Software);
        assert_eq!(failed["progress"], "partial");
        assert_eq!(failed["failures"][0]["reason"]["causes"], json!(["no such image"]));
        assert_eq!(
            last_event(ErrorClass::Interrupted),
            json!({ "event": "run-finished", "progress": null, "failures": [], "code": 130 })
        );
    }
}
