//! Replaces the data of the quorum stores with backups.
//!
//! ```text
//! verify the files ──▶ safety checks ──▶ approval ──▶ copy to the backup store ──▶ record in the lock file ──▶ apply
//! ```
//!
//! Nothing changes before the restore is recorded in the lock file. After that, every `apply` continues it.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use castrum_model::manifest::Blob;
use castrum_model::names::{ClusterId, ComponentName, NodeName, ResourceKind, Timestamp};
use castrum_planner::backup::{
    Backup, RestoreRefusal, abandoned_restores, all_masters_lost, check_restorable, lost_members,
};
use castrum_planner::change::Change;
use castrum_planner::lock::{Lock, PendingRestore, StateChange};
use castrum_planner::plan::Action;
use ring::rand::{SecureRandom as _, SystemRandom};

use super::apply::{ApplyResult, Request, converge};
use super::backup::require_data;
use super::context::Context;
use super::error::{Error, ErrorClass};
use super::frontend::{Confirmation, Frontend};
use super::operation::Operation;
use super::preview::{PlanReport, Preview, preview_with};
use super::safeguards::{preflight, refuse_forbidden, refuse_violations, refuse_without_keyring};
use crate::backup::{BackupError, BackupStore, authenticate};
use crate::reconcile::Engine;
use crate::text::utc;

/// Options of [`restore`].
pub struct RestoreOptions {
    /// The names or file paths of the backups, at most one per component.
    pub backups: Vec<PathBuf>,
    /// The directory in which names are looked up. `None` uses the backups stored with the project's state.
    pub from: Option<PathBuf>,
    /// The id of another cluster whose backups are accepted too.
    pub from_cluster: Option<String>,
}

/// The effects of a restore, for the confirmation prompt.
#[derive(Debug, Clone, Default)]
pub struct RestorePreview<'a> {
    /// The backups.
    pub backups: Vec<&'a Backup>,
    /// The components with a membership. One master bootstraps each of them from its backup.
    pub bootstrapped: BTreeSet<ComponentName>,
    /// The masters.
    pub masters: BTreeSet<NodeName>,
    /// The masters whose machine no longer exists.
    pub lost: BTreeSet<NodeName>,
    /// Nodes that are no longer declared. The restore also deletes their machines.
    pub removed: BTreeSet<String>,
}

/// Restores backups, or continues a restore that has begun.
pub async fn restore(
    context: &Context,
    frontend: &dyn Frontend,
    options: &RestoreOptions,
) -> Result<ApplyResult, Error> {
    require_data(context)?;
    let operation = Operation::begin(context, frontend, "restore")?;
    let pinned = context.existing_lock()?;
    let found = find_all(options, context)?;
    // Observe thoroughly, because a master whose machine is not observed now is permanently removed from the
    // membership.
    let preview = preview_with(context, frontend, Some(pinned.clone()), Engine::observe_for_run).await?;
    let mut lock = pinned.clone();
    end_superseded_restores(
        frontend,
        &mut lock,
        &found,
        &abandoned_restores(&preview.desired, &preview.observed),
    );
    let from = from_cluster(options)?;
    for (metadata, _) in &found {
        check_restorable(metadata, &preview.desired, &lock.pins, from.as_ref())
            .map_err(|refusal| refused(&refusal))?;
    }
    let (in_progress, new): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|(metadata, _)| lock.state.restores().contains_key(&metadata.component));
    for (metadata, external_file) in in_progress {
        frontend.note(&format!("resuming the restore of {}\n", metadata.component));
        import_backup(context, &metadata, external_file)?;
    }
    preview.masters(Some(&lock))?;
    refuse_other_masters(&preview)?;
    preview.refuse_machine_replacements("restore")?;
    let restore_plan = RestorePlan::new(&new, &lock, &preview)?;
    let (preview, side_effects) = restore_plan.check_safety(context, &pinned, preview)?;
    context.refuse_fixed_settings(Some(&lock), &preview)?;
    preflight(&preview).await?;
    refuse_without_keyring(context, &preview.observed)?;
    // Continuing a restore needs no approval of its own, but its plan does.
    let approved = !new.is_empty();
    if approved {
        let effects = RestorePreview {
            backups: new.iter().map(|(metadata, _)| metadata).collect(),
            bootstrapped: restore_plan.bootstrapped.clone(),
            masters: lock.state.masters().clone(),
            lost: restore_plan.lost.clone(),
            removed: side_effects.removed,
        };
        frontend.confirm(Confirmation::Restore {
            cluster: &lock.pins.cluster_name,
            preview: &effects,
            changes: &side_effects.changes,
        })?;
    }
    restore_plan.begin(context, new)?;
    drop(preview);
    converge(&operation, Request { approved, ..Request::default() }).await
}

/// Ends pending restores that cannot continue or that a different backup supersedes.
fn end_superseded_restores(
    frontend: &dyn Frontend,
    lock: &mut Lock,
    found: &[LocatedBackup],
    abandoned: &BTreeSet<ComponentName>,
) {
    for (component, pending) in lock.state.restores().clone() {
        let other = found.iter().any(|(next, _)| next.component == component && next.name != pending.backup);
        if other {
            frontend.note(&format!(
                "abandoning the unfinished restore of {component} from `{}`\n",
                pending.backup
            ));
        }
        if other || abandoned.contains(&component) {
            lock.state.apply(StateChange::EndRestore { component, id: pending.id });
        }
    }
}

/// Refuses if undeclared masters exist, because they would keep running the old membership next to the
/// restored one.
fn refuse_other_masters(preview: &Preview) -> Result<(), Error> {
    if preview.desired.adjusted_to(&preview.observed).nodes.len() <= preview.desired.nodes.len() {
        return Ok(());
    }
    let text = "the masters in the blueprint differ from the existing masters";
    Err(Error::new(ErrorClass::Refused, text)
        .hint("run `castrum apply` first, or revert the blueprint change"))
}

/// A backup's metadata, and its file if that is outside the project's backup store.
type LocatedBackup = (Backup, Option<File>);

/// Copies an external backup into the project's backup store, where later runs that resume the restore read
/// it.
fn import_backup(context: &Context, metadata: &Backup, external_file: Option<File>) -> Result<(), Error> {
    match external_file {
        Some(file) => Ok(BackupStore::for_project(&context.project, None).import(metadata, file)?),
        None => Ok(()),
    }
}

/// Locates the requested backups. Fails if two belong to the same component.
fn find_all(options: &RestoreOptions, context: &Context) -> Result<Vec<LocatedBackup>, Error> {
    if options.from.is_some() && options.backups.iter().all(|backup| is_path(backup)) {
        let text = "`--from` has no effect, because every backup is given as the path of a file";
        return Err(
            Error::new(ErrorClass::Usage, text).hint("remove `--from`, or give the names of the backups")
        );
    }
    let mut found: Vec<LocatedBackup> = Vec::new();
    for backup in &options.backups {
        let (metadata, file) = find(backup, options, context)?;
        if let Some((other, _)) = found.iter().find(|(other, _)| other.component == metadata.component) {
            let text = format!(
                "`{}` and `{}` are both backups of {}",
                other.name, metadata.name, metadata.component
            );
            return Err(Error::new(ErrorClass::Usage, text).hint("pass at most one backup per component"));
        }
        found.push((metadata, file));
    }
    Ok(found)
}

/// Locates a backup and authenticates the whole file.
fn find(backup: &Path, options: &RestoreOptions, context: &Context) -> Result<LocatedBackup, Error> {
    let (path, file) = open_backup(backup, options, context)?;
    let metadata = authenticate(&path, &file)?;
    let is_own = options.from.is_none() && !is_path(backup);
    Ok((metadata, (!is_own).then_some(file)))
}

/// Opens a backup given by its name in a store or by its file path.
fn open_backup(backup: &Path, options: &RestoreOptions, context: &Context) -> Result<(PathBuf, File), Error> {
    if is_path(backup) {
        let path = backup.to_owned();
        let file = File::open(&path).map_err(|source| BackupError::File { path: path.clone(), source })?;
        return Ok((path, file));
    }
    let store = BackupStore::for_project(&context.project, options.from.as_deref());
    Ok(store.open(&backup.to_string_lossy())?)
}

fn is_path(backup: &Path) -> bool {
    backup.components().count() > 1 || backup.is_file()
}

fn from_cluster(options: &RestoreOptions) -> Result<Option<ClusterId>, Error> {
    let id = options.from_cluster.as_deref().map(str::parse);
    id.transpose().map_err(|error| {
        Error::from_error(ErrorClass::Usage, &error)
            .hint("`castrum backup list -o json` shows the cluster IDs")
    })
}

fn refused(refusal: &RestoreRefusal) -> Error {
    let err = Error::from_error(ErrorClass::Refused, refusal);
    match refusal {
        RestoreRefusal::OtherCluster { found, .. } => {
            err.hint(format!("to restore it anyway, pass `--from-cluster {found}`"))
        }
        RestoreRefusal::Newer { .. } => err.hint("upgrade the cluster to that version first"),
        RestoreRefusal::NoQuorum { component, .. } => err
            .hint(format!(
                "also pass a backup of {component}; both are then restored on the remaining masters"
            ))
            .hint(
                "if you have no such backup, delete the remaining masters at their provider; the restore \
                 then re-creates all masters",
            ),
        RestoreRefusal::NoMemberList { .. } => err.hint(
            "bring that machine back, or delete the machines of all masters at their provider; the \
                 restore then re-creates all masters",
        ),
        RestoreRefusal::UndeclaredMember { node, .. } => err.hint(format!(
            "keep {node} in the blueprint until the restore is complete, or run `castrum apply` first to \
             remove it from the membership"
        )),
        RestoreRefusal::UnobservedSite { .. } => err.hint("run the command again when the site is reachable"),
        RestoreRefusal::Unsupported { .. } => err.hint("use the stack that the backup was taken with"),
    }
}

/// Other changes from the blueprint that are applied together with a restore.
struct SideEffects {
    /// Nodes that are no longer declared. Their machines are deleted.
    removed: BTreeSet<String>,
    /// Pending component changes.
    changes: Vec<Change>,
}

/// The state changes that a restore will make.
struct RestorePlan {
    /// The components with a membership, which are bootstrapped from their backup.
    bootstrapped: BTreeSet<ComponentName>,
    /// The masters whose machine no longer exists.
    lost: BTreeSet<NodeName>,
    /// Whether all masters are lost.
    all_lost: bool,
    restores: Vec<(ComponentName, PendingRestore)>,
}

impl RestorePlan {
    fn new(new: &[LocatedBackup], lock: &Lock, preview: &Preview) -> Result<Self, Error> {
        let (desired, observed) = (&preview.desired, &preview.observed);
        let components = new.iter().map(|(metadata, _)| metadata.component.clone()).collect();
        // A restore in progress may have re-created only some masters, so look for lost masters only at the
        // start.
        let begins = lock.state.restores().is_empty() && !new.is_empty();
        let refuse = |refusal| refused(&refusal);
        let all_lost = begins && all_masters_lost(desired, observed).map_err(refuse)?;
        let lost = match (begins, all_lost) {
            (false, _) => BTreeSet::new(),
            (_, true) => lock.state.masters().clone(),
            (_, false) => lost_members(&components, desired, observed).map_err(refuse)?,
        };
        let restores = new.iter().map(|(metadata, _)| {
            let snapshot = Blob { digest: metadata.sha256.clone(), size: metadata.size };
            let restore =
                PendingRestore { id: new_id(preview.clock.now())?, backup: metadata.name.clone(), snapshot };
            Ok((metadata.component.clone(), restore))
        });
        let restores = restores.collect::<Result<_, Error>>()?;
        let renderer = &desired.renderer;
        let bootstrapped = renderer.names().filter(|name| renderer.has_membership(name)).cloned().collect();
        Ok(Self { bootstrapped, lost, all_lost, restores })
    }

    /// The state changes that begin the restores.
    fn changes(&self) -> impl Iterator<Item = StateChange> {
        let restores = self.restores.iter().map(|(component, restore)| StateChange::BeginRestore {
            component: component.clone(),
            restore: restore.clone(),
            bootstrap: self.bootstrapped.contains(component),
            lost: self.lost.clone(),
        });
        self.all_lost.then_some(StateChange::BeginEpoch).into_iter().chain(restores)
    }

    /// Runs the safety checks on the cluster with the restore applied. They cover all pending changes,
    /// because a node receives those in the same manifest. Returns the updated preview and the side effects.
    fn check_safety(
        &self,
        context: &Context,
        lock: &Lock,
        mut preview: Preview,
    ) -> Result<(Preview, SideEffects), Error> {
        self.changes().for_each(|change| preview.desired.apply(change));
        let PlanReport { forecast, changes, disruption, .. } = preview.plan(context, Some(lock))?;
        refuse_forbidden(&changes)?;
        refuse_violations(&disruption).map_err(|err| {
            err.hint("run `castrum apply` first to apply the pending blueprint changes, or revert them")
        })?;
        let removed =
            forecast.rounds.iter().flat_map(|round| &round.steps).filter_map(|step| match &step.action {
                Action::Remove { path } if path.kind == ResourceKind::Machine => Some(path),
                _ => None,
            });
        let undeclared = removed.filter(|path| !preview.desired.resources.contains_key(*path));
        let removed = undeclared.map(|path| path.name.clone()).collect();
        Ok((preview, SideEffects { removed, changes }))
    }

    /// Records the restores in the lock file. Every later run continues them.
    fn begin(&self, context: &Context, backups: Vec<LocatedBackup>) -> Result<(), Error> {
        for (metadata, external_file) in backups {
            import_backup(context, &metadata, external_file)?;
        }
        Ok(context.project.update_lock(|lock| self.changes().for_each(|change| lock.state.apply(change)))?)
    }
}

/// Generates a restore ID: a readable timestamp and a random suffix. Nodes use the ID in names.
fn new_id(now: Timestamp) -> Result<String, Error> {
    let mut random = [0; 4];
    let drawn = SystemRandom::new().fill(&mut random);
    drawn.map_err(|_| Error::new(ErrorClass::Other, "failed to generate random bytes"))?;
    let at: String = utc(now).chars().filter(char::is_ascii_alphanumeric).collect();
    Ok(format!("{at}-{:08x}", u32::from_be_bytes(random)))
}
