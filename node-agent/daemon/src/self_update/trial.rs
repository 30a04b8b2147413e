//! The state of a self-update, in one-line files that the agent's systemd unit also reads and writes.
//!
//! A self-updated node agent is *on trial* until a master has its status and its own API responds. Meanwhile
//! the trial file contains `DIGEST STARTS`. A rollback renames that file to the record of the failed update.

use std::fs;
use std::path::Path;

use castrum_agent_core::needs_agent_update;
use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use castrum_model::status::FailedAgentUpdate;

use crate::host::files::{
    FileError, digest_of, parent, read_text, remove, rename_synced, sync_dir, write_atomic,
};
use crate::paths::Paths;

/// After this many failed starts, the previous binary is restored. The systemd unit has the same limit.
const MAX_STARTS: u32 = 3;

/// The self-update state of this node.
#[derive(Debug)]
pub struct SelfUpdateState {
    paths: Paths,
    own: Digest,
    on_trial: bool,
    failed_update: Option<FailedAgentUpdate>,
}

impl SelfUpdateState {
    /// Loads the state, and finishes any bookkeeping that an interrupted agent update left incomplete.
    pub fn open(paths: &Paths) -> Result<Self, FileError> {
        Self::open_as(paths, running_binary_digest()?)
    }

    fn open_as(paths: &Paths, own: Digest) -> Result<Self, FileError> {
        let trial = paths.trial();
        let failed_path = paths.failed_update();
        let on_trial = match read(&trial)? {
            Some((agent, _)) if agent == own => true,
            // The previous binary was restored, but the machine crashed before that was recorded.
            Some((_, rest)) if rest.parse().is_ok_and(|starts: u32| starts >= MAX_STARTS) => {
                rename_synced(&trial, &failed_path)?;
                false
            }
            // No update is in progress: the new binary was never moved into place, or another was installed.
            Some(_) | None => {
                remove(&trial)?;
                false
            }
        };

        let failed_update = read(&failed_path)?.map(|(agent, rest)| {
            let start_failure = format!(
                "the new agent failed to come up after {rest} starts; see `journalctl -u castrum-agent` on the node"
            );
            let reason = if rest.parse::<u32>().is_ok() { start_failure } else { rest };
            FailedAgentUpdate { agent, reason }
        });
        Ok(Self { paths: paths.clone(), own, on_trial, failed_update })
    }

    pub fn own(&self) -> &Digest {
        &self.own
    }

    /// Whether this process started as a self-updated binary that had not yet passed its trial.
    pub fn is_on_trial(&self) -> bool {
        self.on_trial
    }

    pub fn failed_update(&self) -> Option<&FailedAgentUpdate> {
        self.failed_update.as_ref()
    }

    /// Returns the binary to update to, if `desired` is neither running nor known to fail. A recorded failure
    /// is cleared once another binary is desired.
    pub fn needed_update(&mut self, desired: &Blob) -> Result<Option<Blob>, FileError> {
        if self.failed_update.as_ref().is_some_and(|failed_update| failed_update.agent != desired.digest) {
            remove(&self.paths.failed_update())?;
            self.failed_update = None;
        }
        Ok(needs_agent_update(desired, &self.own, self.failed_update.as_ref()).then(|| desired.clone()))
    }

    pub fn record_failure(&mut self, failed_update: FailedAgentUpdate) -> Result<(), FileError> {
        let line = format!("{} {}\n", failed_update.agent, failed_update.reason);
        self.failed_update = Some(failed_update);
        write_atomic(&self.paths.failed_update(), line.as_bytes(), 0o600)
    }
}

/// Ends the trial by deleting its file, so that systemd no longer restores the previous agent binary.
pub fn pass(paths: &Paths) -> Result<(), FileError> {
    let trial = paths.trial();
    remove(&trial)?;
    sync_dir(parent(&trial))
}

/// Keeps the current binary for rollback, marks the new one as on trial, and moves it into place. The next
/// start of the service runs it.
pub fn begin(paths: &Paths, agent: &Digest) -> Result<(), FileError> {
    let binary = paths.binary();
    let previous = paths.previous_binary();
    remove(&previous)?;
    fs::hard_link(&binary, &previous).map_err(FileError::context("keep", &binary))?;
    sync_dir(parent(&previous))?;
    write_atomic(&paths.trial(), format!("{agent} 0\n").as_bytes(), 0o600)?;
    rename_synced(&paths.next_binary(), &binary)
}

pub fn running_binary_digest() -> Result<Digest, FileError> {
    digest_of(Path::new("/proc/self/exe"))
}

/// Reads the digest and the rest of a one-line file. A file corrupted by a power loss counts as missing.
fn read(path: &Path) -> Result<Option<(Digest, String)>, FileError> {
    let text = read_text(path)?;
    let line = text.trim().split_once(' ');
    Ok(line.and_then(|(agent, rest)| Some((agent.parse().ok()?, rest.to_owned()))))
}

#[cfg(test)]
mod tests;
