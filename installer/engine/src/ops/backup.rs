//! Takes, lists and verifies backups of the cluster's quorum stores.

use std::path::Path;

use castrum_model::names::ComponentName;
use castrum_planner::backup::{Backup, components_with_backups, surplus};
use castrum_planner::lock::Lock;
use castrum_provider::Clock as _;

use super::context::Context;
use super::environment::{has_real_nodes, real_fleet};
use super::error::{Error, ErrorClass};
use super::frontend::Frontend;
use super::operation::Operation;
use super::preview::{Preview, preview};
use crate::backup::{BackupContext, BackupEntry, BackupStore};
use crate::clock::SystemClock;
use crate::fleet::RealFleet;
use crate::keyring::KeyringFile;

/// Options of [`take_backups`].
#[derive(Debug, Clone, Copy)]
pub struct BackupOptions<'a> {
    /// The directory to write to. `None` stores the backups with the project's state.
    pub directory: Option<&'a Path>,
    /// How many backups of each component to keep. `None` keeps all.
    pub keep: Option<u32>,
    /// Test each backup by restoring it next to the running cluster.
    pub verify: bool,
}

/// Backups in one backup store.
pub struct BackupList {
    /// The location of the store.
    pub store: String,
    /// The backups.
    pub backups: Vec<BackupEntry>,
}

impl BackupList {
    fn new(store: &BackupStore, backups: Vec<Backup>) -> Self {
        let listed = |backup: Backup| BackupEntry { name: backup.name.clone(), metadata: Ok(backup) };
        Self { store: store.name(), backups: backups.into_iter().map(listed).collect() }
    }
}

/// Backs up every component that supports it. The future can be dropped at any time without leaving a partial backup.
pub async fn take_backups(
    context: &Context,
    frontend: &dyn Frontend,
    options: BackupOptions<'_>,
) -> Result<BackupList, Error> {
    let lock = require_data(context)?;
    let _operation = Operation::begin(context, frontend, "backup")?;
    let store = BackupStore::for_project(&context.project, options.directory);
    let created =
        BackupSource::open(context, frontend, lock).await?.back_up_all(&store, options.verify).await?;
    if let Some(keep) = options.keep {
        // The current lock file names the backups that a pending restore still needs.
        remove_surplus(frontend, &context.existing_lock()?, &store, keep)?;
    }
    Ok(BackupList::new(&store, created))
}

/// Lists the backups in `directory`, or those stored with the project's state.
pub fn list_backups(context: &Context, directory: Option<&Path>) -> Result<BackupList, Error> {
    let store = BackupStore::for_project(&context.project, directory);
    Ok(BackupList { backups: store.list()?, store: store.name() })
}

/// Restores the named backups next to the running cluster to test them. Without names, tests the newest of each component.
pub async fn verify_backups(
    context: &Context,
    frontend: &dyn Frontend,
    directory: Option<&Path>,
    names: &[String],
) -> Result<BackupList, Error> {
    let lock = require_data(context)?;
    let store = BackupStore::for_project(&context.project, directory);
    let names = if names.is_empty() { newest(&lock, &store)? } else { names.to_vec() };
    let source = BackupSource::open(context, frontend, lock).await?;
    let progress = |text: String| frontend.note(&format!("{text}\n"));
    let mut verified = Vec::new();
    for name in names {
        verified.push(source.backup_context(&store, &progress).verify(&name).await?);
    }
    Ok(BackupList::new(&store, verified))
}

/// The newest backup of each component.
fn newest(lock: &Lock, store: &BackupStore) -> Result<Vec<String>, Error> {
    let all: Vec<Backup> = store.list()?.into_iter().filter_map(|listed| listed.metadata.ok()).collect();
    let older: Vec<&str> =
        surplus(&all, &lock.pins.cluster_id, 1).iter().map(|backup| backup.name.as_str()).collect();
    let own = all.iter().filter(|backup| backup.cluster == lock.pins.cluster_id);
    let newest: Vec<String> =
        own.map(|backup| backup.name.clone()).filter(|name| !older.contains(&name.as_str())).collect();
    if newest.is_empty() {
        let text = format!("there is no backup of this cluster in `{}`", store.name());
        return Err(Error::new(ErrorClass::Other, text).hint("create one with `castrum backup`"));
    }
    Ok(newest)
}

fn remove_surplus(frontend: &dyn Frontend, lock: &Lock, store: &BackupStore, keep: u32) -> Result<(), Error> {
    let all: Vec<Backup> = store.list()?.into_iter().filter_map(|listed| listed.metadata.ok()).collect();
    let needed =
        |backup: &&Backup| lock.state.restores().values().any(|restore| restore.backup == backup.name);
    for backup in
        surplus(&all, &lock.pins.cluster_id, keep as usize).into_iter().filter(|backup| !needed(backup))
    {
        store.remove(&backup.name)?;
        frontend.note(&format!("removed: {}\n", backup.name));
    }
    Ok(())
}

/// Returns the lock file of a cluster that exists and whose nodes hold data.
pub(super) fn require_data(context: &Context) -> Result<Lock, Error> {
    let lock = context.existing_lock()?;
    if !has_real_nodes(context) {
        return Err(Error::new(ErrorClass::Other, "simulated nodes have no data to back up")
            .hint("backup and restore require a cluster with real machines"));
    }
    Ok(lock)
}

/// An observed cluster, with access to its masters.
pub(super) struct BackupSource<'a> {
    frontend: &'a dyn Frontend,
    preview: Preview,
    lock: Lock,
    fleet: RealFleet,
    keyring: KeyringFile,
}

impl<'a> BackupSource<'a> {
    pub(super) async fn open(
        context: &Context,
        frontend: &'a dyn Frontend,
        lock: Lock,
    ) -> Result<Self, Error> {
        let preview = preview(context, frontend, Some(lock.clone())).await?;
        let fleet = real_fleet(&lock.pins.cluster_id, &context.trust(&lock.pins.cluster_id)?)?;
        let keyring = context.keyring(&lock.pins.cluster_id)?;
        Ok(Self { frontend, preview, lock, fleet, keyring })
    }

    /// Backs up every component that supports it.
    pub(super) async fn back_up_all(&self, store: &BackupStore, verify: bool) -> Result<Vec<Backup>, Error> {
        let components: Vec<&ComponentName> = components_with_backups(&self.preview.desired).collect();
        if components.is_empty() {
            return Err(Error::new(ErrorClass::Other, "no component of the stack supports backups")
                .hint("add a `backup` section to a component of the stack"));
        }
        let frontend = self.frontend;
        let progress = |text: String| frontend.note(&format!("{text}\n"));
        let mut created = Vec::new();
        for component in components {
            created.push(
                self.backup_context(store, &progress).create(component, SystemClock.now(), verify).await?,
            );
        }
        Ok(created)
    }

    fn backup_context<'s>(
        &'s self,
        to: &'s BackupStore,
        progress: &'s (dyn Fn(String) + Sync),
    ) -> BackupContext<'s> {
        let Preview { desired, observed, .. } = &self.preview;
        let (lock, fleet, keyring) = (&self.lock, &self.fleet, &self.keyring);
        BackupContext { desired, observed, lock, fleet, keyring, store: to, progress }
    }
}
