//! Restores the snapshots of components.

use std::collections::BTreeSet;

use castrum_backup::{Store, snapshot};
use castrum_config::stack::Stack;
use castrum_model::backup::Backup;
use castrum_model::manifest::Blob;
use castrum_model::names::{ComponentName, ResourceKind, Timestamp};
use castrum_planner::backup::{
    RestoreRefusal, abandoned_restores, all_masters_lost, check_restorable, lost_members,
};
use castrum_planner::record::{ClusterRecord, PendingRestore, StateChange};
use castrum_project::error::{Error, ErrorClass};
use castrum_reconcile::Engine;
use castrum_state::store::{Project, random_bytes};
use castrum_state::text::utc;
use futures_util::TryStreamExt as _;
use itertools::Itertools;

use super::handover::Handover;
use super::survivor::Recovery;
use crate::access::preview::{Preview, preview_with};
use crate::backup::choice::defect;
use crate::backup::ops::list::find_by_name;
use crate::backup::store::own_keys;
use crate::change::checked_plan;
use crate::change::execute::ApplyResult;
use crate::change::frontend::{Confirmation, Frontend, RestorePreview};
use crate::change::intent::{Goal, Intent};
use crate::change::operation::Operation;
use crate::change::report::removed_paths;

pub(super) async fn choose_named(
    frontend: &dyn Frontend,
    store: &Store,
    names: &[String],
) -> Result<Vec<Backup>, Error> {
    let backups = find_by_name(store, names).await?;
    if let Some(target) = backups.iter().map(|backup| backup.subject().to_string()).duplicates().next() {
        return Err(Error::usage(format!("several of the backups are of {target}"))
            .hint("pass at most one backup per component or claim"));
    }
    frontend.show(&backups.iter().filter_map(defect).collect_vec());
    Ok(backups)
}

/// `backups` are snapshots of components in `store`. `next` is a changed record to start from.
pub(super) async fn restore_components(
    operation: &Operation<'_>,
    store: &Store,
    backups: &[Backup],
    next: Option<ClusterRecord>,
) -> Result<ApplyResult, Error> {
    let context = operation.context;
    let pinned = next.clone().map_or_else(|| context.existing_record(), Ok)?;
    for backup in backups {
        refuse_unknown_encryption_key(&context.stack, &context.project, &pinned, backup)?;
        // Reading a snapshot to its end authenticates it.
        let mut plaintext = snapshot::read(store, backup);
        while plaintext.try_next().await?.is_some() {}
    }

    let preview = observe(operation, pinned).await?;
    restore_observed(operation, store, backups, next, preview, None).await
}

/// Observes with retries, because a master whose machine is not observed now is permanently removed from the membership.
pub(super) async fn observe(operation: &Operation<'_>, record: ClusterRecord) -> Result<Preview, Error> {
    preview_with(operation.context, operation.frontend, Some(record), Engine::observe_for_run).await
}

/// Like [`restore_components`], for `backups` that are known to be readable, and a `preview` from [`observe`].
pub(super) async fn restore_observed(
    operation: &Operation<'_>,
    store: &Store,
    backups: &[Backup],
    next: Option<ClusterRecord>,
    preview: Preview,
    recovery: Option<&Recovery<'_>>,
) -> Result<ApplyResult, Error> {
    let Operation { context, frontend, .. } = *operation;
    let mut record = next.clone().map_or_else(|| context.existing_record(), Ok)?;
    let abandoned = abandoned_restores(&preview.desired, &preview.observed);
    end_superseded_restores(frontend, &mut record, backups, &abandoned);

    let mut new = Vec::new();
    for backup in backups {
        let Some(snapshot) = backup.component() else { continue };
        check_restorable(snapshot, &preview.desired, &record.pins).map_err(refusal_error)?;
        if record.state.restores().contains_key(&snapshot.component) {
            frontend.note(&format!("resuming the restore of {}\n", snapshot.component));
        } else {
            new.push(backup);
        }
    }

    preview.masters(Some(&record))?;
    // Refuse undeclared masters, which would keep running the old etcd after the restore.
    if preview.desired.adjusted_to(&preview.observed).nodes.len() > preview.desired.nodes.len() {
        return Err(Error::refused("the masters in the blueprint differ from the existing masters")
            .hint("run `castrum apply` first, or revert the blueprint change"));
    }

    let (mut effects, mut state_changes) = plan_restores(&new, &record, &preview, recovery)?;
    if record.serial == 0 {
        // The state was lost with the masters. The blueprint and the lock file are the best record of what the agents run.
        state_changes.push(StateChange::BeginRollout {
            components: preview.component_configs.clone(),
            undeployed: BTreeSet::new(),
        });
    }
    drop(preview);

    let handover = Handover::prepare(operation, store).await?;
    let mut epoch = record.state.backup_epoch();
    if !new.is_empty() {
        epoch = epoch.max(handover.bucket_epoch.unwrap_or_default()).max(store.epoch().await?) + 1;
        state_changes.push(StateChange::RaiseBackupEpoch(epoch));
    }

    let confirmed_lost = recovery.map_or_default(|recovery| recovery.loss.unreachable.clone());
    let intent = Intent { goal: Goal::Restore, confirmed_lost, next, state_changes, ..Intent::default() };
    let checked = checked_plan(operation, intent).await?;
    let plan = checked.plan();
    // The new epoch would keep the masters from storing that backup.
    if let Some(claim) = plan.report.data_loss.claims_to_back_up().next()
        && handover.bucket_epoch.is_some()
    {
        return Err(Error::refused(format!("a pending change would delete the data of {claim}"))
            .hint("run `castrum apply` first, or revert the blueprint change"));
    }

    effects.removed = removed_paths(&plan.report.forecast)
        .filter(|path| {
            path.kind == ResourceKind::Machine && !plan.preview.desired.resources.contains_key(*path)
        })
        .map(|path| path.name.clone())
        .collect();
    let request = if new.is_empty() {
        Confirmation::Apply
    } else {
        Confirmation::Restore { cluster: &record.pins.cluster_name, preview: &effects }
    };
    let approved = checked.approve(frontend, request)?;
    if let Some(recovery) = recovery {
        recovery.refuse_if_outdated(operation).await?;
    }

    handover.run(operation, backups, epoch).await?;
    Box::pin(approved.execute(operation)).await
}

/// Fails if the backup's data was encrypted with keys that this cluster's keyring cannot derive.
fn refuse_unknown_encryption_key(
    stack: &Stack,
    project: &Project,
    record: &ClusterRecord,
    backup: &Backup,
) -> Result<(), Error> {
    // A dry run does not fetch a missing keyring.
    if !stack.has_encryption_key()
        || !project.has_keyring()?
        || own_keys(project, &record.pins.cluster_id)?.contains(&backup.key)
    {
        return Ok(());
    }

    let Backup { name, cluster, .. } = backup;
    let text = format!("cannot restore `{name}`: this keyring lacks the key that encrypts the secrets in it");
    Err(Error::refused(text).hint(format!(
        "restore it in a fresh checkout with the lock file of the cluster {cluster}; this also re-creates lost masters"
    )))
}

/// In `record`, cancels the pending restores that are `abandoned` or that another of `backups` replaces.
fn end_superseded_restores(
    frontend: &dyn Frontend,
    record: &mut ClusterRecord,
    backups: &[Backup],
    abandoned: &BTreeSet<ComponentName>,
) {
    for (component, pending) in record.state.restores().clone() {
        let backup = &pending.backup;
        let is_superseded = backups.iter().any(|next| {
            next.name != *backup && next.component().is_some_and(|snapshot| snapshot.component == component)
        });
        if is_superseded {
            frontend.note(&format!("abandoning the unfinished restore of {component} from `{backup}`\n"));
        }
        if is_superseded || abandoned.contains(&component) {
            record.state.apply(StateChange::EndRestore { component, id: pending.id });
        }
    }
}

fn refusal_error(refusal: RestoreRefusal) -> Error {
    let error = Error::from_error(ErrorClass::Refused, &refusal);
    match refusal {
        RestoreRefusal::Newer { .. } => error
            .hint("use the blueprint and `castrum.lock` from after the cluster's last upgrade")
            .hint("without them, run `castrum upgrade` first, and then restore the backups by name")
            .hint("if the cluster and its state are lost, `castrum apply` creates one to upgrade"),
        RestoreRefusal::NoQuorum { component, .. } => error
            .hint(format!(
                "also pass a backup of {component}; both are then restored on the remaining masters"
            ))
            .hint(
                "if you have no such backup, delete the remaining masters at their provider; the restore \
                 then re-creates all masters",
            ),
        RestoreRefusal::NoMemberList { .. } => error.hint(
            "bring that machine back, or delete the machines of all masters at their provider; the \
                 restore then re-creates all masters",
        ),
        RestoreRefusal::UndeclaredMember { node, .. } => error.hint(format!(
            "keep {node} in the blueprint until the restore is complete, or run `castrum apply` first to \
             remove it from the membership"
        )),
        RestoreRefusal::UnobservedSite { .. } => {
            error.hint("run the command again when the site is reachable")
        }
        RestoreRefusal::Unsupported { .. } => error.hint("use the stack that the backup was taken with"),
    }
}

/// Returns the effects of restoring the `new` backups, and the state changes that begin the restores. The
/// caller fills in `RestorePreview::removed`.
fn plan_restores<'a>(
    new: &[&'a Backup],
    record: &ClusterRecord,
    preview: &Preview,
    recovery: Option<&Recovery<'_>>,
) -> Result<(RestorePreview<'a>, Vec<StateChange>), Error> {
    let Preview { desired, observed, clock, .. } = preview;
    let snapshots: Vec<_> =
        new.iter().filter_map(|backup| Some((&backup.name, backup.component()?))).collect();
    let masters: BTreeSet<_> = desired.masters().map(|(name, _)| name.clone()).collect();
    let mut changes = Vec::new();

    // A restore in progress may have re-created only some masters, so look for lost masters only at the start.
    let lost = if !record.state.restores().is_empty() || new.is_empty() {
        BTreeSet::new()
    } else if let Some(recovery) = recovery {
        changes.extend(recovery.loss.address_change(recovery.component, &record.state));
        recovery.loss.lost.clone()
    } else if all_masters_lost(desired, observed).map_err(refusal_error)? {
        changes.push(StateChange::ClearMembers);
        masters.clone()
    } else {
        lost_members(
            &snapshots.iter().map(|(_, stored)| stored.component.clone()).collect(),
            desired,
            observed,
        )
        .map_err(refusal_error)?
    };

    for (name, stored) in snapshots {
        let snapshot = Blob { digest: stored.sha256.clone(), size: stored.bytes };
        changes.push(StateChange::BeginRestore {
            component: stored.component.clone(),
            restore: PendingRestore { id: new_id(clock.now())?, backup: name.clone(), snapshot },
            lost: lost.clone(),
        });
    }

    let is_recovery = recovery.is_some();
    Ok((
        RestorePreview { backups: new.to_vec(), masters, lost, removed: BTreeSet::new(), is_recovery },
        changes,
    ))
}

/// Generates a restore ID: a readable timestamp and a random suffix. Nodes use the ID in names.
fn new_id(now: Timestamp) -> Result<String, Error> {
    let at: String = utc(now).chars().filter(char::is_ascii_alphanumeric).collect();
    Ok(format!("{at}-{:08x}", u32::from_be_bytes(random_bytes()?)))
}
