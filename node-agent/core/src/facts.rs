//! The input and output of a decision, as plain data: the facts about a node, and the actions that change
//! them.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::{Availability, AvailabilityRequest};
use castrum_model::hooks::HookRun;
use castrum_model::manifest::{Blob, ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, Digest, Timestamp};
use castrum_model::preflight::{PREFLIGHT_RETRY_MS, PreflightReport};
use castrum_model::status::CheckResult;
use serde::{Deserialize, Serialize};

use crate::hooks::PendingHooks;

/// The observed state of a node, as input for a decision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// The verified blobs that the node has.
    pub blobs: BTreeSet<Digest>,
    /// Blobs that garbage collection must keep: the agent's own binaries.
    pub pinned: BTreeSet<Digest>,
    /// The names of the directories with unpacked component bundles; see [`store_name`].
    pub stores: BTreeSet<String>,
    /// The installed config trees, by [`config_name`].
    pub configs: BTreeSet<String>,
    /// The digest of the files in each component's live config directory, unless it has none.
    pub live_configs: BTreeMap<ComponentName, Digest>,
    /// The installed releases, by [`release_name`]. A release is a directory of links to each component's
    /// bundle and config.
    pub releases: BTreeMap<String, ReleaseFacts>,
    /// The release that the `active` symlink points to.
    pub active: Option<String>,
    /// The components whose unit the service manager can find.
    pub linked: BTreeSet<ComponentName>,
    pub accounts: BTreeSet<String>,
    /// The manifest's data directories that exist and have the right owner.
    pub directories: BTreeSet<String>,
    /// The `units_digest` of the unit files that the service manager last read.
    pub units_loaded: Option<Digest>,
    /// The installed components: those that were activated and have not been removed.
    pub components: BTreeMap<ComponentName, ComponentFacts>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preflight: Option<PreflightReport>,
    /// The digest of the installed credentials; `None` if the node has those that it joined with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<Digest>,
    /// The installed keys from `access.authorizedKeys`; `None` on an existing host, whose logins Castrum does not manage.
    pub authorized_keys: Option<Vec<String>>,
    /// Whether the manifest's change is baking: the node rolls it back unless it becomes healthy.
    #[serde(default)]
    pub baking: bool,
    #[serde(default, skip_serializing_if = "PendingHooks::is_empty")]
    pub hooks: PendingHooks,
    /// Whether the node must install its distribution's updates before it activates the manifest.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub os_update_pending: bool,
    /// Recent actions that failed or have not had their effect yet. They determine the backoff.
    pub attempts: Vec<Attempt>,
}

impl NodeFacts {
    pub(crate) fn attempt(&self, action: &Action) -> Option<&Attempt> {
        self.attempts.iter().find(|attempt| attempt.action == *action)
    }

    /// The error of the last attempt at `action`, if it failed.
    pub(crate) fn error_of(&self, action: &Action) -> Option<String> {
        self.attempt(action)?.error.clone()
    }

    /// Whether a matching action of `component` was attempted at least `times` times, and the last attempt failed.
    pub(crate) fn has_failed_repeatedly(
        &self,
        component: &ComponentName,
        matches: impl Fn(&Action) -> bool,
        times: u32,
    ) -> bool {
        let mut failed =
            self.attempts.iter().filter(|attempt| attempt.error.is_some() && attempt.count >= times);
        failed.any(|attempt| matches(&attempt.action) && attempt.action.component() == Some(component))
    }

    /// Whether the component's process is running with the inputs from the manifest.
    pub(crate) fn is_running_current(&self, component: &ComponentManifest) -> bool {
        self.components.get(&component.name).is_some_and(|state| is_running_current(component, state))
    }

    /// Whether the component is installed and its process, if any, runs with the manifest's inputs.
    pub(crate) fn is_up(&self, component: &ComponentManifest) -> bool {
        self.components.contains_key(&component.name)
            && (component.unit.is_none() || self.is_running_current(component))
    }
}

/// The directories that a release links to: unpacked bundles (`stores`) and config trees.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseFacts {
    pub stores: BTreeSet<String>,
    pub configs: BTreeSet<String>,
}

/// The observed state of one installed component.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentFacts {
    /// The position in the boot order. Components that left the manifest are stopped in reverse order.
    pub wave: u32,
    pub unit: UnitFacts,
    /// Whether the live config was written after the process last read it.
    pub needs_reload: bool,
    /// The last request to cordon, drain or uncordon the node in this component.
    #[serde(default)]
    pub availability_request: AvailabilityRequest,
    /// The number of the component's workloads on the node; `None` if they are not counted.
    pub workload: Option<u32>,
    /// Whether `workload` is due to be counted again.
    #[serde(default)]
    pub recount_workload: bool,
    /// What keeps a workload from leaving the node.
    pub drain_blocker: Option<String>,
    /// The process digest with which the component was last healthy.
    pub healthy_with: Option<Digest>,
    pub restored: Option<CompletedRestore>,
    /// The serial number of the last request to add, promote or remove a member that this node completed.
    pub last_member_operation: Option<u64>,
    /// The last result of each check since the component's process was started.
    pub checks: BTreeMap<String, CheckResult>,
}

/// A completed restore of a component's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompletedRestore {
    pub id: String,
    /// The restored snapshot. Recorded only for debugging.
    pub snapshot: Digest,
}

/// The state of a systemd unit, and the inputs of its process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitFacts {
    pub state: UnitState,
    pub restarts: u32,
    /// When the unit entered this state, by the monotonic clock.
    #[serde(default)]
    pub since: Timestamp,
    /// The process digest that the unit was started with.
    pub started_with: Option<Digest>,
}

/// What systemd reports about a unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitSnapshot {
    pub state: UnitState,
    /// The state and sub-state as systemd spells them, for display only.
    pub description: String,
    /// Whether the process has exited and systemd is about to restart it.
    pub awaits_restart: bool,
    /// How the process ended, such as `signal: 8 (SIGFPE)`. systemd forgets that at the next start.
    pub exit: Option<String>,
    pub restarts: u32,
    /// systemd's ID of the latest start; `None` if the unit was not started since boot.
    pub invocation: Option<String>,
    /// When the unit entered this state, by the wall clock.
    pub since: Timestamp,
    /// When the unit entered this state, by the monotonic clock.
    pub since_boot: Timestamp,
}

impl Default for UnitSnapshot {
    fn default() -> Self {
        Self {
            state: UnitState::Unknown,
            description: "not known".to_owned(),
            awaits_restart: false,
            exit: None,
            restarts: 0,
            invocation: None,
            since: Timestamp(0),
            since_boot: Timestamp(0),
        }
    }
}

/// The state of a unit, as systemd reports it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum UnitState {
    #[default]
    Inactive,
    /// Starting, or waiting between two restarts.
    Activating,
    Active,
    Deactivating,
    /// The process failed, and systemd has stopped restarting it.
    Failed,
    /// systemd does not respond.
    Unknown,
}

/// An operation that the node agent performs. Every action is idempotent, and hooks must be too.
///
/// `process` is the [`ComponentManifest::process_digest`] that the process runs with afterwards.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(tag = "action", rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Action {
    /// Run the preflight checks. `is_fresh` is set if the node has no components yet.
    Preflight { requirements_digest: Digest, is_fresh: bool },
    /// Get a blob from a master or a peer and verify it.
    Fetch { component: ComponentName, blob: Blob },
    /// Unpack a verified blob into the store.
    Unpack { component: ComponentName, blob: Blob },
    /// Create a system account.
    CreateAccount { component: ComponentName, account: String },
    /// Create a data directory with its owner and mode.
    CreateDirectory { component: ComponentName, path: String },
    /// Write the config files of a component into the directory `tree`, which is named by [`config_name`].
    Configure { component: ComponentName, tree: String },
    /// Replace the files in a component's live config directory. `files` is their digest; `None` removes all.
    WriteLiveConfig { component: ComponentName, files: Option<Digest> },
    /// Make a process reload its live config, which has the digest `files`.
    ReloadLiveConfig { component: ComponentName, files: Option<Digest> },
    /// Install the manifest's SSH keys in place of the previous ones.
    AuthorizeKeys,
    /// Install the node's certificate and trusted keys. The agent then restarts to use them.
    InstallCredentials { credentials: Digest },
    /// Switch atomically to the release with this [`release_name`], and link its units for systemd.
    Activate { release: String },
    /// Make systemd reload the unit files, which have this `units_digest`.
    Reload { units: Digest },
    /// Start a unit that does not run.
    Start { component: ComponentName, process: Digest },
    /// Restart a unit whose process has outdated inputs.
    Restart { component: ComponentName, process: Digest },
    /// Stop a component's unit.
    Stop { component: ComponentName },
    /// Unlink a stopped component's unit, and drop its live config and its state.
    Forget { component: ComponentName },
    /// Restore the data of a stopped component from a snapshot.
    Restore { component: ComponentName, id: String },
    /// Ask a master to cordon, drain or uncordon the node in a component.
    SetAvailability { component: ComponentName, desired: Availability },
    /// Add, promote or remove a member of a component.
    ChangeMembers { component: ComponentName, serial: u64 },
    /// Run one of the operator's hooks.
    RunHook { run: HookRun },
    /// Install the distribution's updates, and reboot if they need it. After a reboot, the action runs again and succeeds.
    UpdateOs,
    /// Delete files that are no longer used.
    CollectGarbage {
        stores: BTreeSet<String>,
        configs: BTreeSet<String>,
        releases: BTreeSet<String>,
        blobs: BTreeSet<Digest>,
    },
}

impl Action {
    /// The component that the action applies to; `None` if it applies to the whole node.
    pub fn component(&self) -> Option<&ComponentName> {
        match self {
            Self::Fetch { component, .. }
            | Self::Unpack { component, .. }
            | Self::CreateAccount { component, .. }
            | Self::CreateDirectory { component, .. }
            | Self::Configure { component, .. }
            | Self::WriteLiveConfig { component, .. }
            | Self::ReloadLiveConfig { component, .. }
            | Self::Start { component, .. }
            | Self::Restart { component, .. }
            | Self::Stop { component }
            | Self::Forget { component }
            | Self::Restore { component, .. }
            | Self::ChangeMembers { component, .. }
            | Self::SetAvailability { component, .. } => Some(component),
            Self::Preflight { .. }
            | Self::AuthorizeKeys
            | Self::RunHook { .. }
            | Self::UpdateOs
            | Self::InstallCredentials { .. }
            | Self::Activate { .. }
            | Self::Reload { .. }
            | Self::CollectGarbage { .. } => None,
        }
    }

    /// Whether the action starts or restarts a process. Its backoff keeps growing, even after a
    /// success, until the component is healthy.
    pub fn starts(&self) -> bool {
        matches!(self, Self::Start { .. } | Self::Restart { .. })
    }

    /// Whether this action and `other` must not run at the same time.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        let collects = |action: &Self| matches!(action, Self::CollectGarbage { .. });
        self == other
            // Both rewrite `authorized_keys`.
            || matches!((self, other), (Self::AuthorizeKeys, Self::InstallCredentials { .. }) | (Self::InstallCredentials { .. }, Self::AuthorizeKeys))
            || collects(self)
            || collects(other)
            || (self.switches_node() && other.switches_node())
            || self.locked_component().is_some_and(|component| other.locked_component() == Some(component))
    }

    /// Whether the action installs credentials, activates a release, or makes systemd reload its units.
    pub(crate) fn switches_node(&self) -> bool {
        matches!(self, Self::InstallCredentials { .. } | Self::Activate { .. } | Self::Reload { .. })
    }

    /// The component whose process or membership the action changes; `None` for preparing or node-wide ones.
    fn locked_component(&self) -> Option<&ComponentName> {
        let only_files = matches!(
            self,
            Self::Fetch { .. }
                | Self::Unpack { .. }
                | Self::CreateAccount { .. }
                | Self::CreateDirectory { .. }
                | Self::Configure { .. }
        );
        if only_files { None } else { self.component() }
    }

    /// The name used in logs.
    pub fn as_str(&self) -> &'static str {
        self.into()
    }
}

/// The record of an action that was run, successfully or not. It determines the backoff before a repeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub action: Action,
    pub count: u32,
    /// When the last attempt ended.
    pub last: Timestamp,
    /// The error of the last attempt; `None` if it succeeded.
    pub error: Option<String>,
}

/// Milliseconds to wait after the `count`-th try of `action`. Doubles with each try, up to a cap.
pub fn backoff(action: &Action, count: u32) -> u64 {
    let (initial_ms, max_ms): (u64, u64) = match action {
        Action::Start { .. } | Action::Restart { .. } => (200, 30_000),
        Action::Fetch { .. } | Action::ChangeMembers { .. } => (200, 3_000),
        Action::Preflight { .. } => (1_000, PREFLIGHT_RETRY_MS),
        // A draining node repeats this request until its workloads have ended.
        Action::SetAvailability { .. } => (1_000, 4_000),
        Action::RunHook { .. } | Action::UpdateOs => (5_000, 60_000),
        _ => (200, 10_000),
    };
    (initial_ms << count.saturating_sub(1).min(16)).min(max_ms)
}

/// The name of the directory into which a component's bundle is unpacked.
pub fn store_name(component: &ComponentName, blob: &Blob) -> String {
    format!("{component}-{}", blob.digest.short())
}

/// The name of a component's config tree, which also holds its unit and secret files; `None` if it has none of these.
pub fn config_name(component: &ComponentManifest) -> Option<String> {
    if component.config.is_empty() && component.unit.is_none() && component.secrets.is_none() {
        return None;
    }
    Some(format!("{}-{}", component.name, component.config_digest().short()))
}

/// The directories that the manifest's release links to.
pub fn desired_release(manifest: &Manifest) -> ReleaseFacts {
    let components = || manifest.components.iter();
    ReleaseFacts {
        stores: components().filter_map(|c| Some(store_name(&c.name, c.bundle.as_ref()?))).collect(),
        configs: components().filter_map(|c| config_name(c)).collect(),
    }
}

/// The digest of the links in the manifest's release.
pub fn release_digest(manifest: &Manifest) -> Digest {
    let links: Vec<_> = manifest
        .components
        .iter()
        .map(|c| (&c.name, c.bundle.as_ref().map(|b| store_name(&c.name, b)), config_name(c)))
        .collect();
    Digest::of_json(&links)
}

/// The name of the manifest's release: its generation and the digest of its links.
pub fn release_name(manifest: &Manifest) -> String {
    format!("{}-{}", manifest.generation, release_digest(manifest).short())
}

/// Whether `release` has the links that `manifest` needs, whichever generation created it.
pub(crate) fn is_release_of(manifest: &Manifest, release: &str) -> bool {
    release.rsplit('-').next() == Some(release_digest(manifest).short())
}

/// The digest of all unit files of a manifest.
pub fn units_digest(manifest: &Manifest) -> Digest {
    let units: Vec<_> = manifest.components.iter().map(|c| (&c.name, c.unit_digest())).collect();
    Digest::of_json(&units)
}

/// Whether the component's process is running with the inputs from the manifest.
pub fn is_running_current(component: &ComponentManifest, state: &ComponentFacts) -> bool {
    component.unit.is_some()
        && state.unit.state == UnitState::Active
        && state.unit.started_with.as_ref() == Some(&component.process_digest())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_independent_actions_run_concurrently() {
        let conflict = Action::conflicts_with;
        let etcd = || "etcd".parse().expect("a name");
        let kubelet = || "kubelet".parse().expect("a name");
        let digest = Digest::of(b"x");
        let start = Action::Start { component: etcd(), process: digest.clone() };
        let other = Action::Start { component: kubelet(), process: digest.clone() };
        let stop = Action::Stop { component: etcd() };
        let account = Action::CreateAccount { component: etcd(), account: "etcd".into() };
        let activate = Action::Activate { release: "1-x".into() };
        let reload = Action::Reload { units: digest };
        let none = BTreeSet::new;
        let collect = Action::CollectGarbage {
            stores: none(),
            configs: none(),
            releases: none(),
            blobs: BTreeSet::new(),
        };
        assert!(conflict(&start, &start) && conflict(&start, &stop) && conflict(&activate, &reload));
        assert!(!conflict(&start, &other) && !conflict(&start, &activate) && !conflict(&account, &start));
        for action in [&start, &account, &activate, &stop] {
            assert!(conflict(&collect, action) && conflict(action, &collect), "{action:?}");
        }
    }
}
