//! Gives `local` nodes a file system of their own for `/var/lib/castrum`, which can fill up and survives power cuts.

use std::path::{Path, PathBuf};

use castrum_provider::PowerState;

use super::TestCluster;
use super::process::shell;

/// The mount points, below the project directory.
const DISKS_DIR: &str = "data-disks";
/// Replaces the directory `$1` with a link to a new file system below `$2`. The provider could not delete a mount point.
/// The kernel frees the loop device and its sparse file with the last mount.
const MOVE: &str = r#"
mkdir -p "$2"
disk=$(mktemp --directory --tmpdir="$2")
truncate --size=16G "$disk.img"
mkfs.ext4 -q -m 0 "$disk.img"
mount -o loop,nobarrier "$disk.img" "$disk"
rm "$disk.img"
rmdir "$disk/lost+found"
cp --archive "$1/." "$disk"
rm -r "$1"
ln -s "$disk" "$1"
"#;
/// `fallocate` takes no space on the host, and ext4 keeps the blocks that it got before it failed. `dd` takes the rest.
const FILL: &str = r#"
mountpoint -q "$1/"
fallocate --length 16G "$1/filler" || true
LC_ALL=C dd if=/dev/zero of="$1/filler-rest" bs=4k count=100k 2>&1 | grep 'No space left'
"#;
const UNMOUNT: &str =
    r#"for disk in "$1"/*; do if mountpoint -q "$disk"; then umount --lazy "$disk"; fi; done"#;

impl TestCluster {
    /// Gives a data disk to each node that has none, and restarts those nodes.
    pub fn attach_data_disks(&self) {
        let nodes = self.nodes().iter().map(String::as_str);
        let nodes: Vec<_> = nodes.filter(|node| !self.data_dir(node).is_symlink()).collect();

        self.set_power(&nodes, PowerState::Off);
        for node in &nodes {
            shell(MOVE, &[&self.data_dir(node), &self.dir.join(DISKS_DIR)]);
        }
        self.set_power(&nodes, PowerState::On);
    }

    /// Takes all free space on a node's data disk.
    pub fn fill_data_disk(&self, node: &str) {
        shell(FILL, &[&self.data_dir(node)]);
    }

    /// Deletes the files that `fill_data_disk` wrote.
    pub fn free_data_disk(&self, node: &str) {
        shell(r#"rm "$1"/filler*"#, &[&self.data_dir(node)]);
    }

    fn data_dir(&self, node: &str) -> PathBuf {
        self.machine_dir(node).join("data")
    }
}

pub(super) fn unmount_all(project: &Path) {
    shell(UNMOUNT, &[&project.join(DISKS_DIR)]);
}
