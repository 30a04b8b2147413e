//! Pins the sites in use, as they were last applied. A site that is removed from the blueprint is still
//! observed until it holds no resources of the cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;

use castrum_config::blueprint::Site;
use castrum_model::names::{GroupName, NodeName, Role, SiteName};
use castrum_model::resource::{ExistingMachine, ListedHost};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(super) type PinnedSites = BTreeMap<SiteName, LockedSite>;

/// A site in use.
#[serde_with::skip_serializing_none]
#[serde_with::apply(BTreeMap => #[serde(default, skip_serializing_if = "BTreeMap::is_empty")])]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedSite {
    pub provider: String,
    /// The identity that the provider reported before anything was created, such as an account and a region.
    pub identity: Option<String>,
    /// The provider settings of the site. They never contain credentials.
    pub settings: BTreeMap<String, Value>,
    /// The bastion, through which the nodes are still reached after the site has left the blueprint.
    pub bastion: Option<ExistingMachine>,
    /// The site's listed hosts by node name, until they are released.
    pub hosts: BTreeMap<NodeName, ListedHost>,
    /// The node address that each SSH host was installed with, unless its entry has a `privateAddress`.
    pub node_addresses: BTreeMap<NodeName, IpAddr>,
    /// The groups that have moved into the site, and those that are moving out of it.
    pub moved_groups: BTreeMap<GroupName, MovedGroup>,
}

impl LockedSite {
    /// Whether a blueprint declares the site as it was applied.
    pub fn matches(&self, site: &Site) -> bool {
        self.provider == site.provider && self.settings == site.settings
    }

    /// The declaration with which a site is still opened after it has left the blueprint.
    pub fn to_site(&self) -> Site {
        Site {
            provider: self.provider.clone(),
            os: None,
            image: None,
            node_ranges: Vec::new(),
            bastion: self.bastion.clone(),
            settings: self.settings.clone(),
        }
    }

    /// Forgets the host of a node, and returns whether it was pinned.
    pub(crate) fn forget_host(&mut self, node: &str) -> bool {
        self.node_addresses.remove(node);
        self.hosts.remove(node).is_some()
    }
}

/// The nodes that a moved group has in one site. Listed hosts have their own ordinals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MovedGroup {
    pub role: Role,
    /// The first node's ordinal is one higher.
    pub offset: u32,
    /// The number of nodes when the group left the site; 0 until then.
    pub count: u32,
}
