//! Lists claims with their volumes and the pods that use them.

use std::collections::BTreeMap;

use castrum_kube_api::backups::{MODE_ANNOTATION, VERIFY_NAMESPACE};
use castrum_kube_api::keys::{NODE_LABEL, STAGE_ANNOTATION};
use castrum_kube_api::pods;
use castrum_model::backup::{BackupSubject, LastRestore};
use castrum_model::names::NodeName;
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::{Client, ResourceExt as _};

use super::ext::{ApiExt as _, ClientExt as _, ObjectExt as _};
use super::volumes::{claim_name, ends_with_pod};
use crate::Error;

/// Marks the pods that only mount a claim for Castrum.
const HELPER_LABEL: &str = "castrum.internal/volume-helper";

/// A claim with its volume and the pods that use it.
pub struct Claim {
    pub name: ClaimName,
    object: PersistentVolumeClaim,
    volume: Option<Box<PersistentVolume>>,
    pods: Vec<Pod>,
}

/// Lists all claims, except those that end with their pod or test a backup, and deleted ones that no running pod uses.
pub async fn list(client: &Client) -> Result<Vec<Claim>, Error> {
    let claims = client.all::<PersistentVolumeClaim>().list_all().await?;
    if claims.is_empty() {
        return Ok(Vec::new());
    }

    let volumes = client.all::<PersistentVolume>().list_all().await?;
    let mut volumes: BTreeMap<_, _> =
        volumes.into_iter().map(|volume| (volume.name_any(), Box::new(volume))).collect();

    let mut pods: BTreeMap<ClaimName, Vec<Pod>> = BTreeMap::new();
    for pod in client.all().list_all().await? {
        for claim in claims_of(&pod) {
            pods.entry(claim).or_default().push(pod.clone());
        }
    }

    let claims = claims.into_iter().map(|object| {
        let name = claim_name(&object);
        let volume = volumes.remove(volume_name(&object));
        Claim { volume, pods: pods.remove(&name).unwrap_or_default(), name, object }
    });
    Ok(claims.filter(Claim::has_wanted_data).collect())
}

/// Empty unless the claim is bound, because a tenant can write the name of another's volume into a claim.
fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    if matches!(claim.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Pending" | "Lost")) {
        return "";
    }
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
}

/// The pods that use a claim or wait for it, apart from those of Jobs, which are meant to end.
pub async fn long_running_pods(client: &Client, claim: &ClaimName) -> Result<Vec<Pod>, Error> {
    let belongs_to_job = |pod: &Pod| pod.owner_references().iter().any(|owner| owner.kind == "Job");
    let mut pods = client.within::<Pod>(&claim.namespace).list_all().await?;
    pods.retain(|pod| claims_of(pod).contains(claim) && !pod.is_terminating() && !belongs_to_job(pod));
    Ok(pods)
}

/// Whether Kubernetes has a Node object for `node`.
pub async fn is_registered(client: &Client, node: &NodeName) -> Result<bool, Error> {
    let objects = client.all::<Node>().list_all().await?;
    Ok(objects.iter().any(|object| object.label(NODE_LABEL) == Some(node.as_str())))
}

/// The claims that a workload's pod uses, or will use.
fn claims_of(pod: &Pod) -> Vec<ClaimName> {
    if !pods::is_live(pod) || pod.label(HELPER_LABEL).is_some() {
        return Vec::new();
    }
    let namespace = pod.namespace_name();
    pods::claim_names(pod).map(|name| ClaimName { namespace: namespace.into(), name: name.into() }).collect()
}

impl Claim {
    pub fn is_bound(&self) -> bool {
        self.volume.is_some()
    }

    pub fn subject(&self) -> BackupSubject {
        BackupSubject::Claim { claim: self.name.clone(), uid: self.uid().to_owned() }
    }

    /// Whether the claim exists only until its pods stop.
    pub fn is_deleted(&self) -> bool {
        self.object.is_terminating()
    }

    pub fn uid(&self) -> &str {
        self.object.metadata.uid.as_deref().unwrap_or_default()
    }

    fn has_wanted_data(&self) -> bool {
        let has_running_pod = self.running_on().next().is_some();
        let is_temporary = ends_with_pod(&self.object) || self.name.namespace == VERIFY_NAMESPACE;
        !is_temporary && (!self.is_deleted() || has_running_pod)
    }

    /// The names of the Nodes that run a pod with the claim.
    pub(super) fn running_on(&self) -> impl Iterator<Item = &str> {
        self.pods.iter().filter(|pod| !pod.is_terminating()).filter_map(pods::node_name)
    }

    pub fn has_ready_pod(&self) -> bool {
        self.pods.iter().any(pods::is_ready)
    }

    /// The name and the node of the volume, if the built-in provisioner has created it.
    pub fn local_volume(&self) -> Option<(&str, NodeName)> {
        let volume = self.volume.as_ref()?;
        volume.annotation(STAGE_ANNOTATION)?;
        Some((volume.name(), volume.label(NODE_LABEL)?.parse().ok()?))
    }

    pub fn last_restore(&self) -> Option<LastRestore> {
        LastRestore::read(self.volume.as_deref()?.annotations(), self.uid())
    }

    /// Why the files cannot be reached, to follow "because".
    pub fn obstacle(&self) -> Option<&'static str> {
        if self.object.spec.as_ref()?.volume_mode.as_deref() == Some("Block") {
            Some("it is a block device")
        } else {
            self.volume.as_ref()?.spec.as_ref()?.host_path.as_ref().map(|_| "it is a `hostPath` volume")
        }
    }

    /// Whether the owner wants no backups. The claim's own annotation precedes those of its pods, which must all agree.
    pub fn is_skipped(&self) -> bool {
        if let Some(mode) = self.object.annotation(MODE_ANNOTATION) {
            return mode == "skip";
        }
        !self.pods.is_empty() && self.pods.iter().all(|pod| pod.annotation(MODE_ANNOTATION) == Some("skip"))
    }
}

#[cfg(test)]
mod tests {
    use kube::api::ObjectMeta;

    use super::*;

    #[test]
    fn claim_is_skipped_by_its_own_annotation_or_by_all_its_pods() {
        let metadata = |mode: &str| ObjectMeta {
            annotations: (!mode.is_empty()).then(|| [(MODE_ANNOTATION.to_owned(), mode.to_owned())].into()),
            ..ObjectMeta::default()
        };
        let is_skipped = |own: &str, pods: &[&str]| {
            let claim = Claim {
                name: ClaimName { namespace: "shop".to_owned(), name: "data".to_owned() },
                object: PersistentVolumeClaim { metadata: metadata(own), ..PersistentVolumeClaim::default() },
                volume: None,
                pods: pods.iter().map(|mode| Pod { metadata: metadata(mode), ..Pod::default() }).collect(),
            };
            claim.is_skipped()
        };

        assert!(is_skipped("", &["skip"]));
        assert!(is_skipped("skip", &["live"]));
        assert!(!is_skipped("", &[]));
        assert!(!is_skipped("", &["skip", ""]));
        assert!(!is_skipped("freeze", &["skip"]));
    }
}
