//! Runs a component's backup scripts on a master over SSH.
//!
//! ```text
//! snapshot: (no input)   ──▶ {"size":…,"sha256":…,"content":{…}}, then the bytes of `snapshot`
//! verify:   the snapshot ──▶ {…}, a summary of the restored content
//! ```

use bytes::{Bytes, BytesMut};
use castrum_model::names::Digest;
use castrum_planner::backup::SnapshotSummary;
use castrum_transport::Stdin;
use serde::Deserialize;
use tokio::sync::mpsc;

use super::BackupError;
use crate::script::{ScriptOutput, ScriptRunner};

/// The maximum size of a script's JSON output, in bytes.
const MAX_JSON_BYTES: usize = 64 * 1024;

/// Saves the summary that the script prints. Prints the snapshot header, then the snapshot.
const SEND_SNAPSHOT: &str = ">.content; printf '{\"size\":%s,\"sha256\":\"%s\",\"content\":%s}\\n' $(stat -c %s snapshot) \
    $(sha256sum <snapshot | cut -c1-64) \"$(cat .content)\"; cat snapshot";

/// The JSON line that a master sends before the bytes of a snapshot.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotHeader {
    pub size: u64,
    pub sha256: Digest,
    /// The summary that the snapshot script printed. A test restore must produce the same summary.
    pub content: SnapshotSummary,
}

impl ScriptRunner<'_> {
    pub fn invalid_output(&self, reason: impl Into<String>) -> BackupError {
        BackupError::InvalidOutput { node: self.node.clone(), reason: reason.into() }
    }

    /// Runs the snapshot script. Returns the header and the stream of the snapshot's bytes, which the caller must check
    /// against the header.
    pub async fn snapshot(&self, script: &str) -> Result<(SnapshotHeader, ScriptOutput<'_>), BackupError> {
        let mut output = self.start("snapshot", script, &[], SEND_SNAPSHOT, ()).await?;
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
        let mut output =
            self.start("verify", script, &[], ">.content; cat .content", Stdin::pieces(chunks)).await?;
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
