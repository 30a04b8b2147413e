//! Backs up a whole cluster, and finds its backups.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use castrum_planner::backup::{Backup, BackupSubject, components_with_backups, surplus};
use castrum_planner::lock::ClusterRecord;
use castrum_provider::Clock as _;
use castrum_state::backup::{BackupEntry, BackupStore};
use castrum_state::clock::SystemClock;

use super::BackupContext;
use super::files::{back_up_files, prune_files, supports_file_backups};
use super::releases::back_up_releases;
use super::schedule::record_backup;
use crate::access::environment::real_fleet;
use crate::access::preview::{Preview, preview};
use crate::error::Error;
use crate::notifier::Notifier;
use crate::project::context::Context;

const FINISH_REBUILD: &str = "run `castrum backup restore --all` again";

/// The backup of a release that is still empty would displace its good one.
pub(super) fn refuse_during_rebuild(record: &ClusterRecord) -> Result<(), Error> {
    match record.state.rebuild() {
        Some(_) => Err(Error::refused("the rebuild of the cluster has not ended").hint(FINISH_REBUILD)),
        None => Ok(()),
    }
}

/// Empty unless a rebuild was interrupted.
pub(crate) fn rebuild_warning(record: &ClusterRecord) -> String {
    if record.state.rebuild().is_none() {
        return String::new();
    }
    format!(
        "warning: the rebuild of the cluster has not ended, so data may be missing\nhint: {FINISH_REBUILD}\n"
    )
}

#[derive(Debug, Clone, Copy)]
pub struct BackupOptions<'a> {
    /// The directory to write to. `None` stores the backups with the project's state.
    pub directory: Option<&'a Path>,
    /// How many backups of each component, release and volume to keep. `None` keeps all.
    pub keep: Option<u32>,
    /// Test each backup by restoring it beside the live data.
    pub verify: bool,
    /// Leave out the data that has a backup of less than this age.
    pub skip_younger_than: Option<Duration>,
}

/// Backups in one backup store.
pub struct BackupList {
    pub store: String,
    pub backups: Vec<BackupEntry>,
}

impl BackupList {
    pub(crate) fn new(store: &BackupStore, backups: Vec<Backup>) -> Self {
        let listed = |backup: Backup| BackupEntry { name: backup.name.clone(), metadata: Ok(backup) };
        Self { store: store.name(), backups: backups.into_iter().map(listed).collect() }
    }
}

/// Backs up the components, the releases, the images and the volumes, and prunes old backups. The caller holds the cluster's lock.
pub(crate) async fn back_up_cluster(
    context: &Context,
    notifier: &dyn Notifier,
    record: ClusterRecord,
    options: BackupOptions<'_>,
) -> Result<BackupList, Error> {
    refuse_during_rebuild(&record)?;
    let store = BackupStore::for_project(&context.project, options.directory);
    let mut skipped = BTreeSet::new();
    if let Some(age) = options.skip_younger_than {
        let is_young =
            |backup: &&Backup| Duration::from_millis(SystemClock.now().since(backup.taken_at)) < age;
        skipped.extend(newest_of_cluster(&record, &store)?.iter().filter(is_young).map(Backup::subject));
    }

    let mut with_backups =
        context.stack.components.iter().filter(|(_, component)| component.backup.is_some());
    let mut created = Vec::new();
    if skipped.is_empty()
        || with_backups.any(|(name, _)| !skipped.contains(&BackupSubject::Component(name.clone())))
    {
        created = back_up_all(context, notifier, record, &store, options.verify).await?;
    }

    // Hooks run last, because a tenant can stall them until their time limit.
    let files = Box::pin(back_up_files(context, notifier, &store, options.verify, &skipped)).await;
    let releases = Box::pin(back_up_releases(context, notifier, &store, options.verify, &skipped)).await;

    let mut failures = Vec::new();
    for result in [releases, files].into_iter().flat_map(|all| all.unwrap_or_else(|error| vec![Err(error)])) {
        match result {
            Ok(backup) => created.push(backup),
            Err(error) => failures.push(error),
        }
    }

    // Retention counts the backups of each subject, so a subject that has failed keeps its last good ones.
    let pruned = match options.keep {
        Some(keep) => Box::pin(remove_surplus(context, notifier, &store, keep)).await,
        None => Ok(()),
    };

    if let Some(first) = failures.first() {
        let names: Vec<_> = created.iter().map(|backup| backup.name.as_str()).collect();
        let saved = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let error =
            Error::other(format!("failed to back up some data; only these backups were saved: {saved}"));
        let causes =
            failures.iter().chain(pruned.as_ref().err()).map(|failure| failure.lines().join(": ")).collect();
        return Err(Error { causes, ..error.with_hints(first.hints.clone()) });
    }

    if let Err(error) = record_backup(context).await {
        notifier.note(&format!(
            "warning: the alert BackupTooOld does not count this backup: {}\n",
            error.message
        ));
    }
    pruned.map(|()| BackupList::new(&store, created))
}

/// Like [`newest_of_cluster`], without the releases that the blueprint does not declare.
pub(crate) fn newest(
    context: &Context,
    record: &ClusterRecord,
    store: &BackupStore,
) -> Result<Vec<Backup>, Error> {
    let mut backups = newest_of_cluster(record, store)?;
    backups.retain(|backup| {
        backup.chart.is_none() || context.blueprint.software.contains_key(backup.component.as_str())
    });
    Ok(backups)
}

/// This cluster's newest readable backup of each subject.
pub(crate) fn newest_of_cluster(record: &ClusterRecord, store: &BackupStore) -> Result<Vec<Backup>, Error> {
    let all = readable_backups(store)?;
    let cluster = &record.pins.cluster_id;
    let older = surplus(&all, cluster, 1);
    Ok(all.iter().filter(|backup| backup.cluster == *cluster && !older.contains(backup)).cloned().collect())
}

/// Removes all but the newest `keep` backups of each subject, except those that a pending restore needs.
async fn remove_surplus(
    context: &Context,
    notifier: &dyn Notifier,
    store: &BackupStore,
    keep: u32,
) -> Result<(), Error> {
    let record = context.existing_record()?;
    for backup in surplus(&readable_backups(store)?, &record.pins.cluster_id, keep as usize) {
        if record.state.restores().values().all(|restore| restore.backup != backup.name) {
            store.remove(&backup.name)?;
            notifier.note(&format!("removed: {}\n", backup.name));
        }
    }
    if !supports_file_backups(context) {
        return Ok(());
    }

    let mut kept = Vec::new();
    for BackupEntry { name, metadata } in store.list()? {
        let Ok(backup) = metadata else {
            notifier.note(&format!("warning: no files of old backups were deleted, because the unreadable `{name}` may need them\n"));
            return Ok(());
        };
        if backup.cluster == record.pins.cluster_id {
            kept.push(backup);
        }
    }
    prune_files(context, notifier, store, &kept).await
}

fn readable_backups(store: &BackupStore) -> Result<Vec<Backup>, Error> {
    Ok(store.list()?.into_iter().filter_map(|entry| entry.metadata.ok()).collect())
}

/// Returns the state file. Fails if the cluster does not exist, or is simulated and thus has no data.
pub(crate) fn require_data(context: &Context) -> Result<ClusterRecord, Error> {
    let record = context.existing_record()?;
    context.require_machines("have no data to back up")?;
    Ok(record)
}

/// Backs up every component that supports it.
pub(crate) async fn back_up_all(
    context: &Context,
    notifier: &dyn Notifier,
    record: ClusterRecord,
    store: &BackupStore,
    verify: bool,
) -> Result<Vec<Backup>, Error> {
    let cluster = backup_context(context, notifier, record, store).await?;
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
pub(crate) async fn backup_context<'a>(
    context: &Context,
    notifier: &'a dyn Notifier,
    record: ClusterRecord,
    store: &'a BackupStore,
) -> Result<BackupContext<'a>, Error> {
    let current = preview(context, notifier, Some(record.clone())).await?;
    current.refuse_abandoned_machines(&context.project)?;
    let Preview { desired, observed, .. } = current;
    let fleet = real_fleet(context, &record, &context.trust(&record.pins.cluster_id)?)?;
    let keyring = context.project.keyring(&record.pins.cluster_id)?;
    let seed = context.stack.has_encryption_key().then_some(keyring.open()?.seeds().active_id());
    let progress = Box::new(move |text: String| notifier.note(&format!("{text}\n")));
    Ok(BackupContext { desired, observed, record, fleet, keyring, seed, store, progress })
}
