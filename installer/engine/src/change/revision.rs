//! Plans against a Git revision instead of the cluster, so that a pull request needs no credential.
//!
//! The forecast installs the base revision in memory. Its outcome stands in for the state and the observation, and the
//! planner then works as in any plan. The result is a [`PlanReport`], from which no `ApprovedPlan` can be made.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use castrum_config::blueprint::Blueprint;
use castrum_config::document::VariableInputs;
use castrum_model::keys::RotationStage;
use castrum_model::names::{ResourceKind, ResourcePath, Timestamp};
use castrum_planner::change::{DeployedVersions, begin_rollout, update_replacement_marks};
use castrum_planner::data_loss::{lost_with_claims, lost_with_resources};
use castrum_planner::desired::Desired;
use castrum_planner::forecast::{ForecastOutcome, forecast_outcome};
use castrum_planner::observed::Observed;
use castrum_planner::plan::Progress;
use castrum_planner::record::network::is_api_open;
use castrum_planner::record::{ClusterRecord, StateChange, machine_configs};
use castrum_project::checkout::{Checkout, Repository};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_project::files::cannot_write;
use castrum_project::pin::changed_archives;
use castrum_project::version_notes::ClusterAge;
use castrum_reconcile::Engine;
use castrum_state::keyring::Administrators;
use castrum_state::store::Project;

use super::administrators::{self, AdministratorChange};
use super::emulation::{review_minor_upgrade, select_emulation};
use super::frontend::Frontend;
use super::infrastructure::declared_values;
use super::prepare::consequences;
use super::report::{BaseRevision, PlanReport};
use super::safeguards::refuse_fixed_settings;
use crate::access::context::ClusterAccess as _;
use crate::access::preview::{Preview, preview_with};
use crate::access::sites::refuse_renamed;
use crate::access::upstream::resolve_for_apply;
use crate::finding::{PlanFinding, version_findings};
use crate::notifier::{FindingCollector, Notifier};
use crate::software::Software;
use crate::software::offline::{AssumedReleases, plan_without_cluster};

/// Computes what `apply` would do with the blueprint at `path` if `revision` were applied and healthy. Reads no secret and
/// no state, contacts no site, and writes nothing to the project. An unsafe plan is returned too.
pub async fn plan_against_revision(
    path: &Path,
    inputs: &VariableInputs,
    revision: &str,
    frontend: &dyn Frontend,
    delete_volumes: bool,
) -> Result<PlanReport, Error> {
    let repository = Repository::containing(path)?;
    let commit = repository.commit(revision)?;
    let head = repository.copy_working_tree()?;
    repository.refuse_linked_inputs(inputs, &head)?;
    let mut context = Context::in_checkout(&head, inputs).map_err(|error| head.relabel_error(error))?;
    frontend.note(&head.relabel(&context.warnings));

    let base = repository.copy_commit(&commit, revision)?;
    let mut applied = None;
    if base.has_blueprint() {
        let assume = async {
            share_first_lock_file(&context.project, &base)?;
            let inputs = repository.base_inputs(inputs, &base, &head)?;
            AssumedCluster::of(&Context::in_checkout(&base, &inputs)?).await
        };
        applied = Some(assume.await.map_err(|error| {
            let hint = format!("this happened while Castrum read the base revision `{revision}`");
            base.relabel_error(error).hint(hint)
        })?);
    }

    let notifier = &FindingCollector::new(frontend);
    if let Some(applied) = &applied
        && applied.keyring_key != context.project.keyring_pin().read()?
    {
        notifier.show(&[PlanFinding::OtherKeyringKey]);
    }

    // On some platforms, a mirror supplies Helm and kubectl together with their checksums.
    let mirrors = applied.as_ref().map_or_default(|applied| applied.mirrors.clone());
    let has_new_mirrors = context.blueprint.stack.mirrors != mirrors;
    context.blueprint.stack.mirrors = mirrors;

    let planned = plan(&context, applied.as_ref(), notifier, delete_volumes).await;
    let mut report = planned.map_err(|error| head.relabel_error(error))?;
    report.data_loss.skips_backup = frontend.skips_backup();
    let mut unchecked = unchecked(&context.blueprint, applied.as_ref(), &report);
    if has_new_mirrors {
        unchecked
            .push("the new `stack.mirrors`, because a preview downloads from those of the base".to_owned());
    }

    let base =
        BaseRevision { revision: revision.to_owned(), commit, has_blueprint: applied.is_some(), unchecked };
    Ok(PlanReport { base: Some(base), findings: notifier.take(), ..report })
}

/// A lock file that the base lacks describes the same cluster, and is no upgrade.
fn share_first_lock_file(head: &Project, base: &Checkout) -> Result<(), Error> {
    let target = Project::for_blueprint(&base.blueprint()).lock_path();
    if head.lock_path().exists() && !target.exists() {
        std::fs::copy(head.lock_path(), &target).map_err(|error| cannot_write(&target, &error))?;
    }
    Ok(())
}

/// A cluster after a successful `apply` of its blueprint.
struct AssumedCluster {
    record: ClusterRecord,
    outcome: ForecastOutcome,
    releases: AssumedReleases,
    mirrors: BTreeMap<String, String>,
    administrators: Administrators,
    /// The lock file's `keyring_key`.
    keyring_key: Option<String>,
}

impl AssumedCluster {
    /// Records what [`execute`](super::execute) records before and after a first run.
    async fn of(context: &Context) -> Result<Self, Error> {
        let Context { blueprint, stack, .. } = context;
        let platform = context.platform();
        let (mut record, software) = with_versions(context, locked_record(context)?).await?;
        record.pins.pin_sites(blueprint, &Observed::default());
        record.pins.forget_unused(blueprint, &Observed::default(), &BTreeSet::new());

        let mut record = platform.record_with_placeholders(Some(record));
        let components = platform.component_configs(&record);
        record.state.apply(StateChange::BeginInstallation);
        record.state.apply(StateChange::SetScaling(record.scaling_for(blueprint)));
        record.state.apply(StateChange::SetApiOpen(is_api_open(blueprint, stack, &record.state)));
        begin_rollout(&mut record.state, components.clone(), &DeployedVersions::default());

        let (sites, mut desired) = context.resolve(Some(record.clone())).await?;
        let masters = desired.masters().map(|(name, _)| name.clone()).collect();
        desired.state.apply(StateChange::SetMasters(masters));
        let outcome = forecast_outcome(&desired, &Observed::default(), sites.clock().now())
            .with_class(ErrorClass::InvalidBlueprint)?;
        if outcome.forecast.progress != Progress::Converged {
            return Err(Error::other("the forecast of a first `apply` does not end in a healthy cluster"));
        }

        let machines = machine_configs(blueprint, &sites.capabilities());
        let values = declared_values(blueprint, &context.document, &desired);
        record.state = outcome.desired.state.clone();
        record.state.apply(StateChange::EndRollout { components, machines });
        record.state.apply(StateChange::SetAppliedInfrastructure(values));

        let deployments = software.deployments(context, &sites, None)?;
        let releases = AssumedReleases { deployments, version: platform.stack_version(&record.pins)? };
        Ok(Self {
            record,
            outcome,
            releases,
            mirrors: blueprint.stack.mirrors.clone(),
            administrators: administrators::declared(blueprint)?,
            keyring_key: context.project.keyring_pin().read()?,
        })
    }
}

fn locked_record(context: &Context) -> Result<ClusterRecord, Error> {
    Ok(context.record()?.unwrap_or_else(|| context.platform().record_with_placeholders(None)))
}

/// Pins the upstream releases and the charts that `record` lacks. Downloads only checksums and charts.
async fn with_versions(
    context: &Context,
    mut record: ClusterRecord,
) -> Result<(ClusterRecord, Software), Error> {
    let platform = context.platform();
    let pins = &mut record.pins;
    let upstream = resolve_for_apply(platform, pins).await?;
    pins.components.extend(upstream);
    let archives = changed_archives(&platform.bundle_sources(pins)?, pins);
    pins.components.extend(archives);

    let software = Software::load(context, pins.software.clone()).await?;
    pins.software = software.pins.clone();
    Ok((record, software))
}

/// The steps of [`prepare`](super::prepare::prepare) that need no cluster.
async fn plan(
    context: &Context,
    applied: Option<&AssumedCluster>,
    notifier: &dyn Notifier,
    delete_volumes: bool,
) -> Result<PlanReport, Error> {
    let platform = context.platform();
    let (record, software) =
        with_versions(context, planned_record(context, applied, notifier).await?).await?;
    let age = if applied.is_some() { ClusterAge::Existing } else { ClusterAge::New };
    notifier.show(&version_findings(platform.version_notes(&record, age)));

    let preview = observe(context, applied, &record, notifier).await?;
    let existing = applied.is_some().then_some(&record);
    refuse_fixed_settings(&context.blueprint, existing, &preview)?;
    preview.masters(existing)?;
    let mut report = preview.plan(notifier, platform, &context.document, existing)?;
    notifier.show(&consequences(platform, &preview, existing));

    let none = AssumedReleases::default();
    let assumed = applied.map_or(&none, |applied| &applied.releases);
    let deployments = software.deployments(context, &preview.sites, None)?;
    report.software =
        plan_without_cluster(platform, &record.pins, assumed, &deployments, delete_volumes).await?;
    if let Some(applied) = applied {
        notifier.show(&plan_administrators(&context.blueprint, applied, &software, &mut report)?);
    }

    let losses = &mut report.data_loss.losses;
    losses.extend(lost_with_claims(&report.software.deleted_claims, None));
    losses.extend(lost_with_resources(&preview.desired, &preview.observed, &preview.removals(), None));
    losses.sort_by(|a, b| a.data.cmp(&b.data));
    losses.dedup_by(|a, b| a.data == b.data);
    Ok(report)
}

fn plan_administrators(
    blueprint: &Blueprint,
    applied: &AssumedCluster,
    software: &Software,
    report: &mut PlanReport,
) -> Result<Vec<PlanFinding>, Error> {
    let declared = administrators::declared(blueprint)?;
    let Some(change) = AdministratorChange::between(applied.administrators.clone(), declared) else {
        return Ok(Vec::new());
    };
    change.refuse_unsafe_removal(blueprint, RotationStage::Steady)?;
    let kept = administrators::passwords_in_use(blueprint, software, Some(&applied.record), &report.software);
    Ok(change.add_to(report, &kept))
}

/// Makes the assumed record the state of the checkout, and returns it with the versions and the moves that are now declared.
async fn planned_record(
    context: &Context,
    applied: Option<&AssumedCluster>,
    notifier: &dyn Notifier,
) -> Result<ClusterRecord, Error> {
    let Some(applied) = applied else {
        // No site exists yet, so none may be opened under a name that only the lock file has.
        let mut record = locked_record(context)?;
        record.pins.sites.retain(|name, _| context.blueprint.sites.contains_key(name));
        return Ok(record);
    };
    let base = &applied.record.pins;
    let has_other_id = context.project.locked_pins()?.is_some_and(|pins| pins.cluster_id != base.cluster_id);
    if base.cluster_name != context.blueprint.name || has_other_id {
        let text = format!(
            "the base revision describes another cluster: `{}` with the ID {}",
            base.cluster_name, base.cluster_id
        );
        return Err(
            Error::refused(text).hint("restore the blueprint's `name` and the lock file's `cluster_id`")
        );
    }
    context.project.create_work_dir()?;
    context.project.replace_state(&applied.record)?;

    let mut record = context.existing_record()?;
    select_emulation(context.platform(), &context.project, &mut record.pins)?;
    notifier.show(&review_minor_upgrade(context, &record.pins).await?);
    refuse_renamed(&context.blueprint, Some(&record))?;
    record.begin_site_moves(&context.blueprint);
    Ok(record)
}

async fn observe(
    context: &Context,
    applied: Option<&AssumedCluster>,
    record: &ClusterRecord,
    notifier: &dyn Notifier,
) -> Result<Preview, Error> {
    let observe_at = |now: Timestamp| match applied {
        Some(applied) => applied.outcome.observe(now),
        None => Observed { taken_at: now, ..Observed::default() },
    };
    let assume = async |engine: &Engine, _: &Desired| observe_at(engine.clock.now());
    let mut preview = preview_with(context, notifier, Some(record.clone()), assume).await?;

    // Other machine images in the lock file need new machines.
    let before = applied.into_iter().flat_map(|applied| &applied.record.pins.images);
    let changed = before.filter(|(key, image)| record.pins.images.get(*key) != Some(*image));
    let sites: BTreeSet<_> = changed.map(|(key, _)| &key.site).collect();
    let desired = preview.desired.clone();
    let nodes = desired.nodes.iter().filter(|(_, node)| sites.contains(&node.machine.site));
    update_replacement_marks(
        &mut preview.desired.state,
        &desired,
        &preview.observed,
        nodes.map(|(name, _)| name),
    );
    Ok(preview)
}

fn unchecked(blueprint: &Blueprint, applied: Option<&AssumedCluster>, report: &PlanReport) -> Vec<String> {
    let is_machine = |path: &ResourcePath| path.kind == ResourceKind::Machine;
    let removes_machines = super::report::removed_paths(&report.forecast).any(is_machine);
    let changes_releases = !report.software.changes.is_empty();

    let subjects = [
        (
            applied.is_some(),
            "the cluster: drift, failing nodes, unfinished changes, and another version of Castrum",
        ),
        (true, "the sites: credentials, access to hosts, quotas, machine types and costs"),
        (true, "the values of secrets, and the content of SOPS files"),
        (
            changes_releases,
            "the Kubernetes API's defaults and rejections, what charts look up in it, and the fields that a changed CRD drops",
        ),
        (
            report.changes_administrators,
            "whether `apply` runs with a listed administrator's key, and the restarts of a key rotation",
        ),
        (
            removes_machines,
            "which volumes are on the deleted machines, and whether `apply` can move them first",
        ),
    ];
    let mut unchecked: Vec<_> =
        subjects.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect();

    for (name, pinned) in applied.into_iter().flat_map(|applied| &applied.record.pins.sites) {
        if blueprint.sites.get(name).is_some_and(|site| !pinned.matches(site)) {
            unchecked.push(format!("whether the new settings of site `{name}` still select the account and region of its resources"));
        }
    }
    unchecked
}
