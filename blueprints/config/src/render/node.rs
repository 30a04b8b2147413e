//! What the templates know about one node.

use std::collections::BTreeMap;
use std::net::IpAddr;

use castrum_model::names::{NodeName, Role};
use castrum_model::os::Architecture;
use castrum_model::resource::{CloudInstance, Disk};

/// The template variables for one node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeContext<'a> {
    pub name: &'a NodeName,
    pub role: Role,
    pub architecture: Architecture,
    /// The node's address inside the cluster.
    pub address: IpAddr,
    pub group: &'a str,
    pub site: &'a str,
    pub zone: Option<&'a str>,
    pub labels: &'a BTreeMap<String, String>,
    pub taints: &'a [String],
    pub schedulable: bool,
    /// Whether the node accepts outside traffic.
    pub ingress: bool,
    pub disks: &'a [Disk],
    pub instance: Option<&'a CloudInstance>,
    /// Whether the node is behind a load balancer of its provider.
    pub is_load_balanced: bool,
    /// The number of the node's last OS update. No template reads it.
    pub os_update: Option<u32>,
}
