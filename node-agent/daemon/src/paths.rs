//! The file system layout of a node, under a root that tests point at a temporary directory.

use std::path::{Path, PathBuf};

use castrum_model::boot::AGENT_FILE;
use castrum_model::names::ComponentName;

/// The layout of a node's files.
#[derive(Debug, Clone)]
pub struct Paths {
    root: PathBuf,
}

impl Paths {
    /// The layout under `root`: `/` on a node.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// Returns the location of the absolute path `absolute` under the root.
    pub fn at(&self, absolute: &str) -> PathBuf {
        self.root.join(absolute.trim_start_matches('/'))
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The directory for the node agent's state. Components keep their data below it too.
    pub fn state(&self) -> PathBuf {
        self.at("/var/lib/castrum")
    }

    /// The boot config that the machine was enrolled with.
    pub fn boot(&self) -> PathBuf {
        self.state().join("boot.json")
    }

    /// The one-time join token, which is deleted once the node has a certificate.
    pub fn token(&self) -> PathBuf {
        self.state().join("token")
    }

    pub fn state_file(&self) -> PathBuf {
        self.state().join("state.json")
    }

    pub fn binary(&self) -> PathBuf {
        self.at(AGENT_FILE)
    }

    pub fn next_binary(&self) -> PathBuf {
        self.at(&format!("{AGENT_FILE}.next"))
    }

    /// The previous agent binary, kept for rollback.
    pub fn previous_binary(&self) -> PathBuf {
        self.at(&format!("{AGENT_FILE}.previous"))
    }

    /// The file that names a just-updated agent binary and counts its starts, until its trial has passed.
    pub fn trial(&self) -> PathBuf {
        self.state().join("agent.trial")
    }

    pub fn failed_update(&self) -> PathBuf {
        self.state().join("agent.failed")
    }

    /// The manifest that a new agent binary must accept before it replaces the running one.
    pub fn offered_manifest(&self) -> PathBuf {
        self.state().join("offered.json")
    }

    /// The last reported status, for operators on the node.
    pub fn status(&self) -> PathBuf {
        self.at("/run/castrum/status.json")
    }

    /// The directory for the node agent's metrics, which any account may read.
    pub fn metrics(&self) -> PathBuf {
        self.at("/run/castrum/metrics")
    }

    /// The recent verdict changes of each health check.
    pub fn history(&self) -> PathBuf {
        self.state().join("history.json")
    }

    /// The lock file of a component's scripts, which also receives their stderr.
    pub fn script_lock(&self, component: &ComponentName) -> PathBuf {
        self.at(&format!("/run/castrum/{component}.script"))
    }

    /// The directory for the node's keys and certificates.
    pub fn pki(&self) -> PathBuf {
        self.state().join("pki")
    }

    pub fn artifact_store(&self) -> PathBuf {
        self.state().join("artifacts")
    }

    /// On masters: the newest manifest of each node.
    pub fn manifests(&self) -> PathBuf {
        self.state().join("manifests")
    }

    /// The unpacked bundles, with one directory per component version.
    pub fn store(&self) -> PathBuf {
        self.at("/opt/castrum/store")
    }

    /// The loaders and libraries that the unpacked bundles brought.
    pub fn runtimes(&self) -> PathBuf {
        self.at(castrum_model::manifest::RUNTIME_DIR)
    }

    /// The rendered config trees, with one directory per component and config digest.
    pub fn config(&self) -> PathBuf {
        self.at("/opt/castrum/config")
    }

    /// Releases: directories of symlinks to extracted components and config trees.
    pub fn releases(&self) -> PathBuf {
        self.at("/opt/castrum/releases")
    }

    pub fn active(&self) -> PathBuf {
        self.at("/opt/castrum/active")
    }

    /// The directory in which systemd looks for the components' units.
    pub fn units(&self) -> PathBuf {
        self.at("/etc/systemd/system")
    }

    pub fn passwd(&self) -> PathBuf {
        self.at("/etc/passwd")
    }
}
