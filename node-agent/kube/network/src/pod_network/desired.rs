//! Computes the desired pod network of one node from its arguments and the Nodes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use castrum_kube_runtime::api::{self, NODE_LABEL};
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;

use crate::wireguard::tunnel;

pub const VXLAN_PORT: u16 = 8472;
/// Bytes that VXLAN over IPv4 adds to a packet (RFC 7348, section 5).
const VXLAN_OVERHEAD: u32 = 50;

#[derive(clap::Args)]
pub struct Args {
    /// Castrum's name for this node
    #[arg(long)]
    pub node: String,
    /// The address at which other nodes reach this one
    #[arg(long)]
    pub address: Ipv4Addr,
    /// The range that contains the pod ranges of all nodes
    #[arg(long)]
    pub pod_cidr: Ipv4Net,
    /// The range of Service addresses
    #[arg(long)]
    pub service_cidr: Ipv4Net,
    /// The address of the Service `kube-dns`
    #[arg(long)]
    pub dns_service: Ipv4Addr,
    /// The MTU of pods in bytes, unless this node's interface allows only a lower one
    #[arg(long)]
    max_mtu: u32,
    /// The directory from which deleted CNI plugins are restored
    #[arg(long)]
    pub plugins: PathBuf,
    /// This node runs the ingress
    #[arg(long)]
    pub ingress: bool,
}

/// A Node that has a pod range and an address.
#[derive(Debug, Clone, PartialEq)]
pub struct NetworkNode {
    /// Castrum's name for the node.
    pub name: String,
    pub range: Ipv4Net,
    pub address: Ipv4Addr,
}

impl NetworkNode {
    pub fn from_node(node: &Node) -> Option<Self> {
        Some(Self {
            name: node.labels().get(NODE_LABEL)?.clone(),
            range: node.spec.as_ref()?.pod_cidr.as_ref()?.parse::<Ipv4Net>().ok()?.trunc(),
            address: api::address(node, "InternalIP")?,
        })
    }
}

/// The desired pod network of one node.
#[derive(Debug, PartialEq)]
pub struct Network {
    pub own_range: Ipv4Net,
    pub peers: Vec<NetworkNode>,
    pub mtu: u32,
    pub backend: Backend,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Backend {
    Vxlan,
    WireGuard,
}

impl Backend {
    /// The largest packet that passes over an uplink with `interface_mtu`, in bytes.
    pub fn mtu(self, interface_mtu: u32) -> u32 {
        match self {
            Self::Vxlan => interface_mtu.saturating_sub(VXLAN_OVERHEAD),
            Self::WireGuard => tunnel::device_mtu(interface_mtu),
        }
    }
}

impl Network {
    pub fn desired(args: &Args, nodes: &[NetworkNode], interface_mtu: u32, backend: Backend) -> Result<Self> {
        let own = nodes.iter().find(|node| node.name == args.node);
        let own =
            own.context("this node has no Node with a pod range yet; the controller manager assigns it")?;

        // Admission verifies only changes, so an older Node may have any range and address. It must not take over other routes.
        let mut taken = BTreeSet::from([own.range]);
        let peers = nodes.iter().filter(|node| {
            let has_valid_range =
                args.pod_cidr.contains(&node.range) && node.range.prefix_len() == own.range.prefix_len();
            let is_unicast = !node.address.is_multicast() && !node.address.is_unspecified();
            has_valid_range && is_unicast && node.address != args.address && taken.insert(node.range)
        });

        Ok(Self {
            own_range: own.range,
            peers: peers.cloned().collect(),
            mtu: args.max_mtu.min(backend.mtu(interface_mtu)),
            backend,
        })
    }
}

/// The locally administered MAC address of the VXLAN device on the node with this address.
pub fn mac_address(node: Ipv4Addr) -> Vec<u8> {
    [0x02, 0xca].into_iter().chain(node.octets()).collect()
}

/// The address from which the ingress on the node with the pod `range` connects to other nodes' pods. No pod gets it.
pub fn ingress_address(range: Ipv4Net) -> Ipv4Addr {
    range.broadcast()
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    fn args() -> Args {
        Args {
            node: "own".to_owned(),
            address: Ipv4Addr::new(192, 0, 2, 1),
            pod_cidr: "10.1.0.0/16".parse().unwrap(),
            service_cidr: "10.2.0.0/16".parse().unwrap(),
            dns_service: Ipv4Addr::new(10, 2, 0, 10),
            max_mtu: 1450,
            plugins: PathBuf::new(),
            ingress: false,
        }
    }

    fn node(name: &str, range: &str, address: &str) -> Option<NetworkNode> {
        NetworkNode::from_node(&from_yaml(&format!(
            "metadata: {{name: {name}.example.org, labels: {{{NODE_LABEL}: {name}}}}}\n\
             spec: {{podCIDR: '{range}'}}\n\
             status: {{addresses: [{{type: ExternalIP, address: 203.0.113.1}}, {{type: InternalIP, address: '{address}'}}]}}"
        )))
    }

    #[test]
    fn only_nodes_with_a_valid_range_and_address_are_peers() {
        let nodes = [
            node("own", "10.1.0.0/24", "192.0.2.1"),
            node("peer", "10.1.1.0/24", "192.0.2.2"),
            node("new", "", "192.0.2.3"),
            node("text", "10.1.2.0/24", "flush ruleset"),
            node("outside", "192.0.2.0/24", "192.0.2.4"),
            node("narrower", "10.1.1.0/25", "192.0.2.5"),
            node("same-range", "10.1.0.0/24", "192.0.2.6"),
            node("same-address", "10.1.3.0/24", "192.0.2.1"),
        ];
        let nodes: Vec<_> = nodes.into_iter().flatten().collect();

        let network = Network::desired(&args(), &nodes, 1500, Backend::Vxlan).unwrap();
        assert_eq!(network.own_range.to_string(), "10.1.0.0/24");
        assert_eq!(network.peers, nodes[1..2]);
        assert_eq!(network.peers[0].address, Ipv4Addr::new(192, 0, 2, 2));
        assert!(Network::desired(&args(), &nodes[1..], 1500, Backend::Vxlan).is_err());
    }

    #[test]
    fn mtu_follows_the_interface_up_to_the_limit() {
        let nodes = [node("own", "10.1.0.0/24", "192.0.2.1").unwrap()];
        let mtus = |backend| {
            [1450, 1500, 9001]
                .map(|interface| Network::desired(&args(), &nodes, interface, backend).unwrap().mtu)
        };
        assert_eq!(mtus(Backend::Vxlan), [1400, 1450, 1450]);
        assert_eq!(mtus(Backend::WireGuard), [1390, 1420, 1420]);
    }
}
