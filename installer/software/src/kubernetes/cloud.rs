//! Finds the load balancers and disks that a cloud's controllers have created for workloads, and has them deleted.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::json;
use tokio::time::sleep;

use super::POLL_INTERVAL;
use super::api::{Api, parse};
use super::objects::{AnyObject, PersistentVolume, Pod};
use crate::Error;

/// A controller sets its finalizer before it creates a load balancer, and removes it after the deletion. These are the
/// finalizers of the controller managers and of the AWS Load Balancer Controller.
const FINALIZERS: [&str; 2] = ["service.kubernetes.io/load-balancer-cleanup", "service.k8s.aws/resources"];
const DISK_DRIVERS: [&str; 4] =
    ["ebs.csi.aws.com", "pd.csi.storage.gke.io", "disk.csi.azure.com", "cinder.csi.openstack.org"];
/// A driver deletes only the volumes that name it in this annotation.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const QUOTA: &str = "castrum-destroy";

/// A cloud resource that exists for a Kubernetes object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkloadResource {
    LoadBalancer {
        service: ObjectId,
    },
    Disk {
        id: String,
        claim: ObjectId,
    },
    /// A disk that must outlive its claim, or that the cluster did not create.
    RetainedDisk {
        id: String,
        volume: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectId {
    namespace: String,
    name: String,
    uid: String,
}

impl ObjectId {
    fn path(&self, collection: &str) -> String {
        format!("/api/v1/namespaces/{}/{collection}/{}", self.namespace, self.name)
    }
}

impl fmt::Display for WorkloadResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LoadBalancer { service } => {
                write!(f, "the load balancer of the Service {}/{}", service.namespace, service.name)
            }
            Self::Disk { id, claim } => {
                write!(f, "the disk {id} of the claim {}/{}", claim.namespace, claim.name)
            }
            Self::RetainedDisk { id, volume } => write!(f, "the disk {id} of the retained volume {volume}"),
        }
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
    pub async fn request_deletion(&self, api: &Api) -> Result<(), Error> {
        match self {
            Self::LoadBalancer { service } => api.delete(&service.path("services")).await,
            Self::Disk { claim, .. } => delete_claim(api, claim).await,
            Self::RetainedDisk { .. } => Ok(()),
        }
    }
}

/// A resource is listed until its controller has deleted it.
pub async fn list(api: &Api) -> Result<BTreeSet<WorkloadResource>, Error> {
    let services = api.list_as("/api/v1/services", &[]).await?;
    let volumes = api.list_as("/api/v1/persistentvolumes", &[]).await?;
    Ok(services.into_iter().filter_map(load_balancer).chain(volumes.into_iter().filter_map(disk)).collect())
}

fn load_balancer(AnyObject { metadata }: AnyObject) -> Option<WorkloadResource> {
    let has_finalizer = metadata.finalizers.iter().any(|name| FINALIZERS.contains(&name.as_str()));
    let service = ObjectId { namespace: metadata.namespace, name: metadata.name, uid: metadata.uid };
    has_finalizer.then_some(WorkloadResource::LoadBalancer { service })
}

fn disk(PersistentVolume { metadata, spec }: PersistentVolume) -> Option<WorkloadResource> {
    if !DISK_DRIVERS.contains(&spec.csi.driver.as_str()) {
        return None;
    }
    let ends_with_claim = spec.persistent_volume_reclaim_policy == "Delete"
        && metadata.annotations.get(PROVISIONED_BY) == Some(&spec.csi.driver);
    let id = spec.csi.volume_handle;
    Some(match spec.claim_ref {
        Some(claim) if ends_with_claim && !claim.uid.is_empty() => {
            let claim = ObjectId { namespace: claim.namespace, name: claim.name, uid: claim.uid };
            WorkloadResource::Disk { id, claim }
        }
        _ => WorkloadResource::RetainedDisk { id, volume: metadata.name },
    })
}

/// A claim stays while a scheduled pod uses it. The replacements of those pods cannot be scheduled.
async fn delete_claim(api: &Api, claim: &ObjectId) -> Result<(), Error> {
    let path = claim.path("persistentvolumeclaims");
    let current: Option<AnyObject> = parse(&api.get(&path).await?)?;
    let Some(current) = current.filter(|current| current.metadata.uid == claim.uid) else { return Ok(()) };
    api.delete(&path).await?;

    let pods = format!("/api/v1/namespaces/{}/pods", claim.namespace);
    for Pod { metadata, spec, .. } in api.list_as(&pods, &[]).await? {
        // A pod owns the claim of its generic ephemeral volume.
        let uses_claim =
            spec.volumes.iter().any(|volume| volume.persistent_volume_claim.claim_name == claim.name)
                || current.metadata.owner_references.iter().any(|owner| owner.uid == metadata.uid);
        if uses_claim && spec.node_name.is_some() && metadata.deletion_timestamp.is_none() {
            api.delete(&format!("{pods}/{}", metadata.name)).await?;
        }
    }
    Ok(())
}

/// Keeps controllers, such as that of a `StatefulSet`, from creating the Services and claims of `resources` again.
pub async fn forbid_new(api: &Api, resources: &BTreeSet<WorkloadResource>) -> Result<(), Error> {
    let quota = json!({
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": { "name": QUOTA },
        "spec": { "hard": { "persistentvolumeclaims": "0", "services.loadbalancers": "0" } },
    });
    for namespace in namespaces(resources) {
        // Nothing can be created in a namespace that is being deleted, not even a quota.
        let current: Option<AnyObject> = parse(&api.get(&format!("/api/v1/namespaces/{namespace}")).await?)?;
        if current.is_none_or(|current| current.metadata.deletion_timestamp.is_some()) {
            continue;
        }
        // A quota has no effect until its controller has written its status.
        while api
            .apply(&quota_path(namespace), QUOTA, &quota.to_string())
            .await?
            .pointer("/status/hard")
            .is_none()
        {
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Undoes [`forbid_new`].
pub async fn allow_new(api: &Api, resources: &BTreeSet<WorkloadResource>) -> Result<(), Error> {
    for namespace in namespaces(resources) {
        api.delete(&quota_path(namespace)).await?;
    }
    Ok(())
}

fn namespaces(resources: &BTreeSet<WorkloadResource>) -> BTreeSet<&str> {
    resources.iter().filter_map(|resource| Some(resource.owner()?.namespace.as_str())).collect()
}

fn quota_path(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/resourcequotas/{QUOTA}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_that_its_driver_would_delete_is_not_retained() {
        let is_retained = |driver: &str, provisioner: &str, policy: &str| {
            let volume = json!({
                "metadata": { "annotations": { PROVISIONED_BY: provisioner } },
                "spec": { "csi": { "driver": driver }, "claimRef": { "uid": "a" }, "persistentVolumeReclaimPolicy": policy },
            });
            disk(parse(&volume).unwrap()).map(|disk| disk.is_retained())
        };
        let ebs = DISK_DRIVERS[0];

        assert_eq!(is_retained(ebs, ebs, "Delete"), Some(false));
        assert_eq!(is_retained(ebs, ebs, "Retain"), Some(true));
        assert_eq!(is_retained(ebs, "", "Delete"), Some(true));
        assert_eq!(is_retained("nfs.csi.k8s.io", "nfs.csi.k8s.io", "Delete"), None);
    }
}
