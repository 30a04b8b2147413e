//! IPv4 ranges in a blueprint: parsing them, and finding overlaps between container ranges and node addresses.
//!
//! A node routes each container range to a local bridge, so it cannot reach another node whose address is in one.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

pub use ipnet::Ipv4Net;

use crate::blueprint::Blueprint;
use crate::document::{Code, Problem};
use crate::names::SiteName;
use crate::stack::Stack;

/// Special-purpose ranges (RFC 6890) that no node or container network may use. Forecasts take their placeholder
/// addresses from the benchmarking range.
const RESERVED: [(Ipv4Net, &str); 5] = [
    (Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8), "unspecified"),
    (Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8), "loopback"),
    (Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16), "link-local"),
    (Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15), "benchmarking"),
    (Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3), "multicast"),
];

/// Parses `ADDRESS/PREFIX`. The address may have host bits set.
pub fn parse_cidr(text: &str) -> Option<Ipv4Net> {
    // `ipnet` accepts leading zeros, which other programs reject or read as octal.
    text.parse().ok().filter(|range: &Ipv4Net| range.to_string() == text)
}

/// The error message for a range that overlaps a reserved one.
pub(crate) fn reserved(range: Ipv4Net) -> Option<String> {
    let (other, purpose) = RESERVED.into_iter().find(|(other, _)| overlap(range, *other))?;
    Some(format!("{range} overlaps the reserved {purpose} range {other}"))
}

fn overlap(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// The value of a stack setting that is declared with `containerRange: true`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerRange {
    component: String,
    setting: String,
    range: Ipv4Net,
    is_default: bool,
}

impl ContainerRange {
    /// The container ranges of `stack` with the blueprint's settings applied. Malformed values are skipped.
    pub fn all(blueprint: &Blueprint, stack: &Stack) -> Vec<Self> {
        let mut ranges = Vec::new();
        for (component, declared) in &stack.components {
            let values = blueprint.stack.settings.get(component.as_str());
            for (name, setting) in declared.settings.iter().filter(|(_, setting)| setting.container_range) {
                let value = values.and_then(|values| values.get(name));
                let range = value.unwrap_or(&setting.default).as_str().and_then(parse_cidr);
                ranges.extend(range.map(|range| Self {
                    component: component.to_string(),
                    setting: name.clone(),
                    range,
                    is_default: value.is_none(),
                }));
            }
        }
        ranges
    }

    /// Whether `address` is in the range.
    pub fn contains(&self, address: IpAddr) -> bool {
        matches!(address.to_canonical(), IpAddr::V4(address) if self.range.contains(&address))
    }

    /// The fix for an overlap with a node address.
    pub fn hint(&self) -> String {
        format!("set `{}` to a range that your networks do not use", self.keys().join("."))
    }

    /// An error at this setting: the address of `node` is in the range.
    pub fn conflict(&self, node: &str, address: IpAddr) -> Problem {
        conflict(self.keys(), format!("the address {address} of {node} is in {self}"), self.hint())
    }

    fn keys(&self) -> Vec<String> {
        ["stack", "settings", &self.component, &self.setting].map(str::to_owned).into()
    }
}

impl fmt::Display for ContainerRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = if self.is_default { "the default of " } else { "" };
        write!(f, "the container range {} ({origin}`{}`)", self.range.trunc(), self.keys().join("."))
    }
}

fn conflict(keys: Vec<String>, message: String, hint: String) -> Problem {
    Problem { keys, code: Code::Conflict, message, hint: Some(hint) }
}

/// Every overlap that the blueprint alone reveals. `default_pools` holds, by site, the range from which the provider
/// picks a network when the site has no `cidr`.
pub fn overlaps(
    blueprint: &Blueprint,
    stack: &Stack,
    default_pools: &BTreeMap<SiteName, Ipv4Net>,
) -> Vec<Problem> {
    let ranges = ContainerRange::all(blueprint, stack);
    let mut problems = Vec::new();
    for (index, one) in ranges.iter().enumerate() {
        for other in ranges[..index].iter().filter(|other| overlap(one.range, other.range)) {
            // Point at the value that is in the file.
            let (one, other) = if one.is_default { (other, one) } else { (one, other) };
            let hint = "change one of the two settings; container ranges must not overlap".to_owned();
            problems.push(conflict(one.keys(), format!("{one} overlaps {other}"), hint));
        }
        for (name, site) in &blueprint.sites {
            let keys = ["sites", name.as_str(), "settings", "cidr"].map(str::to_owned);
            let path = keys.join(".");
            if let Some(value) = site.settings.get("cidr") {
                let cidr = value.as_str().and_then(parse_cidr).filter(|cidr| overlap(*cidr, one.range));
                problems.extend(cidr.map(|cidr| {
                    let message = format!("the range {cidr} of site `{name}` overlaps {one}");
                    conflict(keys.into(), message, format!("change `{path}`, or {}", one.hint()))
                }));
            } else if let Some(pool) = default_pools.get(name).filter(|pool| overlap(**pool, one.range)) {
                let message = format!("site `{name}` takes its range from {pool}, which overlaps {one}");
                let hint =
                    format!("set `{path}` to a range outside {}, or {}", one.range.trunc(), one.hint());
                problems.push(conflict(one.keys(), message, hint));
            }
        }
    }
    problems.extend(listed_machines(blueprint, &ranges));
    problems
}

fn listed_machines(blueprint: &Blueprint, ranges: &[ContainerRange]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, group) in &blueprint.groups {
        for (index, machine) in group.machines.iter().enumerate() {
            let fields =
                [("address", machine.address.parse().ok()), ("privateAddress", machine.private_address)];
            for (field, address) in fields {
                let Some(address) = address else { continue };
                let Some(range) = ranges.iter().find(|range| range.contains(address)) else { continue };
                let keys =
                    ["groups", name.as_str(), "machines", &index.to_string(), field].map(str::to_owned);
                let message = format!("the address {address} is in {range}");
                problems.push(conflict(keys.into(), message, range.hint()));
            }
        }
    }
    problems
}
