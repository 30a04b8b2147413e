//! Builds the rows of the `castrum get` lists, except those about ports.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::NodeKind;
use castrum_model::names::{ComponentName, ResourcePath, Timestamp};
use castrum_model::resource::ObservedResource;
use castrum_planner::desired::DesiredNode;
use itertools::Itertools;

use super::Filter;
use crate::view::health::{self, NodeSummary};
use crate::view::status::{all_checks, components_json, description, in_order, node_fields, wave};
use crate::view::{ClusterView, json};

fn matching<'a>(cluster: &ClusterView<'a>, filter: &Filter, now: Timestamp) -> Vec<NodeSummary<'a>> {
    let mut all = health::nodes(cluster, now);
    all.retain(|node| filter.matches(node.desired));
    all
}

pub(super) fn nodes<'a>(cluster: &ClusterView<'a>, filter: &Filter, now: Timestamp) -> Vec<json::Node<'a>> {
    matching(cluster, filter, now).iter().map(|node| node_fields(node, now)).collect()
}

pub(super) fn components<'a>(
    cluster: &ClusterView<'a>,
    filter: &Filter,
    now: Timestamp,
) -> Vec<json::Component<'a>> {
    let mut all = components_json(cluster, &matching(cluster, filter, now));
    all.retain(|item| filter.matches_all() || item.nodes.total != 0);
    all
}

pub(super) fn checks<'a>(cluster: &ClusterView<'a>, filter: &Filter, now: Timestamp) -> Vec<json::Check<'a>> {
    let mut items = Vec::new();
    for node in matching(cluster, filter, now) {
        for (component, check, result) in all_checks(&node) {
            items.push(json::Check {
                node: node.name,
                component,
                check,
                name: format!("{component}/{check}"),
                verdict: result.verdict,
                since: result.since,
                age_ms: node.age_ms(result.since, now),
                at: result.at,
                output: &result.output,
                description: description(cluster, component, check),
            });
        }
    }
    items
}

pub(super) fn resources<'a>(cluster: &ClusterView<'a>, filter: &Filter) -> Vec<json::Resource<'a>> {
    let owners: BTreeMap<&ResourcePath, &DesiredNode> =
        cluster.desired.nodes.values().map(|node| (&node.machine, node)).collect();
    let by_node = filter.role.is_some() || filter.group.is_some();
    let matching = |path: &ResourcePath| match owners.get(path) {
        Some(node) => filter.matches(node),
        None => !by_node && filter.site.as_ref().is_none_or(|site| *site == path.site),
    };
    let undeclared =
        cluster.observed.resources.keys().filter(|path| !cluster.desired.resources.contains_key(path));
    let all = cluster.desired.resources.keys().chain(undeclared);
    all.filter(|path| matching(path)).map(|path| resource(cluster, path)).collect()
}

fn resource<'a>(cluster: &ClusterView<'a>, path: &'a ResourcePath) -> json::Resource<'a> {
    let desired = cluster.desired.resources.get(path);
    let observed = cluster.observed.resources.get(path);
    let state = match (desired, observed) {
        (_, None) if cluster.observed.observation_failure(path).is_some() => "unobserved",
        (_, None) => "not created",
        (None, Some(_)) => "surplus",
        (Some(_), Some(observed)) if !observed.ready => "not ready",
        (Some(desired), Some(ObservedResource { spec: Some(digest), .. })) if *digest != desired.digest() => {
            "differs"
        }
        _ => "up to date",
    };

    let machine = observed.and_then(|observed| observed.machine.as_ref());
    let address = machine.and_then(|machine| machine.public_address.or(machine.address));
    json::Resource {
        path,
        site: &path.site,
        kind: path.kind,
        name: &path.name,
        state,
        id: observed.map(|observed| &observed.id),
        note: observed.and_then(|observed| observed.note.as_ref()),
        power: machine.map(|machine| machine.power),
        address: address.map(|address| address.to_string()).or_else(|| observed?.address.clone()),
        created_at: machine.map(|machine| machine.created_at),
    }
}

/// Whether a node of one of `kinds` runs the component.
fn runs_on_any(kinds: &BTreeSet<NodeKind>, cluster: &ClusterView<'_>, name: &ComponentName) -> bool {
    let component = cluster.stack.components.get(name);
    component.is_none_or(|component| kinds.iter().any(|&kind| component.runs_on(kind)))
}

pub(super) fn waves<'a>(cluster: &ClusterView<'a>, filter: &Filter) -> Vec<json::Wave<'a>> {
    let kinds = filter.kinds(cluster);
    let names = in_order(cluster).into_iter().filter(|name| runs_on_any(&kinds, cluster, name));
    let waves = names.into_group_map_by(|name| wave(cluster, name));
    let items = waves.into_iter().sorted().map(|(wave, components)| {
        let definitions = components.iter().filter_map(|name| cluster.stack.components.get(*name));
        let requires: BTreeSet<_> = definitions.flat_map(|component| &component.requires).collect();
        json::Wave { wave, components, requires: requires.iter().map(ToString::to_string).collect() }
    });
    items.collect()
}

pub(super) fn packages<'a>(cluster: &ClusterView<'a>, filter: &Filter) -> Vec<json::PinnedPackage<'a>> {
    let kinds = filter.kinds(cluster);
    let pinned = &cluster.record.pins.components;
    let matching = pinned.iter().filter(|(name, _)| runs_on_any(&kinds, cluster, name));
    let items = matching.flat_map(|(name, locked)| {
        locked.packages.iter().map(move |package| json::PinnedPackage {
            component: name,
            name: &package.name,
            version: &package.version,
            architecture: &package.architecture,
            size_bytes: package.size,
            sha256: &package.sha256,
        })
    });
    items.collect()
}
