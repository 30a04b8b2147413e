//! The directories of volumes on a node's disks, and their bind mounts.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use rustix::mount::UnmountFlags;

use super::{DATA_DIRECTORY, MOUNT_ROOT, NAME_PREFIX};

/// The directory for volumes on each data disk.
const DISK_POOL: &str = "castrum-volumes";
/// The directory for volumes on a node without data disks.
pub const ROOT_POOL: &str = "/var/lib/castrum/volume-data";
const TRASH_PREFIX: &str = "deleted-";

/// The volumes on the node's disks.
#[derive(Default)]
pub struct Inventory {
    /// The directory of each volume, by name.
    pub volumes: BTreeMap<String, PathBuf>,
    /// The mount points that have no disk.
    pub unmounted: Vec<PathBuf>,
    /// The directories in which new volumes may be created.
    pools: Vec<PathBuf>,
    /// The directories of deleted volumes.
    discarded: Vec<PathBuf>,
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

    fn scan(&mut self, pool: &Path) -> Result<()> {
        create_private(pool)?;
        for entry in fs::read_dir(pool)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.strip_prefix(TRASH_PREFIX).is_some_and(|name| name.starts_with(NAME_PREFIX)) {
                self.discarded.push(entry.path());
            } else if name.starts_with(NAME_PREFIX)
                && entry.file_type()?.is_dir()
                && let Some(other) = self.volumes.insert(name, entry.path())
            {
                bail!("{} is on two disks: move one copy away", other.display());
            }
        }
        Ok(())
    }

    /// Creates a volume on the disk with the most free space, and returns its directory.
    pub fn create(&self, name: &str) -> Result<PathBuf> {
        let free_bytes =
            |pool: &&PathBuf| rustix::fs::statvfs(*pool).map_or(0, |disk| disk.f_bavail * disk.f_frsize);
        let pool = self.pools.iter().max_by_key(free_bytes).context("no disk is mounted")?;

        // Any user of the pod may write. The pool's mode keeps the node's users out.
        let staged = pool.join(format!("new-{name}"));
        create_private(&staged.join(DATA_DIRECTORY))?;
        fs::set_permissions(staged.join(DATA_DIRECTORY), Permissions::from_mode(0o777))?;

        let directory = pool.join(name);
        fs::rename(staged, &directory)?;
        File::open(pool)?.sync_all()?;
        Ok(directory)
    }

    /// Unmounts a volume, and leaves its files to the [`Trash`].
    pub fn discard(&self, name: &str) -> io::Result<()> {
        let mount_point = Path::new(MOUNT_ROOT).join(name);
        unmount(&mount_point)?;
        if mount_point.exists() {
            fs::remove_dir(mount_point)?;
        }

        let Some(directory) = self.volumes.get(name) else { return Ok(()) };
        fs::rename(directory, directory.with_file_name(format!("{TRASH_PREFIX}{name}")))
    }
}

/// Deletes the files of discarded volumes in the background, because that can take minutes.
#[derive(Default)]
pub struct Trash {
    process: Option<Child>,
}

impl Trash {
    pub fn empty(&mut self, inventory: &Inventory) -> Result<()> {
        let succeeded = match self.process.as_mut().map(Child::try_wait).transpose()? {
            Some(None) => return Ok(()),
            Some(Some(status)) => status.success(),
            None => true,
        };

        self.process = None;
        if let Some(first) = inventory.discarded.first() {
            // `remove_dir_all` would also empty a file system that a privileged pod has mounted in the volume.
            let process = Command::new("rm")
                .args(["-rf", "--one-file-system", "--"])
                .args(&inventory.discarded)
                .spawn();
            self.process = Some(process.context("failed to run rm")?);
            ensure!(succeeded, "failed to delete {}: see the log of local-volumes", first.display());
        }
        Ok(())
    }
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
fn is_mount_point(path: &Path) -> bool {
    let status = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}
