//! `restore`: replaces what quorum stores hold by what backups hold: on all masters together, or on the one that all others join.
//!
//! ```text
//! opened to its end ──▶ may it be? ──▶ consent ──▶ a copy with the state ──▶ pinned in the lock file ──▶ the loop of `apply`
//! ```
//!
//! From the pin on, every `apply` goes on with it: whoever is killed before that has changed nothing.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, Seek as _};
use std::path::{Path, PathBuf};

use castrum_engine::backup::{BackupError, Shelf, opener, whole};
use castrum_engine::clock::SystemClock;
use castrum_engine::engine::Engine;
use castrum_engine::keyring::read_about;
use castrum_engine::text::utc;
use castrum_model::keys::Keys;
use castrum_model::manifest::Blob;
use castrum_model::names::{ClusterId, ComponentName, NodeName, ResourceKind, Timestamp};
use castrum_planner::backup::{Backup, RestoreRefusal, all_are_lost, given_up, lost_members, may_restore};
use castrum_planner::change::Change;
use castrum_planner::desired::Desired;
use castrum_planner::lock::{Lock, LockedRestore};
use castrum_planner::plan::Action;
use castrum_provider::Clock as _;
use ring::rand::{SecureRandom as _, SystemRandom};

use super::args::{Global, Restore};
use super::backup::real;
use super::change::{refuse_breaches, refuse_forbidden};
use super::context::{Context, assumed_lock};
use super::fault::{Fault, code};
use super::hold::guard;
use super::output;
use super::run::{Deed, Preview, ask, carry_out, preflight, preview_by, refuse_without_keyring, run_id};
use crate::view::change_view::beside_text;
use crate::view::restore_view::{RestoreView, restore_text};

/// `castrum restore`.
pub(super) async fn restore(args: &Restore, global: &Global) -> Result<u8, Fault> {
    let (context, _) = real(&args.blueprint.file)?;
    let run = run_id();
    let _guard = guard(&context.project, &run, "restore")?;
    let pinned = context.existing_lock()?;
    let found = find_all(args, &context)?;
    // Whose machine is not seen now is left out for good.
    let preview = preview_by(&context, Some(pinned.clone()), Engine::observe_for_run).await?;
    let mut lock = pinned.clone();
    make_room(&mut lock, &found, &given_up(&preview.desired, &preview.observed));
    let from = from_cluster(args)?;
    for (about, _) in &found {
        may_restore(about, (&preview.desired, &lock), from.as_ref()).map_err(|refusal| refused(&refusal))?;
    }
    let (under_way, new): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|(about, _)| lock.restores.contains_key(&about.component));
    for (about, elsewhere) in under_way {
        output::note(&format!("the restore of {} has begun, and goes on\n", about.component));
        take_in(&context, &about, elsewhere)?;
    }
    preview.masters(Some(&lock))?;
    refuse_other_masters(&preview)?;
    preview.refuse_other_machines("restore")?;
    let deed = Restoration::of(&new, &lock, &preview)?;
    let (preview, beside) = deed.prove(&context, pinned, preview)?;
    context.refuse_fixed_settings(Some(&lock), &preview)?;
    preflight(&preview).await?;
    refuse_without_keyring(&context, &preview.observed)?;
    if !args.yes && !new.is_empty() {
        deed.consent(new.iter().map(|(about, _)| about), &lock, (beside, global))?;
    }
    // Nobody was asked of one that has begun, and of what it does by now.
    let yes = args.yes || !new.is_empty();
    deed.begin(&context, new)?;
    drop(preview);
    carry_out(&context, Deed::new("restore", &run, yes), global).await
}

/// A restore that cannot go on any more, or is to be another one by now, makes room for the next.
fn make_room(lock: &mut Lock, found: &[Found], given_up: &BTreeSet<ComponentName>) {
    lock.restores.retain(|component, begun| {
        let other = found.iter().any(|(next, _)| next.component == *component && next.name != begun.backup);
        if other {
            output::note(&format!(
                "the restore of {component} from `{}` has begun, and ends here\n",
                begun.backup
            ));
        }
        !other && !given_up.contains(component)
    });
}

/// Masters that there are under other names would be members of what there was, beside those that found it anew.
fn refuse_other_masters(preview: &Preview) -> Result<(), Fault> {
    if preview.desired.as_seen(&preview.observed).nodes.len() <= preview.desired.nodes.len() {
        return Ok(());
    }
    let text = "the blueprint declares other masters than those that there are";
    Err(Fault::new(code::REFUSED, text).hint("`castrum apply` that first, or take it back"))
}

/// A backup, and its sealed file where that is not the one that nodes are given anyway.
type Found = (Backup, Option<File>);

/// Every run that goes on with a restore reads the backup from where the project keeps its own.
fn take_in(context: &Context, about: &Backup, elsewhere: Option<File>) -> Result<(), Fault> {
    match elsewhere {
        Some(file) => Ok(Shelf::of(&context.project, None).adopt(about, file)?),
        None => Ok(()),
    }
}

/// The backups, each of another component.
fn find_all(args: &Restore, context: &Context) -> Result<Vec<Found>, Fault> {
    if args.from.is_some() && args.backups.iter().all(|backup| is_path(backup)) {
        let text = "`--from` has no effect, because every backup is given as the path of a file";
        return Err(Fault::new(code::USAGE, text).hint("remove `--from`, or give the names of the backups"));
    }
    let mut found: Vec<Found> = Vec::new();
    for backup in &args.backups {
        let (about, file) = find(backup, args, context)?;
        if let Some((other, _)) = found.iter().find(|(other, _)| other.component == about.component) {
            let text = format!("`{}` and `{}` are both of {}", other.name, about.name, about.component);
            return Err(Fault::new(code::USAGE, text).hint("name one backup of each component"));
        }
        found.push((about, file));
    }
    Ok(found)
}

/// The backup, once it was opened to its end, and its sealed file.
fn find(backup: &Path, args: &Restore, context: &Context) -> Result<Found, Fault> {
    let (path, mut file) = named(backup, args, context)?;
    let shown = path.display().to_string();
    let unreadable = |source| Fault::from(BackupError::File { path: path.clone(), source });
    let said = read_about(&path, &mut BufReader::new(&file)).map_err(BackupError::from)?;
    let said: Backup =
        serde_json::from_value(said).map_err(|source| BackupError::About { name: shown, source })?;
    file.rewind().map_err(unreadable)?;
    let keyring = opener(&said.cluster, context.project.keyring_path()).map_err(BackupError::from)?;
    let about = whole(&keyring, &path, file.try_clone().map_err(unreadable)?)?;
    let is_own = args.from.is_none() && !is_path(backup);
    Ok((about, (!is_own).then_some(file)))
}

/// A name on a shelf, or the path of a file.
fn named(backup: &Path, args: &Restore, context: &Context) -> Result<(PathBuf, File), Fault> {
    if is_path(backup) {
        let path = backup.to_owned();
        let file = File::open(&path).map_err(|source| BackupError::File { path: path.clone(), source })?;
        return Ok((path, file));
    }
    let shelf = Shelf::of(&context.project, args.from.as_deref());
    Ok(shelf.open(&backup.to_string_lossy())?)
}

fn is_path(backup: &Path) -> bool {
    backup.components().count() > 1 || backup.is_file()
}

fn from_cluster(args: &Restore) -> Result<Option<ClusterId>, Fault> {
    let id = args.from_cluster.as_deref().map(str::parse);
    id.transpose()
        .map_err(|error| Fault::of(code::USAGE, &error).hint("`castrum backup list -o json` shows the ids"))
}

fn refused(refusal: &RestoreRefusal) -> Fault {
    let fault = Fault::of(code::REFUSED, refusal);
    match refusal {
        RestoreRefusal::OtherCluster { found, .. } => {
            fault.hint(format!("if that is what you want, give `--from-cluster {found}`"))
        }
        RestoreRefusal::Newer { .. } => fault.hint("bring the cluster to that version first"),
        RestoreRefusal::TooFew { component, .. } => fault
            .hint(format!("name a backup of {component} as well: both are then restored on the masters that are there"))
            .hint("without one, remove the masters that are left at their place: where none is left, all are made anew"),
        RestoreRefusal::Unwritten { .. } => fault
            .hint("bring its machine back; or remove those of all masters at their place: where none is left, all are made anew"),
        RestoreRefusal::Leaving { node, .. } => fault.hint(format!(
            "declare {node} until the restore is over; or `castrum apply` first, which takes it out of the members"
        )),
        RestoreRefusal::Blind { .. } => fault.hint("run it again when the place answers"),
        RestoreRefusal::Unknown { .. } => fault.hint("use the stack that the backup was taken with"),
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
    restores: Vec<(ComponentName, LockedRestore)>,
}

impl Restoration {
    fn of(new: &[Found], lock: &Lock, seen: &Preview) -> Result<Self, Fault> {
        let (desired, observed) = (&seen.desired, &seen.observed);
        let components = new.iter().map(|(about, _)| about.component.clone()).collect();
        // One that has begun may have made some masters, and not all yet.
        let begins = lock.restores.is_empty() && !new.is_empty();
        let refuse = |refusal| refused(&refusal);
        let all_lost = begins && all_are_lost(desired, observed).map_err(refuse)?;
        let lost = match (begins, all_lost) {
            (false, _) => BTreeSet::new(),
            (_, true) => lock.masters.clone(),
            (_, false) => lost_members(&components, desired, observed).map_err(refuse)?,
        };
        let restores = new.iter().map(|(about, _)| {
            let snapshot = Blob { digest: about.sha256.clone(), size: about.size };
            let restore =
                LockedRestore { id: new_id(seen.clock.now())?, backup: about.name.clone(), snapshot };
            Ok((about.component.clone(), restore))
        });
        let restores = restores.collect::<Result<_, Fault>>()?;
        let renderer = &desired.renderer;
        let founded = renderer.names().filter(|name| renderer.has_membership(name)).cloned().collect();
        Ok(Self { founded, lost, all_lost, restores })
    }

    /// What it writes into the lock file.
    fn write(&self, lock: &mut Lock) {
        if self.all_lost {
            lock.found_anew();
        }
        for (component, restore) in &self.restores {
            lock.begin_restore(component, restore.clone(), self.founded.contains(component));
            lock.leave_out(component, &self.lost);
        }
    }

    /// The cluster as the restore is to find it. Refuses what would take down more than that does: all that differs on a node comes
    /// to it together. With that, what comes beside.
    fn prove(&self, context: &Context, mut next: Lock, seen: Preview) -> Result<(Preview, Beside), Fault> {
        self.write(&mut next);
        let desired = context.desired(&assumed_lock(context, Some(next.clone())), &seen.sites)?;
        let replacing = seen.desired.replacing.clone();
        let desired = Desired { replacing, ..desired.with_keys(Keys::clone(&seen.desired.keys)) };
        let seen = Preview { desired, ..seen };
        let forecast = seen.forecast()?;
        let changes = context.changes(Some(&next), &seen.makeups, &seen.holdings(&forecast));
        refuse_forbidden(&changes)?;
        refuse_breaches(&seen.proof((&forecast, &changes)))
            .map_err(|fault| fault.hint("`castrum apply` first what the blueprint says, or take it back"))?;
        let removed =
            forecast.rounds.iter().flat_map(|round| &round.steps).filter_map(|step| match &step.action {
                Action::Remove { path } if path.kind == ResourceKind::Machine => Some(path),
                _ => None,
            });
        let undeclared = removed.filter(|path| !seen.desired.resources.contains_key(*path));
        let removed = undeclared.map(|path| path.name.clone()).collect();
        Ok((seen, Beside { removed, changes }))
    }

    fn consent<'a>(
        &self,
        backups: impl Iterator<Item = &'a Backup>,
        lock: &Lock,
        (beside, global): (Beside, &Global),
    ) -> Result<(), Fault> {
        let (founded, lost) = (self.founded.clone(), self.lost.clone());
        let Beside { removed, changes } = beside;
        let view =
            RestoreView { backups: backups.collect(), founded, masters: lock.masters.clone(), lost, removed };
        output::note(&restore_text(&view, SystemClock.now()));
        output::note(&beside_text(&changes, &output::note_opts(global, SystemClock.now())));
        let question = format!("Type the name of the cluster, `{}`, to go on: ", lock.name);
        ask(&question, lock.name.as_str())
    }

    /// From here on the restores are begun, and every run goes on with them.
    fn begin(&self, context: &Context, backups: Vec<Found>) -> Result<(), Fault> {
        for (about, elsewhere) in backups {
            take_in(context, &about, elsewhere)?;
        }
        Ok(context.project.update_lock(|lock| self.write(lock))?)
    }
}

/// The time, for people, and some chance, so that no two are the same. It is part of names on nodes.
fn new_id(now: Timestamp) -> Result<String, Fault> {
    let mut chance = [0; 4];
    let drawn = SystemRandom::new().fill(&mut chance);
    drawn.map_err(|_| Fault::new(code::ERROR, "the system gives no random numbers"))?;
    let at: String = utc(now).chars().filter(char::is_ascii_alphanumeric).collect();
    Ok(format!("{at}-{:08x}", u32::from_be_bytes(chance)))
}
