//! The pod network: routed veth pairs on each node, and VXLAN or WireGuard between the nodes.
//!
//! The controller manager gives each Node a pod range. On the VXLAN device, a node has the first address of its range, and
//! a MAC address that is derived from its node address. Nodes therefore need to read only the Nodes, and write nothing.
//! The kernel state stays in place when the controller stops.
//!
//! With WireGuard, that address is on the tunnel's device, and the tunnel's controller adds the routes to other nodes.

pub mod attachments;
pub mod cni;
mod device;
pub mod external;
mod kube_proxy;
pub mod metadata;
pub mod pod_ranges;
mod routes;
mod rules;
mod silent_nodes;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, ResourceExt as _};

use crate::api::{self, NODE_LABEL};
use crate::controller::Controller;
use crate::nft::Table;
use crate::wireguard;
pub use device::{find as find_link, uplink};

pub const VXLAN_PORT: u16 = 8472;
/// The address of the DNS server on every node.
pub const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 20, 10);
/// Bytes that VXLAN over IPv4 adds to a packet (RFC 7348, section 5).
const VXLAN_OVERHEAD: u32 = 50;

#[derive(clap::Args)]
pub struct Args {
    /// Castrum's name for this node
    #[arg(long)]
    node: String,
    /// The address at which other nodes reach this one
    #[arg(long)]
    address: Ipv4Addr,
    /// The range that contains the pod ranges of all nodes
    #[arg(long)]
    pod_cidr: Ipv4Net,
    /// The range of Service addresses
    #[arg(long)]
    service_cidr: Ipv4Net,
    /// The address of the Service `kube-dns`
    #[arg(long)]
    dns_service: Ipv4Addr,
    /// The MTU of pods in bytes, unless this node's interface allows only a lower one
    #[arg(long)]
    max_mtu: u32,
    /// The directory from which deleted CNI plugins are restored
    #[arg(long)]
    plugins: PathBuf,
    /// This node runs the ingress
    #[arg(long)]
    ingress: bool,
}

/// A Node that has a pod range and an address.
#[derive(Debug, Clone, PartialEq)]
struct NetworkNode {
    /// Castrum's name for the node.
    name: String,
    range: Ipv4Net,
    address: Ipv4Addr,
}

impl NetworkNode {
    fn from_node(node: &Node) -> Option<Self> {
        Some(Self {
            name: node.labels().get(NODE_LABEL)?.clone(),
            range: node.spec.as_ref()?.pod_cidr.as_ref()?.parse::<Ipv4Net>().ok()?.trunc(),
            address: api::address(node, "InternalIP")?,
        })
    }
}

/// The desired pod network of one node.
#[derive(Debug, PartialEq)]
struct Network {
    own_range: Ipv4Net,
    peers: Vec<NetworkNode>,
    mtu: u32,
    backend: Backend,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Backend {
    Vxlan,
    WireGuard,
}

impl Backend {
    /// The largest packet that passes over an uplink with `interface_mtu`, in bytes.
    fn mtu(self, interface_mtu: u32) -> u32 {
        match self {
            Self::Vxlan => interface_mtu.saturating_sub(VXLAN_OVERHEAD),
            Self::WireGuard => wireguard::device_mtu(interface_mtu),
        }
    }
}

impl Network {
    fn desired(args: &Args, nodes: &[NetworkNode], interface_mtu: u32, backend: Backend) -> Result<Self> {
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
fn mac_address(node: Ipv4Addr) -> Vec<u8> {
    [0x02, 0xca].into_iter().chain(node.octets()).collect()
}

/// The address from which the ingress on the node with the pod `range` connects to other nodes' pods. No pod gets it.
pub fn ingress_address(range: Ipv4Net) -> Ipv4Addr {
    range.broadcast()
}

pub async fn run(args: Args) -> Result<()> {
    let controller = Controller::default();
    let nodes = controller.watch(Api::all(api::client().await?), NODE_LABEL, NetworkNode::from_node);
    let (connection, netlink, _) = rtnetlink::new_connection().context("failed to open a netlink socket")?;
    tokio::spawn(connection);
    let mut table = Table::new(controller.trigger());
    let mut jumps = kube_proxy::Jumps::watch(controller.trigger());
    let mut host_ports_are_intact = false;

    let (send_peers, peers) = tokio::sync::watch::channel(Vec::new());

    let reconcile = async || {
        let uplink = device::uplink(&netlink, args.address).await?;
        let backend = if wireguard::is_active()? { Backend::WireGuard } else { Backend::Vxlan };
        let network = Network::desired(&args, &nodes.list()?, uplink.mtu, backend)?;
        pod_ranges::write(args.address, &network)?;
        send_peers.send_replace(network.peers.iter().map(|peer| peer.range).collect());

        // The rules come first, so that the device never receives unfiltered packets. Pods start once CNI is configured.
        host_ports_are_intact &= table.ensure(rules::desired(&args, &network)).await?;
        let index = device::ensure(&netlink, &args, &network).await?;
        routes::ensure(&netlink, index, &routes::desired(&args, &network)).await?;
        device::ensure_forwarding(&uplink)?;
        cni::restore_plugins(&args.plugins).context("failed to restore the CNI plugins")?;
        cni::ensure(&network)?;
        host_ports_are_intact &= jumps.resync_if_flushed().await?;

        let attachments = attachments::running();
        routes::restore_pod_routes(&netlink, &attachments).await?;
        host_ports_are_intact &= attachments::reach_host_ports(&attachments).await?;
        if !host_ports_are_intact {
            attachments::restore_host_ports(&attachments).await?;
            host_ports_are_intact = true;
        }
        attachments::check_range(&attachments, network.own_range)
    };
    tokio::select! {
        result = controller.run(reconcile) => result,
        never = silent_nodes::watch(peers), if args.ingress => match never {},
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::from_yaml;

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
