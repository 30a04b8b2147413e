//! Backs up and restores files with restic. The CLI serves the repository, so a node needs no access to the backup store.
//!
//! ```text
//! restic ──▶ `restic-tunnel` ──▶ Unix socket ──▶ this process ──▶ standard input and output ──▶ SSH ──▶ CLI
//! ```
//!
//! The stack starts this role in a scratch directory and in its own mount namespace. See restic(1), and
//! <https://restic.readthedocs.io/en/stable/075_scripting.html> for the JSON output.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_api::requests::{FileLocation, ResticAction, ResticRequest};
use castrum_model::names::Digest;
use castrum_model::restic::ResticSnapshot;
use castrum_model::units::bytes;
use itertools::Itertools;
use rustix::mount::MountFlags;
use serde::Deserialize;
use tokio::process::Command;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::DATA_DIRECTORY;
use super::disks::{self, CopyState, Inventory};
use super::server::disk_usage;

/// The files are mounted at `data` in this directory, so every snapshot has the same path, with the owner and mode of its root.
const MOUNT_PARENT: &str = "/run/castrum-restic";
const KUBELET_PODS: &str = "/var/lib/kubelet/pods";
/// The kubelet unmounts a volume shortly after its pod is gone.
const UNMOUNT_TIMEOUT: Duration = Duration::from_mins(1);
/// Restic's exit code for a snapshot that lacks some files.
const INCOMPLETE_SNAPSHOT: i32 = 3;
const BUFFER_BYTES: usize = 256 << 10;

#[derive(clap::Args)]
pub struct Args {
    /// The restic program
    #[arg(long)]
    program: PathBuf,
    /// The directory with the registry's images
    #[arg(long)]
    registry: PathBuf,
    /// The mount points of the data disks
    disks: Vec<PathBuf>,
}

pub async fn run(args: &Args) -> Result<()> {
    let request = io::stdin().lines().next().context("the request is missing")??;
    let ResticRequest { password, action } =
        serde_json::from_str(&request).ok().context("invalid request")?;
    let restic = Restic { args, password };

    let mut snapshot = None;
    match action {
        ResticAction::Init => drop(restic.run(&["init"]).await?),
        ResticAction::BackUp { source, is_stopped } => {
            snapshot = Some(restic.back_up(&source, is_stopped).await?);
        }
        ResticAction::Restore { snapshot, target } => restic.restore(&snapshot, &target).await?,
        ResticAction::Activate(volume) => {
            await_unmounted(&volume).await?;
            args.inventory()?.activate_restored(&volume)?;
        }
        ResticAction::Discard(volume) => args.discard_restored(&volume)?,
        ResticAction::Check { all_data } => {
            let data = if all_data { "--read-data" } else { "--read-data-subset=64M" };
            restic.run(&["check", "--with-cache", data]).await?;
        }
        ResticAction::Prune => drop(restic.run(&["prune"]).await?),
    }
    eprintln!("{}", serde_json::to_string(&snapshot)?);
    Ok(())
}

impl Args {
    fn inventory(&self) -> Result<Inventory> {
        let inventory = Inventory::read(&self.disks)?;
        inventory.ensure_complete()?;
        Ok(inventory)
    }

    fn discard_restored(&self, volume: &str) -> Result<()> {
        self.inventory()?.change(volume, CopyState::Restored, CopyState::Deleted)
    }

    fn directory(&self, location: &FileLocation) -> Result<PathBuf> {
        match location {
            FileLocation::LocalVolume(volume) => {
                let active = self.inventory()?.get(CopyState::Active, volume).cloned();
                Ok(active
                    .with_context(|| format!("this node has no directory for {volume}"))?
                    .join(DATA_DIRECTORY))
            }
            FileLocation::PodMount { pod_uid, volume } => {
                // Each volume plugin has a directory. That of CSI mounts the volume one level deeper.
                let plugins = fs::read_dir(Path::new(KUBELET_PODS).join(pod_uid).join("volumes"));
                let volumes =
                    plugins.into_iter().flatten().flatten().map(|plugin| plugin.path().join(volume));
                let mut candidates = volumes.flat_map(|path| [path.clone(), path.join("mount")]);
                candidates
                    .find(|path| disks::is_mount_point(path))
                    .with_context(|| format!("{volume} is not mounted"))
            }
            FileLocation::Images => Ok(self.registry.join("docker")),
        }
    }

    /// Keeps pushes and deletions out until the file is closed.
    fn lock_registry(&self) -> Result<File> {
        let directory = File::open(&self.registry).context("this node has no registry")?;
        directory.lock()?;
        Ok(directory)
    }
}

struct Restic<'a> {
    args: &'a Args,
    password: String,
}

/// A line of restic's output.
#[derive(Deserialize)]
#[serde(tag = "message_type", rename_all = "snake_case")]
enum Message {
    Summary { snapshot_id: Digest, total_files_processed: u64 },
    Error { error: ErrorText },
    ExitError { message: String },
}

#[derive(Deserialize)]
struct ErrorText {
    message: String,
}

impl Restic<'_> {
    async fn back_up(&self, source: &FileLocation, is_stopped: bool) -> Result<ResticSnapshot> {
        let _lock = matches!(source, FileLocation::Images).then(|| self.args.lock_registry()).transpose()?;
        let stopped_volume = match source {
            FileLocation::LocalVolume(volume) if is_stopped => Some(volume),
            _ => None,
        };
        let mut arguments =
            vec!["backup", "--json", "--quiet", "--no-scan", "--one-file-system", DATA_DIRECTORY];
        // The previous snapshot is the parent, also after the volume has moved to another node.
        arguments.push("--host=castrum");
        if let Some(volume) = stopped_volume {
            await_unmounted(volume).await?;
            // A file can change without a new time, for example through a memory mapping.
            arguments.push("--force");
        }

        // A pod could swap a directory for a symbolic link while restic reads it, to get the node's files into its backup.
        let mounted = mount(&self.args.directory(source)?, MountFlags::RDONLY | MountFlags::NOSYMFOLLOW)?;
        let output = self.run(&arguments).await?;
        if let Some(volume) = stopped_volume {
            ensure!(!disks::is_in_use(volume)?, "a pod has started to use {volume} during the backup");
        }

        let Some(Message::Summary { snapshot_id, total_files_processed }) = messages(&output).last() else {
            bail!("restic has not reported a snapshot");
        };
        let bytes = disk_usage(&mounted).await.unwrap_or_default();
        Ok(ResticSnapshot { id: snapshot_id, files: total_files_processed, bytes })
    }

    async fn restore(&self, snapshot: &ResticSnapshot, target: &FileLocation) -> Result<()> {
        match target {
            FileLocation::LocalVolume(volume) => {
                self.args.discard_restored(volume)?;
                let inventory = self.args.inventory()?;
                require_space(inventory.pool_for(volume)?, snapshot)?;
                let directory = inventory.create(CopyState::Restored, volume)?;
                let restored = self.restore_into(snapshot, &directory.join(DATA_DIRECTORY)).await;
                if restored.is_err() {
                    self.args.discard_restored(volume)?;
                }
                restored
            }
            FileLocation::PodMount { .. } => self.restore_into(snapshot, &self.args.directory(target)?).await,
            FileLocation::Images => {
                let registry = self.args.registry.metadata().context("this node has no registry")?;
                require_space(&self.args.registry, snapshot)?;
                let restored = tempfile::tempdir_in(&self.args.registry)?;
                self.restore_into(snapshot, restored.path()).await?;
                rustix::mount::unmount(mount_point(), rustix::mount::UnmountFlags::DETACH)?;

                let _lock = self.args.lock_registry()?;
                add_missing(restored.path(), &self.args.directory(target)?, &registry)
                    .context("failed to add the images to the registry")
            }
        }
    }

    async fn restore_into(&self, snapshot: &ResticSnapshot, directory: &Path) -> Result<()> {
        let mounted = mount(directory, MountFlags::empty())?;
        self.run(&["restore", "--quiet", "--sparse", "--delete", "--target=.", snapshot.id.as_str()]).await?;
        Ok(rustix::fs::syncfs(File::open(mounted)?)?)
    }

    /// Runs restic until it ends or the CLI disconnects, and returns its standard output. The connection serves one run.
    async fn run(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let scratch = std::env::current_dir()?;
        let socket = scratch.join("repository");
        let disconnected = relay_to_cli(UnixListener::bind(&socket)?)?;
        disks::create_private(Path::new(MOUNT_PARENT))?;

        let mut command = Command::new(&self.args.program);
        command
            .args(arguments)
            .arg(format!("--option=rclone.program=/proc/{}/exe", std::process::id()))
            .arg(format!("--option=rclone.args=restic-tunnel {}", socket.display()))
            .env_clear()
            .env("RESTIC_REPOSITORY", "rclone:castrum")
            .env("RESTIC_PASSWORD", &self.password)
            .env("RESTIC_CACHE_DIR", scratch.join("cache"))
            .env("TMPDIR", &scratch)
            .current_dir(MOUNT_PARENT)
            .stdin(std::process::Stdio::null())
            .kill_on_drop(true);
        let output = tokio::select! {
            output = command.output() => output.context("failed to run restic")?,
            Ok(()) = disconnected => bail!("the connection to the CLI has ended"),
        };

        if let Some(cause) = failure(output.status.code(), &output.stderr) {
            bail!("restic {}: {cause}", arguments[0]);
        }
        Ok(output.stdout)
    }
}

fn messages(output: &[u8]) -> impl Iterator<Item = Message> {
    output.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok())
}

/// The cause of a failed run. Files that a running pod has deleted meanwhile are no failure.
fn failure(code: Option<i32>, stderr: &[u8]) -> Option<String> {
    let mut errors = Vec::new();
    let mut fatal = None;
    for message in messages(stderr) {
        match message {
            Message::Error { error } => errors.push(error.message),
            Message::ExitError { message } => fatal = Some(message),
            Message::Summary { .. } => {}
        }
    }

    let cause = match code {
        Some(0) => return None,
        // Restic reports no error number.
        Some(INCOMPLETE_SNAPSHOT) if !errors.is_empty() => {
            errors.into_iter().find(|error| !error.ends_with("no such file or directory"))?
        }
        Some(_) => fatal.unwrap_or_else(|| {
            let text = String::from_utf8_lossy(stderr);
            let mut lines = text.lines().filter(|line| !line.trim().is_empty());
            lines.next().into_iter().chain(lines.next_back()).join("; ")
        }),
        None => "it was killed, perhaps for lack of memory".to_owned(),
    };
    Some(cause.replace('\n', " "))
}

fn mount_point() -> PathBuf {
    Path::new(MOUNT_PARENT).join(DATA_DIRECTORY)
}

fn mount(directory: &Path, flags: MountFlags) -> Result<PathBuf> {
    let target = mount_point();
    disks::create_private(&target)?;
    rustix::mount::mount_bind(directory, &target)
        .and_then(|()| rustix::mount::mount_remount(&target, MountFlags::BIND | flags, ""))
        .with_context(|| format!("failed to mount {}", directory.display()))?;
    Ok(target)
}

fn require_space(directory: &Path, snapshot: &ResticSnapshot) -> Result<()> {
    let free = disks::free_bytes(directory);
    ensure!(
        snapshot.bytes <= free,
        "the restored files need {} beside the current ones, but {} has room for {}",
        bytes(snapshot.bytes),
        directory.display(),
        bytes(free)
    );
    Ok(())
}

async fn await_unmounted(volume: &str) -> Result<()> {
    let deadline = Instant::now() + UNMOUNT_TIMEOUT;
    while disks::is_in_use(volume)? {
        ensure!(Instant::now() < deadline, "a pod still uses {volume}");
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// Moves the files that `to` lacks there, in order of name: a registry's `blobs` then precede the `repositories` that need them.
fn add_missing(from: &Path, to: &Path, owner: &fs::Metadata) -> io::Result<()> {
    let give_to_owner = |path: &Path| lchown(path, Some(owner.uid()), Some(owner.gid()));
    if !from.symlink_metadata()?.is_dir() {
        give_to_owner(from)?;
        return if to.exists() { Ok(()) } else { fs::rename(from, to) };
    }

    disks::create_private(to)?;
    give_to_owner(to)?;
    let mut names =
        fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.sort();
    names.iter().try_for_each(|name| add_missing(&from.join(name), &to.join(name), owner))
}

/// Connects the first client of `listener` to standard input and output. The result tells when standard input has ended.
fn relay_to_cli(listener: UnixListener) -> io::Result<oneshot::Receiver<()>> {
    let (ended, disconnected) = oneshot::channel();
    let output = unbuffered_stdout()?;
    thread::spawn(move || -> io::Result<()> {
        let (client, _) = listener.accept()?;
        let requests = client.try_clone()?;
        thread::spawn(move || copy(requests, output));
        copy(io::stdin(), client)?;
        let _ = ended.send(());
        Ok(())
    });
    Ok(disconnected)
}

#[derive(clap::Args)]
pub struct TunnelArgs {
    socket: PathBuf,
    /// The name that restic would give to rclone
    remote: String,
}

/// Takes the place of `rclone serve restic --stdio`, with which restic speaks HTTP/2.
pub fn tunnel(args: &TunnelArgs) -> Result<()> {
    let requests = UnixStream::connect(&args.socket)?;
    let responses = requests.try_clone()?;
    let output = unbuffered_stdout()?;
    thread::spawn(move || copy(responses, output));
    copy(io::stdin(), &requests)?;
    Ok(requests.shutdown(Shutdown::Write)?)
}

fn unbuffered_stdout() -> io::Result<File> {
    Ok(io::stdout().as_fd().try_clone_to_owned()?.into())
}

/// `io::copy` would use splice(2), which locks a pipe for its reader while it waits for the socket.
fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            length => to.write_all(&buffer[..length])?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_that_have_vanished_may_be_missing_from_a_snapshot() {
        let error =
            |text: &str| format!("{{\"message_type\":\"error\",\"error\":{{\"message\":\"{text}\"}}}}\n");
        let vanished = error("lstat data/wal: no such file or directory");
        let unreadable = vanished.clone() + &error("read data/table: input/output error");

        assert_eq!(failure(Some(INCOMPLETE_SNAPSHOT), vanished.as_bytes()), None);
        assert_eq!(
            failure(Some(INCOMPLETE_SNAPSHOT), unreadable.as_bytes()).unwrap(),
            "read data/table: input/output error"
        );
        assert!(failure(Some(INCOMPLETE_SNAPSHOT), b"unknown").is_some());
        assert!(failure(Some(1), vanished.as_bytes()).is_some());
    }

    #[test]
    fn restored_images_do_not_move_existing_tags() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for (name, text) in [("backup/tags/v1", "old"), ("backup/tags/v0", "old"), ("live/tags/v1", "new")] {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            fs::write(path(name), text).unwrap();
        }

        add_missing(&path("backup"), &path("live"), &directory.path().metadata().unwrap()).unwrap();
        assert_eq!(
            ["live/tags/v0", "live/tags/v1"].map(|name| fs::read_to_string(path(name)).unwrap()),
            ["old", "new"]
        );
    }
}
