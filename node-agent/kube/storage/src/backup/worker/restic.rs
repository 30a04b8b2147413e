//! Runs restic against the repository that the controller serves.
//!
//! ```text
//! restic ──▶ `restic-tunnel` ──▶ Unix socket ──▶ worker ──▶ TLS ──▶ controller
//! ```
//!
//! See restic(1), and <https://restic.readthedocs.io/en/stable/075_scripting.html> for the JSON output.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use anyhow::{Context as _, Result, anyhow, bail};
use castrum_model::names::Digest;
use itertools::Itertools;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt as _, DuplexStream, copy_bidirectional_with_sizes};
use tokio::net::UnixListener;
use tokio::process::{Child, Command};

use super::Directory;
use super::protocol::{BUFFER_BYTES, Damaged, NoRoom};
use super::scratch::Scratch;
use crate::backup::messages::shorten;
use crate::volumes::disks::{self, DATA_DIRECTORY};

/// Restic's exit code for a snapshot that lacks some files.
const INCOMPLETE_SNAPSHOT: i32 = 3;
/// Restic's exit codes for a general failure, a missing repository and a wrong password.
const REFUSALS: [i32; 3] = [1, 10, 12];
/// Restic reports no error numbers. These texts show that a failure says nothing about the repository.
const LOCAL_CAUSES: [&str; 8] = [
    "cannot allocate memory",
    "input/output error",
    "operation not ",
    "permission denied",
    "read-only file system",
    "stdio connection",
    "talking HTTP to rclone",
    "unshare:",
];
const FULL_DISK_CAUSES: [&str; 2] = ["no space left on device", "disk quota exceeded"];
/// Each thread has its own buffers and compressor.
const MAX_THREADS: usize = 4;
/// A soft limit: the index of a very large repository can need more.
const MEMORY_LIMIT: &str = "256MiB";
const MAX_OUTPUT_BYTES: u64 = 4 << 20;
/// An error can have long paths, and must leave room for the context and the hints.
const MAX_ERROR_BYTES: usize = 400;

/// One run of restic. Dropping the future of a method kills the process.
pub(super) struct Restic {
    pub program: PathBuf,
    pub password: String,
    pub repository: DuplexStream,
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

impl Restic {
    /// Returns the snapshot's ID and its number of files.
    pub async fn back_up(self, directory: &Directory, trusts_times: bool) -> Result<(Digest, u64)> {
        // The previous snapshot is the parent, also if another node took it.
        let mut arguments =
            vec!["backup", "--json", "--quiet", "--no-scan", "--host=castrum", DATA_DIRECTORY];
        // A new hard link changes a file's ctime.
        arguments.push(if trusts_times { "--ignore-ctime" } else { "--force" });

        let output = self.run(mounting(directory, &[])?, &arguments).await?;
        let Some(Message::Summary { snapshot_id, total_files_processed }) = messages(&output).last() else {
            bail!("restic has not reported a snapshot");
        };
        Ok((snapshot_id, total_files_processed))
    }

    pub async fn restore(self, snapshot: &Digest, directory: Directory) -> Result<()> {
        // XFS also lists an ACL under this name. Restic would delete it, because a backup from ext4 lacks the name.
        let acl_alias = "--exclude-xattr=trusted.SGI_ACL_*";
        let arguments =
            ["restore", "--quiet", "--sparse", "--delete", acl_alias, "--target=.", snapshot.as_str()];
        self.run(mounting(&directory, &["--writable"])?, &arguments).await?;
        Ok(tokio::task::spawn_blocking(move || rustix::fs::syncfs(directory.file)).await??)
    }

    /// Runs a command that uses only the repository.
    pub async fn maintain(self, arguments: &[&str]) -> Result<()> {
        self.run(Command::new("nice"), arguments).await.map(drop)
    }

    /// Appends restic's command line to `wrapper`, runs it, and returns its standard output.
    async fn run(mut self, mut wrapper: Command, arguments: &[&str]) -> Result<Vec<u8>> {
        let scratch = Scratch::create(Path::new(disks::ROOT_POOL))?;
        let socket = scratch.path.join("repository");
        let listener = UnixListener::bind(&socket)?;
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);

        let child = wrapper
            .arg(&self.program)
            .args(arguments)
            .arg(format!("--option=rclone.program={}", own_program()))
            .arg(format!("--option=rclone.args=backup restic-tunnel {}", socket.display()))
            .env("RESTIC_REPOSITORY", "rclone:castrum")
            .env("RESTIC_PASSWORD", &self.password)
            .env("RESTIC_CACHE_DIR", scratch.path.join("cache"))
            .env("TMPDIR", &scratch.path)
            .env("GOMAXPROCS", threads.to_string())
            .env("GOMEMLIMIT", MEMORY_LIMIT)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("failed to run restic")?;
        if let Some(pid) = child.id() {
            // If memory runs out, the kernel should kill restic rather than a pod.
            let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "1000");
        }

        let relay = async {
            let (mut tunnel, _) = listener.accept().await?;
            // Restic reports a broken tunnel.
            let _ =
                copy_bidirectional_with_sizes(&mut tunnel, &mut self.repository, BUFFER_BYTES, BUFFER_BYTES)
                    .await;
            std::future::pending::<io::Result<Output>>().await
        };
        let output = tokio::select! {
            output = bounded_output(child) => output?,
            failed = relay => failed?,
        };
        check_exit(arguments[0], output.status.code(), &output.stderr)?;
        Ok(output.stdout)
    }
}

/// Stays valid if an upgrade replaces the file.
fn own_program() -> String {
    format!("/proc/{}/exe", std::process::id())
}

/// A wrapper that mounts `directory` for restic alone. The host's unmounts propagate to the new namespace, so it pins no other
/// volume. As standard input, the directory keeps the host's mount busy for as long as restic lives, even without the worker.
fn mounting(directory: &Directory, flags: &[&str]) -> io::Result<Command> {
    let mut command = Command::new("nice");
    command
        .args(["unshare", "--mount", "--propagation=slave", &own_program(), "backup", "with-mount"])
        .args(flags)
        .arg(&directory.path)
        .arg("--")
        .stdin(directory.file.try_clone()?);
    Ok(command)
}

async fn bounded_output(mut child: Child) -> io::Result<Output> {
    let (stdout, stderr) =
        tokio::try_join!(read_start(child.stdout.take()), read_start(child.stderr.take()))?;
    Ok(Output { status: child.wait().await?, stdout, stderr })
}

async fn read_start(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    if let Some(mut pipe) = pipe {
        (&mut pipe).take(MAX_OUTPUT_BYTES).read_to_end(&mut start).await?;
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    }
    Ok(start)
}

fn check_exit(subcommand: &str, code: Option<i32>, stderr: &[u8]) -> Result<()> {
    let Some(cause) = failure(code, stderr) else { return Ok(()) };
    let message = format!("restic {subcommand}: {}", shorten(&cause, MAX_ERROR_BYTES));

    let text = String::from_utf8_lossy(stderr);
    let mentions = |causes: &[&str]| causes.iter().any(|cause| text.contains(cause));
    let is_refusal = subcommand != "init" && code.is_some_and(|code| REFUSALS.contains(&code));
    Err(if mentions(&FULL_DISK_CAUSES) {
        NoRoom(message).into()
    } else if cause.contains("file name too long") {
        anyhow!("{message}; shorten the path to less than 4,000 bytes")
    } else if is_refusal && !mentions(&LOCAL_CAUSES) {
        Damaged(message).into()
    } else {
        anyhow!(message)
    })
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
        Some(INCOMPLETE_SNAPSHOT) if !errors.is_empty() && (stderr.len() as u64) < MAX_OUTPUT_BYTES => {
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
    fn trouble_on_the_node_is_no_damage() {
        let error = |code, text: &str| check_exit("restore", code, text.as_bytes()).unwrap_err();

        assert!(error(Some(1), "ciphertext verification failed").is::<Damaged>());
        assert!(error(Some(1), "write data/a: no space left on device").is::<NoRoom>());
        assert!(!error(Some(1), "lchown data/a: operation not permitted").is::<Damaged>());
        assert!(!error(None, "").is::<Damaged>());
    }
}
