//! Write access to a master's images. The registry on the network is read-only, so a write starts a second one on a
//! private Unix socket.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_runtime::tls::direct_client;
use rustix::fs::StatVfs;
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use crate::client::Registry;

/// Below this share of free space, the kubelet also reports disk pressure.
const RESERVED_PERCENT: u64 = 15;
/// Room for a database of the default quota, and for its copy during a defragmentation.
const MAX_RESERVED_BYTES: u64 = 4 << 30;
pub const DISK_FULL: &str = "the image would leave too little disk space for etcd: run `castrum image delete`, or give the masters larger disks";

#[derive(Clone, clap::Args)]
pub struct Storage {
    /// The registry program of the CNCF Distribution project
    #[arg(long)]
    pub program: PathBuf,
    /// The directory with the images
    #[arg(long)]
    pub root: PathBuf,
}

/// A writable registry. There is at most one at a time, and it stops when it is dropped.
pub struct Writer {
    pub registry: Registry,
    _server: Child,
    /// A temporary directory that only this user can read.
    directory: TempDir,
    _lock: File,
}

impl Storage {
    pub fn serve(&self, config: &Path) -> Command {
        let mut command = Command::new(&self.program);
        command.arg("serve").arg(config).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Leaves out unfinished uploads, because those of users must not keep `apply` from storing its images.
    pub fn used_bytes(&self) -> u64 {
        fn size(path: &Path) -> u64 {
            match path.read_dir() {
                Ok(entries) => entries.flatten().map(|entry| size(&entry.path())).sum(),
                Err(_) => path.metadata().map_or(0, |metadata| metadata.len()),
            }
        }
        size(&self.root.join("docker"))
    }

    /// The free space in bytes beyond the part that stays free for etcd, which shares the disk.
    pub fn spare_bytes(&self) -> Result<u64> {
        Ok(spare_bytes(&rustix::fs::statvfs(&self.root)?))
    }

    /// Deletes the layers that no manifest refers to. Holding the writer keeps uploads out meanwhile.
    pub async fn collect_garbage(&self, writer: &Writer) -> Result<()> {
        let config = writer.directory.path().join("registry.yaml");
        let output = Command::new(&self.program)
            .arg("garbage-collect")
            .arg(config)
            .kill_on_drop(true)
            .output()
            .await?;
        ensure!(
            output.status.success(),
            "failed to free the space: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(())
    }

    /// Waits for other writers, and starts one whose temporary files are under `scratch`.
    pub async fn open(&self, scratch: &Path) -> Result<Writer> {
        let lock =
            File::open(&self.root).with_context(|| format!("failed to open {}", self.root.display()))?;
        let lock = tokio::task::spawn_blocking(move || lock.lock().map(|()| lock)).await??;

        let directory =
            tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(scratch)?;
        let [config, socket, log] =
            ["registry.yaml", "socket", "log"].map(|name| directory.path().join(name));
        let text = format!(
            "version: 0.1\n\
             log: {{level: error, accesslog: {{disabled: true}}}}\n\
             storage: {{filesystem: {{rootdirectory: '{}'}}}}\n\
             http: {{net: unix, addr: '{}', relativeurls: true}}\n",
            self.root.display(),
            socket.display()
        );
        std::fs::write(&config, text)?;

        let server = self.serve(&config).stdout(Stdio::null()).stderr(File::create(&log)?).spawn();
        let mut server = server.with_context(|| format!("failed to run {}", self.program.display()))?;
        while UnixStream::connect(&socket).await.is_err() {
            if server.try_wait()?.is_some() {
                bail!("failed to open the registry for writing: {}", std::fs::read_to_string(&log)?.trim());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        let registry =
            Registry::open(direct_client().unix_socket(socket).build()?, "http://registry".to_owned())
                .await?;
        Ok(Writer { registry, _server: server, directory, _lock: lock })
    }
}

fn spare_bytes(disk: &StatVfs) -> u64 {
    // Many small images use up the inodes first. A file system without a limit reports zero for both numbers.
    if disk.f_ffree < disk.f_files / 100 * RESERVED_PERCENT {
        return 0;
    }

    let reserved = (disk.f_blocks * disk.f_frsize / 100 * RESERVED_PERCENT).min(MAX_RESERVED_BYTES);
    (disk.f_bavail * disk.f_frsize).saturating_sub(reserved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_with_few_inodes_has_no_room() {
        let mut disk = rustix::fs::statvfs("/").unwrap();
        disk.f_frsize = 1;
        disk.f_blocks = 1000;
        disk.f_bavail = 500;
        disk.f_files = 1000;

        disk.f_ffree = 150;
        assert_eq!(spare_bytes(&disk), 350);
        disk.f_ffree = 149;
        assert_eq!(spare_bytes(&disk), 0);
    }
}
