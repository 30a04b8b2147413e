//! `backup`: takes, lists and verifies copies of what quorum stores hold, off the nodes.

use std::path::Path;
use std::sync::Arc;

use castrum_engine::backup::{BackupError, Listed, Shelf, Taking};
use castrum_engine::clock::SystemClock;
use castrum_engine::fleet::RealFleet;
use castrum_engine::keyring::{KeyringFile, Unlock};
use castrum_model::names::ComponentName;
use castrum_planner::backup::{Backup, backed_up, surplus};
use castrum_planner::lock::Lock;
use castrum_provider::Clock as _;

use super::args::{self, BackupCommand, BackupList, BackupTake, BackupVerify, Format, Global};
use super::context::{Context, real_fleet};
use super::fault::{Fault, code};
use super::hold::{Held, guard};
use super::interrupt::interruptible;
use super::output::{self, print, print_json};
use super::run::{Preview, preview, run_id};
use crate::view::backup_view::{backups_json, backups_text};

/// What is said to whoever asks to stop.
const STOPPING: &str = "\nstopping: nothing is kept of a backup that is not whole\n";

/// `castrum backup`.
pub(super) async fn backup(args: &args::Backup, global: &Global) -> Result<u8, Fault> {
    match &args.command {
        None => Box::pin(unless_stopped(take_all(&args.take, global))).await,
        Some(BackupCommand::List(args)) => list(args, global),
        Some(BackupCommand::Verify(args)) => unless_stopped(Box::pin(verify(args, global))).await,
    }
}

/// Leaves as soon as somebody asks to stop: what is half done is nowhere, or goes by itself.
async fn unless_stopped(work: impl Future<Output = Result<u8, Fault>>) -> Result<u8, Fault> {
    let (cancel, _interrupts) = interruptible(STOPPING);
    tokio::select! {
        ended = work => ended,
        () = cancel.wait() => Ok(code::INTERRUPTED),
    }
}

async fn take_all(args: &BackupTake, global: &Global) -> Result<u8, Fault> {
    let (context, lock) = real(&args.blueprint.file)?;
    let _held = held(&context, "backup")?;
    let shelf = Shelf::of(&context.project, args.to.as_deref());
    let looked = Looked::at(&context, lock).await?;
    let taken = take(&looked, &shelf, !args.no_verify).await?;
    if let Some(keep) = args.keep {
        // As it is now: what a restore that has begun still needs is kept.
        remove_surplus(&context.existing_lock()?, &shelf, keep)?;
    }
    show(&listed(&taken), &shelf, global);
    Ok(code::DONE)
}

/// Takes a backup of every component that has data to be backed up. Callable before anything that cannot be undone.
pub(super) async fn take(looked: &Looked, shelf: &Shelf, verify: bool) -> Result<Vec<Backup>, Fault> {
    let components: Vec<&ComponentName> = backed_up(&looked.preview.desired).collect();
    if components.is_empty() {
        return Err(Fault::new(code::ERROR, "no component of the stack says how its data is backed up")
            .hint("give a component of the stack a `backup`"));
    }
    let say = |text: String| output::note(&format!("{text}\n"));
    let mut taken = Vec::new();
    for component in components {
        taken.push(looked.taking(shelf, &say).take(component, SystemClock.now(), verify).await?);
    }
    Ok(taken)
}

fn list(args: &BackupList, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    let shelf = Shelf::of(&context.project, args.from.as_deref());
    show(&shelf.list()?, &shelf, global);
    Ok(code::DONE)
}

fn show(listed: &[Listed], shelf: &Shelf, global: &Global) {
    match global.output {
        Format::Table => {
            print(&backups_text(listed, &shelf.name(), &output::opts(global, SystemClock.now())));
        }
        format => print_json(&backups_json(listed, &shelf.name()), format),
    }
}

async fn verify(args: &BackupVerify, global: &Global) -> Result<u8, Fault> {
    let (context, lock) = real(&args.blueprint.file)?;
    let shelf = Shelf::of(&context.project, args.from.as_deref());
    let names = if args.names.is_empty() { newest(&lock, &shelf)? } else { args.names.clone() };
    let looked = Looked::at(&context, lock).await?;
    let say = |text: String| output::note(&format!("{text}\n"));
    let mut verified = Vec::new();
    for name in names {
        verified.push(looked.taking(&shelf, &say).verify(&name).await?);
    }
    match global.output {
        Format::Table => output::note("what they hold is what was taken\n"),
        format => print_json(&backups_json(&listed(&verified), &shelf.name()), format),
    }
    Ok(code::DONE)
}

/// The newest backup of each component.
fn newest(lock: &Lock, shelf: &Shelf) -> Result<Vec<String>, Fault> {
    let all: Vec<Backup> = shelf.list()?.into_iter().filter_map(|listed| listed.about.ok()).collect();
    let older: Vec<&str> =
        surplus(&all, &lock.cluster, 1).iter().map(|backup| backup.name.as_str()).collect();
    let own = all.iter().filter(|backup| backup.cluster == lock.cluster);
    let newest: Vec<String> =
        own.map(|backup| backup.name.clone()).filter(|name| !older.contains(&name.as_str())).collect();
    if newest.is_empty() {
        let text = format!("there is no backup of this cluster in `{}`", shelf.name());
        return Err(Fault::new(code::ERROR, text).hint("take one with `castrum backup`"));
    }
    Ok(newest)
}

fn remove_surplus(lock: &Lock, shelf: &Shelf, keep: u32) -> Result<(), Fault> {
    let all: Vec<Backup> = shelf.list()?.into_iter().filter_map(|listed| listed.about.ok()).collect();
    let needed = |backup: &&Backup| lock.restores.values().any(|restore| restore.backup == backup.name);
    for backup in surplus(&all, &lock.cluster, keep as usize).into_iter().filter(|backup| !needed(backup)) {
        shelf.remove(&backup.name)?;
        output::note(&format!("removed: {}\n", backup.name));
    }
    Ok(())
}

fn listed(backups: &[Backup]) -> Vec<Listed> {
    backups.iter().map(|backup| Listed { name: backup.name.clone(), about: Ok(backup.clone()) }).collect()
}

/// The cluster of a blueprint, which has nodes that hold something.
pub(super) fn real(blueprint: &Path) -> Result<(Context, Lock), Fault> {
    let context = Context::load(blueprint)?;
    output::note(&context.warnings);
    let lock = context.existing_lock()?;
    if context.is_simulated() {
        return Err(Fault::new(code::ERROR, "the nodes of a simulated place hold no data")
            .hint("backups are of clusters on real places"));
    }
    Ok((context, lock))
}

fn held(context: &Context, verb: &str) -> Result<Held, Fault> {
    guard(&context.project, &run_id(), verb)
}

/// A cluster that was looked at, with what its masters are reached by.
pub(super) struct Looked {
    preview: Preview,
    lock: Lock,
    fleet: RealFleet,
    keyring: KeyringFile,
}

impl Looked {
    /// Looks at the cluster; nothing is written.
    pub(super) async fn at(context: &Context, lock: Lock) -> Result<Self, Fault> {
        let preview = preview(context, Some(lock.clone())).await?;
        let trust = context.trust(&lock.cluster)?;
        let fleet = real_fleet(&lock.cluster, &Arc::clone(&trust))?;
        let former = Unlock::former_from_env(&lock.cluster, &|name| std::env::var_os(name));
        let former = former.map_err(|error| Fault::of(code::ERROR, &error).hint(error.remedy()))?;
        let keyring = context.keyring(&lock.cluster)?.with_former(former);
        Ok(Self { preview, lock, fleet, keyring })
    }

    fn taking<'a>(&'a self, to: &'a Shelf, say: &'a (dyn Fn(String) + Sync)) -> Taking<'a> {
        let Preview { desired, observed, .. } = &self.preview;
        let (lock, fleet, keyring) = (&self.lock, &self.fleet, &self.keyring);
        Taking { desired, observed, lock, fleet, keyring, shelf: to, say }
    }
}

impl From<BackupError> for Fault {
    fn from(error: BackupError) -> Self {
        let code = match error {
            BackupError::State(state) => return state.into(),
            BackupError::NoMaster { .. } => code::PLATFORM,
            _ => code::ERROR,
        };
        let fault = Self::of(code, &error);
        match error.remedy() {
            Some(remedy) => fault.hint(remedy),
            None => fault,
        }
    }
}
