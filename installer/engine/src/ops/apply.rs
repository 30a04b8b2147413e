//! `plan` and `apply`, and the sequence that every change to a cluster shares: preview, safety checks, approval, backup, pinning
//! and the reconcile loop.

use std::path::Path;

use castrum_config::stack::Reversibility;
use castrum_model::names::Digest;
use castrum_planner::change::{
    Change, DeployedVersions, begin_decommissions, begin_rollout, forget_deleted_nodes, to_back_up,
};
use castrum_planner::desired::Desired;
use castrum_planner::event::Event;
use castrum_planner::lock::{Lock, StateChange, machine_configs};
use castrum_planner::plan::Progress;
use ring::rand::SystemRandom;

use super::backup::BackupSource;
use super::context::{Context, lock_with_placeholders};
use super::environment::{has_real_nodes, lock_with_local_agent, pin_artifacts, run_fleet};
use super::error::{Error, ErrorClass};
use super::files::{read_blueprint, write_blueprint};
use super::frontend::{Confirmation, Frontend, Report};
use super::operation::{Operation, RunResult, classify, unless_forced};
use super::preview::{PlanReport, Preview, preview};
use super::safeguards::{
    pin_identities, preflight, refuse_forbidden, refuse_unapproved_irreversible, refuse_without_keyring,
    warn_without_keyring,
};
use super::saved_plan::{SavedPlan, plan_digest};
use crate::backup::BackupStore;
use crate::fleet::ManifestSyncScope;
use crate::keyring::trust::unix_seconds;
use crate::pin::pin_images;
use crate::reconcile::{Engine, Outcome, Sites};
use crate::state::{read_journal, runs};
use crate::text::difference_sentence;

/// Options of [`apply`].
#[derive(Default)]
pub struct ApplyOptions {
    /// Retry changes that nodes have rolled back.
    pub retry: bool,
    /// The saved plan to apply. The operation fails if the current plan differs from it.
    pub saved: Option<SavedPlan>,
}

/// The result of applying a blueprint.
pub struct ApplyResult {
    /// How the run ended.
    pub run: RunResult,
    /// The desired cluster.
    pub desired: Desired,
    /// The lock file after the run.
    pub lock: Lock,
    /// The events of the run.
    pub events: Vec<Event>,
}

/// Computes what [`apply`] would do; `retry` is as in [`ApplyOptions`]. An unsafe plan is returned too, so that it can be shown:
/// see [`PlanReport::check`].
pub async fn plan(context: &Context, frontend: &dyn Frontend, retry: bool) -> Result<PlanReport, Error> {
    let lock = lock_with_local_agent(context)?;
    let preview = checked_preview(context, frontend, lock.as_ref(), retry).await?;
    warn_without_keyring(context, frontend, &preview.observed)?;
    let plan = preview.plan(context, lock.as_ref())?;
    frontend.note(&context.release_mismatch_notes(lock.as_ref()));
    Ok(plan)
}

/// Makes the cluster match its blueprint.
pub async fn apply(
    context: &Context,
    frontend: &dyn Frontend,
    options: ApplyOptions,
) -> Result<ApplyResult, Error> {
    let operation = Operation::begin(context, frontend, "apply")?;
    let retry = options.retry || options.saved.as_ref().is_some_and(|saved| saved.retry);
    let saved = options.saved.map(|saved| saved.digest);
    converge(&operation, Request { saved, retry, ..Request::default() }).await
}

/// How one use of [`converge`] differs from a plain `apply`.
#[derive(Default)]
pub(super) struct Request<'a> {
    /// The user has already approved the operation.
    pub(super) approved: bool,
    /// The digest of a saved plan, which the current plan must match.
    pub(super) saved: Option<Digest>,
    /// A changed lock file, which is written only after approval.
    pub(super) next: Option<Lock>,
    /// Retry changes that nodes have rolled back.
    pub(super) retry: bool,
    /// A change to the blueprint file, which is written only after approval.
    pub(super) edit: Option<Edit<'a>>,
}

/// A change to the blueprint file.
pub(super) struct Edit<'a> {
    /// The content that the change is based on. A concurrent edit is never overwritten.
    pub(super) from: &'a [u8],
    pub(super) to: &'a str,
}

impl Edit<'_> {
    fn write(&self, path: &Path) -> Result<(), Error> {
        if read_blueprint(path)? != self.from {
            let text = "the blueprint was modified while this command was running, so it was not updated";
            return Err(Error::new(ErrorClass::Stale, text).hint("run the same command again"));
        }
        write_blueprint(path, self.to)
    }
}

/// Observes the cluster and refuses blueprint changes that no plan can apply.
async fn checked_preview(
    context: &Context,
    frontend: &dyn Frontend,
    lock: Option<&Lock>,
    retry: bool,
) -> Result<Preview, Error> {
    let preview = preview(context, frontend, lock.cloned()).await?.with_retry(retry);
    context.refuse_renamed(lock)?;
    context.refuse_overlaps(&preview)?;
    context.refuse_fixed_settings(lock, &preview)?;
    preview.masters(lock)?;
    Ok(preview)
}

/// Plans, checks the plan, asks for approval, and reconciles until the cluster matches the blueprint.
pub(super) async fn converge(operation: &Operation<'_>, request: Request<'_>) -> Result<ApplyResult, Error> {
    let (context, frontend) = (operation.context, operation.frontend);
    let Request { approved, saved, next, retry, edit } = request;
    let blueprint = context.project.blueprint_path();
    let lock = if next.is_some() { next.clone() } else { lock_with_local_agent(context)? };
    let preview = checked_preview(context, frontend, lock.as_ref(), retry).await?;
    preview.refuse_without_masters(lock.as_ref())?;
    let plan = preview.plan(context, lock.as_ref())?;
    if saved.is_some_and(|digest| plan_digest(&context.project, &plan.forecast).ok() != Some(digest)) {
        let text = "the saved plan is stale: the blueprint, the lock file or the cluster has changed";
        return Err(Error::new(ErrorClass::Stale, text)
            .hint(format!("create a new plan with `castrum plan {} --out ...`", blueprint.display())));
    }
    frontend.note(&context.release_mismatch_notes(lock.as_ref()));
    plan.check()?;
    preflight(&preview).await?;
    refuse_without_keyring(context, &preview.observed)?;
    // A pending wait may unblock steps that the forecast does not contain.
    let may_change =
        plan.has_steps() || plan.forecast.progress == Progress::Pending || !plan.blocked_removals.is_empty();
    if may_change {
        frontend.report(Report::Plan { plan: &plan, for_approval: !approved });
    }
    warn_irreversible(frontend, &plan.changes);
    if (may_change || edit.is_some()) && !approved {
        frontend.confirm(Confirmation::Apply)?;
    }
    if let Some(edit) = edit {
        edit.write(blueprint)?;
    }
    let next = back_up_before(context, frontend, next, &plan.changes, &plan.deployed_versions).await?;
    let (engine, desired, lock) = start(operation, preview, &plan.deployed_versions, next).await?;
    let outcome = unless_forced(&engine.cancel, engine.converge(desired.clone())).await??;
    operation.check_lease()?;
    record_outcome(context, &desired, &engine.sites, &outcome)?;
    let failure = classify(&outcome, &desired);
    let run = RunResult::finish(&engine, outcome, failure);
    let (events, _) = read_journal(&context.project.journal_path()).unwrap_or_default();
    // The run may have changed the lock file.
    let lock = context.lock().ok().flatten().unwrap_or(lock);
    Ok(ApplyResult { run, desired, lock, events: runs(events).pop().unwrap_or_default() })
}

/// Starts the run: creates the keyring, pins everything in the lock file, and builds the engine.
async fn start(
    operation: &Operation<'_>,
    preview: Preview,
    deployed: &DeployedVersions,
    next: Option<Lock>,
) -> Result<(Engine, Desired, Lock), Error> {
    let context = operation.context;
    let (project, removals) = (&context.project, preview.removals());
    let mut lock = match next {
        Some(next) => next,
        None => project.lock_or_new(&context.blueprint.name)?,
    };
    let masters = preview.masters(Some(&lock))?;
    lock.state.apply(StateChange::SetMasters(masters));
    lock.pins.pin_sites(&context.blueprint, &preview.observed);
    project.write_lock(&lock)?;
    context.keyring(&lock.pins.cluster_id)?.open_or_create(unix_seconds(), &SystemRandom::new())?;
    let trust = context.trust(&lock.pins.cluster_id)?;
    let events = operation.start_run(&lock.pins.cluster_id, &preview.clock)?;
    pin_images(&preview.sites, &mut lock.pins).await?;
    pin_artifacts(context, &mut lock, &events).await?;
    let configs = context.component_configs(&lock);
    // Some versions are known only now.
    let changes = context.changes(Some(&lock), &configs, deployed);
    refuse_forbidden(&changes)?;
    refuse_unapproved_irreversible(
        &context.changes(Some(&lock), &preview.component_configs, deployed),
        &changes,
    )?;
    begin_rollout(&mut lock.state, configs, deployed);
    preview.machine_drift.record(&mut lock.state, &preview.desired, &preview.observed);
    begin_decommissions(&mut lock.state, &preview.desired, &preview.observed);
    pin_identities(&preview.sites, &mut lock).await?;
    project.write_lock(&lock)?;
    let sites = context.sites(&lock).await?.removing_only(&removals);
    let desired = Desired { retry: preview.desired.retry, ..context.desired(&lock, &sites)? };
    let desired = desired.with_keys(trust.keys()?);
    let fleet = run_fleet(context, &lock, &sites, &trust, ManifestSyncScope::All)?;
    Ok((operation.engine(sites, fleet, Some(trust), events), desired, lock))
}

/// Warns about irreversible changes before the user approves the plan.
fn warn_irreversible(frontend: &dyn Frontend, changes: &[Change]) {
    for change in changes.iter().filter(|change| change.reversibility == Reversibility::Irreversible) {
        for difference in
            change.differences.iter().filter(|one| one.reversibility == Reversibility::Irreversible)
        {
            let description = difference_sentence(difference);
            frontend
                .note(&format!("warning: irreversible change to `{}`: {description}\n", change.component));
        }
    }
}

/// Creates and verifies a backup before an irreversible change to a component that backed-up data depends on.
/// Returns the lock file to continue with, which records the backup.
async fn back_up_before(
    context: &Context,
    frontend: &dyn Frontend,
    next: Option<Lock>,
    changes: &[Change],
    deployed: &DeployedVersions,
) -> Result<Option<Lock>, Error> {
    let Some(pinned) = context.lock()?.filter(|_| has_real_nodes(context)) else { return Ok(next) };
    let mut next = next.unwrap_or_else(|| pinned.clone());
    let irreversible = to_back_up(&context.stack, changes, deployed, &next.state);
    if !irreversible.is_empty() {
        let (source, store) = (
            BackupSource::open(context, frontend, pinned).await?,
            BackupStore::for_project(&context.project, None),
        );
        for backup in source.back_up_all(&store, true).await? {
            frontend.note(&format!(
                "created backup {} in `{}` before the change\n",
                backup.name,
                store.name()
            ));
        }
        next.state.apply(StateChange::RecordBackup(irreversible));
    }
    Ok(Some(next))
}

/// Updates the lock file after a run: drops the state of deleted nodes, and ends the rollout if the cluster
/// converged.
fn record_outcome(
    context: &Context,
    desired: &Desired,
    sites: &Sites,
    outcome: &Outcome,
) -> Result<(), Error> {
    // Reread the lock file, because the run may have pinned bootstrap nodes.
    let Some(mut lock) = context.lock()? else { return Ok(()) };
    let configs = context.component_configs(&lock_with_placeholders(context, Some(lock.clone())));
    let before = lock.clone();
    forget_deleted_nodes(&mut lock.state, desired, &outcome.observed);
    if outcome.progress == Some(Progress::Converged) {
        let made = machine_configs(&context.blueprint, &sites.capabilities());
        lock.state.apply(StateChange::EndRollout { components: configs, machines: made });
        lock.pins.forget_unused(
            &context.blueprint,
            &outcome.observed,
            &sites.possibly_stale(&outcome.observed),
        );
    }
    if lock != before {
        context.project.write_lock(&lock)?;
    }
    Ok(())
}
