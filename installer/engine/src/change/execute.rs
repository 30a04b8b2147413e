//! `plan` and `apply`, and the sequence that every change to a cluster shares: preview, safety checks, approval, backup, pinning
//! and the reconcile loop.

use std::path::PathBuf;
use std::time::Duration;

use castrum_model::names::Timestamp;
use castrum_planner::change::{
    Change, DeployedVersions, begin_decommissions, begin_rollout, forget_deleted_nodes, to_back_up,
};
use castrum_planner::desired::Desired;
use castrum_planner::event::Event;
use castrum_planner::health::{ClusterHealth, ObservedApi};
use castrum_planner::lock::{ImageKey, Lock, SoftwarePins, StateChange, machine_configs};
use castrum_planner::plan::Progress;
use castrum_state::backup::BackupStore;
use castrum_state::keyring::trust::unix_seconds;
use castrum_state::store::{read_journal, runs};
use ring::rand::SystemRandom;

use super::applied::record_applied;
use super::frontend::{Confirmation, Frontend, Report};
use super::operation::{Operation, RunResult, classify};
use super::releases::ReleaseScope;
use super::report::PlanReport;
use super::safeguards::{
    irreversible_differences, refuse_forbidden, refuse_unapproved_irreversible, refuse_without_keyring,
};
use super::saved_plan::{SavedPlan, plan_digest};
use crate::access::boot::report_failed_boots;
use crate::access::diagnose::{Diagnosis, diagnose_nodes};
use crate::access::environment::{is_simulated, lock_with_local_programs, pin_artifacts, run_fleet};
use crate::access::health::{await_health, observe_api, repeat_probes};
use crate::access::moved_hosts::follow_moved_hosts;
use crate::access::preview::{Preview, preview};
use crate::access::site_identity::pin_identities;
use crate::access::site_preflight::{NewImages, preflight};
use crate::backup::cluster::back_up_all;
use crate::error::{Error, ErrorClass};
use crate::files::{read_blueprint, write_blueprint};
use crate::fleet::ManifestSyncScope;
use crate::offline_bundle::OfflineBundle;
use crate::pin::pin_images;
use crate::project::blueprint_edit::BlueprintEdit;
use crate::project::context::{Context, lock_with_placeholders};
use crate::project::stack_secrets::pin_secrets;
use crate::reconcile::{Engine, Outcome, Sites};
use crate::software::Software;
use crate::text::difference_sentence;

/// How long `apply` waits at least for Nodes and releases to become healthy, after a change and without one.
const HEALTH_TIMEOUT_AFTER_CHANGE: Duration = Duration::from_mins(1);
const HEALTH_TIMEOUT_WITHOUT_CHANGE: Duration = Duration::from_secs(15);

#[derive(Default)]
pub struct ApplyOptions {
    /// Retry changes that nodes have rolled back.
    pub retry: bool,
    /// The saved plan to apply. The operation fails if the current plan differs from it.
    pub saved: Option<SavedPlan>,
    /// Delete the volumes of the releases that are uninstalled.
    pub delete_volumes: bool,
    /// The offline bundle to take all pins and files from.
    pub bundle: Option<PathBuf>,
}

/// The result of applying a blueprint.
pub struct ApplyResult {
    pub run: RunResult,
    /// The Nodes and releases after the run.
    pub api: ObservedApi,
    /// The failures of the software steps, or else the reason why a converged cluster is not healthy.
    pub errors: Vec<Error>,
    /// When the run stopped observing the nodes.
    pub observed_at: Timestamp,
    /// Whether the cluster has software, and its platform needed no step.
    pub is_software_only: bool,
    pub desired: Desired,
    /// The lock file after the run.
    pub lock: Lock,
    pub events: Vec<Event>,
    /// Why nodes are unreachable or failing. Empty unless the run failed.
    pub diagnoses: Vec<Diagnosis>,
}

pub(crate) fn software_pins(lock: Option<&Lock>) -> SoftwarePins {
    lock.map(|lock| lock.pins.software.clone()).unwrap_or_default()
}

/// The options of [`converge`]. The default is a plain `apply`.
#[derive(Default)]
pub(crate) struct Request<'a> {
    /// Whether the user has already approved the operation, so that the plan needs no confirmation.
    pub(crate) approved: bool,
    /// Whether to leave the releases and their pins alone, as a repair of the platform must.
    pub(crate) skip_software: bool,
    pub(crate) options: ApplyOptions,
    /// A changed lock file, which is written only after approval.
    pub(crate) next: Option<Lock>,
    /// A change to the blueprint file, which is written only after approval.
    pub(crate) edit: Option<&'a BlueprintEdit>,
    /// The offline bundle whose pins are in `next`.
    pub(crate) bundle: Option<&'a OfflineBundle>,
    /// The check that takes the place of a person's approval in `apply --watch`.
    pub(crate) unattended: Option<&'a PlanGuard<'a>>,
}

/// Fails if a plan must not run.
type PlanGuard<'a> = dyn Fn(&Preview, &PlanReport) -> Result<(), Error> + Sync + 'a;

/// Observes the cluster. Refuses site renames, range overlaps, changed fixed settings and invalid masters.
pub(crate) async fn checked_preview(
    context: &Context,
    frontend: &dyn Frontend,
    lock: Option<&Lock>,
    retry: bool,
) -> Result<Preview, Error> {
    if let Some(lock) = lock {
        context.stack_version(&lock.pins)?;
    }
    let mut current = lock.cloned();
    if let Some(current) = &mut current {
        pin_secrets(context, &mut current.pins)?;
    }
    let mut preview = preview(context, frontend, current).await?;
    if retry {
        preview.desired = preview.desired.with_retries(&preview.observed);
    }
    context.refuse_renamed(lock)?;
    context.refuse_overlaps(&preview)?;
    context.refuse_fixed_settings(lock, &preview)?;
    preview.masters(lock)?;
    Ok(preview)
}

/// Returns the lock file to plan with, and the changed lock file to write after approval. Both follow moved hosts.
async fn planned_locks(
    context: &Context,
    frontend: &dyn Frontend,
    mut next: Option<Lock>,
) -> Result<(Option<Lock>, Option<Lock>), Error> {
    let mut lock = if next.is_some() { next.clone() } else { lock_with_local_programs(context)? };
    for host in follow_moved_hosts(context, frontend, lock.as_mut()).await? {
        let mut changed = next.map_or_else(|| context.existing_lock(), Ok)?;
        host.record(&mut changed);
        next = Some(changed);
    }
    Ok((lock, next))
}

/// Plans, checks the plan, asks for approval, and reconciles until the cluster matches the blueprint.
pub(crate) async fn converge(operation: &Operation<'_>, request: Request<'_>) -> Result<ApplyResult, Error> {
    // The future takes about 16 KiB, which the future of every caller would otherwise contain.
    Box::pin(plan_and_reconcile(operation, request)).await
}

async fn plan_and_reconcile(operation: &Operation<'_>, request: Request<'_>) -> Result<ApplyResult, Error> {
    let (context, frontend) = (operation.context, operation.frontend);
    let Request { approved, skip_software, options, next, edit, bundle, unattended } = request;
    let retry = options.retry || options.saved.as_ref().is_some_and(|saved| saved.retry);
    let delete_volumes = options.saved.as_ref().map_or(options.delete_volumes, |saved| saved.delete_volumes);
    let blueprint = context.project.blueprint_path();
    // Following a moved host needs a person's approval.
    let (lock, next) = if unattended.is_some() {
        (next.clone(), next)
    } else {
        planned_locks(context, frontend, next).await?
    };
    let mut software =
        if skip_software { None } else { Some(Software::load(context, software_pins(lock.as_ref())).await?) };
    let preview = checked_preview(context, frontend, lock.as_ref(), retry).await?;
    preview.refuse_without_masters(lock.as_ref())?;
    let mut plan = preview.plan(context, lock.as_ref())?;
    if let Some(software) = &software {
        plan.software = software.plan(context, frontend, &preview, delete_volumes).await?;
    }
    let current_digest = || plan_digest(context, &plan).ok();
    if options.saved.is_some_and(|saved| current_digest() != Some(saved.digest)) {
        let text = "the saved plan is stale: the blueprint, the lock file or the cluster has changed";
        return Err(Error::new(ErrorClass::Stale, text)
            .hint(format!("create a new plan with `castrum plan {} --out ...`", blueprint.display())));
    }
    frontend.note(&context.release_mismatch_notes(lock.as_ref()));
    plan.check()?;
    unattended.map_or(Ok(()), |guard| guard(&preview, &plan))?;
    let images = preflight(&preview).await?;
    refuse_without_keyring(context, &preview.observed)?;
    // Also ask for approval if the forecast ends in a wait, because unlisted steps may follow it.
    let may_change = plan.has_steps()
        || plan.forecast.progress == Progress::Pending
        || !plan.blocked_removals.is_empty()
        || !plan.software.is_empty();
    if may_change {
        frontend.report(Report::Plan { plan: &plan, for_approval: !approved });
    }
    for (component, difference) in irreversible_differences(&plan.changes) {
        let description = difference_sentence(difference);
        frontend.note(&format!("warning: irreversible change to `{component}`: {description}\n"));
    }
    if (may_change || edit.is_some()) && !approved {
        frontend.confirm(Confirmation::Apply)?;
    }
    if let Some(edit) = edit {
        if read_blueprint(blueprint)? != edit.before.as_bytes() {
            let text = "the blueprint was modified while this command was running; nothing was changed";
            return Err(Error::new(ErrorClass::Stale, text).hint("run the same command again"));
        }
        write_blueprint(blueprint, &edit.after)?;
    }
    let next = back_up_before(context, frontend, next, &plan.changes, &plan.deployed_versions).await?;
    let (engine, desired, lock) =
        start(operation, preview, &plan.deployed_versions, next, images, software.as_mut(), bundle.is_some())
            .await?;
    // The other operations have a narrower goal, which an unhealthy release does not defeat.
    let requires_health = !skip_software && unattended.is_none();
    let execution = Execution { operation, engine, plan: &plan, software, bundle, requires_health };
    let result = Box::pin(execution.run(desired, lock)).await?;

    // `--watch` must not resume a change that a person has interrupted.
    if unattended.is_some() || result.run.failure != Some(ErrorClass::Interrupted) {
        record_applied(context, &result.lock);
    }
    Ok(result)
}

/// An approved plan, with everything that is needed to run it.
struct Execution<'a> {
    operation: &'a Operation<'a>,
    engine: Engine,
    plan: &'a PlanReport,
    software: Option<Software>,
    bundle: Option<&'a OfflineBundle>,
    /// Whether the run fails unless all Nodes and releases become healthy.
    requires_health: bool,
}

impl Execution<'_> {
    async fn run(&self, desired: Desired, lock: Lock) -> Result<ApplyResult, Error> {
        let Self { operation, engine, plan, .. } = self;
        let context = operation.context;

        let early = self.early_scope(&desired);
        let mut errors = Vec::new();
        if let Some(scope) = early {
            errors = operation.run(engine, self.change_releases(scope)).await?;
        }

        let mut outcome = operation.run(engine, engine.converge(desired.clone())).await??;
        record_outcome(context, &desired, &engine.sites, &outcome)?;
        operation.run(engine, report_failed_boots(engine, &desired, &outcome)).await?;
        let mut observed_at = engine.clock.now();
        let mut failure = classify(&outcome, &desired);
        let is_platform_unchanged =
            failure.is_none() && !plan.has_steps() && plan.forecast.progress == Progress::Converged;

        // A second attempt can only do better on a platform that has recovered.
        let is_due = failure.is_none() || (early != Some(ReleaseScope::All) && !plan.software.is_empty());
        if is_due && !engine.cancel.is_set() {
            // A rollout that has just halted on a healthy platform must not be followed by upgrades that may depend on it.
            let has_halted =
                early.is_none() && plan.has_steps() && !matches!(failure, None | Some(ErrorClass::Partial));
            let scope = if has_halted { ReleaseScope::Uninstalls } else { ReleaseScope::All };
            errors = operation.run(engine, self.change_releases(scope)).await?;
        }
        if !errors.is_empty() {
            failure.get_or_insert(ErrorClass::Software);
        }

        let observed = &mut outcome.observed;
        if failure.is_none() && self.requires_health && !plan.software.is_empty() {
            let probed = operation.run(engine, repeat_probes(context, engine, &desired, observed)).await?;
            errors.extend(probed.err());
            failure = errors.first().map(|error| error.class);
        }
        let mut api = ObservedApi::Skipped;
        if failure.is_none() && self.requires_health {
            let wait = await_health(context, engine, &desired, observed, self.health_timeout());
            let (last, error) = operation.run(engine, wait).await?;
            api = last;
            observed_at = engine.clock.now();
            failure = error.as_ref().map(|error| error.class);
            errors.extend(error);
        } else if !engine.cancel.is_set() {
            api = operation.run(engine, observe_api(context, &desired, observed, observed_at)).await?;
        }

        let mut diagnoses = Vec::new();
        if engine.cancel.is_set() && (failure.is_some() || !plan.software.is_empty()) {
            failure = Some(ErrorClass::Interrupted);
        } else if failure.is_some() {
            diagnoses = diagnose_nodes(context, &lock, &desired, observed, observed_at, None).await;
        }

        let run = RunResult::finish_with_software(engine, outcome, failure, &errors);
        let (events, _) = read_journal(&context.project.journal_path()).unwrap_or_default();
        Ok(ApplyResult {
            run,
            observed_at,
            is_software_only: is_platform_unchanged
                && !(plan.software.is_empty() && api.releases().is_empty()),
            api,
            errors,
            desired,
            // The run may have changed the lock file.
            lock: context.lock().ok().flatten().unwrap_or(lock),
            events: runs(events).pop().unwrap_or_default(),
            diagnoses,
        })
    }

    /// The releases to change before the platform. A release can be the reason why the platform is unhealthy, for example
    /// through a webhook. Steps of the platform still precede installs and upgrades, which may need them.
    fn early_scope(&self, desired: &Desired) -> Option<ReleaseScope> {
        let plan = self.plan;
        if plan.software.changes.is_empty() {
            return None;
        }
        let health = ClusterHealth::new(desired, &plan.observed, &ObservedApi::Skipped, plan.now);
        if health.nodes.values().all(|node| node.components.is_empty()) {
            return None;
        }
        Some(if plan.has_steps() { ReleaseScope::Uninstalls } else { ReleaseScope::All })
    }

    /// Runs the software steps, and returns their failures.
    async fn change_releases(&self, scope: ReleaseScope) -> Vec<Error> {
        let Self { operation, engine, plan, .. } = self;
        let Some(software) = &self.software else { return Vec::new() };
        let mut errors = Vec::new();
        if let Some(bundle) = self.bundle
            && scope == ReleaseScope::All
        {
            errors.extend(
                bundle.push_images(operation.context, operation.frontend, &engine.events).await.err(),
            );
        }

        let scope = if errors.is_empty() { scope } else { ReleaseScope::Uninstalls };
        errors.extend(Box::pin(software.apply(operation, engine, &plan.software, scope)).await);
        errors
    }

    /// How long to wait for health. A change of the platform may have moved the pods of any release, so each gets its
    /// `timeout`. Helm has already waited for the releases that changed.
    fn health_timeout(&self) -> Duration {
        if !self.plan.has_differences() {
            return HEALTH_TIMEOUT_WITHOUT_CHANGE;
        }
        if !self.plan.has_steps() {
            return HEALTH_TIMEOUT_AFTER_CHANGE;
        }
        let releases = self.operation.context.blueprint.software.values();
        releases
            .map(|release| Duration::from_secs(release.timeout_seconds.into()))
            .fold(HEALTH_TIMEOUT_AFTER_CHANGE, Ord::max)
    }
}

/// Starts the run: creates the keyring if it is missing, pins what is unpinned, and builds the engine.
async fn start(
    operation: &Operation<'_>,
    preview: Preview,
    deployed: &DeployedVersions,
    next: Option<Lock>,
    images: NewImages,
    software: Option<&mut Software>,
    has_bundle: bool,
) -> Result<(Engine, Desired, Lock), Error> {
    let context = operation.context;
    let (project, removals) = (&context.project, preview.removals());
    let mut lock = next.map_or_else(|| project.lock_or_new(&context.blueprint.name), Ok)?;
    let masters = preview.masters(Some(&lock))?;
    lock.state.apply(StateChange::SetMasters(masters));
    lock.pins.variables = crate::project::variables::overridden_variables(&context.document, &lock.pins);
    lock.pins.pin_sites(&context.blueprint, &preview.observed);
    project.write_lock(&lock)?;
    context.keyring(&lock.pins.cluster_id)?.open_or_create(unix_seconds(), &SystemRandom::new())?;
    pin_secrets(context, &mut lock.pins)?;
    let trust = context.trust(&lock.pins.cluster_id)?;
    let events = operation.start_run(&lock.pins.cluster_id, &preview.clock)?;
    lock.pins.images.extend(images);
    pin_images(&preview.sites, &ImageKey::all(&context.blueprint), &mut lock.pins).await?;
    // A bundle has pinned everything, including its own node agent.
    if !has_bundle {
        pin_artifacts(context, &mut lock, &events).await?;
    }
    if let Some(software) = software {
        software.pin_images(context, &events).await?;
        software.record(context, &mut lock.pins);
    }
    let configs = context.component_configs(&lock);
    // Check the changes again, because the versions of newly pinned packages were unknown in the preview.
    let changes = context.changes(Some(&lock), &configs, deployed);
    refuse_forbidden(&changes)?;
    let approved = context.changes(Some(&lock), &preview.component_configs, deployed);
    refuse_unapproved_irreversible(&approved, &changes)?;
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

/// Backs up all components that support it, and verifies the backups, if an irreversible change puts their
/// data at risk. Returns the lock file to continue with, which records the backup.
async fn back_up_before(
    context: &Context,
    frontend: &dyn Frontend,
    next: Option<Lock>,
    changes: &[Change],
    deployed: &DeployedVersions,
) -> Result<Option<Lock>, Error> {
    let Some(pinned) = context.lock()?.filter(|_| !is_simulated(context)) else { return Ok(next) };
    let mut next = next.unwrap_or_else(|| pinned.clone());
    let irreversible = to_back_up(&context.stack, changes, deployed, &next.state);
    if !irreversible.is_empty() {
        let store = BackupStore::for_project(&context.project, None);
        let location = store.name();
        for backup in back_up_all(context, frontend, pinned, &store, true).await? {
            frontend.note(&format!("created backup {} in `{location}` before the change\n", backup.name));
        }
        next.state.apply(StateChange::RecordBackup(irreversible));
    }
    Ok(Some(next))
}

/// Updates the lock file after a run: drops the state of deleted nodes, records the addresses of SSH hosts, and ends the
/// rollout if the cluster converged.
fn record_outcome(
    context: &Context,
    desired: &Desired,
    sites: &Sites,
    outcome: &Outcome,
) -> Result<(), Error> {
    // Reread the lock file, because the run may have changed it, for example by recording members.
    let Some(mut lock) = context.lock()? else { return Ok(()) };
    let components = context.component_configs(&lock_with_placeholders(context, Some(lock.clone())));
    let before = lock.clone();
    forget_deleted_nodes(&mut lock.state, desired, &outcome.observed);
    lock.pins.record_node_addresses(&outcome.observed, &desired.state.replaced_nodes());
    if outcome.progress == Some(Progress::Converged) {
        let machines = machine_configs(&context.blueprint, &sites.capabilities());
        lock.state.apply(StateChange::EndRollout { components, machines });
        let stale_sites = sites.possibly_stale(&outcome.observed);
        lock.pins.forget_unused(&context.blueprint, &outcome.observed, &stale_sites);
    }
    if lock != before {
        context.project.write_lock(&lock)?;
    }
    Ok(())
}
