//! The directories of volumes on a node's disks, and their bind mounts.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context as _, Result, bail, ensure};
pub use castrum_kube_api::volumes::DATA_DIRECTORY;
use castrum_kube_api::volumes::{MOUNT_ROOT, NAME_PREFIX};
use k8s_openapi::jiff;
use rustix::fs::{AtFlags, CWD, RenameFlags, StatVfs, StatxAttributes, StatxFlags};
use rustix::mount::UnmountFlags;
use strum::VariantArray;

/// The directory for volumes on each data disk.
pub const DISK_POOL: &str = "castrum-volumes";
/// The directory for volumes on a node without data disks.
pub const ROOT_POOL: &str = "/var/lib/castrum/volume-data";
/// A file beside `data` with the ID of a restore and the inode of the directory that it has filled. The inode tells on which side
/// of an exchange that directory is.
const RESTORE_MARKER: &str = "restore";

/// The state of one copy of a volume. It is part of the directory's name, so it changes atomically and survives a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum CopyState {
    /// The only state in which the copy is mounted.
    Active,
    /// On the target of a move, before the commit.
    Incoming,
    /// On the source of a move, from the stop of the pods until the commit.
    Frozen,
    /// On the source, after the commit.
    Superseded,
    /// The files of a backup, until they replace those of the active copy.
    Restored,
    /// The files of a deleted claim, for as long as a user can get them back.
    Trashed,
    /// Waits for the [`Eraser`].
    Deleted,
}

impl CopyState {
    fn prefix(self) -> &'static str {
        match self {
            Self::Active => "",
            Self::Incoming => "incoming-",
            Self::Frozen => "frozen-",
            Self::Superseded => "superseded-",
            Self::Restored => "restored-",
            Self::Trashed => "trashed-",
            Self::Deleted => "deleted-",
        }
    }
}

/// The volumes on the node's disks.
#[derive(Default)]
pub struct Inventory {
    /// The directories, by state and volume name.
    pub copies: BTreeMap<(CopyState, String), PathBuf>,
    /// The mount points that have no disk.
    pub unmounted: Vec<PathBuf>,
    /// The directories in which new volumes may be created.
    pub pools: Vec<PathBuf>,
}

impl Inventory {
    pub fn read(disks: &[PathBuf]) -> Result<Self> {
        let (mounted, unmounted): (Vec<_>, _) = disks.iter().cloned().partition(|disk| is_mount_point(disk));
        let disk_pools: Vec<_> = mounted.iter().map(|disk| disk.join(DISK_POOL)).collect();
        let mut inventory = Self { unmounted, ..Self::default() };

        // The root disk keeps its volumes when the node gets data disks later.
        for pool in disk_pools.iter().map(PathBuf::as_path).chain([Path::new(ROOT_POOL)]) {
            inventory
                .scan(pool)
                .with_context(|| format!("failed to read the volumes in {}", pool.display()))?;
        }
        inventory.pools = if disks.is_empty() { vec![ROOT_POOL.into()] } else { disk_pools };
        Ok(inventory)
    }

    /// Only the copies in one directory.
    pub fn of_pool(pool: &Path) -> Result<Self> {
        let mut inventory = Self::default();
        inventory.scan(pool)?;
        Ok(inventory)
    }

    fn scan(&mut self, pool: &Path) -> Result<()> {
        create_private(pool)?;
        for entry in fs::read_dir(pool)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let key = CopyState::VARIANTS.iter().find_map(|&state| {
                let volume = name.strip_prefix(state.prefix())?;
                volume.starts_with(NAME_PREFIX).then(|| (state, volume.to_owned()))
            });
            if let Some(key) = key
                && entry.file_type()?.is_dir()
                && let Some(other) = self.copies.insert(key, entry.path())
            {
                bail!("{} is on two disks: move one copy away", other.display());
            }
        }
        Ok(())
    }

    /// Fails if a data disk is not mounted, because the inventory then lacks that disk's volumes.
    pub fn ensure_complete(&self) -> Result<()> {
        let Some(disk) = self.unmounted.first() else { return Ok(()) };
        bail!("no disk is mounted at {}: mount it, so that the node can manage its volumes", disk.display())
    }

    pub fn get(&self, state: CopyState, name: &str) -> Option<&PathBuf> {
        self.copies.get(&(state, name.to_owned()))
    }

    /// The volume's name and the directory of each copy in `state`.
    pub fn in_state(&self, state: CopyState) -> impl Iterator<Item = (&String, &PathBuf)> {
        let copies = self.copies.iter().filter(move |((own, _), _)| *own == state);
        copies.map(|((_, name), directory)| (name, directory))
    }

    /// The directory for a new copy: that of the active copy, or else the one with the most free space.
    pub fn pool_for(&self, name: &str) -> Result<&Path> {
        let own = self.get(CopyState::Active, name).and_then(|directory| directory.parent());
        own.map_or_else(|| self.emptiest_pool(), Ok)
    }

    pub fn emptiest_pool(&self) -> Result<&Path> {
        let pools = self.pools.iter().map(PathBuf::as_path);
        pools.max_by_key(|pool| free_bytes(pool)).context("no disk is mounted")
    }

    /// Creates an empty copy, and returns its directory.
    pub fn create(&self, state: CopyState, name: &str) -> Result<PathBuf> {
        let pool = self.pool_for(name)?;

        // Any user of the pod may write. The pool's mode keeps the node's users out.
        let staged = pool.join(format!("new-{name}"));
        create_private(&staged.join(DATA_DIRECTORY))?;
        fs::set_permissions(staged.join(DATA_DIRECTORY), Permissions::from_mode(0o777))?;

        Ok(rename(&staged, state, name)?)
    }

    /// Whether the copy in `state` has the files of the restore `id`.
    pub fn has_restored(&self, state: CopyState, name: &str, id: &str) -> bool {
        self.get(state, name).is_some_and(|copy| {
            let recorded = fs::read_to_string(copy.join(RESTORE_MARKER)).ok();
            recorded.is_some() && recorded == restore_marker(copy, id).ok()
        })
    }

    /// Makes the files of the restore `id` the active ones, unless they are, and discards the previous files. Whenever the power
    /// fails, the volume has all of one or all of the other. The controller mounts the copy.
    pub fn activate_restored(&mut self, name: &str, id: &str) -> Result<()> {
        if self.has_restored(CopyState::Active, name, id) {
            return self.change(name, CopyState::Restored, CopyState::Deleted);
        }

        let restored = self.get(CopyState::Restored, name).context("the restored files are gone")?;
        ensure!(
            self.has_restored(CopyState::Restored, name, id),
            "another restore has replaced the restored files"
        );
        let Some(active) = self.get(CopyState::Active, name) else {
            rename(restored, CopyState::Active, name)?;
            return Ok(());
        };

        write_marker(active, &restore_marker(restored, id)?)?;
        let from = restored.join(DATA_DIRECTORY);
        let modified = from.metadata()?.modified()?;
        rustix::fs::renameat_with(CWD, from, CWD, active.join(DATA_DIRECTORY), RenameFlags::EXCHANGE)?;
        // XFS counts the new parent as a modification.
        File::open(active.join(DATA_DIRECTORY))?.set_modified(modified)?;
        File::open(active)?.sync_all()?;
        rename(restored, CopyState::Deleted, name)?;
        Ok(())
    }

    /// Changes the state of a copy, if there is one in the state `from`. Mounts or unmounts it accordingly.
    pub fn change(&mut self, name: &str, from: CopyState, to: CopyState) -> Result<()> {
        if from == CopyState::Active {
            let mount_point = Path::new(MOUNT_ROOT).join(name);
            unmount(&mount_point)?;
            if mount_point.exists() {
                fs::remove_dir(mount_point)?;
            }
        }

        let Some(old) = self.copies.remove(&(from, name.to_owned())) else { return Ok(()) };
        let directory =
            rename(&old, to, name).with_context(|| format!("failed to rename {}", old.display()))?;
        if to == CopyState::Active {
            mount(name, &directory)?;
        }
        self.copies.insert((to, name.to_owned()), directory);
        Ok(())
    }
}

/// Makes `directory`, which is in a pool and has all files of the restore `id`, the restored copy of a volume.
pub fn stage_restored(directory: &Path, name: &str, id: &str) -> io::Result<()> {
    write_marker(directory, &restore_marker(directory, id)?)?;
    rename(directory, CopyState::Restored, name).map(drop)
}

fn restore_marker(copy: &Path, id: &str) -> io::Result<String> {
    Ok(format!("{id} {}", copy.join(DATA_DIRECTORY).metadata()?.ino()))
}

fn write_marker(copy: &Path, text: &str) -> io::Result<()> {
    let marker = copy.join(RESTORE_MARKER);
    fs::write(&marker, text)?;
    File::open(marker)?.sync_all()?;
    File::open(copy)?.sync_all()
}

/// Durably gives `directory` the name for a copy in `state`, and returns its new path.
fn rename(directory: &Path, state: CopyState, name: &str) -> io::Result<PathBuf> {
    let mut renamed = directory.with_file_name(format!("{}{name}", state.prefix()));
    // An earlier copy may not be erased yet.
    if state == CopyState::Deleted {
        renamed.set_extension(jiff::Timestamp::now().as_nanosecond().to_string());
    }
    fs::rename(directory, &renamed)?;
    File::open(renamed.with_file_name("."))?.sync_all()?;
    Ok(renamed)
}

/// The room above the disk's [`reserve`].
pub fn free_bytes(pool: &Path) -> u64 {
    let Ok(disk) = rustix::fs::statvfs(pool) else { return 0 };
    (disk.f_bavail * disk.f_frsize).saturating_sub(reserve(pool, &disk))
}

/// The bytes that must stay free, because the kubelet evicts pods once less than 15 % of the root disk is. A node in a
/// container sees the whole disk of its host, so its kubelet has a fixed threshold.
pub fn reserve(pool: &Path, disk: &StatVfs) -> u64 {
    let percent = if is_on_root_disk(pool) { 16 } else { 5 };
    let reserve = disk.f_blocks * disk.f_frsize / 100 * percent;
    if Path::new("/run/systemd/container").exists() { reserve.min(1 << 30) } else { reserve }
}

/// A data disk can also be a bind mount from the disk that the kubelet watches.
fn is_on_root_disk(directory: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    !directory.ends_with(DISK_POOL) || device(directory) == device(Path::new(ROOT_POOL))
}

/// The bytes that `du` counts with `flags`. Ignores the exit code, because `du` fails if a pod deletes a file meanwhile.
pub async fn disk_usage(directory: &Path, flags: &[&str]) -> Option<u64> {
    let mut command = tokio::process::Command::new("du");
    let output = command.arg("-skx").args(flags).arg(directory).kill_on_drop(true).output().await.ok()?;
    let kibibytes: u64 = String::from_utf8_lossy(&output.stdout).split_whitespace().next()?.parse().ok()?;
    Some(kibibytes.saturating_mul(1024))
}

/// The value of the disk annotation for a volume in `directory`.
pub fn disk_kind(directory: &Path) -> &'static str {
    if directory.starts_with(ROOT_POOL) { "root" } else { "data" }
}

/// Whether a pod may still write to the volume. The kubelet removes its mounts only after all containers have exited.
pub fn is_in_use(name: &str) -> io::Result<bool> {
    Ok(host_mounts()?.lines().any(|line| is_pod_mount(line, name)))
}

pub fn host_mounts() -> io::Result<String> {
    Ok(String::from_utf8_lossy_owned(fs::read("/proc/self/mountinfo")?))
}

/// Whether a line of `mountinfo` (proc(5)) is the kubelet's mount of the volume for a pod.
///
/// A tenant chooses parts of other mounts' paths, as with `subPath`, but cannot put a `~` into a mount point. The kubelet
/// unmounts each `subPath` before its volume.
pub fn is_pod_mount(line: &str, name: &str) -> bool {
    let fields: Vec<_> = line.split(' ').collect();
    let [_, _, _, root, mount_point, ..] = fields[..] else { return false };
    mount_point.contains("/kubernetes.io~local-volume/") && root.contains(&format!("{name}/{DATA_DIRECTORY}"))
}

/// Deletes the files of discarded volumes in the background, because that can take minutes.
#[derive(Default)]
pub struct Eraser {
    process: Option<Child>,
}

impl Eraser {
    pub fn run(&mut self, inventory: &Inventory) -> Result<()> {
        let succeeded = match self.process.as_mut().map(Child::try_wait).transpose()? {
            Some(None) => return Ok(()),
            Some(Some(status)) => status.success(),
            None => true,
        };

        self.process = None;
        if let Some((_, first)) = inventory.in_state(CopyState::Deleted).next() {
            self.process = Some(erase_command(inventory).spawn().context("failed to run rm")?);
            ensure!(succeeded, "failed to delete {}: see the log of local-volumes", first.display());
        }
        Ok(())
    }
}

/// Deletes the discarded copies. `remove_dir_all` would also empty a file system that a privileged pod has mounted in one.
pub fn erase_command(inventory: &Inventory) -> Command {
    let mut command = Command::new("rm");
    command.args(["-rf", "--one-file-system", "--"]);
    command.args(inventory.in_state(CopyState::Deleted).map(|(_, directory)| directory));
    command
}

/// Bind-mounts a volume's directory at the path that its `PersistentVolume` names, unless it is mounted there.
pub fn mount(name: &str, directory: &Path) -> Result<()> {
    let mount_point = Path::new(MOUNT_ROOT).join(name);
    let identity = |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    let bind = || -> io::Result<()> {
        create_private(&mount_point)?;
        if identity(&mount_point)? != identity(directory)? {
            unmount(&mount_point)?;
            rustix::mount::mount_bind(directory, &mount_point)?;
        }
        Ok(())
    };
    bind().with_context(|| format!("failed to mount {} at {}", directory.display(), mount_point.display()))
}

fn unmount(path: &Path) -> io::Result<()> {
    if is_mount_point(path) {
        rustix::mount::unmount(path, UnmountFlags::DETACH)?;
    }
    Ok(())
}

/// Needs Linux 5.8 (statx(2)).
pub fn is_mount_point(path: &Path) -> bool {
    let status = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

pub fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uses_volume(root: &str, path_in_pod: &str, source: &str) -> bool {
        let line =
            format!("56 25 8:1 {root} /srv/kubelet/pods/1/{path_in_pod} rw shared:1 - ext4 {source} rw");
        is_pod_mount(&line, "pvc-1")
    }

    #[test]
    fn repeated_activation_never_brings_the_old_files_back() {
        let pool = tempfile::tempdir().unwrap();
        let path = |name: &str| pool.path().join(name);
        let inventory = || Inventory::of_pool(pool.path()).unwrap();
        fs::create_dir_all(path("pvc-1/data/old")).unwrap();
        fs::create_dir_all(path("scratch/data/new")).unwrap();
        stage_restored(&path("scratch"), "pvc-1", "job").unwrap();
        assert!(inventory().activate_restored("pvc-1", "other").is_err());

        // The power fails before the exchange, and the next time right after it.
        fs::copy(path("restored-pvc-1/restore"), path("pvc-1/restore")).unwrap();
        inventory().activate_restored("pvc-1", "job").unwrap();
        fs::rename(inventory().in_state(CopyState::Deleted).next().unwrap().1, path("restored-pvc-1"))
            .unwrap();

        for _ in 0..2 {
            inventory().activate_restored("pvc-1", "job").unwrap();
            assert!(path("pvc-1/data/new").exists() && !path("restored-pvc-1").exists());
        }
    }

    #[test]
    fn mount_for_a_pod_counts_also_during_a_move() {
        for root in ["/castrum-volumes/pvc-1/data", "/var/lib/castrum/volume-data/frozen-pvc-1/data"] {
            assert!(uses_volume(root, "volumes/kubernetes.io~local-volume/pvc-1", "/dev/sda"), "{root}");
        }
    }

    #[test]
    fn tenant_cannot_make_another_volume_look_mounted() {
        let sub_path = "volume-subpaths/own/web/0";
        for (root, path_in_pod, source) in [
            ("/castrum-volumes/pvc-2/data", "volumes/kubernetes.io~local-volume/pvc-2", "/dev/sda"),
            ("/castrum-volumes/pvc-2/data/pvc-1/data", sub_path, "/dev/sda"),
            // In a memory-backed `emptyDir`, the `subPath` is the whole root.
            ("/castrum-volumes/pvc-1/data", sub_path, "tmpfs"),
            ("/volumes/kubernetes.io~local-volume/pvc-1/data", sub_path, "tmpfs"),
            // The pod's volume is named `pvc-1`, and its container `data`.
            ("/own", "volume-subpaths/pvc-1/data/0", "tmpfs"),
            ("/", "volumes/kubernetes.io~nfs/own", "server:/kubernetes.io~local-volume/pvc-1/data"),
        ] {
            assert!(!uses_volume(root, path_in_pod, source), "{root} at {path_in_pod}");
        }
    }
}
