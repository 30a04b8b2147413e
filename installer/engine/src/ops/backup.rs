//! Takes, lists and verifies backups of the cluster's replicated stores, such as etcd.

use std::path::Path;

use castrum_planner::backup::{Backup, components_with_backups, surplus};
use castrum_planner::lock::Lock;
use castrum_provider::Clock as _;

use super::context::Context;
use super::environment::{is_simulated, real_fleet};
use super::error::Error;
use super::frontend::Frontend;
use super::operation::Operation;
use super::preview::{Preview, preview};
use crate::backup::{BackupContext, BackupEntry, BackupStore};
use crate::clock::SystemClock;

#[derive(Debug, Clone, Copy)]
pub struct BackupOptions<'a> {
    /// The directory to write to. `None` stores the backups with the project's state.
    pub directory: Option<&'a Path>,
    /// How many backups of each component to keep. `None` keeps all.
    pub keep: Option<u32>,
    /// Test each backup by restoring it into a scratch directory on a master.
    pub verify: bool,
}

/// Backups in one backup store.
pub struct BackupList {
    pub store: String,
    pub backups: Vec<BackupEntry>,
}

impl BackupList {
    fn new(store: &BackupStore, backups: Vec<Backup>) -> Self {
        let listed = |backup: Backup| BackupEntry { name: backup.name.clone(), metadata: Ok(backup) };
        Self { store: store.name(), backups: backups.into_iter().map(listed).collect() }
    }
}

/// Backs up every component that supports it, then prunes to `options.keep` backups each. Cancel-safe.
pub async fn take_backups(
    context: &Context,
    frontend: &dyn Frontend,
    options: BackupOptions<'_>,
) -> Result<BackupList, Error> {
    let lock = require_data(context)?;
    let _operation = Operation::begin(context, frontend, "backup")?;
    let store = BackupStore::for_project(&context.project, options.directory);
    let created = back_up_all(context, frontend, lock, &store, options.verify).await?;
    if let Some(keep) = options.keep {
        // Reread the lock file, which names the backups that a pending restore still needs.
        remove_surplus(frontend, &context.existing_lock()?, &store, keep)?;
    }
    Ok(BackupList::new(&store, created))
}

/// Lists the backups in `directory`, or those stored with the project's state.
pub fn list_backups(context: &Context, directory: Option<&Path>) -> Result<BackupList, Error> {
    let store = BackupStore::for_project(&context.project, directory);
    Ok(BackupList { backups: store.list()?, store: store.name() })
}

/// Test-restores the named backups (default: each component's newest) on a master, until one fails.
pub async fn verify_backups(
    context: &Context,
    frontend: &dyn Frontend,
    directory: Option<&Path>,
    names: &[String],
) -> Result<BackupList, Error> {
    let lock = require_data(context)?;
    let store = BackupStore::for_project(&context.project, directory);
    let names = if names.is_empty() { newest(&lock, &store)? } else { names.to_vec() };
    let cluster = backup_context(context, frontend, lock, &store).await?;
    let mut verified = Vec::new();
    for name in names {
        verified.push(cluster.verify(&name).await?);
    }
    Ok(BackupList::new(&store, verified))
}

/// The name of this cluster's newest readable backup of each component. Fails if there is none at all.
fn newest(lock: &Lock, store: &BackupStore) -> Result<Vec<String>, Error> {
    let (all, cluster) = (readable_backups(store)?, &lock.pins.cluster_id);
    let older = surplus(&all, cluster, 1);
    let newest = all
        .iter()
        .filter(|backup| backup.cluster == *cluster && older.iter().all(|old| old.name != backup.name));
    let newest: Vec<String> = newest.map(|backup| backup.name.clone()).collect();
    if newest.is_empty() {
        let text = format!("there is no backup of this cluster in `{}`", store.name());
        return Err(Error::other(text).hint("create one with `castrum backup`"));
    }
    Ok(newest)
}

/// Removes all but the newest `keep` backups of each component, except those that a pending restore needs.
fn remove_surplus(frontend: &dyn Frontend, lock: &Lock, store: &BackupStore, keep: u32) -> Result<(), Error> {
    for backup in surplus(&readable_backups(store)?, &lock.pins.cluster_id, keep as usize) {
        if lock.state.restores().values().all(|restore| restore.backup != backup.name) {
            store.remove(&backup.name)?;
            frontend.note(&format!("removed: {}\n", backup.name));
        }
    }
    Ok(())
}

fn readable_backups(store: &BackupStore) -> Result<Vec<Backup>, Error> {
    Ok(store.list()?.into_iter().filter_map(|entry| entry.metadata.ok()).collect())
}

/// Returns the lock file. Fails if the cluster does not exist, or is simulated and thus has no data.
pub(super) fn require_data(context: &Context) -> Result<Lock, Error> {
    let lock = context.existing_lock()?;
    if is_simulated(context) {
        return Err(Error::other("simulated nodes have no data to back up")
            .hint("backup and restore require a cluster with real machines"));
    }
    Ok(lock)
}

/// Backs up every component that supports it.
pub(super) async fn back_up_all(
    context: &Context,
    frontend: &dyn Frontend,
    lock: Lock,
    store: &BackupStore,
    verify: bool,
) -> Result<Vec<Backup>, Error> {
    let cluster = backup_context(context, frontend, lock, store).await?;
    let mut created = Vec::new();
    for component in components_with_backups(&cluster.desired) {
        created.push(cluster.create(component, SystemClock.now(), verify).await?);
    }
    if created.is_empty() {
        return Err(Error::other("no component of the stack supports backups")
            .hint("add a `backup` section to a component of the stack"));
    }
    Ok(created)
}

/// Observes the cluster and prepares SSH access to its masters.
async fn backup_context<'a>(
    context: &Context,
    frontend: &'a dyn Frontend,
    lock: Lock,
    store: &'a BackupStore,
) -> Result<BackupContext<'a>, Error> {
    let Preview { desired, observed, .. } = preview(context, frontend, Some(lock.clone())).await?;
    let fleet = real_fleet(context, &lock, &context.trust(&lock.pins.cluster_id)?)?;
    let keyring = context.keyring(&lock.pins.cluster_id)?;
    let seed = context.stack.has_encryption_key().then_some(keyring.open()?.seeds().active_id());
    let progress = Box::new(move |text: String| frontend.note(&format!("{text}\n")));
    Ok(BackupContext { desired, observed, lock, fleet, keyring, seed, store, progress })
}
