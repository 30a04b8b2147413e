//! The backups that precede the loss of data, or a change that cannot be undone.

use std::collections::BTreeSet;

use castrum_model::backup::{Backup, BackupReason, Consistency};
use castrum_model::names::ReleaseName;
use castrum_model::volumes::ClaimName;
use castrum_planner::change::{Change, DeployedVersions, to_back_up};
use castrum_planner::claim_backups::PlannedBackup;
use castrum_planner::data_loss::DataLossPlan;
use castrum_planner::record::{ClusterRecord, StateChange};
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_software::Installer as _;
use castrum_software::kubernetes::claim_access;

use crate::access::kubernetes::kubernetes;
use crate::backup::runner::{BackupRunner, Selection};
use crate::notifier::Notifier;

const RETRY_HINT: &str =
    "remove the cause, and run the command again; `--skip-backup` continues without a new backup";

/// Takes the backups that the plan promised, and enters them in it.
pub(crate) async fn back_up_before_loss(
    context: &Context,
    notifier: &dyn Notifier,
    plan: &mut DataLossPlan,
) -> Result<(), Error> {
    let claims: Vec<_> = plan.claims_to_back_up().cloned().collect();
    let failed = |error: Error| {
        error
            .context("nothing was changed, because the plan deletes data and its backup failed")
            .hint(RETRY_HINT)
    };
    let backups = back_up_claims(context, notifier, &claims).await.map_err(failed)?;

    for planned in plan.claims.iter_mut().filter(|planned| planned.backup == PlannedBackup::New) {
        let Some(backup) = backups.iter().find(|backup| backup.subject() == planned.subject()) else {
            return Err(failed(Error::refused(format!("{} was recreated after the plan", planned.claim))));
        };
        planned.backup = PlannedBackup::stored(backup);
    }
    Ok(())
}

/// Backs up the claims of a release whose data format is about to change, and restores the backups as a test.
pub(crate) async fn back_up_before_upgrade(
    context: &Context,
    notifier: &dyn Notifier,
    name: &ReleaseName,
    namespace: &str,
) -> Result<(), Error> {
    back_up_release(context, notifier, name, namespace).await.map_err(|error| {
        error
            .context(format!(
                "`{name}` was not upgraded, because its data format changes and the backup failed"
            ))
            .hint(RETRY_HINT)
    })
}

/// Takes tested backups of the data that a patch puts at risk: the claims of `releases`, or without any, the components' data.
pub(crate) async fn back_up_before_patch(
    context: &Context,
    notifier: &dyn Notifier,
    releases: &BTreeSet<ReleaseName>,
) -> Result<(), Error> {
    let failed = |error: Error| error.context("the backup failed");
    if releases.is_empty() && context.has_machines() {
        back_up(context, notifier, Selection::Components).await.map_err(failed)?;
    }
    for name in releases {
        let namespace = &context.blueprint.software[name].namespace;
        back_up_release(context, notifier, name, namespace).await.map_err(failed)?;
    }
    Ok(())
}

async fn back_up_release(
    context: &Context,
    notifier: &dyn Notifier,
    name: &ReleaseName,
    namespace: &str,
) -> Result<(), Error> {
    if !context.has_kubernetes_api() {
        return Ok(());
    }

    let claims = claims_of_release(context, name, namespace).await?;
    let backups = back_up_claims(context, notifier, &claims).await?;
    if !backups.is_empty() {
        let runner = BackupRunner::open_default(context, notifier).await?;
        runner.verify(&backups).await.into_result("some backups were not verified")?;
    }
    Ok(())
}

/// Leaves out the claims that have no data, or are annotated `skip`.
async fn claims_of_release(
    context: &Context,
    name: &ReleaseName,
    namespace: &str,
) -> Result<Vec<ClaimName>, Error> {
    let cluster = kubernetes(context).await?;
    let releases = cluster.observe().await?;
    let release =
        releases.into_iter().find(|release| release.name == name.as_str() && release.namespace == namespace);
    let volumes = release.unwrap_or_default().volumes;

    let mut claims = claim_access::list(&cluster.client).await?;
    claims.retain(|claim| volumes.contains(&claim.name) && claim.is_bound() && !claim.is_skipped());
    Ok(claims.into_iter().map(|claim| claim.name).collect())
}

/// Fails unless each of `claims` gets a backup of one instant.
async fn back_up_claims(
    context: &Context,
    notifier: &dyn Notifier,
    claims: &[ClaimName],
) -> Result<Vec<Backup>, Error> {
    if claims.is_empty() {
        return Ok(Vec::new());
    }
    let selection = Selection::Claims(claims.to_vec());
    let backups = back_up(context, notifier, selection).await?;

    for claim in claims {
        let mut all = backups.iter().filter_map(|backup| Some((&backup.name, backup.claim()?)));
        let Some((name, content)) = all.find(|(_, content)| content.claim == *claim) else {
            return Err(Error::other(format!("{claim} got no backup")));
        };
        if let Consistency::Live { cause } = &content.consistency {
            let cause = cause.as_deref().unwrap_or("the claim is annotated `live`");
            return Err(Error::refused(format!("{name} is a live copy, which may be inconsistent: {cause}"))
                .hint(format!("stop the pods that use {claim}")));
        }
        notifier.note(&format!("{claim}: backed up; `castrum backup restore {name}` restores this data\n"));
    }
    Ok(backups)
}

/// Takes tested snapshots of all components that support it, if an irreversible change puts their data at risk. Returns
/// the record to continue with, which records the backup.
pub(crate) async fn back_up_before_irreversible(
    context: &Context,
    notifier: &dyn Notifier,
    next: Option<ClusterRecord>,
    changes: &[Change],
    deployed: &DeployedVersions,
) -> Result<Option<ClusterRecord>, Error> {
    if !context.has_machines() {
        return Ok(next);
    }
    let Some(pinned) = context.record()? else { return Ok(next) };
    let mut next = next.unwrap_or(pinned);

    let irreversible = to_back_up(&context.stack, changes, deployed, &next.state);
    if !irreversible.is_empty() {
        let backups = back_up(context, notifier, Selection::Components).await?;
        for backup in backups {
            notifier.note(&format!("created backup {} before the change\n", backup.name));
        }
        next.state.apply(StateChange::RecordBackup(irreversible));
    }
    Ok(Some(next))
}

async fn back_up(
    context: &Context,
    notifier: &dyn Notifier,
    selection: Selection,
) -> Result<Vec<Backup>, Error> {
    let runner = BackupRunner::open_default(context, notifier).await?;
    let outcomes = runner.create(selection, BackupReason::BeforeChange).await?;
    outcomes.into_result("failed to back up some data")
}
