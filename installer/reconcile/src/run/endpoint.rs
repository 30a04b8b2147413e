//! Finds the address and the login with which a node is reached.

use castrum_model::manifest::Peer;
use castrum_model::names::{NodeName, Role};
use castrum_model::resource::{ExistingMachine, ListedHost};
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_planner::observed::Observed;
use castrum_provider::{NodeEndpoint, ObservedResource};

/// Returns the endpoint of a node, or `None` until its machine has an address.
pub fn reach(
    name: &NodeName,
    node: &DesiredNode,
    desired: &Desired,
    observed: &Observed,
) -> Option<NodeEndpoint> {
    let existing = match desired.machine_spec(node) {
        // The spec of a node that is about to move describes its next machine.
        Some(spec) if node.machine.site == node.next_site => spec.existing.clone(),
        _ => desired.undeclared_hosts.get(&node.machine).and_then(ListedHost::ssh).cloned(),
    };
    let mut endpoint = machine_endpoint(name, node.role, observed.resources.get(&node.machine)?, existing)?;
    if desired.local_master.is_some() {
        endpoint.address = endpoint.peer.address;
    }
    Some(endpoint)
}

/// The endpoint of the node `name` on the machine `resource`. `None` until the machine has an address.
pub fn machine_endpoint(
    name: &NodeName,
    role: Role,
    resource: &ObservedResource,
    existing: Option<ExistingMachine>,
) -> Option<NodeEndpoint> {
    let machine = resource.machine.as_ref()?;
    let peer = Peer::new(name.clone(), machine.address?);
    let site = resource.path.site.clone();
    let address = machine.public_address.unwrap_or(peer.address);
    Some(NodeEndpoint { peer, role, site, address, existing })
}
