//! Tells the CLI which volumes belong together, how large they are, and which nodes could take them. It changes nothing.

mod placement;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use castrum_kube_api::backups::VERIFY_NAMESPACE;
use castrum_kube_api::keys::STORAGE_NODE_LABEL;
use castrum_kube_api::moves::VolumeMove;
use castrum_kube_api::pods::{is_live, node_name};
use castrum_kube_api::requests::StorageQuery;
use castrum_kube_api::scheduling::{
    Cluster, allocatable, blocking_budget, is_temporary, matches_selector, taints,
};
use castrum_kube_api::volumes::{Volume, VolumeState};
use castrum_kube_runtime::api::{self, NODE_LABEL, is_cordoned, is_node_ready};
use castrum_kube_runtime::controller::list;
use castrum_kube_runtime::status::describe;
use castrum_kube_runtime::tls::TlsFiles;
use castrum_model::names::NodeName;
use castrum_model::volumes::{LocalVolume, Resources, StorageReport, VolumeGroup};
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::{Api, Client, ResourceExt as _};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::consumers::{bound_claim, claims, full_name, pod_templates, requests};
use super::move_objects;
pub(crate) use super::server::Usage;
use super::server::{self, Request};

pub(crate) const CONCURRENT_NODES: usize = 64;
const MEASURE_TIMEOUT: Duration = Duration::from_mins(15);
/// Every inspection asks every node, so a node that does not answer must not delay it for long.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";

/// The objects and node reports that decide where volumes can be.
pub(crate) struct Snapshot {
    /// The existing Nodes, and then the planned ones.
    nodes: Vec<Node>,
    namespaces: Vec<Namespace>,
    volumes: Vec<PersistentVolume>,
    /// The full names of the claims that exist only until their pods end.
    deleted_claims: BTreeSet<String>,
    pods: Vec<Pod>,
    templates: Vec<Pod>,
    budgets: Vec<PodDisruptionBudget>,
    moves: Vec<VolumeMove>,
    /// The answer of each existing node, or why there is none, such as `is not ready`.
    usage: BTreeMap<NodeName, Result<Usage, String>>,
}

/// Reads a [`StorageQuery`] from standard input, and prints a [`StorageReport`].
pub async fn run(tls: &TlsFiles) -> Result<()> {
    let query: StorageQuery = serde_json::from_reader(std::io::stdin()).context("invalid query")?;
    let client = api::client().await?;
    let connector = tls.connector()?;

    let mut nodes: Vec<Node> = list(Api::all(client.clone())).await?;
    let moves = move_objects::unfinished(&client).await?;
    let named = nodes.iter().filter_map(|node| Some((castrum_name(node)?, node)));
    let answers = stream::iter(named).map(async |(name, node)| {
        let measure = query.measure_all || query.sources.contains(&name);
        (name, read_usage(&connector, node, measure).await)
    });
    let usage: BTreeMap<_, _> = answers.buffer_unordered(CONCURRENT_NODES).collect().await;
    let planned = query.planned_nodes.iter().filter(|(name, _)| !usage.contains_key(*name));
    nodes.extend(planned.map(|(name, planned)| planned.to_node(name)));

    let snapshot = Snapshot { moves, ..Snapshot::read(&client, nodes, usage, Vec::new()).await? };
    println!("{}", serde_json::to_string(&snapshot.report(&query))?);
    Ok(())
}

pub(crate) fn castrum_name(node: &Node) -> Option<NodeName> {
    node.labels().get(NODE_LABEL)?.parse().ok()
}

async fn read_usage(connector: &TlsConnector, node: &Node, measure: bool) -> Result<Usage, String> {
    if !is_node_ready(node) {
        return Err("is not ready".to_owned());
    }
    let address = api::address(node, "InternalIP").ok_or("has no address")?;

    let limit = if measure { MEASURE_TIMEOUT } else { LIST_TIMEOUT };
    match timeout(limit, server::call(connector, address.into(), &Request::Usage { measure })).await {
        Ok(Ok((usage, _))) => Ok(usage),
        Ok(Err(error)) => Err(format!("does not report its volumes ({})", describe(&error))),
        Err(_) => Err(format!("did not report its volumes within {limit:?}")),
    }
}

impl Snapshot {
    /// Reads all other objects except moves. `claims` has the full names of unbound claims whose workloads also matter.
    pub async fn read(
        client: &Client,
        nodes: Vec<Node>,
        usage: BTreeMap<NodeName, Result<Usage, String>>,
        mut claims: Vec<String>,
    ) -> Result<Self> {
        let volumes: Vec<PersistentVolume> = list(Api::all(client.clone())).await?;
        claims.extend(volumes.iter().filter_map(bound_claim));
        let mut deleted_claims: Vec<PersistentVolumeClaim> = list(Api::all(client.clone())).await?;
        deleted_claims.retain(|claim| claim.metadata.deletion_timestamp.is_some());

        Ok(Self {
            deleted_claims: deleted_claims.iter().map(full_name).collect(),
            namespaces: list(Api::all(client.clone())).await?,
            pods: list(Api::all(client.clone())).await?.into_iter().filter(is_live).collect(),
            templates: pod_templates(client, &claims).await?,
            budgets: list(Api::all(client.clone())).await?,
            moves: Vec::new(),
            nodes,
            volumes,
            usage,
        })
    }

    fn report(&self, query: &StorageQuery) -> StorageReport {
        let mut report = StorageReport::default();
        for node in self.nodes.iter().filter(|node| node.labels().contains_key(STORAGE_NODE_LABEL)) {
            let Some(name) = castrum_name(node) else { continue };
            match self.free_resources(&name, node) {
                Ok(free) => report.targets.extend([(name, free)]),
                Err(reason) => report.unavailable.extend([(name, reason)]),
            }
        }

        let answers = self.usage.iter().filter_map(|(name, usage)| Some((name, usage.as_ref().ok()?)));
        for (name, usage) in answers.filter(|(_, usage)| !usage.trash.is_empty()) {
            report.trash.insert(name.clone(), usage.trash.clone());
        }

        let mut by_node: BTreeMap<NodeName, Vec<LocalVolume>> = BTreeMap::new();
        for (node, volume) in self.volumes.iter().filter_map(|object| self.local_volume(object)) {
            by_node.entry(node).or_default().push(volume);
        }
        let shared: Vec<BTreeSet<_>> =
            self.pods.iter().chain(&self.templates).map(|pod| claims(pod).collect()).collect();
        for (node, volumes) in by_node {
            for volumes in group_by_pods(volumes, &shared) {
                report.groups.push(self.describe_group(&node, volumes, query.sources.contains(&node)));
            }
        }
        report
    }

    fn free_resources(&self, name: &NodeName, node: &Node) -> Result<Resources, String> {
        let Some(usage) = self.usage.get(name) else { return Ok(Resources::UNLIMITED) };
        let total = Resources { disk_bytes: usage.as_ref()?.free_bytes, ..allocatable(node) };
        if is_cordoned(node) {
            return Err("is cordoned".to_owned());
        }
        if let Some(taint) = taints(node).find(|taint| is_temporary(taint)) {
            return Err(format!("has the taint {}", taint.key));
        }
        let pods = self.pods.iter().filter(|pod| node_name(pod) == node.metadata.name.as_deref());
        Ok(pods.map(requests).fold(total, Resources::minus))
    }

    fn local_volume(&self, object: &PersistentVolume) -> Option<(NodeName, LocalVolume)> {
        let volume = Volume::from_object(object).filter(|volume| volume.state != VolumeState::Reclaimable)?;
        if volume.claim.as_ref().is_some_and(|claim| claim.namespace == VERIFY_NAMESPACE) {
            return None;
        }

        let node: NodeName = volume.node.parse().ok()?;
        let holders: BTreeMap<_, _> = self
            .usage
            .iter()
            .filter_map(|(name, usage)| Some((name, *usage.as_ref().ok()?.volumes.get(&volume.name)?)))
            .collect();
        let is_moving = self.is_moving(&volume.name);
        let is_elsewhere = holders.len() == 1 && !holders.contains_key(&node) && !is_moving;

        let is_known = self.usage.get(&node).is_none_or(Result::is_ok);
        // The node is about to take such a volume out of its trash.
        let own_usage = self.usage.get(&node).and_then(|usage| usage.as_ref().ok());
        let is_in_trash =
            own_usage.is_some_and(|usage| usage.trash.iter().any(|own| own.name == volume.name));
        let is_missing = is_known && holders.is_empty() && !is_in_trash;
        let is_lost = is_missing && volume.state == VolumeState::Ready && !is_moving;

        let local = LocalVolume {
            is_lost,
            claim: bound_claim(object),
            bytes: holders.get(&node).copied().flatten(),
            found_on: if is_elsewhere { holders.into_keys().next().cloned() } else { None },
            name: volume.name,
        };
        Some((node, local))
    }

    fn is_moving(&self, volume: &str) -> bool {
        self.moves.iter().any(|other| other.is_moving(volume))
    }

    fn describe_group(&self, node: &NodeName, volumes: Vec<LocalVolume>, is_source: bool) -> VolumeGroup {
        let uses_group = |pod: &&Pod| {
            claims(pod).any(|claim| volumes.iter().any(|volume| volume.claim.as_ref() == Some(&claim)))
        };
        let pods: Vec<_> = self.pods.iter().filter(uses_group).collect();
        let templates: Vec<_> = self.templates.iter().filter(uses_group).collect();
        let unmanaged = pods
            .iter()
            .filter(|pod| pod.owner_references().iter().all(|owner| owner.controller != Some(true)));

        let size = Resources {
            disk_bytes: volumes.iter().filter_map(|volume| volume.bytes).fold(0, u64::saturating_add),
            ..Resources::default()
        };
        let requesting = if pods.is_empty() { &templates } else { &pods };
        let unsuitable = is_source.then(|| self.unsuitable_nodes(Some(node), &pods, &templates));
        VolumeGroup {
            node: node.clone(),
            pods: pods.iter().copied().map(full_name).collect(),
            unmanaged_pods: unmanaged.copied().map(full_name).collect(),
            needs: requesting.iter().copied().map(requests).fold(size, Resources::plus),
            obstacle: self.obstacle(node, &volumes, &templates),
            blocking_budget: blocking_budget(&self.budgets, &pods),
            unsuitable: unsuitable.unwrap_or_default(),
            volumes,
        }
    }

    fn obstacle(&self, node: &NodeName, volumes: &[LocalVolume], templates: &[&Pod]) -> Option<String> {
        let usage = match self.usage.get(node) {
            None => return Some(format!("{node} has no Node object")),
            Some(Err(reason)) => return Some(format!("{node} {reason}")),
            Some(Ok(usage)) => usage,
        };
        let is_missing = |volume: &&LocalVolume| {
            !usage.volumes.contains_key(&volume.name) && !self.is_moving(&volume.name)
        };
        if let Some(missing) = volumes.iter().find(is_missing) {
            return Some(format!("{node} has no directory for {}", missing.display_name()));
        }
        let mut claims = volumes.iter().filter_map(|volume| volume.claim.as_ref());
        if let Some(claim) = claims.find(|claim| self.deleted_claims.contains(*claim)) {
            return Some(format!("the claim {claim} was deleted, and exists only until its pods stop"));
        }
        let pinned = templates.iter().find(|template| node_name(template).is_some())?;
        Some(format!("{} sets `nodeName`", full_name(*pinned)))
    }

    fn unsuitable_nodes(
        &self,
        source: Option<&NodeName>,
        pods: &[&Pod],
        templates: &[&Pod],
    ) -> BTreeMap<NodeName, String> {
        // The replacement of a pod follows the current template. Admission can add rules, which only a running pod shows.
        let scheduled = pods.iter().filter(|pod| templates.is_empty() || node_name(pod).is_some());
        let moving: Vec<_> = scheduled.chain(templates).copied().collect();
        let staying =
            self.pods.iter().filter(|other| pods.iter().all(|pod| pod.metadata.uid != other.metadata.uid));

        // The source still counts as a topology domain, because its Node exists until the move has ended.
        let mut cluster = Cluster::new(&self.namespaces);
        let hosts: BTreeMap<_, _> =
            self.nodes.iter().map(|node| (node.name_any(), cluster.add_node(node))).collect();
        for (pod, host) in staying.filter_map(|pod| Some((pod, *hosts.get(node_name(pod)?)?))) {
            cluster.place(pod, host);
        }
        let filters: Vec<_> = moving.iter().map(|pod| cluster.filters(pod, &moving)).collect();

        let used: BTreeSet<_> = moving.iter().copied().flat_map(claims).collect();
        let foreign = self.volumes.iter().filter(|volume| Volume::from_object(volume).is_none());
        let affinities: Vec<_> = foreign
            .filter_map(|volume| {
                Some((bound_claim(volume)?, volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?))
            })
            .filter(|(claim, _)| used.contains(claim))
            .collect();
        let source =
            source.and_then(|name| self.nodes.iter().find(|node| castrum_name(node).as_ref() == Some(name)));
        let architecture = source.and_then(|node| node.labels().get(ARCHITECTURE_LABEL));

        let objection = |node: &Node| {
            // Nothing shows whether the images exist for another architecture.
            if !pods.is_empty() && source.is_some() && node.labels().get(ARCHITECTURE_LABEL) != architecture {
                return Some("has another CPU architecture".to_owned());
            }
            if let Some((claim, _)) =
                affinities.iter().find(|(_, required)| !matches_selector(required, node))
            {
                return Some(format!("cannot mount the claim {claim}"));
            }
            let host = hosts[&node.name_any()];
            filters.iter().find_map(|filters| Some(cluster.objection(filters, host)?.to_string()))
        };
        self.nodes.iter().filter_map(|node| Some((castrum_name(node)?, objection(node)?))).collect()
    }
}

/// Joins the volumes that are connected through pods. `shared` has the claims of each pod.
fn group_by_pods(volumes: Vec<LocalVolume>, shared: &[BTreeSet<String>]) -> Vec<Vec<LocalVolume>> {
    let mut groups: Vec<_> = volumes.into_iter().map(|volume| vec![volume]).collect();
    for claims in shared.iter().filter(|claims| claims.len() > 1) {
        let is_used =
            |volume: &LocalVolume| volume.claim.as_ref().is_some_and(|claim| claims.contains(claim));
        let mut joined: Vec<_> = groups.extract_if(.., |group| group.iter().any(is_used)).flatten().collect();
        joined.sort_by(|a, b| a.name.cmp(&b.name));
        if !joined.is_empty() {
            groups.push(joined);
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_that_are_connected_through_several_pods_move_together() {
        let volumes = ["a", "b", "c", "d"].map(|name| LocalVolume {
            name: name.to_owned(),
            claim: Some(name.to_owned()),
            bytes: None,
            found_on: None,
            is_lost: false,
        });
        let shared =
            [["a", "d"], ["d", "b"], ["c", "network"]].map(|claims| claims.map(str::to_owned).into());

        let groups = group_by_pods(volumes.into(), &shared);
        let names: Vec<String> =
            groups.iter().map(|group| group.iter().map(LocalVolume::display_name).collect()).collect();
        assert_eq!(names, ["abd", "c"]);
    }
}
