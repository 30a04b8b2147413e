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
use castrum_transport::{Chunk, ExitStatus, Session, Stdin, Streaming, quote};
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::BackupError;

/// How long a script may print nothing. Scripts are quiet while they copy or restore, which is slow for large
/// stores.
const IDLE_TIMEOUT: Duration = Duration::from_mins(20);
/// How many trailing bytes of a script's stderr are retained.
const STDERR_TAIL_BYTES: usize = 2000;
/// The maximum size of a script's JSON output, in bytes.
const MAX_JSON_BYTES: usize = 64 * 1024;

/// Creates, locks and enters a scratch directory. Background processes of the script inherit the lock.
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
    /// The session.
    pub session: &'a Session,
    /// The node.
    pub node: &'a NodeName,
    /// The component.
    pub component: &'a ComponentName,
}

/// The JSON line that a master sends before the bytes of a snapshot.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotHeader {
    /// The size of the snapshot in bytes.
    pub size: u64,
    /// The digest of the snapshot.
    pub sha256: Digest,
    /// The component's summary of the snapshot's content.
    pub content: SnapshotSummary,
}

impl ScriptRunner<'_> {
    async fn start(
        &self,
        script: &str,
        after: &str,
        stdin: impl Into<Stdin>,
    ) -> Result<Streaming, BackupError> {
        let failed = |source| BackupError::Session { node: self.node.clone(), source: Box::new(source) };
        let script = quote(script).map_err(failed)?;
        let full_script = format!("{SCRIPT_PROLOGUE}sh -euc {script} >.content{after}");
        let command = self.session.as_root(&full_script).map_err(failed)?;
        self.session.exec_streaming(&command, stdin).await.map_err(failed)
    }

    async fn next(&self, streaming: &mut Streaming) -> Result<Option<Chunk>, BackupError> {
        let timed_out =
            |_| BackupError::IdleTimeout { node: self.node.clone(), seconds: IDLE_TIMEOUT.as_secs() };
        let chunk = timeout(IDLE_TIMEOUT, streaming.next()).await.map_err(timed_out)?;
        chunk.map_err(|source| BackupError::Session { node: self.node.clone(), source: Box::new(source) })
    }

    fn check_exit(
        &self,
        script_name: &'static str,
        status: &ExitStatus,
        stderr: &[u8],
    ) -> Result<(), BackupError> {
        if status.is_success() {
            return Ok(());
        }
        let stderr = String::from_utf8_lossy(stderr);
        let stderr = stderr.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("no output");
        let stderr = format!("{} ({status})", crate::text::clean(stderr.trim()));
        let (component, node) = (self.component.clone(), self.node.clone());
        Err(BackupError::Script { script_name, component, node, stderr })
    }

    fn invalid_output(&self, reason: impl Into<String>) -> BackupError {
        BackupError::InvalidOutput { node: self.node.clone(), reason: reason.into() }
    }

    /// Runs the snapshot script. Passes the header to `sink`, then the bytes. The caller must check the bytes
    /// against the header.
    pub async fn snapshot(
        &self,
        script: &str,
        mut sink: impl FnMut(SnapshotPart<'_>) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut streaming = self.start(script, SEND_SNAPSHOT, ()).await?;
        let (mut head, mut header_received, mut stderr) = (BytesMut::new(), false, Vec::new());
        while let Some(chunk) = self.next(&mut streaming).await? {
            match chunk {
                Chunk::Stdout(bytes) if header_received => sink(SnapshotPart::Bytes(&bytes))?,
                Chunk::Stdout(bytes) => {
                    head.extend_from_slice(&bytes);
                    let Some(end) = head.iter().position(|byte| *byte == b'\n') else {
                        if head.len() > MAX_JSON_BYTES {
                            return Err(self.invalid_output("the snapshot header is missing"));
                        }
                        continue;
                    };
                    let line = head.split_to(end + 1);
                    sink(SnapshotPart::Header(self.parse(&line)?))?;
                    header_received = true;
                    sink(SnapshotPart::Bytes(&head))?;
                }
                Chunk::Stderr(bytes) => append_tail(&mut stderr, &bytes),
                Chunk::Exit(status) => self.check_exit("snapshot", &status, &stderr)?,
            }
        }
        if header_received { Ok(()) } else { Err(self.invalid_output("the snapshot header is missing")) }
    }

    /// Runs the verify script on the snapshot streamed from `chunks`. Returns the script's summary of the
    /// content.
    pub async fn verify(
        &self,
        script: &str,
        chunks: mpsc::Receiver<Bytes>,
    ) -> Result<SnapshotSummary, BackupError> {
        let mut streaming = self.start(script, "; cat .content", Stdin::pieces(chunks)).await?;
        let (mut found, mut stderr) = (Vec::new(), Vec::new());
        while let Some(chunk) = self.next(&mut streaming).await? {
            match chunk {
                Chunk::Stdout(bytes) if found.len() < MAX_JSON_BYTES => found.extend_from_slice(&bytes),
                Chunk::Stdout(_) => {
                    return Err(self.invalid_output("the output of the verify script is too long"));
                }
                Chunk::Stderr(bytes) => append_tail(&mut stderr, &bytes),
                Chunk::Exit(status) => self.check_exit("verify", &status, &stderr)?,
            }
        }
        self.parse(&found)
    }

    fn parse<T: serde::de::DeserializeOwned>(&self, line: &[u8]) -> Result<T, BackupError> {
        serde_json::from_slice(line)
            .map_err(|error| self.invalid_output(format!("failed to parse the script's output: {error}")))
    }
}

/// One part of a streamed snapshot.
pub enum SnapshotPart<'a> {
    /// The header, which arrives first.
    Header(SnapshotHeader),
    /// A chunk of the snapshot.
    Bytes(&'a [u8]),
}

fn append_tail(stderr: &mut Vec<u8>, more: &[u8]) {
    stderr.extend_from_slice(more);
    stderr.drain(..stderr.len().saturating_sub(STDERR_TAIL_BYTES));
}
