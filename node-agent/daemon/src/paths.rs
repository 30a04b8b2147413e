//! Where everything lies on a node, under a root that tests put in a temporary folder.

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

    /// An absolute path of the node, under the root.
    pub fn at(&self, absolute: &str) -> PathBuf {
        self.root.join(absolute.trim_start_matches('/'))
    }

    /// The root itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The agent's own state.
    pub fn state(&self) -> PathBuf {
        self.at("/var/lib/castrum")
    }

    /// What the machine was told at boot.
    pub fn boot(&self) -> PathBuf {
        self.state().join("boot.json")
    }

    /// The one-time join token; gone once the certificate is there.
    pub fn token(&self) -> PathBuf {
        self.state().join("token")
    }

    /// What the agent remembers.
    pub fn ledger(&self) -> PathBuf {
        self.state().join("ledger.json")
    }

    /// The agent's program.
    pub fn program(&self) -> PathBuf {
        self.at(AGENT_FILE)
    }

    /// The program that is to succeed it.
    pub fn next_program(&self) -> PathBuf {
        self.at(&format!("{AGENT_FILE}.next"))
    }

    /// The program before it.
    pub fn previous_program(&self) -> PathBuf {
        self.at(&format!("{AGENT_FILE}.previous"))
    }

    /// Which agent is on trial, and how often it was started.
    pub fn trial(&self) -> PathBuf {
        self.state().join("agent.trial")
    }

    /// Which agent was given up.
    pub fn given_up(&self) -> PathBuf {
        self.state().join("agent.given-up")
    }

    /// The manifest that a successor is asked about.
    pub fn offered(&self) -> PathBuf {
        self.state().join("offered.json")
    }

    /// The last status, for people on the node.
    pub fn status(&self) -> PathBuf {
        self.at("/run/castrum/status.json")
    }

    /// The last changes of each check.
    pub fn history(&self) -> PathBuf {
        self.state().join("history.json")
    }

    /// What whichever script of a component is at work holds, and says of its trouble.
    pub fn script(&self, component: &ComponentName) -> PathBuf {
        self.at(&format!("/run/castrum/{component}.script"))
    }

    /// Key and certificates.
    pub fn pki(&self) -> PathBuf {
        self.state().join("pki")
    }

    /// The content-addressed store of blobs.
    pub fn depot(&self) -> PathBuf {
        self.state().join("depot")
    }

    /// On masters: the newest manifest of each node.
    pub fn manifests(&self) -> PathBuf {
        self.state().join("manifests")
    }

    /// Extracted components, side by side.
    pub fn store(&self) -> PathBuf {
        self.at("/opt/castrum/store")
    }

    /// Rendered config trees, side by side.
    pub fn config(&self) -> PathBuf {
        self.at("/opt/castrum/config")
    }

    /// Sets of links into both.
    pub fn sets(&self) -> PathBuf {
        self.at("/opt/castrum/sets")
    }

    /// The link to the active set.
    pub fn active(&self) -> PathBuf {
        self.at("/opt/castrum/active")
    }

    /// Where the service manager looks for our units.
    pub fn units(&self) -> PathBuf {
        self.at("/etc/systemd/system")
    }

    /// The accounts of the machine.
    pub fn passwd(&self) -> PathBuf {
        self.at("/etc/passwd")
    }
}
