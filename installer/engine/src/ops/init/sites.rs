//! Divides hosts into sites, because the nodes of one site must reach each other at their own addresses.

use std::net::{IpAddr, Ipv4Addr};

use castrum_provider_ssh::SurveyedHost;
use itertools::Itertools;

/// The site of the hosts that are not behind NAT, and the only site of a cluster that needs no other.
pub(super) const RENTED: &str = "rented";

/// The public address of a host behind a one-to-one NAT. A host with an SSH port of its own probably shares its address.
pub(super) async fn public_address(host: &SurveyedHost) -> Option<IpAddr> {
    if !is_behind_nat(host) || host.machine.port.is_some() {
        return None;
    }

    let resolved = tokio::net::lookup_host((host.machine.address.as_str(), 0)).await.ok()?;
    resolved.map(|socket| socket.ip()).find(|ip| matches!(ip, IpAddr::V4(ip) if is_public(*ip)))
}

/// Whether hosts that share no private network need several sites. Without a host on the internet, their networks are
/// presumably routed.
pub(super) fn are_needed(hosts: &[SurveyedHost]) -> bool {
    hosts.iter().any(is_behind_nat) && hosts.iter().any(is_on_internet)
}

/// Whether hosts of other sites can connect to this one.
pub(super) fn is_on_internet(host: &SurveyedHost) -> bool {
    !is_behind_nat(host) || host.machine.public_address.is_some()
}

/// The name of each host's site.
pub(super) fn names(hosts: &[SurveyedHost]) -> Vec<String> {
    let network = |host: &SurveyedHost| {
        let own = private_address(host)?;
        let on_link = host.routes.iter().filter(|route| route.contains(&own));
        Some(on_link.max_by_key(|route| route.prefix_len()).copied().unwrap_or_else(|| own.into()))
    };

    let networks: Vec<_> = hosts.iter().filter_map(network).unique().collect();
    let name = |host| match networks.iter().position(|listed| Some(*listed) == network(host)) {
        Some(index) => format!("nat-{}", index + 1),
        None => RENTED.to_owned(),
    };
    hosts.iter().map(name).collect()
}

fn is_behind_nat(host: &SurveyedHost) -> bool {
    private_address(host).is_some()
}

fn private_address(host: &SurveyedHost) -> Option<Ipv4Addr> {
    match host.own_address? {
        IpAddr::V4(address) => Some(address).filter(Ipv4Addr::is_private),
        IpAddr::V6(_) => None,
    }
}

fn is_public(address: Ipv4Addr) -> bool {
    !address.is_private() && !address.is_loopback() && !address.is_link_local()
}
