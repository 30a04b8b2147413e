//! The addresses at which clients reach the cluster: those of load balancers, or else the public addresses of nodes.

use std::collections::BTreeSet;

use castrum_model::names::Role;
use castrum_model::network::Port;
use castrum_model::resource::ResourceSpec;

use super::ClusterView;
use super::json::Endpoint;
use super::names::natural;
use super::style::{Text, comma_list};
use super::table::{Table, cell};

/// The maximum number of endpoints shown on a terminal.
const MAX_SHOWN: usize = 12;

pub(super) fn endpoints<'a>(cluster: &ClusterView<'a>) -> Vec<Endpoint<'a>> {
    let mut all = Vec::new();
    let mut balanced = BTreeSet::new();
    // A site's load balancers sort before its machines.
    for (resource, spec) in cluster.desired.resources.iter() {
        let Some(observed) = cluster.observed.resources.get(resource) else { continue };
        let node = cluster.desired.nodes.get(resource.name.as_str());
        let has_clients = node.is_some_and(|node| node.role == Role::Master || node.kind().ingress);
        let (role, address, ports) = match spec {
            ResourceSpec::LoadBalancer(balancer) if observed.address.is_some() => {
                balanced.insert((&resource.site, balancer.role));
                (balancer.role, observed.address.clone(), &balancer.ports)
            }
            ResourceSpec::Machine(machine)
                if has_clients && !balanced.contains(&(&resource.site, machine.role)) =>
            {
                let address = observed.machine.as_ref().and_then(|machine| machine.public_address);
                (machine.role, address.map(|address| address.to_string()), &machine.open_ports)
            }
            _ => continue,
        };
        let ports = ports.iter().map(Port::to_string).collect();
        all.extend(address.map(|address| Endpoint { resource, site: &resource.site, role, address, ports }));
    }
    all.sort_by_key(|endpoint| (&endpoint.resource.site, endpoint.role, natural(&endpoint.resource.name)));
    all
}

/// Adds the section that lists the endpoints, unless there are none.
pub(super) fn endpoint_section(text: &mut Text, cluster: &ClusterView<'_>) {
    if let Some(address) = cluster.desired.ingress_address {
        text.separate();
        text.wrapped(
            0,
            &format!("Ingresses and LoadBalancer Services answer at the virtual address {address}."),
        );
    }

    let all = endpoints(cluster);
    let opts = text.opts;
    if all.is_empty() {
        return;
    }
    let mut table = Table::new(&["RESOURCE", "ROLE", "ADDRESS", "PORTS"]).optional_columns(&["ROLE"]);
    for Endpoint { resource, role, address, ports, .. } in all.iter().take(opts.limit(MAX_SHOWN)) {
        table.row([cell(resource.to_string()), cell(role.as_str()), cell(address), cell(comma_list(ports))]);
    }
    text.section("Endpoints", &table.render(&opts));
    if all.len() > opts.limit(MAX_SHOWN) {
        text.line(&format!("and {} more; `castrum get resources` lists all", all.len() - MAX_SHOWN));
    }

    let nodes = all.iter().filter_map(|endpoint| cluster.desired.nodes.get(endpoint.resource.name.as_str()));
    let has_several_addresses = nodes.filter(|node| node.kind().ingress).count() > 1;
    if has_several_addresses
        && cluster.desired.ingress_address.is_none()
        && cluster.stack.kubernetes().is_some()
    {
        text.wrapped(
            0,
            "List every ingress node in DNS. Without a virtual address, failover depends on the clients.",
        );
    }
}
