//! Replaces the agent binary with the one that the manifest names.
//!
//! 1. The new binary is downloaded, and its `check` command must accept the node's state and the manifest.
//! 2. The old binary is kept, the new one takes its name, and the agent exits so that systemd restarts it.
//! 3. The new agent is on [`trial`] until a master has received its status and its own API responds.
//!
//! After three failed starts, a shell command in the agent's unit restores the old binary. Components keep running throughout.

pub mod trial;

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use castrum_model::manifest::{Blob, SignedManifest};
use itertools::Itertools;
use rustix::io::Errno;
use rustix::process::Signal;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

use crate::actions::ActionExecutor;
use crate::artifact_store::FetchError;
use crate::host::files::{FileError, make_dir, parent, write_atomic};
use crate::identity::{Identity, IdentityError, ManifestError};
use crate::paths::Paths;
use crate::state_file::{StateFile, StateFileError};
use crate::sync::run_blocking;
use trial::running_binary_digest;

const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Signals that come from outside, for example from the OOM killer. Any other signal is the binary's own
/// fault.
const EXTERNAL_SIGNALS: [i32; 4] =
    [Signal::KILL.as_raw(), Signal::TERM.as_raw(), Signal::INT.as_raw(), Signal::HUP.as_raw()];
const MAX_STDERR_BYTES: u64 = 2000;

/// Why a self-update failed.
#[derive(Debug, thiserror::Error)]
pub enum SelfUpdateError {
    #[error("failed to download the new agent")]
    Fetch(#[source] Arc<FetchError>),
    #[error("failed to stage the new agent")]
    File(#[from] FileError),
    #[error("failed to run a blocking disk task")]
    NoThread,
    #[error("failed to run the new agent")]
    Run(#[source] io::Error),
    #[error("the new agent's compatibility check did not finish within {} s", CHECK_TIMEOUT.as_secs())]
    TimedOut,
    #[error("the new agent was killed during its compatibility check: {0}")]
    Killed(ExitStatus),
    #[error("the new agent cannot run on this node: {0}")]
    Incompatible(String),
}

impl SelfUpdateError {
    /// Whether the binary itself is at fault, so that the update is not retried.
    pub fn is_final(&self) -> bool {
        match self {
            // Only these errors mean a bad binary. Others come from the host, and may be temporary.
            Self::Run(error) => {
                matches!(Errno::from_io_error(error), Some(Errno::NOEXEC | Errno::ACCESS | Errno::NOENT))
            }
            Self::Incompatible(_) => true,
            // Retry these, because the cause may be temporary, such as an overloaded host.
            Self::TimedOut | Self::Killed(_) | Self::Fetch(_) | Self::File(_) | Self::NoThread => false,
        }
    }

    /// Whether the compatibility check started but gave no result.
    pub fn is_unresponsive(&self) -> bool {
        matches!(self, Self::TimedOut | Self::Killed(_))
    }
}

/// Downloads and stages the new agent binary `blob`, and has it check that it can use the node's state and
/// the manifest `signed`. The running agent is not replaced yet.
pub async fn prepare(
    executor: &ActionExecutor,
    signed: &SignedManifest,
    blob: &Blob,
) -> Result<(), SelfUpdateError> {
    let paths = executor.paths.clone();
    let fetched = executor.context.artifact_store.fetch(blob).await.map_err(SelfUpdateError::Fetch)?;
    let next = paths.next_binary();
    run_blocking(move || stage_binary(&fetched, &next)).await.ok_or(SelfUpdateError::NoThread)??;
    let text = serde_json::to_vec(signed).expect("a manifest is plain data");
    write_atomic(&paths.offered_manifest(), &text, 0o600)?;
    run_check(&paths).await
}

fn stage_binary(from: &Path, to: &Path) -> Result<(), FileError> {
    make_dir(parent(to))?;
    let copy = || {
        fs::copy(from, to)?;
        let file = fs::File::open(to)?;
        file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        file.sync_all()
    };
    copy().map_err(FileError::context("install", to))
}

async fn run_check(paths: &Paths) -> Result<(), SelfUpdateError> {
    let mut child = Command::new(paths.next_binary())
        .arg("--root")
        .arg(paths.root())
        .arg("check")
        .arg(paths.offered_manifest())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(SelfUpdateError::Run)?;

    let pipe = child.stderr.take();
    let finished = async {
        let mut stderr = Vec::new();
        if let Some(pipe) = pipe {
            // A read error is ignored; the exit status decides.
            let _: io::Result<usize> = pipe.take(MAX_STDERR_BYTES).read_to_end(&mut stderr).await;
        }
        child.wait().await.map(|status| (status, stderr))
    };
    let finished = tokio::time::timeout(CHECK_TIMEOUT, finished).await;
    let (status, stderr) = finished.map_err(|_| SelfUpdateError::TimedOut)?.map_err(SelfUpdateError::Run)?;

    match status.signal() {
        Some(signal) if EXTERNAL_SIGNALS.contains(&signal) => Err(SelfUpdateError::Killed(status)),
        _ if status.success() => Ok(()),
        _ => Err(SelfUpdateError::Incompatible(one_line_summary(status, &stderr))),
    }
}

fn one_line_summary(status: ExitStatus, stderr: &[u8]) -> String {
    let words = String::from_utf8_lossy(stderr).split_whitespace().join(" ");
    if words.is_empty() { status.to_string() } else { words }
}

/// Why this binary failed its compatibility check.
#[derive(Debug, thiserror::Error)]
pub enum CompatibilityError {
    #[error("failed to load the node's identity")]
    Identity(#[from] IdentityError),
    #[error("this node has not joined")]
    NotJoined,
    #[error("failed to load the node state")]
    NodeState(#[from] StateFileError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("failed to parse the offered manifest")]
    Parse(#[from] serde_json::Error),
    #[error("rejected the offered manifest")]
    Manifest(#[from] ManifestError),
    /// The offered manifest is for another node or another agent binary.
    #[error("the offered manifest is for {0}")]
    Other(String),
}

/// Implements `check FILE`: verifies that this binary can use the node's state and the signed manifest in the
/// file. Changes nothing.
pub fn check_command(root: &Path, offered: &str) -> Result<(), CompatibilityError> {
    let identity = Identity::load(root)?;
    identity.tls()?.ok_or(CompatibilityError::NotJoined)?;
    StateFile::open(&Paths::new(root).state_file(), &identity)?;
    let text = fs::read(offered).map_err(FileError::context("read", Path::new(offered)))?;
    let manifest = identity.verify(&serde_json::from_slice(&text)?)?;
    let own = running_binary_digest()?;
    if manifest.node != identity.node {
        return Err(CompatibilityError::Other(manifest.node.to_string()));
    }
    if manifest.agent.digest != own {
        return Err(CompatibilityError::Other(format!("the agent {}", manifest.agent.digest.short())));
    }
    Ok(())
}
