//! Tracks the agent binaries that unauthenticated machines may download.
//!
//! A new machine requests the binary named in its user data, and the masters may have been upgraded since.

use std::path::PathBuf;
use std::sync::Mutex;

use castrum_model::names::Digest;

use crate::error::chain;
use crate::host::files::{read_if_there, write_whole};
use crate::sync::lock;

/// So many are given, and kept in the depot for that.
const KEPT: usize = 3;

/// The agents that manifests have named, the newest first.
pub(super) struct Agents {
    path: PathBuf,
    known: Mutex<Vec<Digest>>,
}

impl Agents {
    pub(super) fn open(path: PathBuf) -> Self {
        let text = read_if_there(&path).ok().flatten().unwrap_or_default();
        let known = String::from_utf8_lossy(&text).lines().filter_map(|line| line.parse().ok()).collect();
        Self { path, known: Mutex::new(known) }
    }

    /// Takes down that the newest manifest names `agent`.
    pub(super) fn adopt(&self, agent: &Digest) {
        let mut known = lock(&self.known);
        if known.first() == Some(agent) {
            return;
        }
        known.retain(|other| other != agent);
        known.insert(0, agent.clone());
        known.truncate(KEPT);
        let text: String = known.iter().flat_map(|agent| [agent.as_str(), "\n"]).collect();
        if let Err(error) = write_whole(&self.path, text.as_bytes(), 0o644) {
            tracing::warn!(error = chain(&error), "which agents others may ask for is not kept");
        }
    }

    pub(super) fn all(&self) -> Vec<Digest> {
        lock(&self.known).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_given_for_a_while_after_the_next_has_come() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("agents");
        let [a, b, c, d] = [b"a", b"b", b"c", b"d"].map(|program| Digest::of(program));
        for agent in [&a, &b, &a, &c] {
            Agents::open(path.clone()).adopt(agent);
        }
        let agents = Agents::open(path);
        assert_eq!(agents.all(), [c.clone(), a.clone(), b]);
        agents.adopt(&d);
        assert_eq!(agents.all(), [d, c, a]);
    }
}
