//! Copies a volume with rsync, through the source's volume server. See rsync(1) and rsyncd.conf(5).

use std::fs::File;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use castrum_kube_runtime::status::{describe, runtime_directory};
use castrum_kube_runtime::tls::TlsFiles;
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader, copy_bidirectional_with_sizes};
use tokio::net::UnixStream;
use tokio::process::Command;

use super::args::Args;
use super::changes::{BaselineId, Changes};
use super::disks::DATA_DIRECTORY;
use super::server::{self, Request};
use crate::process_group::ProcessGroup;

const BUFFER_BYTES: usize = 256 << 10;
/// The flags of every pass. A negative window compares times to the nanosecond.
const FLAGS: [&str; 13] = [
    "--archive",
    "--acls",
    "--hard-links",
    // Updates a large file without a second copy of it.
    "--inplace",
    "--modify-window=-1",
    "--numeric-ids",
    "--one-file-system",
    "--sparse",
    "--xattrs",
    // XFS also lists an ACL under this name. Rsync would delete it, because a source on ext4 lacks the name.
    "--filter=-x trusted.SGI_ACL_*",
    // Rsync's default rule, which any other rule replaces.
    "--filter=-x system.*",
    "--no-human-readable",
    "--outbuf=L",
];
const COPY_FLAGS: [&str; 2] = ["--delete", "--info=progress2"];
/// Prints one line for each difference, and repairs it.
const VERIFY_FLAGS: [&str; 2] = ["--checksum", "--itemize-changes"];
const MAX_PASSES: usize = 3;
/// After a longer pass, so much may have changed that another one shortens the downtime.
const SHORT_PASS: Duration = Duration::from_secs(30);
/// An update of the source node restarts its volume server.
const RESTART_TIME: Duration = Duration::from_secs(5);
/// The exit codes for a connection that has ended, for files that could not be copied, and for files that have vanished.
const BROKEN_STREAM: i32 = 12;
const PARTIAL_TRANSFER: i32 = 23;
const VANISHED_FILES: i32 = 24;

/// The copy of one volume to this node.
pub(super) struct Transfer {
    pub args: Arc<Args>,
    pub source: IpAddr,
    pub volume: String,
    pub directory: PathBuf,
    pub copied_bytes: Arc<AtomicU64>,
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct RsyncError {
    code: Option<i32>,
    message: String,
}

fn exit_code(error: &anyhow::Error) -> Option<i32> {
    error.downcast_ref::<RsyncError>()?.code
}

impl Transfer {
    /// Copies and verifies the files while their pods run. Returns the baseline up to which they are verified.
    pub async fn copy_live(&self) -> Result<Option<BaselineId>> {
        let mut verified = None;
        for pass in 0..MAX_PASSES {
            let started = Instant::now();
            // The first baseline precedes the copy, so that a hard link that changes meanwhile is noticed.
            let changes = self.changes_since(verified).await;
            changes.unlink_shared_files(self.files()).await?;
            if pass == 0 {
                self.catch_up().await.with_context(|| format!("failed to copy {}", self.volume))?;
            }
            if changes.next.is_none() {
                verified = None;
                break;
            }

            // After a failure, the next list has all files. The final copy reports a lasting one.
            verified = match self.verify(&changes).await.as_ref().map_err(exit_code) {
                Ok(_) | Err(Some(VANISHED_FILES)) => changes.next,
                Err(_) => None,
            };
            if verified.is_some() && started.elapsed() < SHORT_PASS {
                break;
            }
        }

        // Otherwise the pods would be down while the disk writes the whole copy.
        self.flush().await?;
        Ok(verified)
    }

    /// Completes the copy of a frozen source. Only the files that may have changed since `verified` are read.
    pub async fn copy_frozen(&self, verified: Option<BaselineId>) -> Result<()> {
        let changes = self.changes_since(verified).await;
        changes.unlink_shared_files(self.files()).await?;
        self.converge(&changes).await.with_context(|| format!("failed to copy {}", self.volume))?;
        self.flush().await
    }

    fn files(&self) -> PathBuf {
        self.directory.join(DATA_DIRECTORY)
    }

    async fn flush(&self) -> Result<()> {
        let directory = File::open(&self.directory)?;
        let flushed = tokio::task::spawn_blocking(|| rustix::fs::syncfs(directory)).await?;
        flushed.with_context(|| format!("failed to flush {}", self.directory.display()))
    }

    async fn catch_up(&self) -> Result<()> {
        let mut outcome = Ok(());
        for _ in 0..MAX_PASSES {
            let started = Instant::now();
            outcome = self.copy().await;
            match outcome.as_ref().map_err(exit_code) {
                Ok(()) | Err(Some(VANISHED_FILES)) => outcome = Ok(()),
                // For example, the pod has truncated a file while rsync read it.
                Err(Some(PARTIAL_TRANSFER)) => continue,
                Err(Some(BROKEN_STREAM)) => {
                    tokio::time::sleep(RESTART_TIME).await;
                    continue;
                }
                Err(_) => break,
            }
            if started.elapsed() < SHORT_PASS {
                break;
            }
        }
        outcome
    }

    async fn converge(&self, changes: &Changes) -> Result<()> {
        let mut difference = String::new();
        for _ in 0..MAX_PASSES {
            self.copy().await?;
            let Some(found) = self.verify(changes).await? else { return Ok(()) };
            difference = found;
        }
        bail!("the copy still differs from the source after {MAX_PASSES} passes: {difference}")
    }

    /// If the source cannot tell, as on tmpfs or with an older Castrum, all files count as changed.
    async fn changes_since(&self, baseline: Option<BaselineId>) -> Changes {
        let request = async {
            server::request_changes(&self.args.tls.connector()?, self.source, self.volume.clone(), baseline)
                .await
        };
        request.await.unwrap_or_else(|error| {
            tracing::info!("all files of {} are compared: {}", self.volume, describe(&error));
            Changes::default()
        })
    }

    /// Compares the checksums of the changed files, and repairs them. Returns the last difference.
    async fn verify(&self, changes: &Changes) -> Result<Option<String>> {
        let mut list = tempfile::NamedTempFile::new_in(runtime_directory()?)?;
        let list_flag = format!("--files-from={}", list.path().display());
        let mut flags = VERIFY_FLAGS.to_vec();
        if let Some(paths) = &changes.paths {
            list.write_all(paths)?;
            flags.extend([&list_flag, "--from0", "--ignore-missing-args"]);
        }

        let mut difference = None;
        self.pass(&flags, b'\n', |line| difference = Some(line.to_owned())).await?;
        Ok(difference)
    }

    async fn copy(&self) -> Result<()> {
        let earlier = self.copied_bytes.load(Ordering::Relaxed);
        let record_progress = |line: &str| {
            if let Some(Ok(bytes)) = line.split_whitespace().next().map(str::parse::<u64>) {
                self.copied_bytes.store(earlier + bytes, Ordering::Relaxed);
            }
        };
        self.pass(&COPY_FLAGS, b'\r', record_progress).await
    }

    /// Runs rsync once, and passes each line of its output to `on_line`.
    async fn pass(&self, flags: &[&str], line_end: u8, on_line: impl FnMut(&str)) -> Result<()> {
        let tls_flags = self.args.tls.to_flags();
        let tunnel = format!("/proc/{}/exe volume-tunnel {tls_flags} {}", std::process::id(), self.volume);
        let mut command = Command::new(&self.args.rsync);
        command.args(FLAGS).args(flags).arg(format!("--rsh={tunnel}"));
        command.arg(format!("{}::volume/", self.source)).arg(self.files());
        let mut rsync = spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?;

        // The first errors name the cause.
        let mut errors = Vec::new();
        let record_error = |line: &str| {
            if errors.len() < 2 {
                errors.push(line.to_owned());
            }
        };
        let stdout = rsync.leader.stdout.take().context("no pipe")?;
        let stderr = rsync.leader.stderr.take().context("no pipe")?;
        tokio::try_join!(read_lines(stdout, line_end, on_line), read_lines(stderr, b'\n', record_error))?;

        let status = rsync.leader.wait().await?;
        if !status.success() {
            if status.code() == Some(PARTIAL_TRANSFER) && errors.len() == 1 {
                // The source then reported no cause.
                errors.push(
                    "look for a path of over 4,000 bytes, or for directories that keep changing".to_owned(),
                );
            }
            bail!(RsyncError { code: status.code(), message: format!("{} ({status})", errors.join("; ")) });
        }
        Ok(())
    }
}

async fn read_lines(pipe: impl AsyncRead + Unpin, line_end: u8, mut on_line: impl FnMut(&str)) -> Result<()> {
    let mut lines = BufReader::new(pipe).split(line_end);
    while let Some(line) = lines.next_segment().await? {
        if !line.is_empty() {
            on_line(&String::from_utf8_lossy(&line));
        }
    }
    Ok(())
}

/// Rsync forks, so dropping the result kills all its processes.
fn spawn(rsync: &mut Command) -> Result<ProcessGroup> {
    ProcessGroup::spawn(rsync, Signal::KILL).context("failed to run rsync")
}

/// Lets the rsync on the other end of `stream` read one volume. The chroot confines both that client and a pod that swaps a
/// directory for a symbolic link during the copy.
pub(super) async fn send(
    program: &Path,
    directory: &Path,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> Result<()> {
    let mut config = tempfile::NamedTempFile::new_in(runtime_directory()?)?;
    writeln!(config, "reverse lookup = no\nlog file = /dev/null\n[volume]")?;
    writeln!(config, "path = {}", directory.join(DATA_DIRECTORY).display())?;
    writeln!(
        config,
        "use chroot = yes\nread only = yes\nuid = 0\ngid = 0\nnumeric ids = yes\nmunge symlinks = no"
    )?;

    let (own_end, child_end) = std::os::unix::net::UnixStream::pair()?;
    let child_end = OwnedFd::from(child_end);
    let _rsync = spawn(
        Command::new(program)
            .args(["--server", "--daemon", &format!("--config={}", config.path().display()), "."])
            .stdin(child_end.try_clone()?)
            .stdout(child_end),
    )?;
    copy_bidirectional_with_sizes(&mut stream, &mut async_socket(own_end)?, BUFFER_BYTES, BUFFER_BYTES)
        .await?;
    Ok(())
}

#[derive(clap::Args)]
pub struct TunnelArgs {
    #[command(flatten)]
    tls: TlsFiles,
    volume: String,
    source: IpAddr,
    /// The command that rsync asks for; the server chooses its own
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Acts as rsync's remote shell, whose standard input and output are sockets.
pub async fn tunnel(args: TunnelArgs) -> Result<()> {
    let request = Request::Read { volume: args.volume };
    let ((), stream) = server::call(&args.tls.connector()?, args.source, &request).await?;
    let (from_source, mut to_source) = tokio::io::split(stream);
    let mut from_source = BufReader::with_capacity(BUFFER_BYTES, from_source);
    let mut from_rsync = async_socket(std::io::stdin())?;
    let mut to_rsync = async_socket(std::io::stdout())?;

    // Rsync waits for its remote shell to exit. It knows by itself whether the connection has ended too early.
    tokio::select! {
        _ = tokio::io::copy_buf(&mut from_source, &mut to_rsync) => {}
        _ = tokio::io::copy(&mut from_rsync, &mut to_source) => {}
    }
    Ok(())
}

fn async_socket(socket: impl AsFd) -> Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(socket.as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    Ok(UnixStream::from_std(socket)?)
}
