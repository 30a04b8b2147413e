//! Runs a component's backup scripts on a master over SSH, each in a scratch directory that is removed
//! afterwards.
//!
//! ```text
//! snapshot: (no input)   ──▶ {"size":…,"sha256":…,"content":{…}}, then the bytes of `snapshot`
//! verify:   the snapshot ──▶ {…}, a summary of the restored content
//! ```
//! A script locks its directory. The next script removes unlocked directories, which a power loss leaves
//! behind.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use castrum_model::names::{ComponentName, Digest, NodeName};
use castrum_planner::backup::SnapshotSummary;
use castrum_transport::{Chunk, Session, SshError, Stdin, Streaming, quote};
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::BackupError;
use crate::text::clean;

/// How long a script may print nothing. Scripts are quiet while they copy or restore, which is slow for large
/// stores.
const IDLE_TIMEOUT: Duration = Duration::from_mins(20);
/// How many trailing bytes of a script's stderr are retained.
const STDERR_TAIL_BYTES: usize = 2000;
/// The maximum size of a script's JSON output, in bytes.
const MAX_JSON_BYTES: usize = 64 * 1024;

/// Removes abandoned scratch directories, then creates, locks and enters a new one, which is deleted on exit.
const SCRIPT_PROLOGUE: &str = "set -eu; umask 077; base=/var/lib/castrum/backup; exec 8>/run/castrum-backup.lock; flock 8; \
    for old in $base.scratch-*; do [ -d $old ] || continue; \
    if [ ! -e $old/.lock ] || flock --nonblock $old/.lock true; then rm -rf $old; fi; done; \
    dir=$(mktemp -d $base.scratch-XXXXXXXX); exec 9>$dir/.lock; flock 9; exec 8>&-; \
    trap 'rm -rf $dir' EXIT; trap 'exit 1' HUP INT TERM PIPE; cd $dir; ";
/// Prints the snapshot header, then the snapshot.
const SEND_SNAPSHOT: &str = "; printf '{\"size\":%s,\"sha256\":\"%s\",\"content\":%s}\\n' $(stat -c %s snapshot) \
    $(sha256sum <snapshot | cut -c1-64) \"$(cat .content)\"; cat snapshot";

/// Runs the scripts of one component on one master.
pub struct ScriptRunner<'a> {
    pub session: Session,
    pub node: &'a NodeName,
    pub component: &'a ComponentName,
}

/// The JSON line that a master sends before the bytes of a snapshot.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotHeader {
    pub size: u64,
    pub sha256: Digest,
    /// The summary that the snapshot script printed. A test restore must produce the same summary.
    pub content: SnapshotSummary,
}

/// The output of a running script.
pub struct ScriptOutput<'a> {
    runner: &'a ScriptRunner<'a>,
    script_name: &'static str,
    streaming: Streaming,
    /// Stdout that was received together with the snapshot header and not returned yet.
    unread: Option<Bytes>,
    stderr_tail: Vec<u8>,
}

impl ScriptOutput<'_> {
    /// Returns the next chunk of stdout, or `None` at the end. Fails if the script exits with an error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BackupError> {
        if let Some(bytes) = self.unread.take() {
            return Ok(Some(bytes));
        }
        let ScriptRunner { node, component, .. } = *self.runner;
        let timed_out = |_| BackupError::IdleTimeout { node: node.clone(), seconds: IDLE_TIMEOUT.as_secs() };
        loop {
            let chunk = timeout(IDLE_TIMEOUT, self.streaming.next()).await.map_err(timed_out)?;
            match chunk.map_err(|source| self.runner.session_error(source))? {
                None => return Ok(None),
                Some(Chunk::Stdout(bytes)) => return Ok(Some(bytes)),
                Some(Chunk::Stderr(bytes)) => {
                    self.stderr_tail.extend_from_slice(&bytes);
                    self.stderr_tail.drain(..self.stderr_tail.len().saturating_sub(STDERR_TAIL_BYTES));
                }
                Some(Chunk::Exit(status)) if status.is_success() => {}
                Some(Chunk::Exit(status)) => {
                    let stderr = String::from_utf8_lossy(&self.stderr_tail);
                    let last_line = stderr.lines().map(str::trim).rfind(|line| !line.is_empty());
                    let stderr = format!("{} ({status})", clean(last_line.unwrap_or("no output")));
                    let (script_name, component, node) = (self.script_name, component.clone(), node.clone());
                    return Err(BackupError::Script { script_name, component, node, stderr });
                }
            }
        }
    }
}

impl ScriptRunner<'_> {
    /// Starts `script` with its stdout redirected to the file `.content`. The shell commands `after` run next.
    async fn start(
        &self,
        script_name: &'static str,
        script: &str,
        after: &str,
        stdin: impl Into<Stdin>,
    ) -> Result<ScriptOutput<'_>, BackupError> {
        let failed = |source| self.session_error(source);
        let script = quote(script).map_err(failed)?;
        let full_script = format!("{SCRIPT_PROLOGUE}sh -euc {script} >.content{after}");
        let command = self.session.as_root(&full_script).map_err(failed)?;
        let streaming = self.session.exec_streaming(&command, stdin).await.map_err(failed)?;
        Ok(ScriptOutput { runner: self, script_name, streaming, unread: None, stderr_tail: Vec::new() })
    }

    fn session_error(&self, source: SshError) -> BackupError {
        BackupError::Session { node: self.node.clone(), source: Box::new(source) }
    }

    pub fn invalid_output(&self, reason: impl Into<String>) -> BackupError {
        BackupError::InvalidOutput { node: self.node.clone(), reason: reason.into() }
    }

    /// Runs the snapshot script. Returns the header and the stream of the snapshot's bytes, which the caller must check
    /// against the header.
    pub async fn snapshot(&self, script: &str) -> Result<(SnapshotHeader, ScriptOutput<'_>), BackupError> {
        let mut output = self.start("snapshot", script, SEND_SNAPSHOT, ()).await?;
        let mut received = BytesMut::new();
        while received.len() <= MAX_JSON_BYTES
            && let Some(bytes) = output.next().await?
        {
            received.extend_from_slice(&bytes);
            if let Some(end) = received.iter().position(|byte| *byte == b'\n') {
                let header = self.parse(&received.split_to(end + 1))?;
                output.unread = Some(received.freeze());
                return Ok((header, output));
            }
        }
        Err(self.invalid_output("the snapshot header is missing"))
    }

    /// Runs the verify script on the snapshot streamed from `chunks`. Returns the script's summary of the content.
    pub async fn verify(
        &self,
        script: &str,
        chunks: mpsc::Receiver<Bytes>,
    ) -> Result<SnapshotSummary, BackupError> {
        let mut output = self.start("verify", script, "; cat .content", Stdin::pieces(chunks)).await?;
        let mut summary = Vec::new();
        while let Some(bytes) = output.next().await? {
            if summary.len() >= MAX_JSON_BYTES {
                return Err(self.invalid_output("the output of the verify script is too long"));
            }
            summary.extend_from_slice(&bytes);
        }
        self.parse(&summary)
    }

    fn parse<T: serde::de::DeserializeOwned>(&self, line: &[u8]) -> Result<T, BackupError> {
        serde_json::from_slice(line)
            .map_err(|error| self.invalid_output(format!("failed to parse the script's output: {error}")))
    }
}
