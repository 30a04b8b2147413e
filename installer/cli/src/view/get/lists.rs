//! Builds the rows of the `castrum get` lists, except those about ports.

use std::collections::BTreeMap;

use castrum_model::names::{ComponentName, ResourcePath, Timestamp};
use castrum_planner::desired::DesiredNode;
use serde_json::{Value, json};

use super::Filter;
use crate::view::ClusterView;
use crate::view::health::{self, NodeSummary};
use crate::view::status::{all_checks, components_json, description, in_order, node_fields, wave};

fn matching<'a>(world: &ClusterView<'a>, filter: &Filter, now: Timestamp) -> Vec<NodeSummary<'a>> {
    let mut all = health::nodes(world, now);
    all.retain(|facts| filter.matches(facts.node));
    all
}

pub(super) fn nodes(world: &ClusterView<'_>, filter: &Filter, now: Timestamp) -> Vec<Value> {
    matching(world, filter, now).iter().map(|facts| node_fields(facts, now)).collect()
}

pub(super) fn components(world: &ClusterView<'_>, filter: &Filter, now: Timestamp) -> Vec<Value> {
    let mut all = components_json(world, &matching(world, filter, now));
    all.retain(|item| filter.matches_all() || item["nodes"]["total"] != 0);
    all
}

pub(super) fn checks(world: &ClusterView<'_>, filter: &Filter, now: Timestamp) -> Vec<Value> {
    let mut items = Vec::new();
    for facts in matching(world, filter, now) {
        let (Some(status), Some(received_at)) = (facts.status, facts.agent.at()) else { continue };
        for (component, check, result) in all_checks(&facts) {
            // Use the node's clock up to its last heartbeat, and the local clock from then on.
            let age_ms = status.at.since(result.since) + now.since(received_at);
            items.push(json!({
                "node": facts.name,
                "component": component,
                "check": check,
                "name": format!("{component}/{check}"),
                "verdict": result.verdict,
                "since": result.since,
                "age_ms": age_ms,
                "at": result.at,
                "output": result.output,
                "description": description(world, component, check),
            }));
        }
    }
    items
}

pub(super) fn resources(world: &ClusterView<'_>, filter: &Filter) -> Vec<Value> {
    let owners: BTreeMap<&ResourcePath, &DesiredNode> =
        world.desired.nodes.values().map(|node| (&node.machine, node)).collect();
    let by_node = filter.role.is_some() || filter.group.is_some();
    let matching = |path: &ResourcePath| match owners.get(path) {
        Some(node) => filter.matches(node),
        None => !by_node && filter.site.as_ref().is_none_or(|site| *site == path.site),
    };
    let undeclared =
        world.observed.resources.keys().filter(|path| !world.desired.resources.contains_key(path));
    let all = world.desired.resources.keys().chain(undeclared);
    all.filter(|path| matching(path)).map(|path| resource(world, path)).collect()
}

fn resource(world: &ClusterView<'_>, path: &ResourcePath) -> Value {
    let (desired, observed) = (world.desired.resources.get(path), world.observed.resources.get(path));
    let hides = |unobserved: &castrum_model::resource::UnobservedSite| {
        unobserved.site == path.site && unobserved.kind.is_none_or(|kind| kind == path.kind)
    };
    let state = match (desired, observed) {
        (_, None) if world.observed.unobserved.iter().any(hides) => "unobserved",
        (_, None) => "not created",
        (None, Some(_)) => "surplus",
        (Some(_), Some(observed)) if !observed.ready => "not ready",
        (Some(desired), Some(observed))
            if observed.spec.as_ref().is_some_and(|digest| *digest != desired.digest()) =>
        {
            "differs"
        }
        _ => "up to date",
    };
    let machine = observed.and_then(|observed| observed.machine.as_ref());
    json!({
        "path": path,
        "site": path.site,
        "kind": path.kind,
        "name": path.name,
        "state": state,
        "id": observed.map(|observed| &observed.id),
        "note": observed.and_then(|observed| observed.note.as_ref()),
        "power": machine.map(|machine| machine.power),
        "address": machine.and_then(|machine| machine.public_address.or(machine.address)),
        "created_at": machine.map(|machine| machine.created_at),
    })
}

pub(super) fn waves(world: &ClusterView<'_>, filter: &Filter) -> Vec<Value> {
    let roles = filter.roles(world);
    let mut waves: BTreeMap<u32, Vec<&ComponentName>> = BTreeMap::new();
    for name in in_order(world) {
        if Filter::matches_component(&roles, world, name) {
            waves.entry(wave(world, name)).or_default().push(name);
        }
    }
    let items = waves.into_iter().map(|(wave, components)| {
        let requires: std::collections::BTreeSet<_> = components
            .iter()
            .filter_map(|name| world.stack.components.get(*name))
            .flat_map(|c| &c.requires)
            .collect();
        json!({ "wave": wave, "components": components, "requires": requires })
    });
    items.collect()
}

pub(super) fn packages(world: &ClusterView<'_>, filter: &Filter) -> Vec<Value> {
    let roles = filter.roles(world);
    let matching =
        world.lock.pins.components.iter().filter(|(name, _)| Filter::matches_component(&roles, world, name));
    let items = matching.flat_map(|(name, locked)| {
        locked.packages.iter().map(move |package| {
            json!({
                "component": name,
                "name": package.name,
                "version": package.version,
                "architecture": package.architecture,
                "size_bytes": package.size,
                "sha256": package.sha256,
            })
        })
    });
    items.collect()
}

pub(super) fn bootstrap_nodes(world: &ClusterView<'_>, filter: &Filter) -> Vec<Value> {
    let with_membership =
        world.stack.components.iter().filter(|(_, component)| component.membership.is_some());
    let matching = |name: &ComponentName| {
        let node =
            world.desired.state.bootstrap_nodes().get(name).and_then(|node| world.desired.nodes.get(node));
        filter.matches_all() || node.is_some_and(|node| filter.matches(node))
    };
    with_membership
        .filter(|(name, _)| matching(name))
        .map(
            |(name, _)| json!({ "component": name, "node": world.desired.state.bootstrap_nodes().get(name) }),
        )
        .collect()
}
