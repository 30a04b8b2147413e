//! The encrypted keyring in a backup store, with which a cluster is rebuilt after its project directory is lost.

use std::time::Duration;

use castrum_backup::recovery::{self, RecoveryFile};
use castrum_backup::storage::{self, Storage};
use castrum_backup::{Keys, Store};
use castrum_model::names::ClusterId;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_state::keyring::{BackupKeysFile, KeyringFile, Unlock, storage_of};
use castrum_state::store::Project;

use super::store::{BackupSource, default_storage, own_keys, path_in};
use crate::access::deadline::within;
use crate::notifier::Notifier;

const FETCH_TIMEOUT: Duration = Duration::from_mins(1);

/// Fails unless the bucket of the `backup` section works, and the keyring can read the cluster's backups in it.
/// A dry run only reads.
pub(crate) async fn check_bucket(context: &Context, is_dry_run: bool) -> Result<(), Error> {
    if context.blueprint.backup.is_none() || !context.has_machines() {
        return Ok(());
    }

    let bucket = default_storage(context)?;
    let cluster = context.record()?.map(|record| record.pins.cluster_id);
    if is_dry_run {
        bucket.directories().await?;
    } else {
        storage::probe(&*bucket, cluster.as_ref()).await?;
    }

    let Some(cluster) = cluster else { return Ok(()) };
    let keys = context.project.has_keyring()?.then(|| own_keys(&context.project, &cluster)).transpose()?;
    refuse_unknown_keys(&*bucket, &cluster, keys.as_ref()).await
}

/// Updates the keyring in the default store. Without a `backup` section, only the first backup puts one there.
/// With a `resealed` keyring, earlier recovery keys then open nothing in the store.
pub(crate) async fn store_recovery_files(
    context: &Context,
    notifier: &dyn Notifier,
    resealed: Option<&KeyringFile>,
) -> Result<(), Error> {
    if !context.has_machines() {
        return Ok(());
    }

    let storage = default_storage(context)?;
    let record = context.existing_record()?;
    let cluster = record.pins.cluster_id;
    if context.blueprint.backup.is_none()
        && recovery::read(&*storage, &cluster, RecoveryFile::Keyring).await?.is_none()
    {
        return Ok(());
    }

    let unchanged = context.project.keyring(&cluster)?;
    let keyring = resealed.unwrap_or(&unchanged);
    let keys = Keys::parse(&keyring.open()?.seeds().backup_keys())?;
    let store = Store::new(storage, cluster, keys).fenced(record.state.backup_epoch());
    write_keyring(&context.project, notifier, &store, keyring, resealed.is_some()).await?;

    // The bucket may be new, or may have been unreachable during a restore.
    if context.blueprint.backup.is_some() {
        store.raise_epoch(record.state.backup_epoch()).await?;
    }
    Ok(())
}

/// Does nothing if `store` has the current keyring. Names the recovery key if it had none.
pub(super) async fn write_recovery_files(
    project: &Project,
    notifier: &dyn Notifier,
    store: &Store,
) -> Result<(), Error> {
    write_keyring(project, notifier, store, &project.keyring(store.cluster())?, false).await
}

async fn write_keyring(
    project: &Project,
    notifier: &dyn Notifier,
    store: &Store,
    keyring: &KeyringFile,
    is_resealed: bool,
) -> Result<(), Error> {
    let storage = &**store.storage();
    let cluster = store.cluster();
    store.check_epoch().await?;

    let current = storage_of(project)?.read()?;
    let stored = recovery::read(storage, cluster, RecoveryFile::Keyring).await?;
    if stored.as_deref() == Some(current.as_slice()) {
        return Ok(());
    }
    refuse_unknown_keys(storage, cluster, Some(store.keys())).await?;

    // A removal changes the keyring's key, but not the keys of those who can open it.
    let has_administrators = !keyring.administrators()?.is_empty();
    let is_resealed = is_resealed || has_administrators;
    let key = match keyring.unlock() {
        _ if has_administrators => "the private key of any administrator".to_owned(),
        Unlock::Passphrase(_) => "the keyring's passphrase".to_owned(),
        Unlock::KeyFile(path) => format!("the file `{}`", path.display()),
    };
    if !is_resealed && stored.as_deref().is_some_and(|bytes| !keyring.can_decrypt(bytes)) {
        recovery::keep_as_former(storage, cluster).await?;
        notifier.note(&format!(
            "warning: THE RECOVERY KEY HAS CHANGED: for `{}`, it is now {key} on this machine\n\
             hint: store a copy elsewhere; the previous key works until the next rotation or reseal\n",
            storage.location()
        ));
    }

    // The keyring comes last, because it marks both files as current.
    let keys = keyring.export_backup_keys(&store.keys().active_id())?;
    recovery::write(storage, cluster, RecoveryFile::Keys, keys.into()).await?;
    recovery::write(storage, cluster, RecoveryFile::Keyring, current.into()).await?;

    if is_resealed {
        recovery::remove_former(storage, cluster).await?;
    }
    if stored.is_none() {
        notifier.note(&format!(
            "note: the recovery key is {key}; store a copy away from this machine, because the backups in `{}` \
             cannot be restored without it\n",
            storage.location()
        ));
    }
    Ok(())
}

/// The stored keyring may be the only one that decrypts the stored backups, so one that lacks its keys must not replace it.
async fn refuse_unknown_keys(
    storage: &dyn Storage,
    cluster: &ClusterId,
    keys: Option<&Keys>,
) -> Result<(), Error> {
    let Some(bytes) = recovery::read(storage, cluster, RecoveryFile::Keys).await? else { return Ok(()) };
    let path = path_in(storage, cluster, RecoveryFile::Keys);
    let stored = BackupKeysFile::open(&path, &bytes).map_err(|_| {
        Error::other(format!("`{}` is damaged", path.display())).hint(
            "if this project has the cluster's current keyring, delete that file and `keyring.age` beside it",
        )
    })?;
    if keys.is_some_and(|keys| keys.contains(stored.key_id())) {
        return Ok(());
    }

    let text = format!(
        "`{}` has backups of the cluster {cluster}, but this project lacks their keys",
        storage.location()
    );
    Err(Error::refused(text)
        .hint("if the cluster is lost, run `castrum backup restore --all` in a fresh checkout")
        .hint("if it still runs, use its current `.castrum/`, or run `castrum state recover`")
        .hint(format!("to start over, store the backups elsewhere, or move `cluster-{cluster}` away")))
}

/// To a keyring from before a key rotation, all later backups look damaged.
pub(crate) async fn refuse_outdated_keyring(store: &Store) -> Result<(), Error> {
    let storage = &**store.storage();
    let Some(bytes) = recovery::read(storage, store.cluster(), RecoveryFile::Keys).await? else {
        return Ok(());
    };
    let path = path_in(storage, store.cluster(), RecoveryFile::Keys);
    if BackupKeysFile::open(&path, &bytes).is_ok_and(|stored| !store.keys().contains(stored.key_id())) {
        let text = format!("this keyring lacks the key of the newest backups in `{}`", store.location());
        return Err(Error::refused(text)
            .hint("use the `.castrum/` from after the last key rotation")
            .hint("if that is lost, restore in a fresh checkout with the current recovery key"));
    }
    Ok(())
}

/// Gives a project without a keyring the one in the default store, or else that in the directory of `source`.
pub(crate) async fn fetch_keyring(
    context: &Context,
    notifier: &dyn Notifier,
    source: &BackupSource,
) -> Result<(), Error> {
    if context.project.has_keyring()? {
        return Ok(());
    }

    let cluster = context.existing_record()?.pins.cluster_id;
    let keyring = context.project.keyring(&cluster)?;
    let mut candidates = vec![default_storage(context)?];
    candidates.extend(source.directory.as_deref().map(storage::directory));

    let mut failure = None;
    for candidate in candidates {
        match import_keyring(notifier, &*candidate, &cluster, &keyring).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => failure = Some(error),
        }
    }
    if let Some(error) = failure {
        return Err(error);
    }

    let text =
        format!("the keyring `{}` is missing, and no backup store has a copy", keyring.path().display());
    Err(Error::refused(text).hint("check `backup.to`, or name the directory with the backups in `--from`"))
}

/// Like [`fetch_keyring`] for the default store alone, whose failure is only a warning. Returns whether it has fetched one.
pub(crate) async fn try_fetch_keyring(context: &Context, notifier: &dyn Notifier) -> Result<bool, Error> {
    let cluster = context.existing_record()?.pins.cluster_id;
    let keyring = context.project.keyring(&cluster)?;
    let fetch = async { import_keyring(notifier, &*default_storage(context)?, &cluster, &keyring).await };

    Ok(within(FETCH_TIMEOUT, fetch).await.unwrap_or_else(|error| {
        notifier.warn("the keyring was not fetched from the backup store", &error);
        for hint in &error.hints {
            notifier.hint(hint);
        }
        false
    }))
}

/// Imports the newest keyring that the recovery key opens. Returns false if `storage` has no keyring.
async fn import_keyring(
    notifier: &dyn Notifier,
    storage: &dyn Storage,
    cluster: &ClusterId,
    keyring: &KeyringFile,
) -> Result<bool, Error> {
    let Some(bytes) = recovery::read(storage, cluster, RecoveryFile::Keyring).await? else {
        return Ok(false);
    };
    let path = path_in(storage, cluster, RecoveryFile::Keyring);
    let Err(error) = keyring.import(&path, &bytes) else {
        notifier.note(&format!("fetched the keyring from `{}`\n", path.display()));
        return Ok(true);
    };

    let copies = recovery::read_former(storage, cluster, RecoveryFile::Keyring).await?;
    let former = copies.iter().find(|copy| keyring.can_decrypt(copy)).ok_or(error)?;
    keyring.import(&path, former)?;
    notifier.note(&format!(
        "warning: this recovery key does not open `{}`, so an earlier keyring was fetched\n",
        path.display()
    ));
    Ok(true)
}
