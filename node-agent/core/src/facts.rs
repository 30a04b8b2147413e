//! The words of the decision: what a node looks like, and what can be done about it. Plain data, all of it.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::{Asked, Availability};
use castrum_model::manifest::{Blob, ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, Digest, Timestamp};
use castrum_model::preflight::{PREFLIGHT_AGAIN_MS, Report};
use castrum_model::status::CheckResult;
use serde::{Deserialize, Serialize};

/// What a node looks like, as far as decisions need it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// The verified blobs that the node has.
    pub blobs: BTreeSet<Digest>,
    /// Blobs that are never collected: the agent's own.
    pub pinned: BTreeSet<Digest>,
    /// The unpacked components, by [`store_name`].
    pub stores: BTreeSet<String>,
    /// The config trees laid down, by [`config_name`].
    pub configs: BTreeSet<String>,
    /// The sets of links that exist, by [`set_name`].
    pub sets: BTreeMap<String, SetFacts>,
    /// The set that the active link points to.
    pub active: Option<String>,
    /// The components whose unit the service manager can find.
    pub linked: BTreeSet<ComponentName>,
    /// The system accounts that exist.
    pub accounts: BTreeSet<String>,
    /// Those data folders of the manifest that exist and have the right owner.
    pub folders: BTreeSet<String>,
    /// The [`units_digest`] of the unit files that the service manager last read.
    pub units_loaded: Option<Digest>,
    /// What the node carries: everything that was ever activated and not yet forgotten.
    pub components: BTreeMap<ComponentName, HeldFacts>,
    /// What the machine lacks, as it was last measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preflight: Option<Report>,
    /// The digest of the credentials that were laid down; `None`: the node has those that it joined with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<Digest>,
    /// The installed keys from `access.authorizedKeys`; `None` on an existing host, whose logins Castrum does not manage.
    pub authorized_keys: Option<Vec<String>>,
    /// Whether what the manifest makes otherwise is on probation.
    #[serde(default)]
    pub on_probation: bool,
    /// What was tried and did not (yet) bring what it is for.
    pub attempts: Vec<Attempt>,
}

/// What a set of links refers to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetFacts {
    /// Store folders.
    pub stores: BTreeSet<String>,
    /// Config trees.
    pub configs: BTreeSet<String>,
}

/// What is known of one component that the node carries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldFacts {
    /// Its wave, so that it can be stopped in reverse boot order once no manifest names it any more.
    pub wave: u32,
    /// Its unit.
    pub unit: UnitFacts,
    /// Whether the node is a member of what it is for.
    pub member: bool,
    /// Of which founding of the platform.
    #[serde(default)]
    pub founding: u64,
    /// The founding that it has begun to join, or to lay down, and is not known to be a member of: it may be one all the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joining: Option<u64>,
    /// What was last asked about the node's availability in what it is for.
    #[serde(default)]
    pub asked: Asked,
    /// How much of its workload runs on the node; `None`: not counted.
    #[serde(default)]
    pub workload: Option<u32>,
    /// The process digest with which it was healthy once.
    pub settled: Option<Digest>,
    /// What its data was last replaced by.
    #[serde(default)]
    pub restored: Option<Restored>,
    /// The change of its members that was made last.
    #[serde(default)]
    pub seated: Option<u64>,
    /// The last result of each check since its process was started.
    pub checks: BTreeMap<String, CheckResult>,
}

/// What a component's data was last replaced by.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restored {
    /// The restore.
    pub id: String,
    /// The snapshot that was laid down, for whoever looks into a node.
    pub snapshot: Digest,
}

/// What the service manager says of a unit, and what we know of its process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitFacts {
    /// Its state.
    pub state: UnitState,
    /// How often the service manager restarted it.
    pub restarts: u32,
    /// Since when it is in this state, by the clock that decisions are made by.
    #[serde(default)]
    pub since: Timestamp,
    /// The process digest that it was started with, or has taken up since by a reload.
    pub started_with: Option<Digest>,
    /// The digest of what it has taken up and only a restart changes, where that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fixed: Option<Digest>,
}

/// What systemd reports about a unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitSnapshot {
    /// Its state.
    pub state: UnitState,
    /// The state and sub-state as systemd spells them, for display only.
    pub words: String,
    /// Whether its process has exited and systemd is about to restart it.
    pub awaits_restart: bool,
    /// How often systemd restarted it.
    pub restarts: u32,
    /// The ID of its latest start; `None` if it was not started since boot.
    pub invocation: Option<String>,
    /// When it entered this state, by the wall clock.
    pub since: Timestamp,
    /// When it entered this state, by the monotonic clock.
    pub since_boot: Timestamp,
}

impl Default for UnitSnapshot {
    fn default() -> Self {
        Self {
            state: UnitState::Unknown,
            words: "not known".to_owned(),
            awaits_restart: false,
            restarts: 0,
            invocation: None,
            since: Timestamp(0),
            since_boot: Timestamp(0),
        }
    }
}

/// The state of a unit, as the service manager tells it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnitState {
    /// Not running.
    #[default]
    Inactive,
    /// On its way up, or between two restarts.
    Activating,
    /// Running.
    Active,
    /// On its way down.
    Deactivating,
    /// It ended badly, and the service manager has given up on it.
    Failed,
    /// The service manager does not answer.
    Unknown,
}

/// Something that can be done on a node. Each is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub enum Action {
    /// Measure what the machine has, for the demands of that digest.
    Preflight {
        /// The digest of the demands.
        of: Digest,
        /// Whether nothing of the platform is on the node yet.
        bare: bool,
    },
    /// Get a blob from a master or a peer and verify it.
    Fetch {
        /// What it is for.
        component: ComponentName,
        /// The blob.
        blob: Blob,
    },
    /// Unpack a verified blob into the store.
    Unpack {
        /// The component.
        component: ComponentName,
        /// Its blob.
        blob: Blob,
    },
    /// Make a system account.
    Account {
        /// What it is for.
        component: ComponentName,
        /// Its name.
        account: String,
    },
    /// Make a data folder, with owner and mode.
    Folder {
        /// What it is for.
        component: ComponentName,
        /// Its path.
        path: String,
    },
    /// Lay down a config tree.
    Configure {
        /// The component.
        component: ComponentName,
        /// The tree's [`config_name`].
        tree: String,
    },
    /// Installs the manifest's SSH keys in place of the previous ones.
    AuthorizeKeys,
    /// Lay down what the node shows and trusts; the agent is started anew with it.
    Equip {
        /// The digest of the credentials.
        credentials: Digest,
    },
    /// Switch to a set, whole; also lets the service manager find the units.
    Activate {
        /// The set's [`set_name`].
        set: String,
    },
    /// Let the service manager read the unit files again.
    Reload {
        /// The [`units_digest`] of what it reads.
        units: Digest,
    },
    /// Start a unit that does not run.
    Start {
        /// The component.
        component: ComponentName,
        /// Its process digest.
        process: Digest,
    },
    /// Restart a unit whose process reads something else than it shall.
    Restart {
        /// The component.
        component: ComponentName,
        /// Its process digest.
        process: Digest,
    },
    /// Tell a process to read its files again.
    ReloadUnit {
        /// The component.
        component: ComponentName,
        /// Its process digest.
        process: Digest,
    },
    /// Stop the unit of a component that no longer belongs here.
    Stop {
        /// The component.
        component: ComponentName,
    },
    /// Forget a stopped component.
    Forget {
        /// The component.
        component: ComponentName,
    },
    /// Replace the data of a component whose process does not run.
    Restore {
        /// The component.
        component: ComponentName,
        /// The restore.
        id: String,
    },
    /// Leave what was founded before all masters were lost.
    Leave {
        /// The component.
        component: ComponentName,
    },
    /// Make the node a member, unless it is one.
    Join {
        /// The component.
        component: ComponentName,
    },
    /// Ask a master to set the node's availability in what the component is for.
    Ask {
        /// The component.
        component: ComponentName,
        /// What is asked for.
        want: Availability,
    },
    /// Make a change of a component's members.
    Seat {
        /// The component.
        component: ComponentName,
        /// Which change.
        serial: u64,
    },
    /// Remove what nothing refers to.
    Collect {
        /// Store folders.
        stores: BTreeSet<String>,
        /// Config trees.
        configs: BTreeSet<String>,
        /// Sets.
        sets: BTreeSet<String>,
        /// Blobs.
        blobs: BTreeSet<Digest>,
    },
}

impl Action {
    /// The component that it is about; `None` if it is about the whole node.
    pub fn component(&self) -> Option<&ComponentName> {
        match self {
            Self::Fetch { component, .. }
            | Self::Unpack { component, .. }
            | Self::Account { component, .. }
            | Self::Folder { component, .. }
            | Self::Configure { component, .. }
            | Self::Start { component, .. }
            | Self::Restart { component, .. }
            | Self::ReloadUnit { component, .. }
            | Self::Stop { component }
            | Self::Forget { component }
            | Self::Restore { component, .. }
            | Self::Leave { component }
            | Self::Join { component }
            | Self::Seat { component, .. }
            | Self::Ask { component, .. } => Some(component),
            Self::Preflight { .. }
            | Self::AuthorizeKeys
            | Self::Equip { .. }
            | Self::Activate { .. }
            | Self::Reload { .. }
            | Self::Collect { .. } => None,
        }
    }

    /// Whether it touches the component's process: then it counts as done only once the component is healthy.
    pub fn starts(&self) -> bool {
        matches!(self, Self::Start { .. } | Self::Restart { .. } | Self::ReloadUnit { .. })
    }

    /// The component whose cluster this action joins, and the epoch of that cluster.
    pub fn joins(&self, manifest: &Manifest) -> Option<(&ComponentName, u64)> {
        let (Self::Join { component } | Self::Restore { component, .. }) = self else { return None };
        let named = manifest.components.iter().find(|other| other.name == *component)?;
        Some((component, named.membership.as_ref()?.founding))
    }

    /// Whether this action and `other` must not run at the same time.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        let collects = |action: &Self| matches!(action, Self::Collect { .. });
        self == other
            // Both rewrite `authorized_keys`.
            || matches!((self, other), (Self::AuthorizeKeys, Self::Equip { .. }) | (Self::Equip { .. }, Self::AuthorizeKeys))
            || collects(self)
            || collects(other)
            || (self.switches_node() && other.switches_node())
            || self.locked_component().is_some_and(|component| other.locked_component() == Some(component))
    }

    /// Whether it is a step of switching the whole node to new files.
    pub(crate) fn switches_node(&self) -> bool {
        matches!(self, Self::Equip { .. } | Self::Activate { .. } | Self::Reload { .. })
    }

    /// The component whose process or membership it changes.
    fn locked_component(&self) -> Option<&ComponentName> {
        let only_files = matches!(
            self,
            Self::Fetch { .. }
                | Self::Unpack { .. }
                | Self::Account { .. }
                | Self::Folder { .. }
                | Self::Configure { .. }
        );
        self.component().filter(|_| !only_files)
    }

    /// The word for it.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Preflight { .. } => "preflight",
            Self::Fetch { .. } => "fetch",
            Self::Unpack { .. } => "unpack",
            Self::Account { .. } => "account",
            Self::Folder { .. } => "folder",
            Self::Configure { .. } => "configure",
            Self::AuthorizeKeys => "authorize-keys",
            Self::Equip { .. } => "equip",
            Self::Activate { .. } => "activate",
            Self::Reload { .. } => "reload",
            Self::Start { .. } => "start",
            Self::Restart { .. } => "restart",
            Self::ReloadUnit { .. } => "reload-unit",
            Self::Stop { .. } => "stop",
            Self::Forget { .. } => "forget",
            Self::Restore { .. } => "restore",
            Self::Leave { .. } => "leave",
            Self::Join { .. } => "join",
            Self::Ask { .. } => "ask",
            Self::Seat { .. } => "seat",
            Self::Collect { .. } => "collect",
        }
    }
}

/// An action that failed, or that did not yet make its component healthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// What was tried.
    pub action: Action,
    /// How often.
    pub count: u32,
    /// When the last try ended.
    pub last: Timestamp,
    /// Why it failed, in a line; `None` if it did not.
    pub error: Option<String>,
}

/// Milliseconds to wait after the `count`-th try of `action`.
pub fn backoff(action: &Action, count: u32) -> u64 {
    let most = match action {
        Action::Start { .. } | Action::Restart { .. } | Action::ReloadUnit { .. } => 30_000,
        Action::Join { .. } | Action::Leave { .. } | Action::Fetch { .. } | Action::Seat { .. } => 3_000,
        Action::Preflight { .. } => PREFLIGHT_AGAIN_MS,
        // A node whose workload does not end asks again and again.
        Action::Ask { .. } => return (2_000_u64 << count.saturating_sub(1).min(16)).min(16_000),
        _ => 10_000,
    };
    let first = if matches!(action, Action::Preflight { .. }) { 1000_u64 } else { 200 };
    (first << count.saturating_sub(1).min(16)).min(most)
}

/// The name of the store folder of a component's blob.
pub fn store_name(component: &ComponentName, blob: &Blob) -> String {
    format!("{component}-{}", blob.digest.short())
}

/// The name of a component's config tree, which also holds its unit; `None` if it has neither.
pub fn config_name(component: &ComponentManifest) -> Option<String> {
    if component.config.is_empty() && component.unit.is_none() {
        return None;
    }
    Some(format!("{}-{}", component.name, component.config_digest().short()))
}

/// What the set of a manifest refers to.
pub fn desired_set(manifest: &Manifest) -> SetFacts {
    let components = || manifest.components.iter();
    SetFacts {
        stores: components().filter_map(|c| Some(store_name(&c.name, c.bundle.as_ref()?))).collect(),
        configs: components().filter_map(|c| config_name(c)).collect(),
    }
}

/// The digest of what a manifest's set links to.
pub fn set_digest(manifest: &Manifest) -> Digest {
    let links: Vec<_> = manifest
        .components
        .iter()
        .map(|c| (&c.name, c.bundle.as_ref().map(|b| store_name(&c.name, b)), config_name(c)))
        .collect();
    Digest::of(&serde_json::to_vec(&links).expect("links are plain data"))
}

/// The name of a manifest's set: its generation and what it links to.
pub fn set_name(manifest: &Manifest) -> String {
    format!("{}-{}", manifest.generation, set_digest(manifest).short())
}

/// The digest of all unit files of a manifest.
pub fn units_digest(manifest: &Manifest) -> Digest {
    let units: Vec<_> = manifest.components.iter().map(|c| (&c.name, c.unit_digest())).collect();
    Digest::of(&serde_json::to_vec(&units).expect("units are plain data"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_independent_actions_run_concurrently() {
        let exclude = Action::conflicts_with;
        let etcd = || "etcd".parse().expect("a name");
        let docker = || "docker".parse().expect("a name");
        let digest = Digest::of(b"x");
        let start = Action::Start { component: etcd(), process: digest.clone() };
        let other = Action::Start { component: docker(), process: digest.clone() };
        let join = Action::Join { component: etcd() };
        let account = Action::Account { component: etcd(), account: "etcd".into() };
        let activate = Action::Activate { set: "1-x".into() };
        let reload = Action::Reload { units: digest };
        let none = BTreeSet::new;
        let collect =
            Action::Collect { stores: none(), configs: none(), sets: none(), blobs: BTreeSet::new() };
        assert!(exclude(&start, &start) && exclude(&start, &join) && exclude(&activate, &reload));
        assert!(!exclude(&start, &other) && !exclude(&start, &activate) && !exclude(&account, &start));
        for action in [&start, &account, &activate, &join] {
            assert!(exclude(&collect, action) && exclude(action, &collect), "{action:?}");
        }
    }
}
