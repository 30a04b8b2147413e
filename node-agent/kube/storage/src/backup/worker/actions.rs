//! The steps before and after each run of restic.

use std::path::Path;
use std::{fs, io};

use anyhow::{Context as _, Result, ensure};
use castrum_model::backup::ResticSnapshot;
use castrum_model::units::bytes;
use tokio::task::spawn_blocking;

use super::protocol::{ResticAction, Source};
use super::restic::Restic;
use super::scratch::{self, Scratch};
use super::{Args, Directory, first_failure, images};
use crate::volumes::disks::{self, CopyState, DATA_DIRECTORY};
use crate::volumes::location::FileLocation;
use crate::volumes::trash;
use crate::volumes::tree::{self, file_id};

/// Restic reads every hole and every hard link, which cost a tenant nothing. This many bytes of them take it about an hour.
const MAX_UNALLOCATED_BYTES: u64 = 1 << 40;

/// Returns the snapshot of a backup.
pub(super) async fn run(args: &Args, restic: Restic, action: ResticAction) -> Result<Option<ResticSnapshot>> {
    match action {
        ResticAction::Init => restic.maintain(&["init"]).await?,
        ResticAction::BackUp(source) => return back_up(args, restic, source).await.map(Some),
        ResticAction::Restore { snapshot, target, id } => {
            restore(args, restic, &snapshot, &target, &id).await?;
        }
        ResticAction::TestRestore(snapshot) => {
            restore_to_scratch(restic, &snapshot, args.inventory()?.emptiest_pool()?).await?;
        }
        ResticAction::Check { all_data } => {
            let data = if all_data { "--read-data" } else { "--read-data-subset=64M" };
            restic.maintain(&["check", "--with-cache", data]).await?;
        }
        ResticAction::Prune => restic.maintain(&["prune"]).await?,
    }
    Ok(None)
}

async fn back_up(args: &Args, restic: Restic, source: Source) -> Result<ResticSnapshot> {
    let is_images = matches!(source, Source::Live(FileLocation::Images));
    let clone = if is_images { Some(clone_images(args).await?) } else { None };
    let source = clone.as_ref().map_or(source, |clone| Source::Clone(clone.path.clone()));
    let directory = match &source {
        Source::Live(location) | Source::Unmounted { location, .. } => args.open(location)?,
        Source::Clone(scratch) => Directory::open(scratch.join(DATA_DIRECTORY))?,
    };
    ensure_present(&source, &directory)?;
    let bytes = measure(&directory.path).await?;

    // The file of a volume can change without a new time, for example through a memory mapping.
    let (id, files) = tokio::select! {
        summary = restic.back_up(&directory, is_images) => summary?,
        error = first_failure(|| ensure_present(&source, &directory)) => return Err(error),
    };
    ensure_present(&source, &directory)?;

    if let Source::Unmounted { fingerprint, .. } = source {
        let current =
            tree::in_thread(move |cancellation| tree::walk(&directory.file, &mut |_| cancellation.check()));
        ensure!(
            current.await? == fingerprint,
            "a pod has started to write to the volume during the backup: try again"
        );
    }
    // The controller knows the generation, and counts the added bytes.
    Ok(ResticSnapshot { id, generation: 0, files, bytes, added_bytes: 0 })
}

async fn clone_images(args: &Args) -> Result<Scratch> {
    let _lock = args.lock_registry().await?;
    let scratch = Scratch::create(&args.registry)?;

    let live = args.images();
    let clone = scratch.path.join(DATA_DIRECTORY);
    spawn_blocking(move || images::clone_tree(&live, &clone)).await?.context("failed to link the images")?;
    Ok(scratch)
}

/// Restic would report the remains of a directory that is being deleted as a complete snapshot.
fn ensure_present(source: &Source, directory: &Directory) -> Result<()> {
    if let Source::Clone(scratch) = source {
        ensure!(scratch::is_in_use(scratch), "the clone was deleted during the backup");
    }
    let opened = file_id(&directory.file.metadata()?);
    let is_in_place = directory.path.metadata().is_ok_and(|current| file_id(&current) == opened);
    ensure!(is_in_place, "the volume was moved, replaced or deleted during the backup");
    Ok(())
}

/// Returns the disk space of the files.
async fn measure(directory: &Path) -> Result<u64> {
    let used = disks::disk_usage(directory, &[]).await.unwrap_or_default();
    let apparent = disks::disk_usage(directory, &["--apparent-size", "--count-links"]).await;
    ensure!(
        apparent.is_some_and(|apparent| apparent.saturating_sub(used) <= MAX_UNALLOCATED_BYTES),
        "sparse files and hard links add more than {} to the data that a backup must read: shrink or delete them",
        bytes(MAX_UNALLOCATED_BYTES)
    );
    Ok(used)
}

async fn restore(
    args: &Args,
    restic: Restic,
    snapshot: &ResticSnapshot,
    target: &FileLocation,
    id: &str,
) -> Result<()> {
    match target {
        FileLocation::LocalVolume(volume) => {
            let inventory = args.inventory()?;
            if inventory.has_restored(CopyState::Restored, volume, id) {
                return Ok(());
            }
            args.discard(volume)?;
            let restored = restore_to_scratch(restic, snapshot, inventory.pool_for(volume)?).await?;
            disks::stage_restored(&restored.path, volume, id).context("failed to keep the restored files")
        }
        FileLocation::PodMount { .. } => restic.restore(&snapshot.id, args.open(target)?).await,
        FileLocation::Images => {
            let owner = args.registry.metadata().context("this node has no registry")?;
            let restored = restore_to_scratch(restic, snapshot, &args.registry).await?;

            let lock = args.lock_registry().await?;
            let live = args.images();
            let added = spawn_blocking(move || -> io::Result<()> {
                images::add(&restored.path.join(DATA_DIRECTORY), &live, &owner)?;
                drop(restored);
                Ok(rustix::fs::syncfs(lock)?)
            });
            added.await?.context("failed to add the images to the registry")
        }
    }
}

/// Restores the files as `data` in a new scratch directory.
async fn restore_to_scratch(restic: Restic, snapshot: &ResticSnapshot, parent: &Path) -> Result<Scratch> {
    scratch::sweep(&[parent.to_owned()]).await;
    let scratch = Scratch::create(parent)?;
    let pool = parent.to_owned();
    let needed = snapshot.bytes;
    spawn_blocking(move || trash::make_room(&pool, needed)).await??;
    scratch.require_room(needed)?;

    let data = scratch.path.join(DATA_DIRECTORY);
    fs::create_dir(&data)?;
    let directory = Directory::open(data)?;
    tokio::select! {
        restored = restic.restore(&snapshot.id, directory) => restored?,
        error = first_failure(|| scratch.require_room(0)) => return Err(error),
    }
    Ok(scratch)
}
