//! Replaces the data of replicated stores, such as etcd, with backups. [`data`] restores releases, volumes and
//! images, and [`rebuild`] a whole cluster.
//!
//! ```text
//! verify the files ──▶ safety checks ──▶ approval ──▶ copy to the backup store ──▶ record in the state file ──▶ apply
//! ```
//!
//! Nothing changes before the restore is recorded in the state file. After that, every `apply` continues it.

mod data;
mod rebuild;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use castrum_artifacts::atomic::directory_of;
use castrum_kube_api::requests::StorageQuery;
use castrum_model::manifest::Blob;
use castrum_model::names::{ClusterId, ComponentName, ResourceKind, Timestamp};
use castrum_planner::backup::{
    Backup, BackupSubject, RestoreRefusal, abandoned_restores, all_masters_lost, check_restorable,
    lost_members,
};
use castrum_planner::lock::{ClusterRecord, PendingRestore, StateChange};
use castrum_state::backup::{BackupFileError, BackupStore, authenticate};
use castrum_state::store::{Project, random_bytes};
use castrum_state::text::utc;
use itertools::Itertools;

use crate::access::preview::{Preview, preview_with};
use crate::access::volumes::{can_move_volumes, inspect_volumes, reassign_misplaced};
use crate::backup::cluster::{BackupList, newest, require_data};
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
    pub selection: RestoreSelection,
    /// The name of the release or the claim to restore into, instead of the one that was backed up.
    pub rename: Option<String>,
    /// The directory in which names are looked up. `None` uses the backups stored with the project's state.
    pub from: Option<PathBuf>,
    /// The id of another cluster whose backups are accepted too.
    pub from_cluster: Option<String>,
}

/// The backups to restore.
pub enum RestoreSelection {
    /// Names or file paths, at most one per component, release or claim.
    Backups(Vec<PathBuf>),
    /// The newest backups of this release: that of its hook, or else those of its claims.
    Release(String),
    /// The newest backups of everything, on new machines. With `confirm_lost`, the sites and hosts that the blueprint no longer
    /// declares count as lost without evidence.
    All { confirm_lost: bool },
}

/// The result of [`restore`].
pub enum Restored {
    /// The run that restored components, or the last run of a rebuild.
    Components(Box<ApplyResult>),
    /// The backups of releases, volumes and images that were restored.
    Data(BackupList),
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
    let names = match &options.selection {
        RestoreSelection::Backups(names) => names.clone(),
        RestoreSelection::Release(release) => data::newest_of_release(context, &store, release)?,
        RestoreSelection::All { confirm_lost } => {
            let result = Box::pin(rebuild::rebuild(&operation, options, *confirm_lost)).await?;
            return Ok(Restored::Components(Box::new(result)));
        }
    };

    let (components, data): (Vec<_>, Vec<_>) = find_all(&names, options, &context.project)?
        .into_iter()
        .partition(|found| matches!(found.backup.subject(), BackupSubject::Component(_)));
    if components.is_empty() {
        let restored = Box::pin(data::restore_data(&operation, data, options, from.as_ref())).await?;
        return Ok(Restored::Data(BackupList::new(&store, restored)));
    }
    if let Some(LocatedBackup { backup, .. }) = data.first() {
        let text = format!(
            "`{}` is a backup of {}, and cannot be restored together with a component",
            backup.name,
            backup.subject()
        );
        return Err(Error::usage(text)
            .hint("restore the components first, and then the rest with a second `castrum backup restore`"));
    }
    if options.rename.is_some() {
        return Err(Error::usage("a component cannot be restored under another name").hint("remove `--as`"));
    }

    let result = Box::pin(restore_components(&operation, components, from.as_ref(), None)).await?;
    if can_move_volumes(context.platform()) {
        Box::pin(locate_volumes(context, frontend)).await;
    }
    let backups = newest(context, &result.record, &store).unwrap_or_default();
    let names =
        backups.iter().filter(|backup| backup.chart.is_some()).map(|backup| backup.name.as_str()).join(" ");
    if !names.is_empty() {
        let from = options.from.as_ref().map_or_else(String::new, |dir| format!(" --from {}", dir.display()));
        frontend.note(&format!(
            "note: the data of releases was not changed; if it is lost too, run `castrum backup restore {names}{from}`\n"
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

/// `next` is a changed record to start from.
async fn restore_components(
    operation: &Operation<'_>,
    found: Vec<LocatedBackup>,
    from: Option<&ClusterId>,
    next: Option<ClusterRecord>,
) -> Result<ApplyResult, Error> {
    let context = operation.context;
    let frontend = operation.frontend;
    let pinned = next.clone().map_or_else(|| context.existing_record(), Ok)?;
    // Observe with retries, because a master whose machine is not observed now is permanently removed from the
    // membership.
    let preview = preview_with(context, frontend, Some(pinned.clone()), Engine::observe_for_run).await?;
    let mut record = pinned.clone();
    let abandoned = abandoned_restores(&preview.desired, &preview.observed);
    end_superseded_restores(frontend, &mut record, &found, &abandoned);
    for LocatedBackup { backup, .. } in &found {
        check_restorable(backup, &preview.desired, &record.pins, from)?;
    }
    let (in_progress, new): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|found| record.state.restores().contains_key(&found.backup.component));
    for LocatedBackup { backup, .. } in &in_progress {
        frontend.note(&format!("resuming the restore of {}\n", backup.component));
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
        checked_plan(operation, Intent { goal: Goal::Restore, next, state_changes, ..Intent::default() })
            .await?;
    for LocatedBackup { backup, .. } in &new {
        refuse_unknown_encryption_key(context, &record, backup)?;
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

    // Later runs that resume the restore read the backups from the project's store.
    for found in in_progress.into_iter().chain(new).filter(|found| found.external.is_some()) {
        BackupStore::for_project(&context.project, None).import(&found.backup, found.file)?;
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
    if context.project.has_keyring()?
        && context.project.keyring(&record.pins.cluster_id)?.open()?.seeds().contains(seed)
    {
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
        let is_superseded =
            found.iter().any(|next| next.backup.component == component && next.backup.name != *backup);
        if is_superseded {
            frontend.note(&format!("abandoning the unfinished restore of {component} from `{backup}`\n"));
        }
        if is_superseded || abandoned.contains(&component) {
            record.state.apply(StateChange::EndRestore { component, id: pending.id });
        }
    }
}

/// A backup whose whole file is authenticated.
struct LocatedBackup {
    backup: Backup,
    file: File,
    /// The store that has the backup, unless that is the project's.
    external: Option<BackupStore>,
}

/// Locates the requested backups. Fails if two have the same subject.
fn find_all(
    names: &[PathBuf],
    options: &RestoreOptions,
    project: &Project,
) -> Result<Vec<LocatedBackup>, Error> {
    if options.from.is_some() && names.iter().all(|backup| is_path(backup)) {
        let text = "`--from` has no effect, because every backup is given as the path of a file";
        return Err(Error::usage(text).hint("remove `--from`, or give the names of the backups"));
    }
    let mut all: Vec<LocatedBackup> = Vec::new();
    for name in names {
        let found = find(name, options, project)?;
        let subject = found.backup.subject();
        if let Some(other) = all.iter().find(|other| other.backup.subject() == subject) {
            let text =
                format!("`{}` and `{}` are both backups of {subject}", other.backup.name, found.backup.name);
            return Err(Error::usage(text).hint("pass at most one backup per component, release or claim"));
        }
        all.push(found);
    }
    Ok(all)
}

/// Opens a backup given by its file path or by its name in a store, and authenticates the whole file.
fn find(name: &Path, options: &RestoreOptions, project: &Project) -> Result<LocatedBackup, Error> {
    let directory = if is_path(name) { Some(directory_of(name)) } else { options.from.as_deref() };
    let store = BackupStore::for_project(project, directory);
    let (path, file) = if is_path(name) {
        (name.to_owned(), File::open(name).map_err(BackupFileError::file(name))?)
    } else {
        store.open(&name.to_string_lossy())?
    };
    Ok(LocatedBackup { backup: authenticate(&path, &file)?, file, external: directory.map(|_| store) })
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
    let backups: Vec<&Backup> = new.iter().map(|found| &found.backup).collect();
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
