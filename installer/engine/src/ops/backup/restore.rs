//! Replaces the data of replicated stores, such as etcd, with backups. Also restores releases.
//!
//! ```text
//! verify the files ──▶ safety checks ──▶ approval ──▶ copy to the backup store ──▶ record in the state file ──▶ apply
//! ```
//!
//! Nothing changes before the restore is recorded in the state file. After that, every `apply` continues it.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use castrum_model::manifest::Blob;
use castrum_model::names::{ClusterId, ComponentName, ResourceKind, Timestamp};
use castrum_model::volumes::StorageQuery;
use castrum_planner::backup::{
    Backup, RestoreRefusal, abandoned_restores, all_masters_lost, check_restorable, lost_members,
};
use castrum_planner::lock::{ClusterRecord, PendingRestore, StateChange};
use castrum_state::backup::{BackupFileError, BackupStore, authenticate};
use castrum_state::store::random_bytes;
use castrum_state::text::utc;

use crate::access::preview::{Preview, preview_with};
use crate::access::volumes::{can_move_volumes, inspect_volumes, reassign_misplaced};
use crate::backup::cluster::{BackupList, newest, require_data};
use crate::backup::releases::{Releases, charts};
use crate::change::approve::approve;
use crate::change::checked_plan;
use crate::change::execute::ApplyResult;
use crate::change::frontend::{Confirmation, Frontend, RestorePreview};
use crate::change::intent::{Goal, Intent};
use crate::change::operation::Operation;
use crate::change::report::removed_paths;
use crate::error::{Error, ErrorClass, WithClass as _};
use crate::project::context::Context;
use crate::reconcile::Engine;

pub struct RestoreOptions {
    /// The names or file paths of the backups, at most one per component or release.
    pub backups: Vec<PathBuf>,
    /// The directory in which names are looked up. `None` uses the backups stored with the project's state.
    pub from: Option<PathBuf>,
    /// The id of another cluster whose backups are accepted too.
    pub from_cluster: Option<String>,
}

/// The result of [`restore`].
pub enum Restored {
    /// The run that restored components.
    Components(Box<ApplyResult>),
    /// The backups that were restored into running releases.
    Releases(BackupList),
}

/// Restores backups, or continues a restore that has begun.
pub async fn restore(
    context: &Context,
    frontend: &dyn Frontend,
    options: &RestoreOptions,
) -> Result<Restored, Error> {
    require_data(context)?;
    let operation = Operation::begin(context, frontend, "restore")?;
    let from = options.from_cluster.as_deref().map(str::parse::<ClusterId>).transpose();
    let from = from
        .with_class(ErrorClass::Usage)
        .map_err(|error| error.hint("`castrum backup list -o json` shows the cluster IDs"))?;
    let store = BackupStore::for_project(&context.project, options.from.as_deref());
    let (releases, components): (Vec<_>, Vec<_>) =
        find_all(options, context)?.into_iter().partition(|(backup, _)| backup.chart.is_some());
    if components.is_empty() {
        let restored = restore_releases(&operation, releases, from.as_ref()).await?;
        return Ok(Restored::Releases(BackupList::new(&store, restored)));
    }
    if let Some((Backup { name, .. }, _)) = releases.first() {
        return Err(Error::usage(format!(
            "`{name}` is the backup of a release, and cannot be restored together with a component"
        ))
        .hint("restore the components first, and then the releases with a second `castrum backup restore`"));
    }
    let result = Box::pin(restore_components(&operation, components, from.as_ref())).await?;
    if can_move_volumes(context) {
        Box::pin(locate_volumes(context, frontend)).await;
    }
    let backups = newest(context, &result.record, &store).unwrap_or_default();
    let names: Vec<_> =
        backups.iter().filter(|backup| backup.chart.is_some()).map(|backup| backup.name.as_str()).collect();
    if !names.is_empty() {
        let from = options.from.as_ref().map_or_else(String::new, |dir| format!(" --from {}", dir.display()));
        frontend.note(&format!(
            "note: the data of releases was not changed; if it is lost too, run `castrum backup restore {}{from}`\n",
            names.join(" ")
        ));
    }
    Ok(Restored::Components(Box::new(result)))
}

/// A volume that has moved since the backup is no longer where the restored objects say.
async fn locate_volumes(context: &Context, frontend: &dyn Frontend) {
    let located = async {
        reassign_misplaced(context, frontend, &inspect_volumes(context, &StorageQuery::default()).await?)
            .await
    };
    if let Err(error) = located.await {
        frontend.note(&format!(
            "warning: cannot check where the volumes are: {}\nhint: run `castrum volume repair` once the nodes are ready\n",
            error.summary()
        ));
    }
}

async fn restore_components(
    operation: &Operation<'_>,
    found: Vec<LocatedBackup>,
    from: Option<&ClusterId>,
) -> Result<ApplyResult, Error> {
    let (context, frontend) = (operation.context, operation.frontend);
    let pinned = context.existing_record()?;
    // Observe with retries, because a master whose machine is not observed now is permanently removed from the
    // membership.
    let preview = preview_with(context, frontend, Some(pinned.clone()), Engine::observe_for_run).await?;
    let mut record = pinned.clone();
    let abandoned = abandoned_restores(&preview.desired, &preview.observed);
    end_superseded_restores(frontend, &mut record, &found, &abandoned);
    for (metadata, _) in &found {
        check_restorable(metadata, &preview.desired, &record.pins, from)?;
    }
    let (in_progress, new): (Vec<_>, Vec<_>) = found
        .into_iter()
        .partition(|(metadata, _)| record.state.restores().contains_key(&metadata.component));
    for (metadata, _) in &in_progress {
        frontend.note(&format!("resuming the restore of {}\n", metadata.component));
    }
    preview.masters(Some(&record))?;
    // Refuse undeclared masters, which would keep running the old etcd after the restore.
    if preview.desired.adjusted_to(&preview.observed).nodes.len() > preview.desired.nodes.len() {
        return Err(Error::refused("the masters in the blueprint differ from the existing masters")
            .hint("run `castrum apply` first, or revert the blueprint change"));
    }
    let (mut effects, mut state_changes) = plan_restores(&new, &record, &preview)?;
    if record.serial == 0 {
        // The state was lost with the masters. The blueprint and the lock file are the best record of what the agents run.
        state_changes.push(StateChange::BeginRollout {
            components: preview.component_configs.clone(),
            undeployed: BTreeSet::new(),
        });
    }
    drop(preview);

    let checked =
        checked_plan(operation, Intent { goal: Goal::Restore, state_changes, ..Intent::default() }).await?;
    for (metadata, _) in &new {
        refuse_unknown_encryption_key(context, &record, metadata)?;
    }
    let plan = checked.plan();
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

    for (metadata, external_file) in in_progress.into_iter().chain(new) {
        import_backup(context, &metadata, external_file)?;
    }
    Box::pin(approved.execute(operation)).await
}

/// Fails if the backup's data was encrypted with keys that this cluster's keyring cannot derive.
fn refuse_unknown_encryption_key(
    context: &Context,
    record: &ClusterRecord,
    backup: &Backup,
) -> Result<(), Error> {
    let Some(seed) = &backup.seed else { return Ok(()) };
    if context.has_keyring()? && context.keyring(&record.pins.cluster_id)?.open()?.seeds().contains(seed) {
        return Ok(());
    }
    let Backup { name, cluster, .. } = backup;
    let text = format!("cannot restore `{name}`: this keyring lacks the key that encrypts the secrets in it");
    Err(Error::refused(text).hint(format!(
        "restore it with the lock file and the latest `.castrum/keyring` of cluster {cluster}; this also re-creates \
         lost masters"
    )))
}

/// In `record`, cancels the pending restores that are `abandoned` or that another backup in `found` replaces.
fn end_superseded_restores(
    frontend: &dyn Frontend,
    record: &mut ClusterRecord,
    found: &[LocatedBackup],
    abandoned: &BTreeSet<ComponentName>,
) {
    for (component, pending) in record.state.restores().clone() {
        let backup = &pending.backup;
        let is_superseded = found.iter().any(|(next, _)| next.component == component && next.name != *backup);
        if is_superseded {
            frontend.note(&format!("abandoning the unfinished restore of {component} from `{backup}`\n"));
        }
        if is_superseded || abandoned.contains(&component) {
            record.state.apply(StateChange::EndRestore { component, id: pending.id });
        }
    }
}

/// A backup's metadata, and its file if that is outside the project's backup store.
type LocatedBackup = (Backup, Option<File>);

/// Copies an external backup into the project's backup store, where later runs that resume the restore read
/// it.
fn import_backup(context: &Context, metadata: &Backup, external_file: Option<File>) -> Result<(), Error> {
    let Some(file) = external_file else { return Ok(()) };
    Ok(BackupStore::for_project(&context.project, None).import(metadata, file)?)
}

/// Locates the requested backups. Fails if two belong to the same component.
fn find_all(options: &RestoreOptions, context: &Context) -> Result<Vec<LocatedBackup>, Error> {
    if options.from.is_some() && options.backups.iter().all(|backup| is_path(backup)) {
        let text = "`--from` has no effect, because every backup is given as the path of a file";
        return Err(Error::usage(text).hint("remove `--from`, or give the names of the backups"));
    }
    let mut found: Vec<LocatedBackup> = Vec::new();
    for backup in &options.backups {
        let (metadata, file) = find(backup, options, context)?;
        let Backup { name, component, .. } = &metadata;
        if let Some((other, _)) = found.iter().find(|(other, _)| {
            other.component == *component && other.chart.is_some() == metadata.chart.is_some()
        }) {
            let text = format!("`{}` and `{name}` are both backups of {component}", other.name);
            return Err(Error::usage(text).hint("pass at most one backup per component or release"));
        }
        found.push((metadata, file));
    }
    Ok(found)
}

/// Opens a backup given by its file path or by its name in a store, and authenticates the whole file.
fn find(backup: &Path, options: &RestoreOptions, context: &Context) -> Result<LocatedBackup, Error> {
    let (path, file) = if is_path(backup) {
        (backup.to_owned(), File::open(backup).map_err(BackupFileError::file(backup))?)
    } else {
        BackupStore::for_project(&context.project, options.from.as_deref()).open(&backup.to_string_lossy())?
    };
    let is_external = options.from.is_some() || is_path(backup);
    Ok((authenticate(&path, &file)?, is_external.then_some(file)))
}

fn is_path(backup: &Path) -> bool {
    backup.components().count() > 1 || backup.is_file()
}

impl From<RestoreRefusal> for Error {
    fn from(refusal: RestoreRefusal) -> Self {
        let error = Self::from_error(ErrorClass::Refused, &refusal);
        match refusal {
            RestoreRefusal::OtherCluster { found, .. } => {
                error.hint(format!("to restore it anyway, pass `--from-cluster {found}`"))
            }
            RestoreRefusal::Newer { .. } => error.hint("upgrade the cluster to that version first"),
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
}

/// Returns the effects of restoring the `new` backups, and the state changes that begin the restores. The
/// caller fills in `RestorePreview::removed`.
fn plan_restores<'a>(
    new: &'a [LocatedBackup],
    record: &ClusterRecord,
    preview: &Preview,
) -> Result<(RestorePreview<'a>, Vec<StateChange>), Error> {
    let Preview { desired, observed, clock, .. } = preview;
    let backups: Vec<&Backup> = new.iter().map(|(metadata, _)| metadata).collect();
    let masters: BTreeSet<_> = desired.masters().map(|(name, _)| name.clone()).collect();
    let mut changes = Vec::new();
    // A restore in progress may have re-created only some masters, so look for lost masters only at the start.
    let lost = if !record.state.restores().is_empty() || new.is_empty() {
        BTreeSet::new()
    } else if all_masters_lost(desired, observed)? {
        changes.push(StateChange::ClearMembers);
        masters.clone()
    } else {
        lost_members(&backups.iter().map(|backup| backup.component.clone()).collect(), desired, observed)?
    };
    for backup in &backups {
        let snapshot = Blob { digest: backup.sha256.clone(), size: backup.size };
        changes.push(StateChange::BeginRestore {
            component: backup.component.clone(),
            restore: PendingRestore { id: new_id(clock.now())?, backup: backup.name.clone(), snapshot },
            lost: lost.clone(),
        });
    }
    Ok((RestorePreview { backups, masters, lost, removed: BTreeSet::new() }, changes))
}

/// Generates a restore ID: a readable timestamp and a random suffix. Nodes use the ID in names.
fn new_id(now: Timestamp) -> Result<String, Error> {
    let at: String = utc(now).chars().filter(char::is_ascii_alphanumeric).collect();
    Ok(format!("{at}-{:08x}", u32::from_be_bytes(random_bytes()?)))
}

/// After a confirmation, replaces the data of running releases with authenticated backups. A backup without a file is in
/// the project's store. `from` is another cluster whose backups are accepted.
pub(crate) async fn restore_releases(
    operation: &Operation<'_>,
    found: Vec<(Backup, Option<File>)>,
    from: Option<&ClusterId>,
) -> Result<Vec<Backup>, Error> {
    let (context, frontend) = (operation.context, operation.frontend);
    let pins = context.existing_record()?.pins;
    let (backups, files): (Vec<_>, Vec<_>) = found.into_iter().unzip();
    if let Some(foreign) =
        backups.iter().find(|backup| backup.cluster != pins.cluster_id && from != Some(&backup.cluster))
    {
        return Err(RestoreRefusal::OtherCluster {
            found: foreign.cluster.clone(),
            expected: pins.cluster_id,
        }
        .into());
    }
    let (charts, releases) = (charts(context).await?, Releases::connect(context, frontend).await?);
    let mut targets = Vec::new();
    for backup in &backups {
        targets.push(releases.target_of(backup, &charts).await?);
    }
    approve(frontend, Confirmation::RestoreReleases { cluster: &pins.cluster_name, backups: &backups })?;
    for ((backup, file), release) in backups.iter().zip(files).zip(targets) {
        let file = match file {
            Some(file) => file,
            None => BackupStore::for_project(&context.project, None).open(&backup.name)?.1,
        };
        frontend.note(&format!("{}: restoring {} on {}\n", backup.component, backup.name, release.node));
        release.hooks.restore(backup, Path::new(&backup.name), file).await?;
        frontend.note(&format!("{}: restored\n", backup.component));
    }
    Ok(backups)
}
