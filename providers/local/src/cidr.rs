//! Chooses the address range of a cluster and the addresses in it.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use sha2::{Digest as _, Sha256};

/// The offset of the first node address in a range. Lower addresses are for the bridge, or reserved.
const FIRST_NODE: u32 = 10;

/// A pseudo-random range in 10.0.0.0/8 that is large enough for `nodes`, derived from `seed` and `attempt`.
pub(crate) fn candidate(seed: &str, nodes: u32, attempt: u32) -> Ipv4Net {
    let prefix = (9..=24).rev().find(|prefix| capacity(*prefix) >= nodes).unwrap_or(9);
    let digest = Sha256::digest(format!("{seed}\0{attempt}"));
    let number = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    let slot = number % (1 << (prefix - 8));
    Ipv4Net::new_assert(Ipv4Addr::from((10 << 24) | (slot << (32 - prefix))), prefix)
}

/// The number of node addresses in a range with this prefix length (at most 24).
fn capacity(prefix: u8) -> u32 {
    (u32::MAX >> prefix) - FIRST_NODE
}

pub(crate) fn has_capacity(range: Ipv4Net, nodes: u32) -> bool {
    range.prefix_len() <= 24 && capacity(range.prefix_len()) >= nodes
}

/// The host's address on the bridge: the first usable address of `range`, such as 10.1.2.1.
pub(crate) fn bridge_address(range: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from(range.network().to_bits() + 1)
}

/// All addresses for nodes, in ascending order.
pub(crate) fn node_addresses(range: Ipv4Net) -> impl Iterator<Item = Ipv4Addr> {
    range.hosts().skip(FIRST_NODE as usize - 1)
}

/// Parses a range, or a bare address as a /32, which is how `ip route` prints host routes. Clears the host bits.
pub(crate) fn parse(text: &str) -> Option<Ipv4Net> {
    let range = text.parse::<Ipv4Net>().ok().or_else(|| Some(text.parse::<Ipv4Addr>().ok()?.into()))?;
    Some(range.trunc())
}

#[cfg(test)]
mod tests {
    use castrum_model::network::overlap;

    use super::*;

    fn range(text: &str) -> Ipv4Net {
        parse(text).unwrap()
    }

    #[test]
    fn more_nodes_get_a_larger_address_range() {
        for (nodes, prefix) in [(1, 24), (245, 24), (246, 23), (250, 23), (500, 23), (1000, 22), (10_000, 18)]
        {
            let derived = candidate("seed", nodes, 0);
            assert_eq!(derived.prefix_len(), prefix, "{nodes} nodes");
            assert!(has_capacity(derived, nodes), "{nodes} nodes in {derived}");
            assert!(node_addresses(derived).count() >= nodes as usize, "{nodes} nodes in {derived}");
            assert!(overlap(derived, range("10.0.0.0/8")), "{derived}");
        }
    }

    #[test]
    fn candidate_address_range_depends_only_on_its_inputs() {
        assert_eq!(candidate("a", 5, 0), candidate("a", 5, 0));
        assert_ne!(candidate("a", 5, 0), candidate("a", 5, 1));
        assert_ne!(candidate("a", 5, 0), candidate("b", 5, 0));
    }

    #[test]
    fn range_overlap_is_symmetric() {
        assert!(overlap(range("10.1.2.0/24"), range("10.1.0.0/16")));
        assert!(overlap(range("10.1.0.0/16"), range("10.1.2.7")));
        assert!(!overlap(range("10.1.2.0/24"), range("10.1.3.0/24")));
        assert!(overlap(range("0.0.0.0/0"), range("10.1.3.0/24")));
    }

    #[test]
    fn node_addresses_exclude_the_bridge_and_broadcast_addresses() {
        let addresses: Vec<_> = node_addresses(range("10.1.2.0/24")).collect();
        assert_eq!(addresses[0], Ipv4Addr::new(10, 1, 2, 10));
        assert_eq!(addresses.last(), Some(&Ipv4Addr::new(10, 1, 2, 254)));
    }
}
