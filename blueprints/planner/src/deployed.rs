//! Finds the nodes whose deployed components differ from the desired ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_config::render::{RenderError, Rendered};
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, Digest, GroupName, NodeName, Timestamp};
use castrum_model::status::NodeStatus;

use crate::change::{ComponentDeployment, DeployedVersions};
use crate::desired::Desired;
use crate::forecast;
use crate::observed::Observed;
use crate::plan::{Action, Forecast};
use crate::rollout::manifests::{RenderedNode, desired_manifests};

/// Returns the [`forecast`](forecast::forecast) and the deployed versions. Both need the components of every node,
/// which are rendered only once.
pub fn forecast_and_compare(
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
) -> Result<(Forecast, DeployedVersions), RenderError> {
    let mut planner = forecast::preview_planner(desired, observed);
    // If the pending manifests cannot be rendered, their nodes count as unknown.
    let pending = desired_manifests(desired, observed, &mut planner.rendered).unwrap_or_default();
    let forecast = forecast::preview(&mut planner, desired, observed, now)?;
    let deployed = compare(desired, observed, &forecast, &pending);
    Ok((forecast, deployed))
}

/// Compares the status of each node with the last manifest that `forecast` publishes to it. If that changes
/// no running component, or none is published, compares with the node's `pending` manifest instead.
fn compare(
    desired: &Desired,
    observed: &Observed,
    forecast: &Forecast,
    pending: &BTreeMap<NodeName, Arc<RenderedNode>>,
) -> DeployedVersions {
    let status_of = |name: &NodeName| Some(&observed.heartbeat(name)?.status);

    // The manifests for a node's next machine say nothing about its current one.
    let mut created = BTreeSet::new();
    let mut published: BTreeMap<&NodeName, &Manifest> = BTreeMap::new();
    for step in forecast.steps() {
        created.extend(step.action.created_node());
        if let Action::Publish { manifest, .. } = &step.action
            && !created.contains(&manifest.node)
        {
            published.insert(&manifest.node, manifest);
        }
    }
    published.retain(|name, manifest| {
        status_of(name).is_some_and(|status| changes_running_component(manifest, status))
    });

    let has_unobserved_site = !observed.unobserved.is_empty();
    let others =
        ComponentDeployment { unknown: usize::from(has_unobserved_site), ..ComponentDeployment::default() };
    let mut deployed = DeployedVersions { components: BTreeMap::new(), others };

    let is_before_bootstrap = is_before_bootstrap(desired, observed);
    for (name, node) in desired.nodes.iter() {
        let target = published.get(name).map(|manifest| Target::published(manifest));
        let target = target.or_else(|| pending.get(name).map(|content| Target::pending(content)));
        match (status_of(name), target) {
            (Some(status), Some(target)) => deployed.add_node(name, &node.group, status, &target),
            (Some(status), None) => deployed.add_unknown(status.components.keys()),
            (None, _) if is_before_bootstrap => {}
            (None, _) if has_unobserved_site || observed.resources.contains_key(&node.machine) => {
                deployed.add_unknown(desired.components(node.kind()));
            }
            (None, _) => {}
        }
    }

    let undeclared = observed.nodes.keys().filter(|name| !desired.nodes.contains_key(*name));
    for status in undeclared.filter_map(status_of) {
        deployed.add_unknown(status.components.keys());
    }
    deployed
}

/// Whether the first `apply` stopped before it chose the first members, so that no node has any state of the cluster.
fn is_before_bootstrap(desired: &Desired, observed: &Observed) -> bool {
    let state = &desired.state;
    // A lock file that has lost its state records no applied configuration either.
    !state.applied_components().is_empty()
        && state.members().is_empty()
        && !desired.renderer.components_with_member_list().is_empty()
        && observed.nodes.values().all(|node| node.heartbeat.is_none())
}

/// The manifest that a node is compared with, and the digests of its components.
struct Target<'a> {
    manifest: &'a Manifest,
    digests: Vec<&'a Digest>,
    /// Empty unless `manifest` has only the outlines of these components.
    rendered: &'a [Rendered],
}

impl<'a> Target<'a> {
    fn published(manifest: &'a Manifest) -> Self {
        let digests = manifest.components.iter().map(|component| &component.digest).collect();
        Self { manifest, digests, rendered: &[] }
    }

    fn pending(content: &'a RenderedNode) -> Self {
        let digests = content.components.iter().map(|rendered| &rendered.digest).collect();
        Self { manifest: &content.outline, digests, rendered: &content.components }
    }

    /// Whether the node runs `component` with the opposite `restartOn.nodeCertificate`. After a renewal, that change restarts it.
    fn only_restart_rule_differs(&self, component: &ComponentManifest, applied: &Digest) -> bool {
        let (Some(keys), None) = (&self.manifest.credentials, &component.secrets) else { return false };
        let rendered = self.rendered.iter().find(|rendered| rendered.outline().name == component.name);
        let component = rendered.map_or(component, |rendered| rendered.manifest());

        let credentials = component.credentials.is_none().then(|| keys.component_digest());
        ComponentManifest { credentials, ..component.clone() }.with_digest().digest == *applied
    }
}

impl DeployedVersions {
    /// Counts each component that the node reports as up to date or differing, compared with `target`.
    fn add_node(&mut self, name: &NodeName, group: &GroupName, status: &NodeStatus, target: &Target<'_>) {
        let Target { manifest, digests, .. } = target;
        let keys_change =
            manifest.credentials.as_ref().map(|keys| &keys.digest) != status.credentials.as_ref();
        for (component, current) in &status.components {
            let deployment = self.entry(component);
            let wanted =
                manifest.components.iter().zip(digests).find(|(target, _)| target.name == *component);
            if wanted.is_some_and(|(_, digest)| **digest == current.applied) {
                deployment.up_to_date += 1;
                continue;
            }
            let is_rekeyed = wanted.is_some_and(|(wanted, _)| {
                (keys_change && wanted.credentials.is_some())
                    || target.only_restart_rule_differs(wanted, &current.applied)
            });
            deployment.rekeyed += usize::from(is_rekeyed);
            deployment.differing.entry(group.clone()).or_default().insert(name.clone());
        }
    }

    /// Counts one node whose version of `components` cannot be compared.
    fn add_unknown<'a>(&mut self, components: impl IntoIterator<Item = &'a ComponentName>) {
        for name in components {
            self.entry(name).unknown += 1;
        }
    }

    fn entry(&mut self, name: &ComponentName) -> &mut ComponentDeployment {
        self.components.entry(name.clone()).or_insert_with(|| self.others.clone())
    }
}

/// Whether the manifest changes or removes a component that the node runs.
fn changes_running_component(manifest: &Manifest, status: &NodeStatus) -> bool {
    let mut current = status.components.iter();
    current
        .any(|(name, current)| manifest.component(name).is_none_or(|target| target.digest != current.applied))
}
