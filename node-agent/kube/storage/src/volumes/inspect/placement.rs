//! Chooses the node for a volume that has no data yet: a lost one, or that of a new claim.

use std::collections::{BTreeMap, BTreeSet};

use castrum_kube_api::requests::StorageQuery;
use castrum_model::names::NodeName;
use castrum_model::volumes::Resources;
use k8s_openapi::api::core::v1::Pod;

use super::Snapshot;
use crate::volumes::consumers::{claims, requests};

#[derive(Debug)]
pub struct Placement {
    pub node: NodeName,
    /// The lost volumes that belong on `node`, but name another.
    pub reassigned: Vec<String>,
}

impl Snapshot {
    /// A node that reports a directory for the volume.
    pub fn holder(&self, volume: &str) -> Option<&NodeName> {
        self.usage
            .iter()
            .find_map(|(node, usage)| usage.as_ref().ok()?.volumes.contains_key(volume).then_some(node))
    }

    /// One node for the claims in `together` and for all that share pods with them, or the reason why there is none.
    /// `sizes` has the bytes that will be restored. Claims have their full names.
    pub fn place(
        &self,
        together: BTreeSet<String>,
        sizes: &BTreeMap<String, u64>,
    ) -> Result<Placement, String> {
        let group = self.connected_claims(together);
        let (lost, intact): (Vec<_>, Vec<_>) = self
            .volumes
            .iter()
            .filter_map(|object| self.local_volume(object))
            .filter(|(_, volume)| volume.claim.as_ref().is_some_and(|claim| group.contains(claim)))
            .partition(|(node, volume)| volume.is_lost || !self.usage.contains_key(node));

        let bytes = group.iter().filter_map(|claim| sizes.get(claim)).copied().fold(0, u64::saturating_add);
        let node = match intact.first() {
            Some((node, _)) => node.clone(),
            None => self.choose_node(&group, lost.first().map(|(node, _)| node), bytes)?,
        };

        let elsewhere = lost.into_iter().filter(|(current, _)| *current != node);
        let reassigned = elsewhere.map(|(_, volume)| volume.name).collect();
        Ok(Placement { node, reassigned })
    }

    fn connected_claims(&self, mut group: BTreeSet<String>) -> BTreeSet<String> {
        loop {
            let count = group.len();
            for pod in self.pods.iter().chain(&self.templates) {
                if uses_any(pod, &group) {
                    group.extend(claims(pod));
                }
            }
            if group.len() == count {
                return group;
            }
        }
    }

    /// Prefers the `current` node, on whose previous machine the pods have run.
    fn choose_node(
        &self,
        group: &BTreeSet<String>,
        current: Option<&NodeName>,
        disk_bytes: u64,
    ) -> Result<NodeName, String> {
        let storage = self.report(&StorageQuery::default());
        if let Some(node) = current
            && storage.targets.get(node).is_some_and(|free| free.disk_bytes >= disk_bytes)
        {
            return Ok(node.clone());
        }

        let pods: Vec<_> = self.pods.iter().filter(|pod| uses_any(pod, group)).collect();
        let templates: Vec<_> = self.templates.iter().filter(|pod| uses_any(pod, group)).collect();
        let requesting = if pods.is_empty() { &templates } else { &pods };
        let size = Resources { disk_bytes, ..Resources::default() };
        let needs = requesting.iter().copied().map(requests).fold(size, Resources::plus);

        let unsuitable = self.unsuitable_nodes(current, &pods, &templates);
        storage.best_target(needs, &unsuitable, |_| true, &BTreeSet::new())
    }
}

fn uses_any(pod: &Pod, group: &BTreeSet<String>) -> bool {
    claims(pod).any(|claim| group.contains(&claim))
}

#[cfg(test)]
mod tests {
    use castrum_kube_api::keys::STORAGE_NODE_LABEL;
    use castrum_kube_api::volumes::PROVISIONER;
    use castrum_kube_runtime::api::{NODE_LABEL, from_yaml};
    use serde_json::{from_value, json};

    use super::*;
    use crate::volumes::server::Usage;

    /// Places the claim `data`. Its pod also has `wal`, and cannot run on the largest node. Both volumes name `home`.
    fn place(home: &str, has_wal: bool, bytes_each: u64) -> Result<Placement, String> {
        let disks = [("agents-1", 10, "ssd"), ("agents-2", 100, "ssd"), ("agents-3", 1000, "hdd")];
        let nodes = disks.map(|(name, _, disk)| {
            let labels = json!({ NODE_LABEL: name, STORAGE_NODE_LABEL: "true", "disk": disk });
            json!({ "metadata": { "name": name, "labels": labels }, "status": { "allocatable": { "pods": "9" } } })
        });
        let usage = disks.map(|(name, free_bytes, _)| {
            let wal = (has_wal && name == home).then(|| ("pvc-wal".to_owned(), None));
            let usage = Usage { free_bytes, volumes: wal.into_iter().collect(), trash: Vec::new() };
            (name.parse::<NodeName>().unwrap(), Ok(usage))
        });
        let volumes = ["data", "wal"].map(|claim| {
            json!({
                "metadata": {
                    "name": format!("pvc-{claim}"),
                    "labels": { NODE_LABEL: home },
                    "annotations": { "pv.kubernetes.io/provisioned-by": PROVISIONER },
                },
                "spec": { "claimRef": { "namespace": "shop", "name": claim } },
                "status": { "phase": "Bound" },
            })
        });
        let pods = from_yaml(
            "
- metadata: {namespace: shop, name: db}
  spec:
    nodeSelector: {disk: ssd}
    volumes: [{persistentVolumeClaim: {claimName: data}}, {persistentVolumeClaim: {claimName: wal}}]",
        );

        let snapshot = Snapshot {
            nodes: from_value(json!(nodes)).unwrap(),
            volumes: from_value(json!(volumes)).unwrap(),
            usage: usage.into(),
            pods,
            namespaces: Vec::new(),
            deleted_claims: BTreeSet::new(),
            templates: Vec::new(),
            budgets: Vec::new(),
            moves: Vec::new(),
        };
        let sizes = BTreeMap::from(["shop/data", "shop/wal"].map(|claim| (claim.to_owned(), bytes_each)));
        snapshot.place(["shop/data".to_owned()].into(), &sizes)
    }

    #[test]
    fn lost_volume_stays_on_a_node_that_has_room_or_another_volume_of_its_pod() {
        for (has_wal, bytes_each) in [(false, 5), (true, 50)] {
            let placement = place("agents-1", has_wal, bytes_each).unwrap();
            assert_eq!((placement.node.as_str(), placement.reassigned.len()), ("agents-1", 0));
        }
    }

    #[test]
    fn lost_volumes_of_a_pod_go_together_to_a_node_on_which_it_can_run() {
        for home in ["agents-1", "agents-9"] {
            let placement = place(home, false, 6).unwrap();
            assert_eq!(placement.node.as_str(), "agents-2");
            assert_eq!(placement.reassigned, ["pvc-data", "pvc-wal"]);
        }
        assert!(place("agents-9", false, 60).unwrap_err().contains("agents-3 does not satisfy"));
    }
}
