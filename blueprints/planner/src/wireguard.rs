//! Maintains the list of WireGuard peers, and switches a running cluster over to the tunnel.
//!
//! ```text
//! node: public key ──status──▶ CLI: list in the state ──masters' manifests──▶ `peer-server` ──▶ every node
//! ```
//!
//! A running cluster switches in two stages. First, all nodes start the tunnel and test it. Then one change of the list moves
//! all traffic into it. A blocked port therefore stops the switch before it affects any workload.

pub mod paths;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_model::manifest::Peer;
use castrum_model::names::{ComponentName, NodeName, ResourcePath, Role, SiteName};
use castrum_model::wireguard::{COMPONENT, ListedNode, PeerList, PublicKey, Report};

use crate::cluster::nodes::{self, NodeState, NodeStates, NodeUpdates};
use crate::desired::{Desired, DesiredNode};
use crate::draft::{Draft, Wait};
use crate::observed::Observed;
use crate::plan::{Action, FailureReason, StepReason, Subject, WaitReason};
use crate::record::network::{has_clear_traffic, ipv4, is_wireguard_active};

/// A change of the tunnel that interrupts traffic or opens ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelChange {
    /// All traffic between the nodes of a running cluster moves into the tunnel.
    CarriesAllTraffic,
    /// The cluster gets a second site, for which the masters open ports to every address.
    OpensToOtherSites,
}

pub fn tunnel_changes(desired: &Desired) -> Vec<TunnelChange> {
    let mut changes = Vec::new();
    if !desired.renderer.has_wireguard() {
        return changes;
    }

    if has_clear_traffic(&desired.state) {
        changes.push(TunnelChange::CarriesAllTraffic);
    }

    let listed = desired.state.wireguard().into_iter().flat_map(|list| list.nodes.values());
    let sites: BTreeSet<_> = listed.map(|node| &node.site).collect();
    if desired.has_several_sites() && sites.len() < 2 {
        changes.push(TunnelChange::OpensToOtherSites);
    }
    changes
}

/// The declared masters that have an address, as the node agents of `site` reach them.
pub fn master_peers(desired: &Desired, observed: &Observed, site: &SiteName) -> Vec<Peer> {
    let peer = |(name, node): (&NodeName, &DesiredNode)| {
        let address = observed.machine(&node.machine)?.address?;
        match listed_node(desired, observed, node, address) {
            Some(listed) if desired.renderer.has_wireguard() => Some(listed.peer_from(site.as_str(), name)),
            _ => Some(Peer::new(name.clone(), address)),
        }
    };
    desired.masters().filter_map(peer).collect()
}

/// Records each change of the list, and otherwise waits until the nodes have it.
pub(crate) fn plan(draft: &mut Draft<'_>, node_states: &NodeStates<'_>, updates: &NodeUpdates<'_>) {
    let desired = draft.desired;
    let recorded = desired.state.wireguard();
    let previous = recorded.map_or(0, |list| list.serial);
    let record = |draft: &mut Draft<'_>, is_active, nodes, reason| {
        // With the time, the serial also grows after the state was restored from an older copy.
        let list = PeerList { serial: draft.now.0.max(previous + 1), is_active, nodes };
        draft.step(Action::SetPeers { previous, list }, reason);
    };

    let nodes = wanted_nodes(desired, draft.observed, node_states);
    let is_changed = recorded.map_or(!nodes.is_empty(), |list| list.nodes != nodes);
    if is_changed {
        let is_active = desired.renderer.has_wireguard() && !has_clear_traffic(&desired.state);
        return record(draft, is_active, nodes, StepReason::PeersChanged);
    }

    let Some(list) = recorded.filter(|_| desired.renderer.has_wireguard()) else { return };
    let mut is_ready = !has_departing_machines(desired, draft.observed);
    for (name, node_state) in node_states {
        let is_updated = updates.get(name).is_some_and(|update| !update.is_behind())
            && nodes::has_applied_manifest(node_state);
        is_ready &= is_updated;

        let problem = match report_of(node_state) {
            Some(report) => pending_problem(draft, list, name, report),
            None => (is_updated && !list.is_active).then(|| "the tunnel has not started yet".to_owned()),
        };
        if let Some(problem) = problem {
            is_ready = false;
            await_node(draft, name, problem);
        }
    }

    if is_ready && !list.is_active {
        record(draft, true, nodes, StepReason::TunnelTested);
    }
}

/// Whether new nodes must wait for the switch, because they may have no other path to the masters. The switch in turn waits for
/// departing machines, which may need the new nodes first.
pub(crate) fn holds_new_nodes(desired: &Desired, observed: &Observed) -> bool {
    !is_wireguard_active(&desired.state) && !has_departing_machines(desired, observed)
}

/// A machine that is no longer declared gets no manifest, so it cannot start the tunnel.
fn has_departing_machines(desired: &Desired, observed: &Observed) -> bool {
    let is_departing = |path: &&ResourcePath| !desired.nodes.contains_key(path.name.as_str());
    desired.machines_with_access(observed).iter().any(is_departing)
}

fn wanted_nodes(
    desired: &Desired,
    observed: &Observed,
    node_states: &NodeStates<'_>,
) -> BTreeMap<NodeName, ListedNode> {
    if !desired.renderer.has_wireguard() {
        return BTreeMap::new();
    }

    // A node keeps its entry while it is off, and while it hands over its volumes.
    let with_access: BTreeSet<_> = desired.machines_with_access(observed).into_iter().collect();
    let mut nodes = desired.state.wireguard().map_or_default(|list| list.nodes.clone());
    nodes.retain(|name, listed| {
        let machine = ResourcePath::machine(&listed.site, name);
        let stays = desired.nodes.contains_key(name) && !desired.state.is_replaced(name);
        stays || with_access.contains(&machine) || observed.is_unobserved(&listed.site)
    });

    let mut keys: BTreeSet<PublicKey> = nodes.values().filter_map(|listed| listed.key.clone()).collect();
    for (&name, node_state) in node_states {
        let listed =
            node_state.address.and_then(|address| listed_node(desired, observed, node_state.node, address));
        let Some(mut listed) = listed else { continue };

        // WireGuard identifies a peer by its key, so a node that reported another's key would take over that entry.
        let reported = report_of(node_state).map(|report| report.public_key.clone());
        let new_key = reported.filter(|key| keys.insert(key.clone()));
        listed.key = new_key.or_else(|| nodes.get(name)?.key.clone());
        nodes.insert(name.clone(), listed);
    }
    nodes
}

/// The entry of a node, without its key. `None` for an IPv6 address.
fn listed_node(
    desired: &Desired,
    observed: &Observed,
    node: &DesiredNode,
    address: IpAddr,
) -> Option<ListedNode> {
    let address = ipv4(address)?;
    let declared = desired.machine_spec(node).and_then(|spec| spec.existing.as_ref());
    let host = declared.or_else(|| desired.undeclared_hosts.get(&node.machine)?.ssh());
    let stated = host.and_then(|host| host.public_address);
    let public = stated.or_else(|| observed.machine(&node.machine)?.public_address).and_then(ipv4);

    let endpoint = (node.role == Role::Master).then(|| public.unwrap_or(address));
    Some(ListedNode { site: node.machine.site.clone(), address, endpoint, key: None })
}

fn report_of<'a>(node_state: &NodeState<'a>) -> Option<&'a Report> {
    node_state.heartbeat?.status.wireguard.as_ref()
}

/// What the run still expects of a node: the current list, and before the switch also working paths.
fn pending_problem(draft: &Draft<'_>, list: &PeerList, node: &NodeName, report: &Report) -> Option<String> {
    if report.serial < list.serial {
        return Some(
            "the node has not applied the newest list of peers, which it gets from the masters' port 6457/tcp"
                .to_owned(),
        );
    }
    if list.is_active {
        return None;
    }

    let path = report.paths.iter().find(|path| !path.condition.is_usable())?;
    Some(paths::Diagnosis::new(list, draft.observed, node, path).to_string())
}

fn await_node(draft: &mut Draft<'_>, node: &NodeName, last_seen: String) {
    let observed = draft.observed;
    let published = draft.masters().filter_map(|(name, _)| observed.nodes.get(name)?.published_at);
    let since = published.fold(observed.listening_since(), Ord::max);

    let component: ComponentName = COMPONENT.parse().expect("a valid name");
    let subject = Subject::Component { component: component.clone(), node: node.clone() };
    let wait =
        Wait::new(subject, WaitReason::Checks { component: component.clone() }, last_seen.clone(), since);
    draft.wait_or_time_out(wait, FailureReason::Unhealthy { component, node: node.clone(), last_seen });
}
