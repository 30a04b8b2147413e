//! The rules that control the access of pods to a cloud's metadata service.

use std::net::Ipv4Addr;

use nftables::stmt::Statement;

use crate::nft::{any_of, assign, destination, field, is, is_not, number, source, text};

/// The instance metadata service of all supported clouds, and Azure's `WireServer`, which serves the machine's
/// certificates and extension settings. On GCP and Azure, these addresses are also the DNS resolver.
const SERVICES: [Ipv4Addr; 2] = [Ipv4Addr::new(169, 254, 169, 254), Ipv4Addr::new(168, 63, 129, 16)];
const DNS_PORT: u16 = 53;

/// Cloud SDKs look for credentials there, and would wait for a dropped packet.
pub fn reject_requests() -> [Statement<'static>; 3] {
    let is_not_dns = is_not(field("tcp", "dport"), number(DNS_PORT));
    [is(destination(), any_of(SERVICES.map(text))), is_not_dns, Statement::Reject(None)]
}

/// A rule for the hook `prerouting`. AWS sends its tokens with a hop limit of 1.
pub fn forward_replies(pod: Ipv4Addr) -> [Statement<'static>; 3] {
    let one_more_hop = assign(field("ip", "ttl"), number(2));
    [is(source(), any_of(SERVICES.map(text))), is(destination(), text(pod)), one_more_hop]
}
