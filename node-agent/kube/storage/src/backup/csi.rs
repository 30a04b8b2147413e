//! Reads volumes through snapshots of their CSI driver. See <https://kubernetes.io/docs/concepts/storage/volume-snapshots/>.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use castrum_kube_runtime::controller::Lenient;
use castrum_model::volumes::ClaimName;
use futures_util::future::{join_all, try_join_all};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, PostParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::claims::Claim;
use super::client::{FileLocation, Frozen};
use super::cluster::Cluster;
use super::mount::{self, Mount};
use super::options;
use super::temporary::TemporaryName;

const GROUP: &str = "snapshot.storage.k8s.io";
const DEFAULT_CLASS_ANNOTATION: &str = "snapshot.storage.kubernetes.io/is-default-class";
/// A cloud uploads a snapshot before it is ready.
const READY_TIMEOUT: Duration = Duration::from_mins(45);

pub fn snapshot_kind() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", "VolumeSnapshot"))
}

/// A `VolumeSnapshot`. Dropping it deletes the object, and the claim that was made from it.
pub struct Snapshot {
    api: Api<DynamicObject>,
    name: TemporaryName,
}

/// Takes snapshots of all `claims` at one instant. `None` unless each has a `VolumeSnapshotClass`.
pub async fn take(cluster: &Cluster, claims: &[&Claim], timeout: Duration) -> Result<Option<Vec<Snapshot>>> {
    let Some(classes) = find_classes(cluster, claims).await? else { return Ok(None) };
    let frozen = if claims.len() > 1 { freeze(cluster, claims).await? } else { Vec::new() };

    let cuts =
        claims.iter().zip(&classes).map(|(claim, class)| Snapshot::cut(cluster, claim, class, timeout));
    let snapshots = try_join_all(cuts).await;
    for was_frozen in join_all(frozen.into_iter().map(Frozen::thaw)).await {
        ensure!(was_frozen?, "the snapshots took longer than the pods may stay frozen");
    }
    snapshots.map(Some)
}

async fn find_classes(cluster: &Cluster, claims: &[&Claim]) -> Result<Option<Vec<String>>> {
    let drivers =
        claims.iter().map(|claim| Some(&claim.volume.as_ref()?.spec.as_ref()?.csi.as_ref()?.driver));
    let Some(drivers) = drivers.collect::<Option<Vec<_>>>() else { return Ok(None) };

    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", "VolumeSnapshotClass"));
    let classes = list_if_defined(cluster, &kind, &ListParams::default()).await?;
    Ok(drivers.into_iter().map(|driver| choose_class(&classes, driver)).collect())
}

/// With the policy `Retain`, every backup would leave a snapshot behind.
fn choose_class(classes: &[DynamicObject], driver: &str) -> Option<String> {
    classes
        .iter()
        .filter(|class| class.data["driver"] == driver && class.data["deletionPolicy"] == "Delete")
        .max_by_key(|class| {
            class.annotations().get(DEFAULT_CLASS_ANNOTATION).is_some_and(|value| value == "true")
        })
        .map(DynamicObject::name_any)
}

async fn freeze(cluster: &Cluster, claims: &[&Claim]) -> Result<Vec<Frozen>> {
    let mut by_node: BTreeMap<&str, Vec<FileLocation>> = BTreeMap::new();
    for claim in claims {
        for (pod, node) in claim.scheduled_pods() {
            by_node.entry(node).or_default().push(mount::location(claim, pod));
        }
    }

    let workers = try_join_all(by_node.keys().map(|node| cluster.worker_on(node))).await?;
    let pause = options::max_pause(claims);
    let freezes = workers.iter().zip(by_node.values());
    try_join_all(freezes.map(|(worker, locations)| worker.freeze(locations, pause))).await
}

impl Snapshot {
    async fn cut(cluster: &Cluster, claim: &Claim, class: &str, timeout: Duration) -> Result<Self> {
        let kind = snapshot_kind();
        let api = Api::namespaced_with(cluster.client.clone(), &claim.name.namespace, &kind);
        let snapshot = Self { api, name: cluster.temporary.reserve() };

        let spec = json!({ "volumeSnapshotClassName": class, "source": { "persistentVolumeClaimName": claim.name.name } });
        let mut object = DynamicObject::new(snapshot.name.as_str(), &kind).data(json!({ "spec": spec }));
        object.metadata = snapshot.name.metadata();
        let created = snapshot.api.create(&PostParams::default(), &object).await;
        created.context("failed to create a VolumeSnapshot")?;

        // The time is set once later writes cannot reach the snapshot.
        snapshot.wait_until(|status| status["creationTime"].is_string(), timeout).await?;
        Ok(snapshot)
    }

    /// The snapshot controller retries after an error.
    async fn wait_until(&self, is_done: fn(&Value) -> bool, timeout: Duration) -> Result<()> {
        let started = Instant::now();
        loop {
            let object = self.api.get(self.name.as_str()).await?;
            let status = &object.data["status"];
            if is_done(status) {
                return Ok(());
            }

            ensure!(
                started.elapsed() < timeout,
                "the VolumeSnapshot was not ready within {} s: {}",
                timeout.as_secs(),
                status["error"]["message"].as_str().unwrap_or("check the snapshot controller")
            );
            sleep((started.elapsed() / 10).clamp(Duration::from_millis(100), Duration::from_secs(10))).await;
        }
    }

    /// Creates a claim like `source` from the snapshot, and mounts it.
    pub async fn mount(&self, cluster: &Cluster, source: &Claim, timeout: Duration) -> Result<Mount> {
        self.wait_until(|status| status["readyToUse"] == true, READY_TIMEOUT).await?;

        let volume =
            source.volume.as_ref().and_then(|volume| volume.spec.as_ref()).context("the volume is gone")?;
        let spec = json!({
            "accessModes": volume.access_modes,
            "storageClassName": volume.storage_class_name,
            "resources": { "requests": volume.capacity },
            "dataSource": { "apiGroup": GROUP, "kind": "VolumeSnapshot", "name": self.name.as_str() },
        });
        let object: PersistentVolumeClaim =
            serde_json::from_value(json!({ "metadata": self.name.metadata(), "spec": spec }))?;
        let api = Api::<PersistentVolumeClaim>::namespaced(cluster.client.clone(), &source.name.namespace);
        let created = api.create(&PostParams::default(), &object).await;
        let object = created.context("failed to create a claim from the VolumeSnapshot")?;

        // The source's pods give the helper pod its tolerations and its affinity.
        let name = ClaimName { namespace: source.name.namespace.clone(), name: object.name_any() };
        let copy = Claim { name, object, volume: None, pods: source.pods.clone(), ended_pod: None };
        let mount = mount::hold(cluster, &copy, timeout).await?;

        // Kubernetes prefers an available volume of the class to a new one, even for a claim with a data source.
        let is_new =
            matches!(&mount.location, FileLocation::PodMount { volume, .. } if volume.ends_with(copy.uid()));
        ensure!(is_new, "the claim for the VolumeSnapshot was bound to an existing volume");
        Ok(mount)
    }
}

/// Empty if the cluster lacks the kind's `CustomResourceDefinition`.
pub async fn list_if_defined(
    cluster: &Cluster,
    kind: &ApiResource,
    params: &ListParams,
) -> Result<Vec<DynamicObject>> {
    match Api::<Lenient<DynamicObject>>::all_with(cluster.client.clone(), kind).list(params).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
        listed => Ok(listed?.into_iter().filter_map(|read| read.object).collect()),
    }
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn default_class_of_the_driver_wins_unless_it_retains_snapshots() {
        let default = format!("annotations: {{{DEFAULT_CLASS_ANNOTATION}: 'true'}}");
        let classes: Vec<_> = from_yaml(&format!(
            "
- {{metadata: {{name: a, {default}}}, driver: ebs, deletionPolicy: Delete}}
- {{metadata: {{name: b}}, driver: ebs, deletionPolicy: Delete}}
- {{metadata: {{name: c, {default}}}, driver: rbd, deletionPolicy: Retain}}"
        ));

        assert_eq!(choose_class(&classes, "ebs").unwrap(), "a");
        assert_eq!(choose_class(&classes, "rbd"), None);
    }
}
