//! Finds the load balancers and disks that a cloud's controllers have created for workloads, and has them deleted.

use std::collections::BTreeSet;

use castrum_kube_api::keys::PROVISIONED_BY_ANNOTATION;
use castrum_kube_api::pods;
use k8s_openapi::api::core::v1::{Namespace, ObjectReference, PersistentVolume, Pod, ResourceQuota, Service};
use kube::{Client, Resource as _, ResourceExt as _};
use serde_json::json;
use tokio::time::sleep;

use super::ext::{ApiExt as _, ClientExt as _, Meta, ObjectExt as _};
use super::poll::POLL_INTERVAL;
use super::volumes::ClaimMeta;
use crate::Error;

/// A controller sets its finalizer before it creates a load balancer, and removes it after the deletion. These are the
/// finalizers of the controller managers and of the AWS Load Balancer Controller.
const FINALIZERS: [&str; 2] = ["service.kubernetes.io/load-balancer-cleanup", "service.k8s.aws/resources"];
const DISK_DRIVERS: [&str; 4] =
    ["ebs.csi.aws.com", "pd.csi.storage.gke.io", "disk.csi.azure.com", "cinder.csi.openstack.org"];
const QUOTA: &str = "castrum-destroy";

/// A cloud resource that exists for a Kubernetes object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum WorkloadResource {
    #[display("the load balancer of the Service {service}")]
    LoadBalancer { service: ObjectId },
    #[display("the disk {id} of the claim {claim}")]
    Disk { id: String, claim: ObjectId },
    /// A disk that must outlive its claim, or that the cluster did not create.
    #[display("the disk {id} of the retained volume {volume}")]
    RetainedDisk { id: String, volume: String },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{namespace}/{name}")]
pub struct ObjectId {
    namespace: String,
    name: String,
    uid: String,
}

impl ObjectId {
    fn of(reference: ObjectReference) -> Option<Self> {
        Some(Self { namespace: reference.namespace?, name: reference.name?, uid: reference.uid? })
    }
}

impl WorkloadResource {
    pub fn is_retained(&self) -> bool {
        self.owner().is_none()
    }

    /// The object whose deletion deletes the resource.
    fn owner(&self) -> Option<&ObjectId> {
        match self {
            Self::LoadBalancer { service } => Some(service),
            Self::Disk { claim, .. } => Some(claim),
            Self::RetainedDisk { .. } => None,
        }
    }

    /// Deletes the Service, or the claim with its pods. Does not wait for the controller.
    pub async fn request_deletion(&self, client: &Client) -> Result<(), Error> {
        match self {
            Self::LoadBalancer { service } => {
                client.within::<Meta<Service>>(&service.namespace).remove(&service.name).await
            }
            Self::Disk { claim, .. } => delete_claim(client, claim).await,
            Self::RetainedDisk { .. } => Ok(()),
        }
    }
}

/// A resource is listed until its controller has deleted it.
pub async fn list(client: &Client) -> Result<BTreeSet<WorkloadResource>, Error> {
    let services = client.all().list_all().await?;
    let volumes = client.all().list_all().await?;
    Ok(services.iter().filter_map(load_balancer).chain(volumes.into_iter().filter_map(disk)).collect())
}

fn load_balancer(service: &Meta<Service>) -> Option<WorkloadResource> {
    let has_finalizer = service.finalizers().iter().any(|name| FINALIZERS.contains(&name.as_str()));
    let service = ObjectId::of(service.object_ref(&()))?;
    has_finalizer.then_some(WorkloadResource::LoadBalancer { service })
}

fn disk(mut volume: PersistentVolume) -> Option<WorkloadResource> {
    let spec = volume.spec.take()?;
    let csi = spec.csi.filter(|csi| DISK_DRIVERS.contains(&csi.driver.as_str()))?;

    let ends_with_claim = spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete")
        && volume.annotation(PROVISIONED_BY_ANNOTATION) == Some(&csi.driver);
    Some(match spec.claim_ref.and_then(ObjectId::of) {
        Some(claim) if ends_with_claim => WorkloadResource::Disk { id: csi.volume_handle, claim },
        _ => WorkloadResource::RetainedDisk { id: csi.volume_handle, volume: volume.name_any() },
    })
}

/// A claim stays while a scheduled pod uses it. The replacements of those pods cannot be scheduled.
async fn delete_claim(client: &Client, claim: &ObjectId) -> Result<(), Error> {
    let claims = client.within::<ClaimMeta>(&claim.namespace);
    let current = claims.find(&claim.name).await?.filter(|found| found.uid().as_ref() == Some(&claim.uid));
    let Some(current) = current else { return Ok(()) };
    claims.remove(&claim.name).await?;

    let api = client.within::<Pod>(&claim.namespace);
    for pod in &api.list_all().await? {
        // A pod owns the claim of its generic ephemeral volume.
        let uses_claim = pods::claim_names(pod).any(|name| name == claim.name)
            || current.owner_references().iter().any(|owner| pod.uid().as_ref() == Some(&owner.uid));
        if uses_claim && pods::node_name(pod).is_some() && !pod.is_terminating() {
            api.remove(pod.name()).await?;
        }
    }
    Ok(())
}

/// Keeps controllers, such as that of a `StatefulSet`, from creating the Services and claims of `resources` again.
pub async fn forbid_new(client: &Client, resources: &BTreeSet<WorkloadResource>) -> Result<(), Error> {
    let quota = json!({
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": { "name": QUOTA },
        "spec": { "hard": { "persistentvolumeclaims": "0", "services.loadbalancers": "0" } },
    });

    for namespace in namespaces(resources) {
        // Nothing can be created in a namespace that is being deleted, not even a quota.
        if client.all::<Namespace>().find(namespace).await?.is_none_or(|found| found.is_terminating()) {
            continue;
        }

        // A quota has no effect until its controller has written its status.
        let quotas = client.within::<ResourceQuota>(namespace);
        while quotas.apply(QUOTA, QUOTA, &quota).await?.and_then(|applied| applied.status?.hard).is_none() {
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Undoes [`forbid_new`].
pub async fn allow_new(client: &Client, resources: &BTreeSet<WorkloadResource>) -> Result<(), Error> {
    for namespace in namespaces(resources) {
        client.within::<ResourceQuota>(namespace).remove(QUOTA).await?;
    }
    Ok(())
}

fn namespaces(resources: &BTreeSet<WorkloadResource>) -> BTreeSet<&str> {
    resources.iter().filter_map(|resource| Some(resource.owner()?.namespace.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_that_its_driver_would_delete_is_not_retained() {
        let is_retained = |driver: &str, provisioner: &str, policy: &str| {
            let claim = json!({ "namespace": "shop", "name": "data", "uid": "a" });
            let volume = json!({
                "metadata": { "annotations": { PROVISIONED_BY_ANNOTATION: provisioner } },
                "spec": { "csi": { "driver": driver }, "claimRef": claim, "persistentVolumeReclaimPolicy": policy },
            });
            disk(serde_json::from_value(volume).unwrap()).map(|disk| disk.is_retained())
        };
        let ebs = DISK_DRIVERS[0];

        assert_eq!(is_retained(ebs, ebs, "Delete"), Some(false));
        assert_eq!(is_retained(ebs, ebs, "Retain"), Some(true));
        assert_eq!(is_retained(ebs, "", "Delete"), Some(true));
        assert_eq!(is_retained("nfs.csi.k8s.io", "nfs.csi.k8s.io", "Delete"), None);
    }
}
