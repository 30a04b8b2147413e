//! Decides which machines the firewalls on the nodes admit.

use std::net::IpAddr;

use castrum_config::blueprint::Blueprint;
use castrum_config::firewall::admin_ranges;
use castrum_config::stack::Stack;
use castrum_model::names::{ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::network::{IpNet, Ipv4Net};
use castrum_model::peers::Peers;
use castrum_model::settings::Settings;
use itertools::Itertools;

use crate::desired::Desired;
use crate::observed::Observed;
use crate::record::ClusterRecord;
use crate::record::network::{ipv4, is_api_open};

/// Sources that could reach the API at the last `apply`, and that the blueprint no longer admits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RevokedAccess {
    /// All sources outside `admin`.
    Everyone,
    /// These ranges of the site's setting `admin`.
    Ranges { site: SiteName, ranges: Vec<IpNet> },
}

pub fn revoked_admin_access(
    blueprint: &Blueprint,
    stack: &Stack,
    record: &ClusterRecord,
) -> Vec<RevokedAccess> {
    let ranges = |settings: &Settings| settings.get("admin").and_then(admin_ranges).unwrap_or_default();
    if record.state.is_api_open() && !is_api_open(blueprint, stack, &record.state) {
        return vec![RevokedAccess::Everyone];
    }

    let mut all = Vec::new();
    for (name, site) in &blueprint.sites {
        let Some(applied) = record.pins.sites.get(name) else { continue };
        let declared = ranges(&site.settings);
        let is_revoked = |range: &IpNet| !declared.iter().any(|wider| wider.contains(range));
        let revoked = ranges(&applied.settings).into_iter().filter(is_revoked).collect_vec();
        if !revoked.is_empty() {
            all.push(RevokedAccess::Ranges { site: name.clone(), ranges: revoked });
        }
    }
    all
}

/// Every machine, from when it has an address until it is deleted. A host that the CLI cannot reach stays admitted.
pub fn peers(desired: &Desired, observed: &Observed) -> Peers {
    let address_of = |path: &ResourcePath| observed.machine(path)?.address;
    let mut cluster: Vec<IpAddr> = observed.machine_paths().filter_map(address_of).collect();

    // A master that is no longer declared votes until it is removed as a member.
    let members = desired.state.members().values().flat_map(|list| list.members.values());
    let mut masters: Vec<IpAddr> = members.map(|member| member.address).collect();
    for node in desired.nodes.values() {
        let address =
            address_of(&node.machine).or_else(|| desired.host_addresses.get(&node.machine).copied());
        cluster.extend(address);
        if node.role == Role::Master {
            masters.extend(address);
        }
    }
    cluster.extend(&masters);

    let networks = observed.resources.values().filter(|resource| resource.path.kind == ResourceKind::Network);
    let hypervisors: Vec<IpAddr> =
        networks.filter_map(|network| network.address.as_ref()?.parse().ok()).collect();

    let sites = observed.machine_paths().map(|path| &path.site);
    let mut sites = sites.chain(desired.nodes.values().map(|node| &node.machine.site));
    Peers {
        cluster: ranges(&cluster),
        masters: ranges(&masters),
        hypervisors: ranges(&hypervisors),
        admits_other_sites: desired.renderer.has_wireguard() && !sites.all_equal(),
        wireguard: desired.state.wireguard().cloned(),
    }
}

fn ranges(addresses: &[IpAddr]) -> Vec<String> {
    let hosts = addresses.iter().copied().filter_map(ipv4).map(Ipv4Net::from);
    Ipv4Net::aggregate(&hosts.collect()).iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use castrum_config::firewall::COMPONENT;
    use std::collections::BTreeSet;

    use castrum_config::{check, document, stacks};
    use castrum_model::names::ClusterId;

    use super::*;
    use crate::record::{StateChange, component_configs};

    #[test]
    fn upgraded_cluster_keeps_its_api_open_until_it_has_admin() {
        let document = document::read("sim.yaml", include_bytes!("../../examples/sim.yaml"));
        let mut blueprint = check::check(&document).expect("a valid blueprint").blueprint;
        let stack = Stack::read(&stacks::files("kubernetes").unwrap()).unwrap();
        let mut record = ClusterRecord::new(ClusterId::from_bytes([0; 6]), blueprint.name.clone());
        let rollout = |components| StateChange::BeginRollout { components, undeployed: BTreeSet::new() };
        assert!(!is_api_open(&blueprint, &stack, &record.state), "a new cluster");

        let current = component_configs(&stack, &blueprint.stack, &blueprint.groups, &record.pins);
        let mut former = current.clone();
        former.remove(COMPONENT);
        record.state.apply(rollout(former));
        record.state.apply(StateChange::SetApiOpen(is_api_open(&blueprint, &stack, &record.state)));
        record.state.apply(rollout(current));
        assert!(is_api_open(&blueprint, &stack, &record.state));

        for site in blueprint.sites.values_mut() {
            site.settings.insert("admin".to_owned(), serde_json::json!([]));
        }
        assert!(!is_api_open(&blueprint, &stack, &record.state));

        assert_eq!(revoked_admin_access(&blueprint, &stack, &record), [RevokedAccess::Everyone]);
    }
}
