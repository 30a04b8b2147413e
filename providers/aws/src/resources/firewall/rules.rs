//! Security group rules as comparable sets.

use std::collections::BTreeSet;

use aws_sdk_ec2::types::{IpPermission, IpRange, Ipv6Range, PrefixListId, UserIdGroupPair};
use castrum_model::names::Digest;
use castrum_model::network::{PortRange, overlap, parse_cidr};

/// The description that Castrum gives its rules, to tell them from manually added ones.
const RULE_DESCRIPTION: &str = "castrum";

/// Allows a port range from one source.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rule {
    protocol: String,
    from: i32,
    to: i32,
    source: Source,
}

/// The source of the traffic that a rule allows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    V4(String),
    V6(String),
    /// The instances in a security group.
    Group(String),
    /// A managed prefix list.
    List(String),
}

impl Rule {
    pub(crate) fn new(PortRange { protocol, first, last }: PortRange, source: Source) -> Self {
        Self { protocol: protocol.as_str().to_owned(), from: first.into(), to: last.into(), source }
    }

    pub(crate) fn everything(source: Source) -> Self {
        Self { protocol: "-1".to_owned(), from: -1, to: -1, source }
    }

    pub(crate) fn is_ipv6(&self) -> bool {
        matches!(self.source, Source::V6(_))
    }

    /// The ID of the security group that is the source, if any.
    pub(crate) fn source_group(&self) -> Option<&str> {
        if let Source::Group(id) = &self.source { Some(id) } else { None }
    }

    pub(crate) fn with_source(&self, source: Source) -> Self {
        Self { source, ..self.clone() }
    }

    /// Whether both rules may allow the same packet. The members of a group may have any address.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let shares_ports = self.protocol == other.protocol && self.from <= other.to && other.from <= self.to;
        let shares_sources = match (&self.source, &other.source) {
            (Source::V4(one), Source::V4(other)) => {
                parse_cidr(one).zip(parse_cidr(other)).is_none_or(|(one, other)| overlap(one, other))
            }
            _ => true,
        };
        shares_ports && shares_sources
    }
}

pub(crate) type Rules = BTreeSet<Rule>;

impl std::fmt::Display for Rule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Source::V4(from) | Source::V6(from) | Source::Group(from) | Source::List(from)) = &self.source;
        match (self.protocol.as_str(), self.from == self.to) {
            ("-1", _) => write!(f, "all traffic from {from}"),
            (protocol, true) => write!(f, "{protocol} {} from {from}", self.from),
            (protocol, false) => write!(f, "{protocol} {} to {} from {from}", self.from, self.to),
        }
    }
}

/// Flattens `permissions` to one rule per source, each with whether its description marks it as Castrum's.
pub(crate) fn present(permissions: &[IpPermission]) -> Vec<(Rule, bool)> {
    let mut rules = Vec::new();
    for permission in permissions {
        let mut add = |source: Option<Source>, description: Option<&str>| {
            let protocol = permission.ip_protocol().unwrap_or("-1").to_owned();
            let from = permission.from_port().unwrap_or(-1);
            let to = permission.to_port().unwrap_or(-1);
            let ours = description.is_some_and(|text| text.starts_with(RULE_DESCRIPTION));
            rules.extend(source.map(|source| (Rule { protocol, from, to, source }, ours)));
        };

        for range in permission.ip_ranges() {
            add(range.cidr_ip.clone().map(Source::V4), range.description());
        }
        for range in permission.ipv6_ranges() {
            add(range.cidr_ipv6.clone().map(Source::V6), range.description());
        }
        for pair in permission.user_id_group_pairs() {
            add(pair.group_id.clone().map(Source::Group), pair.description());
        }
        for list in permission.prefix_list_ids() {
            add(list.prefix_list_id.clone().map(Source::List), list.description());
        }
    }
    rules
}

/// A short digest of a set of rules.
pub(crate) fn digest(rules: &Rules) -> String {
    let lines: Vec<String> = rules.iter().map(|rule| format!("{rule}\n")).collect();
    Digest::of(lines.concat().as_bytes()).short().to_owned()
}

pub(crate) fn to_authorize(rules: &Rules) -> Vec<IpPermission> {
    rules.iter().map(|rule| permission(rule.clone(), Some(RULE_DESCRIPTION.to_owned()))).collect()
}

/// Omits the descriptions, because a description must match that of the existing rule.
pub(crate) fn to_revoke(rules: &Rules) -> Vec<IpPermission> {
    rules.iter().map(|rule| permission(rule.clone(), None)).collect()
}

fn permission(Rule { protocol, from, to, source }: Rule, text: Option<String>) -> IpPermission {
    let has_ports = protocol != "-1";
    let permission = IpPermission::builder().ip_protocol(protocol);
    let permission = permission.set_from_port(has_ports.then_some(from)).set_to_port(has_ports.then_some(to));
    let permission = match source {
        Source::V4(id) => permission.ip_ranges(IpRange::builder().cidr_ip(id).set_description(text).build()),
        Source::V6(id) => {
            permission.ipv6_ranges(Ipv6Range::builder().cidr_ipv6(id).set_description(text).build())
        }
        Source::Group(id) => permission
            .user_id_group_pairs(UserIdGroupPair::builder().group_id(id).set_description(text).build()),
        Source::List(id) => permission
            .prefix_list_ids(PrefixListId::builder().prefix_list_id(id).set_description(text).build()),
    };
    permission.build()
}

#[cfg(test)]
mod tests {
    use castrum_model::network::{Port, Protocol};

    use super::*;

    fn open_to_all(ports: &[u16]) -> Rules {
        let sources = [Source::V4("0.0.0.0/0".to_owned()), Source::V6("::/0".to_owned())];
        let ports = ports.iter().map(|number| Port { number: *number, protocol: Protocol::Tcp });
        ports.flat_map(|port| sources.clone().map(|source| Rule::new(port.into(), source))).collect()
    }

    #[test]
    fn rules_round_trip_through_the_ec2_types() {
        let rules = open_to_all(&[80, 443]);
        assert_eq!(rules.len(), 4);
        let existing = present(&to_authorize(&rules));
        assert!(existing.iter().all(|(_, ours)| *ours));
        let existing: Rules = existing.into_iter().map(|(rule, _)| rule).collect();
        assert_eq!((digest(&existing), &existing), (digest(&rules), &rules));
    }

    #[test]
    fn rule_digest_ignores_order_and_grouping() {
        let merged = IpPermission::builder().ip_protocol("tcp").from_port(80).to_port(80);
        let merged = merged.ipv6_ranges(Ipv6Range::builder().cidr_ipv6("::/0").build());
        let merged = merged.ip_ranges(IpRange::builder().cidr_ip("0.0.0.0/0").build()).build();
        let existing = present(&[merged]);
        assert!(existing.iter().all(|(_, ours)| !ours), "a rule without Castrum's description is foreign");
        let existing: Rules = existing.into_iter().map(|(rule, _)| rule).collect();
        assert_eq!(digest(&existing), digest(&open_to_all(&[80])));
        assert_ne!(digest(&existing), digest(&open_to_all(&[81])));
    }

    #[test]
    fn rule_display_shows_protocol_port_and_source() {
        let foreign = IpPermission::builder().ip_protocol("tcp").from_port(9999).to_port(9999);
        let foreign = foreign.ip_ranges(IpRange::builder().cidr_ip("0.0.0.0/0").build()).build();
        assert_eq!(present(&[foreign])[0].0.to_string(), "tcp 9999 from 0.0.0.0/0");
        let all = IpPermission::builder().ip_protocol("-1");
        let all = all.user_id_group_pairs(UserIdGroupPair::builder().group_id("sg-1").build()).build();
        let rule = present(&[all])[0].0.clone();
        assert_eq!(rule.to_string(), "all traffic from sg-1");
        let again = to_revoke(&[rule].into());
        assert_eq!((again[0].from_port(), again[0].to_port()), (None, None));
    }
}
