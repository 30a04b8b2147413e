//! Tracks the agent binaries that unauthenticated machines may download.
//!
//! A new machine requests the binary named in its user data, and the masters may have been upgraded since.

use std::path::PathBuf;
use std::sync::Mutex;

use castrum_model::names::Digest;

use crate::error::chain;
use crate::host::files::{read_text, write_atomic};
use crate::sync::lock;

/// How many of the most recent agent binaries stay downloadable.
const MAX_VERSIONS: usize = 3;

/// The digests of the agent binaries from recent manifests, newest first.
pub(super) struct AgentBinaries {
    path: PathBuf,
    digests: Mutex<Vec<Digest>>,
}

impl AgentBinaries {
    pub(super) fn open(path: PathBuf) -> Self {
        let text = read_text(&path).unwrap_or_default();
        let digests = text.lines().filter_map(|line| line.parse().ok()).collect();
        Self { path, digests: Mutex::new(digests) }
    }

    /// Records the current binary of each architecture.
    pub(super) fn record(&self, agents: &[Digest]) {
        let mut digests = lock(&self.digests);
        if digests.starts_with(agents) {
            return;
        }
        digests.retain(|other| !agents.contains(other));
        digests.splice(..0, agents.iter().cloned());
        digests.truncate(MAX_VERSIONS * agents.len());
        let text: String = digests.iter().flat_map(|agent| [agent.as_str(), "\n"]).collect();
        if let Err(error) = write_atomic(&self.path, text.as_bytes(), 0o644) {
            tracing::warn!(error = chain(&error), "failed to save the list of downloadable agent binaries");
        }
    }

    pub(super) fn all(&self) -> Vec<Digest> {
        lock(&self.digests).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_agent_binaries_stay_downloadable_after_an_upgrade() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("agents");
        let [a, b, c, d] = [b"a", b"b", b"c", b"d"].map(|binary| Digest::of(binary));
        for agent in [&a, &b, &a, &c] {
            AgentBinaries::open(path.clone()).record(std::slice::from_ref(agent));
        }
        let agents = AgentBinaries::open(path);
        assert_eq!(agents.all(), [c.clone(), a.clone(), b]);
        agents.record(std::slice::from_ref(&d));
        assert_eq!(agents.all(), [d, c, a]);
    }
}
