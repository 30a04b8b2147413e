//! Chooses the address ranges of networks and subnets.

use castrum_model::names::ClusterId;
use castrum_model::network::{Ipv4Net, overlap};
use castrum_provider::NetworkSpec;

/// The prefix length of a subnet in a /16 network. A smaller network is divided into sixteen subnets.
const SUBNET_PREFIX: u8 = 20;
/// The longest prefix that every cloud allows for a subnet.
const MAX_PREFIX: u8 = 28;

/// The range of a network: the one in its spec, or else `10.N.0.0/16`, where N derives from the cluster id.
pub fn of_network(cluster: &ClusterId, spec: &NetworkSpec) -> String {
    let number = u8::from_str_radix(&cluster.as_str()[..2], 16).unwrap_or_default();
    spec.cidr.clone().unwrap_or_else(|| format!("10.{number}.0.0/16"))
}

/// The number of machines that fit into a subnet with this prefix length. A cloud reserves up to five addresses.
pub fn capacity(prefix: u8) -> usize {
    (1_usize << (32 - prefix.min(32))).saturating_sub(5)
}

/// The prefix length of the zonal subnets of `network`.
pub fn subnet_prefix(network: Ipv4Net) -> u8 {
    (network.prefix_len() + 4).clamp(SUBNET_PREFIX, MAX_PREFIX)
}

/// The first subnet-sized range in `network` that overlaps none of `taken`.
pub fn first_free(network: Ipv4Net, taken: &[Ipv4Net]) -> Option<Ipv4Net> {
    network
        .subnets(subnet_prefix(network))
        .ok()?
        .find(|range| !taken.iter().any(|other| overlap(*range, *other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn free(network: &str, taken: &[&str]) -> Option<String> {
        let taken: Vec<Ipv4Net> = taken.iter().map(|text| text.parse().expect("a range")).collect();
        first_free(network.parse().expect("a range"), &taken).map(|range| range.to_string())
    }

    #[test]
    fn first_free_range_is_chosen() {
        assert_eq!(free("10.7.0.0/16", &[]).as_deref(), Some("10.7.0.0/20"));
        assert_eq!(free("10.7.0.0/16", &["10.7.0.0/20", "10.7.32.0/20"]).as_deref(), Some("10.7.16.0/20"));
        assert_eq!(
            free("10.7.0.0/16", &["10.7.0.5/32", "10.7.16.0/20", "10.7.32.0/19"]).as_deref(),
            Some("10.7.64.0/20")
        );
        assert_eq!(free("10.7.0.0/16", &["10.7.0.0/16"]), None, "the network is full");
    }

    #[test]
    fn small_networks_have_small_subnets() {
        assert_eq!(free("10.7.0.0/24", &["10.7.0.0/28"]).as_deref(), Some("10.7.0.16/28"));
        assert_eq!(free("10.7.0.0/28", &[]).as_deref(), Some("10.7.0.0/28"));
        assert_eq!(free("10.7.0.0/18", &[]).as_deref(), Some("10.7.0.0/22"));
        assert_eq!(free("255.255.0.0/16", &["255.255.0.0/17"]).as_deref(), Some("255.255.128.0/20"));
    }
}
