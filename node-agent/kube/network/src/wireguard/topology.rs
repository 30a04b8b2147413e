//! Decides through which peer this node reaches each other node.
//!
//! The nodes of one site talk directly, and so does every node with each master. Agents of different sites talk through a master.
//! WireGuard accepts a source address from only one peer, so both agents must choose the same master. Each takes the first master
//! that answers it and that also hears the other agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use castrum_model::names::NodeName;
use castrum_model::wireguard::{ListedNode, MIN_MTU, PeerList, PublicKey};
use ipnet::Ipv4Net;

use super::probes::Path;
use crate::pod_network::pod_ranges::PodRanges;

#[derive(Debug, Default)]
pub struct Topology {
    pub peers: BTreeMap<PublicKey, DirectPeer>,
    pub routes: BTreeSet<Route>,
}

/// A node with which this one exchanges encrypted packets.
#[derive(Debug)]
pub struct DirectPeer {
    pub name: NodeName,
    /// `None` for an agent of another site, which must send first.
    pub endpoint: Option<Ipv4Addr>,
    pub is_remote: bool,
    /// `false` if probes show that the peer is silent.
    pub answers: bool,
    pub allowed: BTreeSet<Ipv4Net>,
}

/// A route into the device.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub destination: Ipv4Net,
    pub kind: RouteKind,
    /// In bytes.
    pub mtu: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RouteKind {
    LocalNode,
    RemoteNode,
    Pods,
}

impl Topology {
    /// `paths` has the peers that this node probes, or whose probes it answers.
    pub fn new(
        list: &PeerList,
        own_name: &NodeName,
        pod_ranges: &PodRanges,
        paths: &BTreeMap<NodeName, Path>,
    ) -> Self {
        let mut topology = Self::default();
        let Some(own) = list.nodes.get(own_name) else { return topology };
        let masters: Vec<_> =
            list.nodes.iter().filter(|(_, node)| node.is_master() && node.key.is_some()).collect();

        // The nodes of a site share a network, so the tested ones stand for the others.
        let local_paths =
            paths.iter().filter(|(name, _)| list.nodes.get(*name).is_some_and(|node| node.site == own.site));
        let local_mtu = local_paths.filter_map(|(_, path)| path.mtu).min();

        for (name, node) in list.nodes.iter().filter(|(_, node)| node.address != own.address) {
            let is_local = node.site == own.site;
            let is_direct = is_local || node.is_master() || own.is_master();
            let next_hop = if is_direct { Some((name, node)) } else { relay(&masters, name, paths) };
            let Some((hop_name, hop)) = next_hop else { continue };

            let path = paths.get(hop_name);
            let mtu = path.and_then(|path| path.mtu).or(local_mtu.filter(|_| is_local)).unwrap_or(MIN_MTU);
            let kind = if is_local { RouteKind::LocalNode } else { RouteKind::RemoteNode };
            let pods = pod_ranges.get(&node.address).map(|range| (*range, RouteKind::Pods));
            let destinations: Vec<_> = pods.into_iter().chain([(node.address.into(), kind)]).collect();

            // A node without a key also gets routes, so that its packets are dropped instead of sent in clear text.
            let routes = destinations.iter().map(|&(destination, kind)| Route { destination, kind, mtu });
            topology.routes.extend(routes);
            let Some(key) = node.key.as_ref().and(hop.key.clone()) else { continue };
            let peer = topology.peers.entry(key).or_insert_with(|| DirectPeer {
                name: hop_name.clone(),
                endpoint: hop.endpoint_from(own.site.as_str()),
                is_remote: hop.site != own.site,
                answers: path.is_none_or(|path| path.answers),
                allowed: BTreeSet::new(),
            });
            peer.allowed.extend(destinations.iter().map(|(destination, _)| destination));
        }
        topology
    }
}

/// The master that forwards between this agent and `agent`.
fn relay<'a>(
    masters: &[(&'a NodeName, &'a ListedNode)],
    agent: &NodeName,
    paths: &BTreeMap<NodeName, Path>,
) -> Option<(&'a NodeName, &'a ListedNode)> {
    let preference = |(master, _): &(&NodeName, _)| {
        let path = paths.get(*master).filter(|path| path.answers);
        (path.is_none(), !path.is_some_and(|path| path.reachable.contains(agent)))
    };
    masters.iter().copied().min_by_key(preference)
}

#[cfg(test)]
mod tests {
    use castrum_model::wireguard::Report;
    use itertools::Itertools;

    use super::*;

    /// Two masters in the cloud, two agents at home, and one in an office. `home-2` has no key yet.
    fn list() -> PeerList {
        let nodes = [
            ("masters-1", "cloud", [10, 0, 0, 1], Some([203, 0, 113, 1])),
            ("masters-2", "cloud", [10, 0, 0, 2], Some([203, 0, 113, 2])),
            ("home-1", "home", [192, 168, 1, 1], None),
            ("home-2", "home", [192, 168, 1, 2], None),
            ("office-1", "office", [192, 168, 2, 1], None),
        ];
        let nodes = nodes.map(|(name, site, address, endpoint)| {
            let name: NodeName = name.parse().unwrap();
            let key = (name.as_str() != "home-2").then(|| Report::assumed(&name, 0).public_key);
            let site = site.parse().unwrap();
            (name, ListedNode { site, address: address.into(), endpoint: endpoint.map(Into::into), key })
        });
        PeerList { serial: 1, is_active: true, nodes: nodes.into() }
    }

    /// The peers of `own`, if each of `masters` answers and hears the listed agent.
    fn peers(own: &str, masters: &[(&str, &str)]) -> Vec<String> {
        let paths = masters.iter().map(|(master, agent)| {
            let reachable = [agent.parse().unwrap()].into();
            (master.parse().unwrap(), Path { answers: true, fault: None, mtu: Some(1340), reachable })
        });
        let pod_ranges = [([192, 168, 2, 1].into(), "172.24.4.0/24".parse().unwrap())].into();
        let topology = Topology::new(&list(), &own.parse().unwrap(), &pod_ranges, &paths.collect());

        let describe = |peer: &DirectPeer| {
            let endpoint = peer.endpoint.map_or("any".to_owned(), |address| address.to_string());
            format!("{} at {endpoint}: {}", peer.name, peer.allowed.iter().join(" "))
        };
        topology.peers.values().map(describe).sorted().collect()
    }

    #[test]
    fn agents_of_different_sites_use_the_first_master_that_reaches_both() {
        let through_first = [
            "masters-1 at 203.0.113.1: 10.0.0.1/32 172.24.4.0/24 192.168.2.1/32",
            "masters-2 at 203.0.113.2: 10.0.0.2/32",
        ];
        let through_second = [
            "masters-1 at 203.0.113.1: 10.0.0.1/32",
            "masters-2 at 203.0.113.2: 10.0.0.2/32 172.24.4.0/24 192.168.2.1/32",
        ];

        assert_eq!(peers("home-1", &[("masters-1", "office-1"), ("masters-2", "office-1")]), through_first);
        assert_eq!(peers("home-1", &[("masters-2", "office-1")]), through_second);
        assert_eq!(peers("home-1", &[("masters-1", "home-1"), ("masters-2", "office-1")]), through_second);
        assert_eq!(peers("home-1", &[]), through_first);
    }

    #[test]
    fn master_waits_for_remote_agents_and_has_no_peer_without_a_key() {
        assert_eq!(
            peers("masters-1", &[]),
            [
                "home-1 at any: 192.168.1.1/32",
                "masters-2 at 10.0.0.2: 10.0.0.2/32",
                "office-1 at any: 172.24.4.0/24 192.168.2.1/32"
            ]
        );

        let topology =
            Topology::new(&list(), &"home-1".parse().unwrap(), &PodRanges::new(), &BTreeMap::new());
        let keyless = Route {
            destination: "192.168.1.2/32".parse().unwrap(),
            kind: RouteKind::LocalNode,
            mtu: MIN_MTU,
        };
        assert!(topology.routes.contains(&keyless));
    }
}
