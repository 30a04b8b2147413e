//! Keeps the files of deleted claims for some days, while their disk has room.
//!
//! The trash counts as free space. It gives way before the kubelet would evict pods, and before a backup or a restore
//! would lack room.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use castrum_kube_api::keys::TEMPORARY_ANNOTATION;
use castrum_kube_api::volumes::Volume;
use castrum_kube_runtime::files::replace_file;
use castrum_kube_runtime::status::describe;
use castrum_model::names::Timestamp;
use castrum_model::volumes::TrashedVolume;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt as _;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::disks::{self, CopyState, DATA_DIRECTORY, Inventory};

/// A file beside `data` with the [`TrashedVolume`].
const RECORD: &str = "deleted.json";
/// The kubelet looks at the disks every ten seconds.
const INTERVAL: Duration = Duration::from_secs(2);
/// The kubelet evicts pods below 5 %.
const MIN_FREE_INODES_PERCENT: u64 = 10;
const DAY_MILLIS: u64 = 24 * 60 * 60 * 1000;

/// Moves the active copy of a volume whose claim was deleted to the trash. Discards an empty or a temporary one.
pub fn put(inventory: &mut Inventory, object: &PersistentVolume, now: Timestamp) -> Result<()> {
    let name = object.name_any();
    let Some(directory) = inventory.get(CopyState::Active, &name).cloned() else {
        return inventory.change(&name, CopyState::Active, CopyState::Deleted);
    };

    let is_empty = fs::read_dir(directory.join(DATA_DIRECTORY)).is_ok_and(|mut files| files.next().is_none());
    if is_empty || object.annotations().contains_key(TEMPORARY_ANNOTATION) {
        return inventory.change(&name, CopyState::Active, CopyState::Deleted);
    }

    // A disk that has no room for the record has none for the trash.
    if let Err(error) = write_record(&directory, &record_of(object, now)) {
        tracing::warn!("deleting {name} at once: {}", describe(&error));
        return inventory.change(&name, CopyState::Active, CopyState::Deleted);
    }
    inventory.change(&name, CopyState::Trashed, CopyState::Deleted)?;
    inventory.change(&name, CopyState::Active, CopyState::Trashed)
}

fn record_of(object: &PersistentVolume, now: Timestamp) -> TrashedVolume {
    let spec = object.spec.clone().unwrap_or_default();
    TrashedVolume {
        name: object.name_any(),
        claim: Volume::from_object(object).and_then(|volume| volume.claim),
        deleted_at: now,
        bytes: None,
        size: spec.capacity.and_then(|mut capacity| capacity.remove("storage")).map_or_default(|size| size.0),
        access_modes: spec.access_modes.unwrap_or_default(),
        storage_class: spec.storage_class_name,
    }
}

fn write_record(directory: &Path, record: &TrashedVolume) -> Result<()> {
    replace_file(&directory.join(RECORD), &serde_json::to_string(record)?)
}

/// Oldest first. A copy without a readable record counts as the oldest.
pub fn list(inventory: &Inventory) -> Vec<TrashedVolume> {
    let read = |(name, directory): (&String, &PathBuf)| {
        let record =
            fs::read(directory.join(RECORD)).ok().and_then(|json| serde_json::from_slice(&json).ok());
        TrashedVolume { name: name.clone(), ..record.unwrap_or_default() }
    };

    let mut trashed: Vec<_> = inventory.in_state(CopyState::Trashed).map(read).collect();
    trashed.sort_by_key(|volume| volume.deleted_at);
    trashed
}

/// Records the disk space of each volume in the trash that has not been measured.
pub async fn measure(inventory: &Inventory) {
    for volume in list(inventory).into_iter().filter(|volume| volume.bytes.is_none()) {
        let Some(directory) = inventory.get(CopyState::Trashed, &volume.name) else { continue };
        let bytes = disks::disk_usage(directory, &[]).await;
        // The volume may have left the trash meanwhile.
        let _ = write_record(directory, &TrashedVolume { bytes, ..volume });
    }
}

/// The space for new volumes on the disk that has the most, including its trash.
pub fn available_bytes(inventory: &Inventory) -> u64 {
    let available = |pool: &PathBuf| {
        let trashed = Inventory::of_pool(pool).map_or_default(|own| list(&own));
        trashed.iter().filter_map(|volume| volume.bytes).fold(disks::free_bytes(pool), u64::saturating_add)
    };
    inventory.pools.iter().map(available).max().unwrap_or(0)
}

/// Deletes volumes from the trash of `pool` until `needed` bytes fit with a margin. Blocks while it deletes.
pub fn make_room(pool: &Path, needed: u64) -> Result<()> {
    let mut inventory = Inventory::of_pool(pool)?;
    let mut trashed = list(&inventory);
    let possible = trashed.iter().map(most_bytes).fold(disks::free_bytes(pool), u64::saturating_add);
    if possible < needed {
        return Ok(());
    }

    while !trashed.is_empty() && shortage(pool, needed)? > 0 {
        // The files that are already discarded may be enough.
        disks::erase_command(&inventory).status()?;
        let missing = shortage(pool, needed)?;
        if missing == 0 {
            break;
        }

        let volume = trashed.remove(next_to_go(&trashed, missing));
        tracing::info!("deleting {} from the trash, because its disk needs the room", volume.name);
        inventory.change(&volume.name, CopyState::Trashed, CopyState::Deleted)?;
        disks::erase_command(&inventory).status()?;
    }
    Ok(())
}

fn most_bytes(volume: &TrashedVolume) -> u64 {
    volume.bytes.unwrap_or(u64::MAX)
}

/// The oldest volume that frees enough, or else the largest. So one large volume does not push out all the small ones.
fn next_to_go(trashed: &[TrashedVolume], missing: u64) -> usize {
    let largest = trashed.iter().map(most_bytes).max().unwrap_or(0);
    trashed.iter().position(|volume| most_bytes(volume) >= missing.min(largest)).unwrap_or(0)
}

/// The bytes that the disk lacks for `needed`, its reserve, and half that reserve again. The margin leaves time to delete.
fn shortage(pool: &Path, needed: u64) -> Result<u64> {
    let disk = rustix::fs::statvfs(pool)?;
    let lacks_inodes = disk.f_ffree < disk.f_files / 100 * MIN_FREE_INODES_PERCENT;
    let wanted = needed.saturating_add(disks::reserve(pool, &disk) * 3 / 2);

    Ok(wanted.saturating_sub(disk.f_bavail * disk.f_frsize).max(lacks_inodes.into()))
}

/// Deletes volumes from the trash after `days`, and earlier if their disk fills.
pub async fn keep_sweeping(disks: &[PathBuf], days: u32) -> Result<()> {
    loop {
        let disks = disks.to_vec();
        let sweep = move || -> Result<()> {
            let mut inventory = Inventory::read(&disks)?;
            expire(&mut inventory, days, castrum_backup::now())?;
            let mut pools = inventory.in_state(CopyState::Trashed).filter_map(|(_, copy)| copy.parent());
            pools.try_for_each(|pool| make_room(pool, 0))
        };
        if let Err(error) = spawn_blocking(sweep).await? {
            tracing::warn!("failed to empty the trash: {}", describe(&error));
        }
        sleep(INTERVAL).await;
    }
}

fn expire(inventory: &mut Inventory, days: u32, now: Timestamp) -> Result<()> {
    for volume in list(inventory) {
        if now.since(volume.deleted_at) >= u64::from(days) * DAY_MILLIS {
            inventory.change(&volume.name, CopyState::Trashed, CopyState::Deleted)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    const NOW: Timestamp = Timestamp(100 * DAY_MILLIS);

    /// Deletes the claim of a volume that has these `files`.
    fn delete(pool: &Path, name: &str, annotations: &str, files: &[&str]) {
        let data = pool.join(name).join(DATA_DIRECTORY);
        fs::create_dir_all(&data).unwrap();
        for file in files {
            fs::write(data.join(file), "text").unwrap();
        }

        let object = from_yaml(&format!(
            "metadata: {{name: {name}, annotations: {{{annotations}}}}}\nspec: {{capacity: {{storage: 1Gi}}}}"
        ));
        put(&mut Inventory::of_pool(pool).unwrap(), &object, NOW).unwrap();
    }

    fn names(pool: &Path) -> Vec<String> {
        list(&Inventory::of_pool(pool).unwrap()).into_iter().map(|volume| volume.name).collect()
    }

    #[test]
    fn files_stay_until_their_days_have_passed_unless_they_are_temporary() {
        let directory = tempfile::tempdir().unwrap();
        let pool = directory.path();
        delete(pool, "pvc-kept", "", &["rows"]);
        delete(pool, "pvc-empty", "", &[]);
        delete(pool, "pvc-scratch", &format!("{TEMPORARY_ANNOTATION}: 'true'"), &["rows"]);

        let expire_at = |now| expire(&mut Inventory::of_pool(pool).unwrap(), 7, now).unwrap();
        expire_at(NOW.plus(7 * DAY_MILLIS - 1));
        assert_eq!(names(pool), ["pvc-kept"]);
        assert_eq!(fs::read_to_string(pool.join("trashed-pvc-kept/data/rows")).unwrap(), "text");

        expire_at(NOW.plus(7 * DAY_MILLIS));
        assert!(names(pool).is_empty());
    }

    #[test]
    fn trash_gives_way_only_to_work_that_can_then_fit() {
        let directory = tempfile::tempdir().unwrap();
        let pool = directory.path();
        let too_much = u64::MAX / 2;
        let record_bytes = |bytes| {
            let record = TrashedVolume { bytes: Some(bytes), ..TrashedVolume::default() };
            write_record(&pool.join("trashed-pvc-1"), &record).unwrap();
        };
        delete(pool, "pvc-1", "", &["rows"]);

        record_bytes(1);
        make_room(pool, too_much).unwrap();
        assert_eq!(names(pool), ["pvc-1"]);

        record_bytes(too_much);
        make_room(pool, too_much).unwrap();
        assert_eq!(fs::read_dir(pool).unwrap().count(), 0);
    }

    #[test]
    fn large_volume_does_not_push_out_the_small_ones() {
        let trashed =
            [1, 50, 2, 80].map(|bytes| TrashedVolume { bytes: Some(bytes), ..TrashedVolume::default() });
        assert_eq!([1, 40, 500].map(|missing| next_to_go(&trashed, missing)), [0, 1, 3]);
    }
}
