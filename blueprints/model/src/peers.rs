//! The list of machines that the CLI puts into the masters' manifests, and that the masters serve to all nodes.

use serde::{Deserialize, Serialize};

use crate::wireguard::PeerList;

/// The machines of the cluster, as IPv4 ranges. The CLI writes each `Range` as text, and the nodes parse it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peers<Range = String> {
    pub cluster: Vec<Range>,
    pub masters: Vec<Range>,
    /// The machines that host a network of nodes, which are not restricted.
    pub hypervisors: Vec<Range>,
    /// Whether the masters open their `underlay` ports to any address, for the nodes of other sites.
    #[serde(default)]
    pub admits_other_sites: bool,
    pub wireguard: Option<PeerList>,
}

impl<Range> Peers<Range> {
    /// Whether the holder of a certificate named `castrum:COMPONENT:NODE` may read this. While the port is open to every address,
    /// no firewall keeps out a removed node, whose certificate is still valid.
    pub fn admits(&self, common_name: &str) -> bool {
        let Some(list) = self.wireguard.as_ref().filter(|_| self.admits_other_sites) else { return true };
        common_name.rsplit_once(':').is_some_and(|(_, node)| list.nodes.contains_key(node))
    }
}
