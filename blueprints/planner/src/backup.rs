//! Backups, as far as they can be computed: what is known of one, which master it is taken on, and which are too many.
//!
//! A backup is one sealed file outside the nodes. What is known of it stands at its beginning, in the clear and under the
//! same seal: nothing of it is secret, and nothing of it can be changed without the seal saying so.

mod members;

use std::collections::BTreeMap;

use castrum_config::render::{ClusterContext, NodeContext, RenderError};
use castrum_config::stack::ScriptKind;
use castrum_model::names::{
    ClusterId, ClusterName, ComponentName, Digest, NodeName, Role, SiteName, Timestamp,
};
use castrum_model::status::Phase;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::desired::Desired;
use crate::lock::{LockedComponent, Pins};
use crate::observed::Observed;

pub use members::{all_are_lost, given_up, lost_members};

/// What a component says of a copy of its data, as a revision and a hash.
pub type Content = BTreeMap<String, Value>;

/// What is known of one backup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backup {
    /// Its name, as `etcd-20261126T233012Z`.
    pub name: String,
    /// The cluster.
    pub cluster: ClusterId,
    /// The cluster's name, for people.
    pub cluster_name: ClusterName,
    /// The component whose data it is.
    pub component: ComponentName,
    /// The version of the component's engine, as the lock file pins it.
    pub version: String,
    /// The master that it was taken on.
    pub node: NodeName,
    /// The masters that the data was shared by.
    pub members: Vec<NodeName>,
    /// When it was taken, by the clock of who took it.
    pub taken_at: Timestamp,
    /// How many bytes the data has.
    pub size: u64,
    /// The digest of the data.
    pub sha256: Digest,
    /// What the component said of the data.
    pub content: Content,
    /// Whether it was brought to life beside the cluster, and looked at, before it was called a backup.
    pub verified: bool,
}

impl Backup {
    /// What differs between what was said when it was taken and what was `found` in it, in words; `None` if nothing does.
    pub fn differs(&self, found: &Content) -> Option<String> {
        let shown = |value: Option<&Value>| value.map_or_else(|| "nothing".to_owned(), Value::to_string);
        let other = |(key, said): &(&String, &Value)| found.get(*key) != Some(*said);
        let (key, said) = self.content.iter().find(other)?;
        Some(format!("its {key} is {}, and was {}", shown(found.get(key)), shown(Some(said))))
    }
}

/// The components whose data is backed up, in order of name.
pub fn backed_up(desired: &Desired) -> impl Iterator<Item = &ComponentName> {
    let renderer = &desired.renderer;
    renderer.names().filter(|name| renderer.backup(name).is_some())
}

/// The masters on which `component` is healthy, in order of name.
pub fn sources<'a>(
    desired: &'a Desired,
    observed: &'a Observed,
    component: &ComponentName,
) -> impl Iterator<Item = &'a NodeName> + use<'a> {
    let component = component.clone();
    let healthy = move |name: &NodeName| {
        let heard = observed.nodes.get(name).and_then(|seen| seen.heard.as_ref());
        let held = heard.and_then(|heard| heard.status.components.get(&component));
        held.is_some_and(|held| held.phase == Phase::Healthy)
    };
    masters(desired).filter(move |name| healthy(name))
}

/// The masters, in order of name.
pub fn masters(desired: &Desired) -> impl Iterator<Item = &NodeName> {
    desired.nodes.iter().filter(|(_, node)| node.role == Role::Master).map(|(name, _)| name)
}

/// A script of `component` as `node` runs it; `None` if it has none, or the node's address is not known.
pub fn script(
    desired: &Desired,
    observed: &Observed,
    node: &NodeName,
    component: &ComponentName,
    kind: ScriptKind,
) -> Result<Option<String>, RenderError> {
    let known = desired.nodes.iter().filter_map(|(name, node)| {
        let address = observed.resources.get(&node.machine)?.machine.as_ref()?.address?;
        let (role, group) = (node.role, node.group.as_str());
        Some(NodeContext { name, role, address, group, labels: &node.labels })
    });
    let known: Vec<NodeContext<'_>> = known.collect();
    let cluster = ClusterContext::new(&known);
    let Some(own) = known.iter().find(|context| context.name == node) else { return Ok(None) };
    desired.renderer.script(component, kind, own, &cluster)
}

/// The version of a component's engine: that of the package which tells the form of its data, whichever component brings it,
/// or else the stack's.
pub fn engine_version(desired: &Desired, pins: &Pins, component: &ComponentName) -> String {
    let engine = desired.renderer.backup(component).and_then(|scripts| scripts.engine.as_deref());
    let own = pins.components.get(component).into_iter();
    let mut packages = own.chain(pins.components.values()).flat_map(|locked| &locked.packages);
    let package = packages.find(|package| Some(package.name.as_str()) == engine);
    let stack = || pins.stack.as_ref().map(|stack| stack.version.clone());
    package.map(|package| package.version.clone()).or_else(stack).unwrap_or_default()
}

/// The same as `node` runs it: while an upgrade is under way, or was gone back from, that may be the one before.
pub fn running_version(
    desired: &Desired,
    observed: &Observed,
    pins: &Pins,
    component: &ComponentName,
    node: &NodeName,
) -> String {
    let pinned = engine_version(desired, pins, component);
    let mut before = pins.clone();
    before.components.extend(pins.previous_components.clone());
    let former = engine_version(desired, &before, component);
    let seen = observed.nodes.get(node);
    let (status, manifest) = (
        seen.and_then(|seen| seen.heard.as_ref()).map(|heard| &heard.status),
        seen.and_then(|seen| seen.manifest.as_ref()),
    );
    let Some((status, manifest)) = status.zip(manifest).filter(|_| former != pinned) else { return pinned };
    let engine = desired.renderer.backup(component).and_then(|scripts| scripts.engine.as_deref());
    let brings = |(_, locked): &(&ComponentName, &LockedComponent)| {
        locked.packages.iter().any(|package| Some(package.name.as_str()) == engine)
    };
    // What was upgraded is there when the node holds what it was given with the pinned bundle.
    let is_there = |(name, _): (&ComponentName, &LockedComponent)| {
        let given = manifest.components.iter().find(|given| given.name == *name);
        let held = status.components.get(name).map(|held| &held.applied);
        let bundle = pins.components.get(name).and_then(|locked| locked.bundle.as_ref());
        given.is_none_or(|given| held == Some(&given.digest) && given.bundle.as_ref() == bundle)
    };
    if pins.previous_components.iter().filter(brings).all(is_there) { pinned } else { former }
}

/// The backups of a cluster that are too many, where the newest `keep` of each component are kept.
pub fn surplus<'a>(
    backups: impl IntoIterator<Item = &'a Backup>,
    cluster: &ClusterId,
    keep: usize,
) -> Vec<&'a Backup> {
    let mut by_component: BTreeMap<&ComponentName, Vec<&Backup>> = BTreeMap::new();
    for backup in backups.into_iter().filter(|backup| backup.cluster == *cluster) {
        by_component.entry(&backup.component).or_default().push(backup);
    }
    let mut surplus = Vec::new();
    for mut all in by_component.into_values() {
        all.sort_by_key(|backup| std::cmp::Reverse((backup.taken_at, &backup.name)));
        surplus.extend(all.into_iter().skip(keep));
    }
    surplus
}

/// Whether `text` may be the name of a backup: it is part of file names.
pub fn is_backup_name(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
    text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.len() <= 100 && text.chars().all(plain)
}

/// Why a backup is not restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreRefusal {
    /// It is another cluster's.
    #[error("the backup is of the cluster {found}, and this one is {wanted}")]
    OtherCluster {
        /// Whose it is.
        found: ClusterId,
        /// The cluster.
        wanted: ClusterId,
    },
    /// The stack does not say how its data is laid down.
    #[error("the stack does not say how the data of {component} is restored")]
    Unknown {
        /// The component.
        component: ComponentName,
    },
    /// What wrote it is newer than what would read it.
    #[error("the backup was written by {component} {backup}, and the cluster runs {runs}")]
    Newer {
        /// The component.
        component: ComponentName,
        /// The version that wrote it.
        backup: String,
        /// The version that would read it.
        runs: String,
    },
    /// Something else would stay without a majority.
    #[error("{there} of {all} masters that {component} runs on have a machine, which is no majority")]
    TooFew {
        /// What is not restored.
        component: ComponentName,
        /// How many members have a machine.
        there: usize,
        /// How many members there are.
        all: usize,
    },
    /// A master is missing, and could not be let in again.
    #[error(
        "the master {node} has no machine, and it is not written down who the members are that could let another one in"
    )]
    Unwritten {
        /// The master.
        node: NodeName,
    },
    /// A member is not declared any more, and would not be told of the restore.
    #[error(
        "{node} is a member of {component} still, and the blueprint does not declare it as a master any more"
    )]
    Leaving {
        /// What is to be restored.
        component: ComponentName,
        /// The member.
        node: NodeName,
    },
    /// Not everything can be seen.
    #[error("`{site}` cannot be seen, and masters may be there")]
    Blind {
        /// Where.
        site: SiteName,
    },
}

/// Whether `backup` may be restored. `from` names another cluster whose backups are welcome.
pub fn may_restore(
    backup: &Backup,
    desired: &Desired,
    pins: &Pins,
    from: Option<&ClusterId>,
) -> Result<(), RestoreRefusal> {
    let component = backup.component.clone();
    if backup.cluster != pins.cluster_id && from != Some(&backup.cluster) {
        let (found, wanted) = (backup.cluster.clone(), pins.cluster_id.clone());
        return Err(RestoreRefusal::OtherCluster { found, wanted });
    }
    if desired.renderer.backup(&component).is_none() {
        return Err(RestoreRefusal::Unknown { component });
    }
    let runs = engine_version(desired, pins, &component);
    if is_newer(&backup.version, &runs) {
        return Err(RestoreRefusal::Newer { component, backup: backup.version.clone(), runs });
    }
    Ok(())
}

/// Whether one version of an engine is later than another, by its own numbers: how often it was packaged does not count.
pub fn is_newer(one: &str, other: &str) -> bool {
    let numbers = |text: &str| -> Vec<u64> {
        let own = text.split_once(':').map_or(text, |(_, own)| own);
        let end = own.find(|c: char| !(c.is_ascii_digit() || c == '.')).unwrap_or(own.len());
        own[..end].split('.').filter_map(|part| part.parse().ok()).collect()
    };
    numbers(one) > numbers(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(name: &str, component: &str, at: u64) -> Backup {
        Backup {
            name: name.to_owned(),
            cluster: "0123456789ab".parse().expect("an id"),
            cluster_name: "demo".parse().expect("a name"),
            component: component.parse().expect("a name"),
            version: "3.4.23-4".to_owned(),
            node: "masters-1".parse().expect("a name"),
            members: Vec::new(),
            taken_at: Timestamp(at),
            size: 3,
            sha256: Digest::of(b"abc"),
            content: Content::from([("revision".to_owned(), 7.into()), ("hash".to_owned(), 1.into())]),
            verified: true,
        }
    }

    #[test]
    fn the_newest_of_each_component_of_the_cluster_are_kept() {
        let mut all = vec![backup("a", "etcd", 1), backup("c", "etcd", 3), backup("b", "etcd", 2)];
        all.push(backup("d", "other", 1));
        let others = Backup { cluster: "ba9876543210".parse().expect("an id"), ..backup("e", "etcd", 0) };
        all.push(others);
        let cluster = all[0].cluster.clone();
        let names = |keep| surplus(&all, &cluster, keep).iter().map(|b| b.name.clone()).collect::<Vec<_>>();
        assert_eq!(names(2), ["a"]);
        assert_eq!(names(1), ["b", "a"]);
        assert_eq!(names(3), Vec::<String>::new());
    }

    #[test]
    fn all_that_was_said_must_be_found() {
        let taken = backup("a", "etcd", 1);
        let found = |revision: u64| {
            let entries = [("revision", revision), ("hash", 1), ("more", 9)];
            Content::from(entries.map(|(key, value)| (key.to_owned(), value.into())))
        };
        assert_eq!(taken.differs(&found(7)), None);
        assert_eq!(taken.differs(&found(8)).as_deref(), Some("its revision is 8, and was 7"));
        let lacking = Content::from([("revision".to_owned(), 7.into())]);
        assert_eq!(taken.differs(&lacking).as_deref(), Some("its hash is nothing, and was 1"));
    }

    #[test]
    fn versions_compare_by_the_engines_own_numbers() {
        for (one, other, newer) in [
            ("3.5.16-4", "3.4.23-4+b4", true),
            ("3.4.23-4+b4", "3.4.23-9", false),
            ("3.4.9-1", "3.4.23-1", false),
            ("1:3.4.30+dfsg-1", "3.4.23-4", true),
            ("3.4.23", "3.4.23", false),
        ] {
            assert_eq!(is_newer(one, other), newer, "{one} {other}");
        }
    }

    #[test]
    fn a_name_is_no_path() {
        assert!(is_backup_name("etcd-20261126T233012Z"));
        for wrong in ["", "..", "a/b", "-a", "a b", "a.b"] {
            assert!(!is_backup_name(wrong), "{wrong}");
        }
    }
}
