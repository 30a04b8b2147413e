//! Temporary directories. A sweep deletes every one that is not in use, so a crash needs no cleanup of its own.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use castrum_model::units::bytes;
use tokio::process::Command;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::protocol::NoRoom;
use crate::volumes::disks;

const PREFIX: &str = "backup-scratch-";
/// A disk may be mounted late, and a killed restic may have created a file during the last sweep.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);
/// The kubelet evicts pods below 5 %.
const RESERVED_INODES_PERCENT: u64 = 6;

static IN_USE: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
static RELEASED: Notify = Notify::const_new();

pub struct Scratch {
    pub path: PathBuf,
    parent: PathBuf,
}

impl Scratch {
    pub fn create(parent: &Path) -> Result<Self> {
        disks::create_private(parent)?;

        let mut in_use = in_use();
        let created = tempfile::Builder::new()
            .prefix(PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent);
        let path =
            created.with_context(|| format!("failed to create a directory in {}", parent.display()))?.keep();
        in_use.insert(path.clone());
        Ok(Self { path, parent: parent.to_owned() })
    }

    /// Fails with [`NoRoom`] unless the disk has more than `needed` bytes above its reserve.
    pub fn require_room(&self, needed: u64) -> Result<()> {
        let no_room = |cause: &str| {
            NoRoom(format!("{} {cause}: free space on its disk, or enlarge it", self.parent.display()))
        };

        let free = disks::free_bytes(&self.parent);
        ensure!(free > 0, no_room("has only its reserve left"));
        let shortage =
            format!("has room for {}, but a copy of the files needs {}", bytes(free), bytes(needed));
        ensure!(free > needed, no_room(&shortage));

        let disk = rustix::fs::statvfs(&self.parent)?;
        let reserved_inodes = disk.f_files / 100 * RESERVED_INODES_PERCENT;
        ensure!(disk.f_ffree >= reserved_inodes, no_room("has too few free inodes"));
        Ok(())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        in_use().remove(&self.path);
        RELEASED.notify_one();
    }
}

fn in_use() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    IN_USE.lock().unwrap_or_else(PoisonError::into_inner)
}

pub fn is_in_use(path: &Path) -> bool {
    in_use().contains(path)
}

pub async fn keep_sweeping(parents: &[PathBuf]) -> ! {
    loop {
        sweep(parents).await;
        let _ = timeout(SWEEP_INTERVAL, RELEASED.notified()).await;
    }
}

/// Deletes the unused scratch directories in `parents`. `rm` logs its own errors.
pub async fn sweep(parents: &[PathBuf]) {
    static SWEEPING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = SWEEPING.lock().await;

    let unused = list_unused(parents);
    if !unused.is_empty()
        && let Err(error) =
            Command::new("rm").args(["-rf", "--one-file-system", "--"]).args(unused).status().await
    {
        tracing::warn!("failed to run rm: {error}");
    }
}

fn list_unused(parents: &[PathBuf]) -> Vec<PathBuf> {
    let entries = parents.iter().flat_map(fs::read_dir).flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX))
        .map(|entry| entry.path())
        .filter(|path| !is_in_use(path))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sweep_deletes_leftovers_but_neither_volumes_nor_directories_in_use() {
        let pool = tempfile::tempdir().unwrap();
        let used = Scratch::create(pool.path()).unwrap();
        let released = Scratch::create(pool.path()).unwrap().path.clone();
        let [volume, leftover] = ["pvc-1", "backup-scratch-old"].map(|name| pool.path().join(name));
        for directory in [&volume, &leftover] {
            fs::create_dir_all(directory.join("data")).unwrap();
        }

        sweep(&[pool.path().to_owned()]).await;
        assert_eq!(
            [&used.path, &volume, &released, &leftover].map(|path| path.exists()),
            [true, true, false, false]
        );
    }
}
