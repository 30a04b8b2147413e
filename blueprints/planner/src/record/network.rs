//! What the record says about the network: the addresses of hosts, access to the API, and WireGuard.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use castrum_config::blueprint::Blueprint;
use castrum_config::firewall::COMPONENT;
use castrum_config::stack::{KubernetesComponent, Stack};
use castrum_model::names::{ResourcePath, Role};

use super::{ClusterState, Pins};

/// Whether any address may reach the API. A cluster that ran without the firewall keeps that until its masters' site has `admin`.
pub fn is_api_open(blueprint: &Blueprint, stack: &Stack, state: &ClusterState) -> bool {
    let applied = state.applied_components();
    let gains_firewall = applied.contains_key(KubernetesComponent::KubeApiserver.as_str())
        && !applied.contains_key(COMPONENT)
        && stack.components.contains_key(COMPONENT);

    let mut masters = blueprint.groups.values().filter(|group| group.role == Role::Master);
    let has_admin = masters.any(|group| blueprint.sites[&group.site].settings.contains_key("admin"));
    (gains_firewall || state.is_api_open()) && !has_admin
}

/// The recorded node address of each SSH host.
pub(crate) fn host_addresses(pins: &Pins) -> BTreeMap<ResourcePath, IpAddr> {
    let mut addresses = BTreeMap::new();
    for (name, site) in &pins.sites {
        for (node, host) in &site.hosts {
            let declared = host.ssh().and_then(|host| host.private_address);
            let address = declared.or_else(|| site.node_addresses.get(node).copied());
            addresses.extend(address.map(|address| (ResourcePath::machine(name, node), address)));
        }
    }
    addresses
}

/// `None` for an IPv6 address, which neither the firewalls nor the tunnel handle.
pub(crate) fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address { Some(address) } else { None }
}

/// Whether the nodes send their traffic through the tunnel.
pub fn is_wireguard_active(state: &ClusterState) -> bool {
    state.wireguard().is_some_and(|list| list.is_active)
}

/// Whether nodes may exchange traffic outside the tunnel, because the cluster was installed without it.
pub fn has_clear_traffic(state: &ClusterState) -> bool {
    let mut applied = state.applied_components().get("pod-network").into_iter().flatten();
    let has_vxlan = applied.any(|config| config.settings.get("backend").is_some_and(|name| name == "vxlan"));
    state.wireguard().map_or(has_vxlan, |list| !list.is_active)
}
