//! Finds overlaps between container ranges, virtual addresses and node addresses.
//!
//! A node routes each container range to a local bridge, so it cannot reach another node whose address is in one.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use castrum_model::names::{ComponentName, SiteName};
use castrum_model::network::{ContainerRange, Ipv4Net, overlap};
use castrum_model::resource::ListedHost;

use crate::blueprint::Blueprint;
use crate::document::{Code, Problem};
use crate::stack::{Component, SettingType, Stack, container_ranges};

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
    let ranges = container_ranges(blueprint, stack);
    let mut problems = Vec::new();
    for (index, one) in ranges.iter().enumerate() {
        for other in ranges[..index].iter().filter(|other| overlap(one.range, other.range)) {
            // Report the error at a setting that the blueprint sets, because a default has no position in the file.
            let (one, other) = if one.is_default { (other, one) } else { (one, other) };
            let hint = "change one of the two settings; container ranges must not overlap".to_owned();
            problems.push(conflict(one.keys(), format!("{one} overlaps {other}"), hint));
        }

        for (name, site) in &blueprint.sites {
            let keys = ["sites", name.as_str(), "settings", "cidr"];
            let path = keys.join(".");
            if let Some(cidr) = site.common_settings().cidr {
                if overlap(cidr, one.range) {
                    let message = format!("the range {cidr} of site `{name}` overlaps {one}");
                    let hint = format!("change `{path}`, or {}", one.hint());
                    problems.push(Problem::new(&keys, Code::Conflict, message, &hint));
                }
            } else if let Some(pool) = default_pools.get(name).filter(|pool| overlap(**pool, one.range)) {
                let message = format!("site `{name}` takes its range from {pool}, which overlaps {one}");
                let hint =
                    format!("set `{path}` to a range outside {}, or {}", one.range.trunc(), one.hint());
                problems.push(conflict(one.keys(), message, hint));
            }
        }
    }

    problems.extend(listed_machines(blueprint, &ranges));
    for shared in virtual_addresses(blueprint, stack) {
        let cause = why_unusable(shared.address, &stack.components[shared.component], blueprint, &ranges);
        problems.extend(cause.map(|cause| shared.conflict(&cause)));
    }
    problems
}

/// The value of a setting of the type `virtualIp`.
#[derive(Debug)]
pub struct VirtualAddress<'a> {
    pub address: Ipv4Addr,
    component: &'a ComponentName,
    setting: String,
}

impl VirtualAddress<'_> {
    /// The error at this setting. `cause` continues the sentence "the virtual address 10.0.0.9".
    pub fn conflict(&self, cause: &str) -> Problem {
        let Self { address, component, setting } = self;
        let message = format!("the virtual address {address} {cause}");
        let hint = format!("choose an unused address in the subnet of the nodes that run `{component}`");
        Problem::new(&["stack", "settings", component.as_str(), setting], Code::Conflict, message, &hint)
    }
}

/// The virtual addresses of the enabled components. Malformed values are skipped.
pub fn virtual_addresses<'a>(blueprint: &Blueprint, stack: &'a Stack) -> Vec<VirtualAddress<'a>> {
    let mut addresses = Vec::new();
    for (name, component) in &stack.components {
        let values = stack.settings(name.as_str(), &blueprint.stack).into_iter();
        let is_virtual = |key: &str| component.settings[key].kind == Some(SettingType::VirtualIp);
        addresses.extend(values.filter(|(key, _)| is_virtual(key)).filter_map(|(setting, value)| {
            Some(VirtualAddress { address: value.as_str()?.parse().ok()?, component: name, setting })
        }));
    }
    addresses
}

/// The reason why the nodes of `component` cannot share `address`, if the blueprint reveals one.
fn why_unusable(
    address: Ipv4Addr,
    component: &Component,
    blueprint: &Blueprint,
    ranges: &[ContainerRange],
) -> Option<String> {
    let ip = IpAddr::V4(address);
    for (name, group) in blueprint.groups.iter().filter(|(_, group)| group.count > 0) {
        if component.runs_on(group.kind())
            && let Some(cidr) = blueprint.sites.get(&group.site).and_then(|site| site.common_settings().cidr)
            && (address <= cidr.network() || address >= cidr.broadcast())
        {
            return Some(format!("is not a host address in the range {cidr} of site `{}`", group.site));
        }
        let mut hosts = group.machines.iter().filter_map(ListedHost::ssh);
        if hosts.any(|host| host.private_address == Some(ip) || host.address.parse() == Ok(ip)) {
            return Some(format!("belongs to a host of the group `{name}`"));
        }
    }
    ranges.iter().find(|range| range.contains(ip)).map(|range| format!("is in {range}"))
}

fn listed_machines(blueprint: &Blueprint, ranges: &[ContainerRange]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, group) in &blueprint.groups {
        for (index, host) in group.machines.iter().enumerate() {
            let Some(machine) = host.ssh() else { continue };
            let fields = [
                ("address", machine.address.parse().ok()),
                ("privateAddress", machine.private_address),
                ("publicAddress", machine.public_address),
            ];
            for (field, address) in fields {
                let Some(address) = address else { continue };
                let Some(range) = ranges.iter().find(|range| range.contains(address)) else { continue };
                let keys = ["groups", name.as_str(), "machines", &index.to_string(), field];
                let message = format!("the address {address} is in {range}");
                problems.push(Problem::new(&keys, Code::Conflict, message, &range.hint()));
            }
        }
    }
    problems
}

/// The error that the address of `node` is in the container range `range`, reported at the range's setting.
pub fn address_conflict(range: &ContainerRange, node: &str, address: IpAddr) -> Problem {
    conflict(range.keys(), format!("the address {address} of {node} is in {range}"), range.hint())
}
