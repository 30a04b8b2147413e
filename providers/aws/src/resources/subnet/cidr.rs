//! Chooses the address range of a new subnet.

use castrum_model::network::overlap;
use ipnet::Ipv4Net;

/// The prefix length of a subnet in a /16 network. A smaller network is divided into sixteen subnets.
const SUBNET_PREFIX: u8 = 20;
/// The longest prefix that EC2 allows for a subnet.
const MAX_PREFIX: u8 = 28;

/// The first subnet-sized range in `network` that overlaps none of `taken`.
pub(crate) fn first_free(network: Ipv4Net, taken: &[Ipv4Net]) -> Option<Ipv4Net> {
    let prefix = (network.prefix_len() + 4).clamp(SUBNET_PREFIX, MAX_PREFIX);
    network.subnets(prefix).ok()?.find(|range| !taken.iter().any(|other| overlap(*range, *other)))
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
