//! Plans the moves that save local volumes from the deletion of their machines.

use std::collections::BTreeSet;

use castrum_kube_api::requests::{PlannedNode, StorageQuery};
use castrum_model::availability::DecommissionStep;
use castrum_model::names::{NodeName, ResourcePath, Role};
use castrum_planner::data_loss::{Disk, ObservedVolume, lost_with_resources};
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Forecast};
use castrum_planner::volume_moves::{Departures, MovePlan, plan_moves};
use castrum_project::context::Context;
use castrum_project::error::Error;

use crate::access::volumes::{inspect_volumes, misplaced};

/// The machines and data disks that a run deletes.
pub(super) struct Removals<'a> {
    pub(super) desired: &'a Desired,
    pub(super) observed: &'a Observed,
    pub(super) paths: &'a BTreeSet<ResourcePath>,
}

impl Removals<'_> {
    pub(super) fn nodes(&self) -> BTreeSet<NodeName> {
        self.paths.iter().filter_map(ResourcePath::node).collect()
    }

    /// Whether the node was reporting when the plan was made.
    pub(super) fn is_alive(&self, node: &NodeName) -> bool {
        self.observed.recent_heartbeat(node, &self.desired.limits, self.observed.taken_at).is_some()
    }

    /// The nodes that get no new machine, or that no longer run workloads.
    pub(super) fn excluded_targets(&self) -> BTreeSet<NodeName> {
        let existing = self.observed.machine_paths().filter_map(ResourcePath::node);
        existing.filter(|name| self.desired.nodes.get(name).is_none_or(|node| !node.schedulable)).collect()
    }

    /// Whether the volume `name` is among `volumes`, and would be lost on `node`. A move prefers the target's data disks.
    pub(super) fn would_lose(&self, volumes: &[ObservedVolume], name: &str, node: &NodeName) -> bool {
        let Some(volume) = volumes.iter().find(|volume| volume.name == name) else { return false };
        let disk = if volume.node.as_ref() == Some(node) { volume.disk } else { Disk::Data };
        let placed = ObservedVolume { node: Some(node.clone()), disk, ..volume.clone() };
        let losses = lost_with_resources(self.desired, self.observed, self.paths, Some(&[placed]));
        losses.iter().any(|loss| loss.data == volume.data())
    }

    /// Plans moves for those of `volumes` that would be lost.
    pub(super) async fn plan_moves(
        &self,
        context: &Context,
        forecast: &Forecast,
        volumes: &[ObservedVolume],
    ) -> Result<MovePlan, Error> {
        let query = placement_query(self.desired, self.observed, self.nodes());
        if query.sources.is_empty() || volumes.iter().all(|volume| volume.node.is_none()) {
            return Ok(MovePlan::default());
        }
        let may_be_saved = |volume: &ObservedVolume| {
            let Some(node) = &volume.node else { return false };
            self.is_alive(node) && self.would_lose(volumes, &volume.name, node)
        };
        let storage = match inspect_volumes(context, &query).await {
            Ok(storage) => storage,
            Err(error) if volumes.iter().any(may_be_saved) => {
                let text = format!("cannot plan the moves of volumes: {}", error.summary());
                return Err(Error::new(error.class, text)
                    .hint("after an update of Castrum, first apply a blueprint that removes no node"));
            }
            Err(_) => return Ok(MovePlan::default()),
        };
        if let Some((volume, node)) = misplaced(&storage).find(|(_, node)| query.sources.contains(*node)) {
            let text = format!(
                "{node} has the data of {}, although its PersistentVolume names another node",
                volume.display_name()
            );
            return Err(Error::refused(text).hint("run `castrum volume repair` first"));
        }

        let departures =
            Departures { batches: batches(forecast, query.sources), excluded: self.excluded_targets() };
        Ok(plan_moves(storage, &departures, |name, node| self.would_lose(volumes, name, node)))
    }
}

/// Asks where the volumes of `sources` can be, including the schedulable nodes that the run creates.
pub(super) fn placement_query(
    desired: &Desired,
    observed: &Observed,
    sources: BTreeSet<NodeName>,
) -> StorageQuery {
    let schedulable = desired.nodes.iter().filter(|(_, node)| node.schedulable);
    let new = schedulable.filter(|(_, node)| !observed.resources.contains_key(&node.machine));
    let planned_nodes = new.map(|(name, node)| (name.clone(), planned_node(name, node))).collect();
    StorageQuery { sources, measure_all: false, planned_nodes }
}

/// Has the labels that the kubelet and the component `node-metadata` will set.
pub(crate) fn planned_node(name: &NodeName, node: &DesiredNode) -> PlannedNode {
    let standard = [
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", node.architecture.as_str()),
        ("kubernetes.io/hostname", name.as_str()),
        ("castrum.internal/group", node.group.as_str()),
        ("castrum.internal/site", node.next_site.as_str()),
    ];
    let zone = node.zone.as_deref().map(|zone| ("topology.kubernetes.io/zone", zone));
    let role = if node.next_role == Role::Master { "control-plane" } else { node.next_role.as_str() };

    let mut labels = node.labels.clone();
    labels.extend(standard.into_iter().chain(zone).map(|(key, value)| (key.to_owned(), value.to_owned())));
    labels.insert(format!("node-role.kubernetes.io/{role}"), String::new());
    PlannedNode { labels, taints: node.taints.clone() }
}

/// Groups `nodes` by the round in which they are cordoned. Those whose turn the forecast does not reach follow one by one.
fn batches(forecast: &Forecast, mut nodes: BTreeSet<NodeName>) -> Vec<BTreeSet<NodeName>> {
    let mut batches = Vec::new();
    for round in &forecast.rounds {
        let cordoned = round.steps.iter().filter_map(|step| match &step.action {
            Action::Decommission { node, stage: DecommissionStep::Cordon } => nodes.take(node),
            _ => None,
        });
        batches.push(cordoned.collect());
    }
    batches.extend(nodes.into_iter().map(|node| [node].into()));
    batches
}
