//! `castrum.lock`: what was resolved once and is pinned from then on, kept in version control beside the blueprint.
//!
//! With the blueprint it is all that is needed to find a cluster again. It names no host but the addresses of members and the
//! machines that were lent, and holds no secret.

mod sites;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::PinnedAvailability;
use castrum_model::charter::{Charter, Charters};
use castrum_model::manifest::Blob;
use castrum_model::names::{
    ClusterId, ClusterName, ComponentName, Digest, NodeName, ResourceKind, Role, SiteName, Timestamp,
};
use serde::{Deserialize, Serialize};

use crate::change::{Applied, Irreversible, Machines};
use crate::desired::Desired;
use crate::observed::Observed;
pub use sites::LockedSite;

/// The version of the lock file's form.
pub const LOCK_FORMAT: u32 = 1;

/// Everything that is pinned for one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lock {
    /// [`LOCK_FORMAT`].
    pub format_version: u32,
    /// The cluster's identity, drawn once.
    pub cluster: ClusterId,
    /// The cluster's name when it was drawn; another name in the blueprint is refused.
    pub name: ClusterName,
    /// The stack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<LockedStack>,
    /// The node agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<Blob>,
    /// The sites in use, as they were applied last: also those that are declared no more, until nothing is there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sites: BTreeMap<SiteName, LockedSite>,
    /// By site, the image that machines start from, where the place has images of its own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<SiteName, LockedImage>,
    /// By site, the image before the last upgrade that changed it: what a rollback pins again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub previous_images: BTreeMap<SiteName, LockedImage>,
    /// What each component is made of.
    #[serde(default)]
    pub components: BTreeMap<ComponentName, LockedComponent>,
    /// What was pinned of each component before the last upgrade that changed it: what a rollback pins again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub previous: BTreeMap<ComponentName, LockedComponent>,
    /// What each component was made of when it was applied: what a change is told by.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub applied: Applied,
    /// What was begun of it that has no way back, and was backed up before.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub backed_up: Irreversible,
    /// What the machines of each group were made as: what is otherwise by now, and cannot be changed, replaces them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub machines: Machines,
    /// The masters that the cluster was made with.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub masters: BTreeSet<NodeName>,
    /// Which node founded a component's membership. Written before the founding is asked for, so it happens once.
    #[serde(default)]
    pub founders: BTreeMap<ComponentName, NodeName>,
    /// Who the members of each component are that masters are members of, where that can be changed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub charters: Charters,
    /// How often the platform was founded anew since all its masters were lost.
    #[serde(default, skip_serializing_if = "castrum_model::manifest::is_first")]
    pub founding: u64,
    /// How often the membership of a component was founded anew by itself, from a backup.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub refounded: BTreeMap<ComponentName, u64>,
    /// Restores that have begun, and are not laid down on every master yet.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub restores: BTreeMap<ComponentName, LockedRestore>,
    /// What somebody wants of single nodes: to take no workload. A matter of running the cluster, and not of its blueprint.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub availability: BTreeMap<NodeName, PinnedAvailability>,
    /// Nodes whose machine is to go before another is made under their name.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub replacing: BTreeSet<NodeName>,
    /// Those of them that somebody named, and which go whatever their machines were made as.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub named: BTreeSet<NodeName>,
    /// Those of them that have begun to leave.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub parting: BTreeSet<NodeName>,
    /// Nodes that were declared no more when a run set out to see them off, and when that was.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub leaving: BTreeMap<NodeName, Timestamp>,
    /// Of nodes whose machine is to go since it was made with another role than is declared: that role.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub former_roles: BTreeMap<NodeName, Role>,
}

impl Lock {
    /// The lock file of a cluster that has nothing yet.
    pub fn new(cluster: ClusterId, name: ClusterName) -> Self {
        Self {
            format_version: LOCK_FORMAT,
            cluster,
            name,
            stack: None,
            agent: None,
            sites: BTreeMap::new(),
            images: BTreeMap::new(),
            previous_images: BTreeMap::new(),
            components: BTreeMap::new(),
            previous: BTreeMap::new(),
            applied: BTreeMap::new(),
            backed_up: BTreeMap::new(),
            machines: Machines::new(),
            masters: BTreeSet::new(),
            founders: BTreeMap::new(),
            charters: Charters::new(),
            founding: 0,
            refounded: BTreeMap::new(),
            restores: BTreeMap::new(),
            availability: BTreeMap::new(),
            replacing: BTreeSet::new(),
            named: BTreeSet::new(),
            parting: BTreeSet::new(),
            leaving: BTreeMap::new(),
            former_roles: BTreeMap::new(),
        }
    }

    /// Pins that the machine of a node that somebody named is to go.
    pub fn replace(&mut self, node: &NodeName) {
        self.replacing.insert(node.clone());
        self.named.insert(node.clone());
        // Whatever was wanted of it was meant for the machine that goes.
        self.availability.remove(node);
    }

    /// Pins that a node whose machine is to go begins to leave. False if its machine is not to go, or not any more.
    pub fn begin_replacement(&mut self, node: &NodeName) -> bool {
        self.parting.extend(self.replacing.get(node).cloned());
        self.replacing.contains(node)
    }

    /// Writes down who is about to be seen off, since it is not declared any more.
    pub fn begin_to_part(&mut self, desired: &Desired, observed: &Observed) {
        let machines = observed.resources.keys().filter(|path| path.kind == ResourceKind::Machine);
        let surplus = machines.filter(|path| !desired.resources.contains_key(*path));
        let leavers = surplus.filter_map(|path| path.name.parse().ok());
        self.leaving.extend(leavers.map(|node| (node, observed.taken_at)));
    }

    /// The machine of a node does not go any more: it is gone, or it stays.
    pub fn end_replacement(&mut self, node: &NodeName) {
        for those in [&mut self.replacing, &mut self.named, &mut self.parting] {
            those.remove(node);
        }
        self.former_roles.remove(node);
    }

    /// Lets the platform be founded anew: nobody is chosen for it, and who is a member of what there was leaves that.
    pub fn found_anew(&mut self) {
        self.founders.clear();
        self.founding += 1;
        self.charters.values_mut().for_each(dissolve);
    }

    /// Which founding of a component's membership is the present one; it only grows.
    pub fn founding_of(&self, component: &ComponentName) -> u64 {
        self.founding + self.refounded.get(component).copied().unwrap_or_default()
    }

    /// Pins the images again that were there before the last upgrade of them. The sites that have another one by that. There is one
    /// way back: whoever asks twice must not come to what was left.
    pub fn take_back_images(&mut self) -> BTreeSet<SiteName> {
        let previous = std::mem::take(&mut self.previous_images);
        let mut moved = BTreeSet::new();
        for (site, image) in previous {
            if self.images.insert(site.clone(), image).is_some() {
                moved.insert(site);
            }
        }
        moved
    }

    /// Pins the founder of a component, unless another one is pinned than `instead_of`. Who it is then.
    pub fn pin_founder(
        &mut self,
        component: &ComponentName,
        node: &NodeName,
        instead_of: Option<&NodeName>,
    ) -> NodeName {
        let held = self.founders.entry(component.clone()).or_insert_with(|| node.clone());
        if Some(&*held) == instead_of {
            *held = node.clone();
        }
        held.clone()
    }

    /// Forgets what was wanted of nodes that are gone: neither declared nor there any more, as far as all places were seen.
    /// Whether anything was.
    pub fn forget_gone(&mut self, desired: &Desired, observed: &Observed) -> bool {
        let there = |node: &NodeName| {
            let mut machines = observed.resources.keys().filter(|path| path.kind == ResourceKind::Machine);
            desired.nodes.contains_key(node) || machines.any(|path| path.name == node.as_str())
        };
        let of = |lock: &Self| (lock.availability.len(), lock.leaving.len());
        let before = of(self);
        if observed.blind.is_empty() {
            self.availability.retain(|node, _| there(node));
            self.leaving.retain(|node, _| there(node));
        }
        of(self) < before
    }

    /// Begins a restore: whoever is a member of what is restored is one of it from the beginning. What has a membership is `founded`
    /// from the backup, and everybody leaves what there was for it.
    pub fn begin_restore(&mut self, component: &ComponentName, restore: LockedRestore, founded: bool) {
        self.restores.insert(component.clone(), restore);
        if founded {
            self.founders.remove(component);
            *self.refounded.entry(component.clone()).or_default() += 1;
        }
        if let Some(charter) = self.charters.get_mut(component) {
            *charter = charter.begun_anew();
        }
    }

    /// Leaves out of the members of what is restored whoever is lost. What they held is no part of it.
    pub fn leave_out(&mut self, component: &ComponentName, lost: &BTreeSet<NodeName>) {
        if let Some(charter) = self.charters.get_mut(component).filter(|_| !lost.is_empty()) {
            *charter = charter.without(lost);
        }
    }

    /// Begins a restore of what has a membership anew, unless it is over: it is founded once more, and who is a member of what
    /// another one has founded from it leaves that.
    pub fn restore_again(&mut self, component: &ComponentName, id: &str) {
        let Some(restore) = self.restores.get_mut(component).filter(|restore| restore.id == id) else {
            return;
        };
        *restore = restore.again();
        self.founders.remove(component);
        *self.refounded.entry(component.clone()).or_default() += 1;
    }

    /// The text of the file: indented JSON with sorted keys, so that versions compare line by line.
    pub fn to_text(&self) -> String {
        let mut text = serde_json::to_string_pretty(self).expect("a lock is plain data");
        text.push('\n');
        text
    }

    /// Reads the text of a lock file.
    pub fn from_text(text: &str) -> Result<Self, LockError> {
        let head: Head =
            serde_json::from_str(text).map_err(|error| LockError::Unreadable(error.to_string()))?;
        if head.format_version != LOCK_FORMAT {
            return Err(LockError::Format { found: head.format_version });
        }
        serde_json::from_str(text).map_err(|error| LockError::Unreadable(error.to_string()))
    }
}

/// Nobody is a member, until that is written down anew. What was asked for before is not taken for what is asked for then.
fn dissolve(charter: &mut Charter) {
    *charter = Charter { serial: charter.serial + 1, ..Charter::default() };
}

#[derive(Deserialize)]
struct Head {
    format_version: u32,
}

/// Why a lock file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// It is not what a lock file looks like.
    #[error("the lock file cannot be read: {0}")]
    Unreadable(String),
    /// Another version of Castrum wrote it.
    #[error("the lock file has format {found}, and this version of Castrum knows format {LOCK_FORMAT}")]
    Format {
        /// The format found.
        found: u32,
    },
}

/// The stack that was resolved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedStack {
    /// Its name.
    pub name: String,
    /// Its version.
    pub version: String,
    /// The digest of its files.
    pub digest: Digest,
}

/// An image of a place's own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedImage {
    /// The release that was looked for, as in `debian-12`.
    pub release: String,
    /// The place's own id of it.
    pub id: String,
}

/// What a component is made of.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedComponent {
    /// The digest of the source as the stack declares it; another one means that it is resolved anew.
    pub source: Option<Digest>,
    /// The release that the packages were taken from; `None`: the nodes' own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// The packages, in order of name.
    #[serde(default)]
    pub packages: Vec<LockedPackage>,
    /// The bundle made of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bundle: Option<Blob>,
}

/// A restore that has begun: the same snapshot for every master, however often the installer is started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedRestore {
    /// Tells it from every other restore; what a master has laid down is known by it.
    pub id: String,
    /// The backup's name.
    pub backup: String,
    /// The snapshot in it.
    pub snapshot: Blob,
}

impl LockedRestore {
    /// The same for whoever lays it down in the place of another one; who did so before has done another one.
    #[must_use]
    pub fn again(&self) -> Self {
        Self { id: format!("{}-again", self.id), ..self.clone() }
    }
}

/// One Debian package, pinned.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedPackage {
    /// Its name.
    pub name: String,
    /// Its version, in full.
    pub version: String,
    /// Its architecture: `amd64`, `all`.
    pub architecture: String,
    /// The digest of the package file.
    pub sha256: Digest,
    /// Its size in bytes.
    pub size: u64,
}
