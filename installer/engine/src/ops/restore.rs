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
use castrum_planner::backup::{Backup, RestoreRefusal, all_are_lost, given_up, lost_members, may_restore};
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
use super::preview::{PlanReport, Preview, preview_by};
use super::safeguards::{preflight, refuse_breaches, refuse_forbidden, refuse_without_keyring};
use crate::backup::{BackupError, Shelf, authenticate};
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

/// What is about to be restored.
#[derive(Debug, Clone, Default)]
pub struct RestorePreview<'a> {
    /// The backups.
    pub backups: Vec<&'a Backup>,
    /// What has a membership: one master founds it from its backup.
    pub founded: BTreeSet<ComponentName>,
    /// The masters.
    pub masters: BTreeSet<NodeName>,
    /// Those of them whose machine is gone.
    pub lost: BTreeSet<NodeName>,
    /// Nodes that are not declared any more, and whose machines go with it.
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
    // Whose machine is not seen now is left out for good.
    let preview = preview_by(context, frontend, Some(pinned.clone()), Engine::observe_for_run).await?;
    let mut lock = pinned.clone();
    make_room(frontend, &mut lock, &found, &given_up(&preview.desired, &preview.observed));
    let from = from_cluster(options)?;
    for (about, _) in &found {
        may_restore(about, &preview.desired, &lock.pins, from.as_ref())
            .map_err(|refusal| refused(&refusal))?;
    }
    let (under_way, new): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|(about, _)| lock.state.restores().contains_key(&about.component));
    for (about, elsewhere) in under_way {
        frontend.note(&format!("the restore of {} has begun, and goes on\n", about.component));
        take_in(context, &about, elsewhere)?;
    }
    preview.masters(Some(&lock))?;
    refuse_other_masters(&preview)?;
    preview.refuse_other_machines("restore")?;
    let restoration = Restoration::of(&new, &lock, &preview)?;
    let (preview, beside) = restoration.prove(context, &pinned, preview)?;
    context.refuse_fixed_settings(Some(&lock), &preview)?;
    preflight(&preview).await?;
    refuse_without_keyring(context, &preview.observed)?;
    // Continuing a restore needs no approval of its own, but its plan does.
    let approved = !new.is_empty();
    if approved {
        let effects = RestorePreview {
            backups: new.iter().map(|(about, _)| about).collect(),
            founded: restoration.founded.clone(),
            masters: lock.state.masters().clone(),
            lost: restoration.lost.clone(),
            removed: beside.removed,
        };
        frontend.confirm(Confirmation::Restore {
            cluster: &lock.pins.cluster_name,
            preview: &effects,
            changes: &beside.changes,
        })?;
    }
    restoration.begin(context, new)?;
    drop(preview);
    converge(&operation, Request { approved, ..Request::default() }).await
}

/// A restore that cannot go on any more, or is to be another one by now, makes room for the next.
fn make_room(frontend: &dyn Frontend, lock: &mut Lock, found: &[Found], given_up: &BTreeSet<ComponentName>) {
    for (component, begun) in lock.state.restores().clone() {
        let other = found.iter().any(|(next, _)| next.component == component && next.name != begun.backup);
        if other {
            frontend.note(&format!(
                "the restore of {component} from `{}` has begun, and ends here\n",
                begun.backup
            ));
        }
        if other || given_up.contains(&component) {
            lock.state.apply(StateChange::EndRestore { component, id: begun.id });
        }
    }
}

/// Masters that there are under other names would be members of what there was, beside those that found it anew.
fn refuse_other_masters(preview: &Preview) -> Result<(), Error> {
    if preview.desired.as_seen(&preview.observed).nodes.len() <= preview.desired.nodes.len() {
        return Ok(());
    }
    let text = "the blueprint declares other masters than those that there are";
    Err(Error::new(ErrorClass::Refused, text).hint("`castrum apply` that first, or take it back"))
}

/// A backup, and its sealed file where that is not the one that nodes are given anyway.
type Found = (Backup, Option<File>);

/// Every run that goes on with a restore reads the backup from where the project keeps its own.
fn take_in(context: &Context, about: &Backup, elsewhere: Option<File>) -> Result<(), Error> {
    match elsewhere {
        Some(file) => Ok(Shelf::of(&context.project, None).adopt(about, file)?),
        None => Ok(()),
    }
}

/// The backups, each of another component.
fn find_all(options: &RestoreOptions, context: &Context) -> Result<Vec<Found>, Error> {
    if options.from.is_some() && options.backups.iter().all(|backup| is_path(backup)) {
        let text = "`--from` has no effect, because every backup is given as the path of a file";
        return Err(
            Error::new(ErrorClass::Usage, text).hint("remove `--from`, or give the names of the backups")
        );
    }
    let mut found: Vec<Found> = Vec::new();
    for backup in &options.backups {
        let (about, file) = find(backup, options, context)?;
        if let Some((other, _)) = found.iter().find(|(other, _)| other.component == about.component) {
            let text = format!("`{}` and `{}` are both of {}", other.name, about.name, about.component);
            return Err(Error::new(ErrorClass::Usage, text).hint("name one backup of each component"));
        }
        found.push((about, file));
    }
    Ok(found)
}

/// The backup, once it was opened to its end, and its sealed file.
fn find(backup: &Path, options: &RestoreOptions, context: &Context) -> Result<Found, Error> {
    let (path, file) = named(backup, options, context)?;
    let about = authenticate(&path, &file)?;
    let is_own = options.from.is_none() && !is_path(backup);
    Ok((about, (!is_own).then_some(file)))
}

/// A name on a shelf, or the path of a file.
fn named(backup: &Path, options: &RestoreOptions, context: &Context) -> Result<(PathBuf, File), Error> {
    if is_path(backup) {
        let path = backup.to_owned();
        let file = File::open(&path).map_err(|source| BackupError::File { path: path.clone(), source })?;
        return Ok((path, file));
    }
    let shelf = Shelf::of(&context.project, options.from.as_deref());
    Ok(shelf.open(&backup.to_string_lossy())?)
}

fn is_path(backup: &Path) -> bool {
    backup.components().count() > 1 || backup.is_file()
}

fn from_cluster(options: &RestoreOptions) -> Result<Option<ClusterId>, Error> {
    let id = options.from_cluster.as_deref().map(str::parse);
    id.transpose().map_err(|error| {
        Error::of(ErrorClass::Usage, &error).hint("`castrum backup list -o json` shows the ids")
    })
}

fn refused(refusal: &RestoreRefusal) -> Error {
    let err = Error::of(ErrorClass::Refused, refusal);
    match refusal {
        RestoreRefusal::OtherCluster { found, .. } => {
            err.hint(format!("if that is what you want, give `--from-cluster {found}`"))
        }
        RestoreRefusal::Newer { .. } => err.hint("bring the cluster to that version first"),
        RestoreRefusal::TooFew { component, .. } => err
            .hint(format!("name a backup of {component} as well: both are then restored on the masters that are there"))
            .hint("without one, remove the masters that are left at their place: where none is left, all are made anew"),
        RestoreRefusal::Unwritten { .. } => err
            .hint("bring its machine back; or remove those of all masters at their place: where none is left, all are made anew"),
        RestoreRefusal::Leaving { node, .. } => err.hint(format!(
            "declare {node} until the restore is over; or `castrum apply` first, which takes it out of the members"
        )),
        RestoreRefusal::Blind { .. } => err.hint("run it again when the place answers"),
        RestoreRefusal::Unknown { .. } => err.hint("use the stack that the backup was taken with"),
    }
}

/// What the blueprint leads to beside a restore.
struct Beside {
    /// Nodes that are not declared any more: their machines go.
    removed: BTreeSet<String>,
    /// What is otherwise than it was applied.
    changes: Vec<Change>,
}

/// What a restore is about to do.
struct Restoration {
    /// What has a membership: it is founded from its backup.
    founded: BTreeSet<ComponentName>,
    /// The masters whose machine is gone.
    lost: BTreeSet<NodeName>,
    /// Whether those are all.
    all_lost: bool,
    restores: Vec<(ComponentName, PendingRestore)>,
}

impl Restoration {
    fn of(new: &[Found], lock: &Lock, seen: &Preview) -> Result<Self, Error> {
        let (desired, observed) = (&seen.desired, &seen.observed);
        let components = new.iter().map(|(about, _)| about.component.clone()).collect();
        // One that has begun may have made some masters, and not all yet.
        let begins = lock.state.restores().is_empty() && !new.is_empty();
        let refuse = |refusal| refused(&refusal);
        let all_lost = begins && all_are_lost(desired, observed).map_err(refuse)?;
        let lost = match (begins, all_lost) {
            (false, _) => BTreeSet::new(),
            (_, true) => lock.state.masters().clone(),
            (_, false) => lost_members(&components, desired, observed).map_err(refuse)?,
        };
        let restores = new.iter().map(|(about, _)| {
            let snapshot = Blob { digest: about.sha256.clone(), size: about.size };
            let restore =
                PendingRestore { id: new_id(seen.clock.now())?, backup: about.name.clone(), snapshot };
            Ok((about.component.clone(), restore))
        });
        let restores = restores.collect::<Result<_, Error>>()?;
        let renderer = &desired.renderer;
        let founded = renderer.names().filter(|name| renderer.has_membership(name)).cloned().collect();
        Ok(Self { founded, lost, all_lost, restores })
    }

    /// The state changes that begin the restores.
    fn changes(&self) -> impl Iterator<Item = StateChange> {
        let restores = self.restores.iter().map(|(component, restore)| StateChange::BeginRestore {
            component: component.clone(),
            restore: restore.clone(),
            bootstrap: self.founded.contains(component),
            lost: self.lost.clone(),
        });
        self.all_lost.then_some(StateChange::BeginEpoch).into_iter().chain(restores)
    }

    /// The cluster as the restore is to find it. Refuses what would take down more than that does: all that differs on a node comes
    /// to it together. With that, what comes beside.
    fn prove(&self, context: &Context, lock: &Lock, mut seen: Preview) -> Result<(Preview, Beside), Error> {
        self.changes().for_each(|change| seen.desired.apply(change));
        let PlanReport { forecast, changes, proof, .. } = seen.plan(context, Some(lock))?;
        refuse_forbidden(&changes)?;
        refuse_breaches(&proof)
            .map_err(|err| err.hint("`castrum apply` first what the blueprint says, or take it back"))?;
        let removed =
            forecast.rounds.iter().flat_map(|round| &round.steps).filter_map(|step| match &step.action {
                Action::Remove { path } if path.kind == ResourceKind::Machine => Some(path),
                _ => None,
            });
        let undeclared = removed.filter(|path| !seen.desired.resources.contains_key(*path));
        let removed = undeclared.map(|path| path.name.clone()).collect();
        Ok((seen, Beside { removed, changes }))
    }

    /// From here on the restores are begun, and every run goes on with them.
    fn begin(&self, context: &Context, backups: Vec<Found>) -> Result<(), Error> {
        for (about, elsewhere) in backups {
            take_in(context, &about, elsewhere)?;
        }
        Ok(context.project.update_lock(|lock| self.changes().for_each(|change| lock.state.apply(change)))?)
    }
}

/// The time, for people, and some chance, so that no two are the same. It is part of names on nodes.
fn new_id(now: Timestamp) -> Result<String, Error> {
    let mut chance = [0; 4];
    let drawn = SystemRandom::new().fill(&mut chance);
    drawn.map_err(|_| Error::new(ErrorClass::Other, "the system gives no random numbers"))?;
    let at: String = utc(now).chars().filter(char::is_ascii_alphanumeric).collect();
    Ok(format!("{at}-{:08x}", u32::from_be_bytes(chance)))
}
