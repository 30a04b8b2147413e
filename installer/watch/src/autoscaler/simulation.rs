//! A model of the cluster on which pods are placed and removed as a trial.

use std::collections::BTreeMap;

use castrum_kube_api::keys::NODE_LABEL;
use castrum_kube_api::pods::{is_live, node_name};
use castrum_kube_api::scheduling::{
    Cluster, Filters, Objection, allocatable, is_cordoned, is_node_ready, is_temporary, label, labels,
    matches_selector, name, namespace, requests, taints,
};
use castrum_model::volumes::Resources;
use k8s_openapi::api::core::v1::{Node, NodeSelector, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;

use super::pods::{is_expendable, unknown_constraint};
use super::types::{Group, Objects};

pub(crate) struct Simulation<'a> {
    pub cluster: Cluster<'a>,
    /// In the order of the cluster's Nodes.
    pub hosts: Vec<Host>,
    daemon_pods: &'a [Pod],
    /// By namespace and name.
    claims: BTreeMap<(&'a str, String), &'a PersistentVolumeClaim>,
    volumes: BTreeMap<&'a str, &'a PersistentVolume>,
    storage_classes: &'a [StorageClass],
}

pub(crate) struct Host {
    pub state: HostState,
    pub allocatable: Resources,
    requested: Resources,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostState {
    Ready,
    /// The node boots, or the decision adds it.
    Upcoming,
    /// The node accepts no pods, leaves, or does not exist.
    Unavailable,
}

/// Everything that a pod needs of its node.
pub(crate) struct Needs<'a> {
    pod: &'a Pod,
    requests: Resources,
    filters: Filters<'a>,
    /// The node affinities of its volumes.
    volumes: Vec<&'a NodeSelector>,
}

/// Why a pod does not fit on a node. Displayed as the predicate of a sentence about the node.
#[derive(strum::Display)]
pub(crate) enum Misfit<'a> {
    #[strum(to_string = "has too little {0}")]
    Short(&'static str),
    #[strum(to_string = "cannot mount one of its volumes")]
    Volume,
    #[strum(to_string = "{0}")]
    Filter(Objection<'a>),
}

impl<'a> Simulation<'a> {
    pub fn new(objects: &'a Objects, groups: &'a [Group], daemon_pods: &'a [Pod]) -> Self {
        let key =
            |claim: &'a PersistentVolumeClaim| (namespace(&claim.metadata), name(&claim.metadata).to_owned());
        let mut simulation = Self {
            cluster: Cluster::new(&objects.namespaces),
            hosts: Vec::new(),
            daemon_pods,
            claims: objects.claims.iter().map(|claim| (key(claim), claim)).collect(),
            volumes: objects.volumes.iter().map(|volume| (name(&volume.metadata), volume)).collect(),
            storage_classes: &objects.storage_classes,
        };

        let mut booting = BTreeMap::new();
        for group in groups {
            for (name, member) in &group.members {
                booting.extend(member.booting.as_ref().map(|node| (name.as_str(), (node, group))));
            }
        }

        let mut hosts = BTreeMap::new();
        for node in &objects.nodes {
            let accepts_pods = is_node_ready(node) && !is_cordoned(node) && !taints(node).any(is_temporary);
            if accepts_pods || is_cordoned(node) {
                booting.remove(label(node, NODE_LABEL).unwrap_or_default());
            }
            let state = if accepts_pods { HostState::Ready } else { HostState::Unavailable };
            hosts.insert(name(&node.metadata), simulation.add_host(node, allocatable(node), state));
        }
        for pod in objects.pods.iter().filter(|pod| is_live(pod) && !is_expendable(pod)) {
            if let Some(host) = node_name(pod).and_then(|name| hosts.get(name)) {
                simulation.place(pod, *host);
            }
        }

        for (node, group) in booting.into_values() {
            let host = simulation.add_spare(node, group);
            simulation.set_state(host, HostState::Upcoming);
        }
        simulation
    }

    fn add_host(&mut self, node: &'a Node, allocatable: Resources, state: HostState) -> usize {
        self.hosts.push(Host { state, allocatable, requested: Resources::default() });
        self.cluster.add_node(node)
    }

    /// Adds a node that does not exist, with the pods of the `DaemonSet`s that it would run.
    pub(crate) fn add_spare(&mut self, node: &'a Node, group: &Group) -> usize {
        let host = self.add_host(node, group.allocatable, HostState::Unavailable);
        self.cluster.set_present(host, false);

        for pod in self.daemon_pods {
            let Some(needs) = self.needs(pod, None).ok().filter(|_| !is_expendable(pod)) else { continue };
            if self.misfit(&needs, host).is_none() {
                self.place(pod, host);
            }
        }
        host
    }

    pub(crate) fn set_state(&mut self, host: usize, state: HostState) {
        self.hosts[host].state = state;
        self.cluster.set_present(host, state != HostState::Unavailable);
    }

    pub(crate) fn place(&mut self, pod: &'a Pod, host: usize) {
        self.cluster.place(pod, host);
        self.hosts[host].requested = self.hosts[host].requested.plus(requests(pod));
    }

    pub(crate) fn unplace_last(&mut self, host: usize) {
        if let Some(pod) = self.cluster.unplace_last(host) {
            self.hosts[host].requested = self.hosts[host].requested.minus(requests(pod));
        }
    }

    /// Fails with a constraint that is not understood. The local volumes of the node `moving_from` follow the pod.
    pub fn needs(&self, pod: &'a Pod, moving_from: Option<&str>) -> Result<Needs<'a>, String> {
        if let Some(constraint) = unknown_constraint(pod) {
            return Err(constraint);
        }

        let mut volumes = Vec::new();
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let claim = match (&volume.persistent_volume_claim, &volume.ephemeral) {
                (Some(source), _) => source.claim_name.clone(),
                // The next pod gets a new claim.
                (_, Some(_)) if node_name(pod).is_none() => {
                    format!("{}-{}", name(&pod.metadata), volume.name)
                }
                _ => continue,
            };
            let Some(bound) = self.bound_volume(namespace(&pod.metadata), claim)? else { continue };

            let home = labels(&bound.metadata).get(NODE_LABEL).map(String::as_str);
            if moving_from.is_none() || home != moving_from {
                let affinity = bound.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
                volumes.extend(affinity.and_then(|affinity| affinity.required.as_ref()));
            }
        }
        Ok(Needs { pod, requests: requests(pod), filters: self.cluster.filters(pod, &[pod]), volumes })
    }

    /// `None` if the claim gets its volume on whichever node the scheduler chooses.
    fn bound_volume(
        &self,
        namespace: &'a str,
        claim: String,
    ) -> Result<Option<&'a PersistentVolume>, String> {
        let key = (namespace, claim);
        let spec = self.claims.get(&key).and_then(|claim| claim.spec.as_ref());
        let spec = spec.ok_or_else(|| format!("the missing claim {}", key.1))?;
        if let Some(volume) = spec.volume_name.as_deref().and_then(|name| self.volumes.get(name)) {
            return Ok(Some(volume));
        }

        let follows_pod = self.storage_classes.iter().any(|class| {
            class.metadata.name == spec.storage_class_name
                && class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
                && class.provisioner != "kubernetes.io/no-provisioner"
                && class.allowed_topologies.is_none()
        });
        if follows_pod { Ok(None) } else { Err(format!("the unbound claim {}", key.1)) }
    }

    pub(crate) fn misfit(&self, needs: &Needs<'a>, host: usize) -> Option<Misfit<'a>> {
        let Host { allocatable, requested, .. } = self.hosts[host];
        let free = allocatable.minus(requested);
        let amounts = [
            ("CPU", needs.requests.cpu_millis, free.cpu_millis),
            ("memory", needs.requests.memory_bytes, free.memory_bytes),
            ("ephemeral storage", needs.requests.disk_bytes, free.disk_bytes),
            ("room for pods", needs.requests.pods, free.pods),
        ];
        if let Some((resource, ..)) = amounts.into_iter().find(|(_, needed, free)| needed > free) {
            return Some(Misfit::Short(resource));
        }

        let node = self.cluster.node(host);
        if !needs.volumes.iter().all(|required| matches_selector(required, node)) {
            return Some(Misfit::Volume);
        }
        self.cluster.objection(&needs.filters, host).map(Misfit::Filter)
    }

    /// Like [`Self::misfit`], for a node that does not exist. The pods of its `DaemonSet`s can meet or violate an affinity.
    pub(crate) fn misfit_on_spare(&mut self, needs: &Needs<'a>, host: usize) -> Option<Misfit<'a>> {
        let pod = needs.pod;
        if pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()).is_none() {
            return self.misfit(needs, host);
        }

        self.cluster.set_present(host, true);
        let filters = self.cluster.filters(pod, &[pod]);
        self.cluster.set_present(host, false);
        self.misfit(&Needs { filters, volumes: needs.volumes.clone(), ..*needs }, host)
    }

    /// The first node in this `state` on which the pod fits.
    pub(crate) fn find_host(&self, needs: &Needs<'a>, state: HostState) -> Option<usize> {
        (0..self.hosts.len())
            .find(|host| self.hosts[*host].state == state && self.misfit(needs, *host).is_none())
    }
}
