//! The subcommands that run before restic, and between restic and the worker.

use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use rustix::mount::MountFlags;

use crate::backup::stdio;
use crate::volumes::disks::{self, DATA_DIRECTORY};

/// The files are mounted at `data` in this directory, so every snapshot has the same path, with the owner and mode of its root.
const MOUNT_PARENT: &str = "/run/castrum-restic";

#[derive(clap::Args)]
pub struct MountArgs {
    #[arg(long)]
    writable: bool,
    directory: PathBuf,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Expects a mount namespace of its own.
pub fn with_mount(MountArgs { writable, directory, command }: &MountArgs) -> Result<()> {
    let parent = Path::new(MOUNT_PARENT);
    let target = parent.join(DATA_DIRECTORY);
    disks::create_private(&target)?;

    // A forged snapshot can have entries beside `data`.
    bind(parent, parent, MountFlags::RDONLY)?;
    bind(directory, &target, if *writable { MountFlags::empty() } else { MountFlags::RDONLY })?;

    Err(Command::new(&command[0]).args(&command[1..]).current_dir(MOUNT_PARENT).exec())
        .context("failed to run restic")
}

/// Restic runs as root, and would follow a symbolic link out of the volume. A pod can swap a directory for a link, and a
/// forged snapshot can have both under one name.
fn bind(source: &Path, target: &Path, access: MountFlags) -> Result<()> {
    let limits = MountFlags::NOSYMFOLLOW | MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOEXEC;
    rustix::mount::mount_bind(source, target)
        .and_then(|()| rustix::mount::mount_remount(target, MountFlags::BIND | limits | access, ""))
        .with_context(|| format!("failed to mount {}", source.display()))
}

#[derive(clap::Args)]
pub struct TunnelArgs {
    socket: PathBuf,
    /// The name that restic would give to rclone
    remote: String,
}

/// Takes the place of `rclone serve restic --stdio`, with which restic speaks HTTP/2.
pub fn tunnel(args: &TunnelArgs) -> Result<()> {
    Ok(stdio::connect(&UnixStream::connect(&args.socket)?)?)
}
