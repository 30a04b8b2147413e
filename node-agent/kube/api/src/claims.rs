//! Joins claims with their volumes and pods, so that the CLI and the backup controller see the same claims.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use castrum_model::backup::{BackupSubject, LastRestore};
use castrum_model::names::NodeName;
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::ResourceExt;

use crate::backups::{CHECK_ANNOTATION, MODE_ANNOTATION, VERIFY_NAMESPACE};
use crate::keys::{NODE_LABEL, STAGE_ANNOTATION};
use crate::pods;

/// A tenant who gives an object this label and this prefix loses only that object.
pub const TEMPORARY_LABEL: &str = "castrum.internal/volume-helper";
pub const TEMPORARY_PREFIX: &str = "castrum-backup-";

/// A claim with its volume and the pods that use it.
#[derive(Clone)]
pub struct Claim {
    pub name: ClaimName,
    pub object: PersistentVolumeClaim,
    pub volume: Option<Box<PersistentVolume>>,
    /// The pods that run or may still start, except the temporary ones. Claims share them, because one pod can
    /// name thousands of claims.
    pub pods: Vec<Rc<Pod>>,
    /// The pod that best describes the claim's check, among those that have ended.
    pub ended_pod: Option<Rc<Pod>>,
}

/// The pods that name each claim.
#[derive(Default)]
pub struct ClaimUsers(BTreeMap<ClaimName, Users>);

impl ClaimUsers {
    /// Ignores a temporary pod.
    pub fn add(&mut self, pod: Pod) {
        if is_temporary(&pod) {
            return;
        }

        let pod = Rc::new(pod);
        for name in pods::claim_names(&pod).collect::<BTreeSet<_>>() {
            let claim = ClaimName { namespace: pod.namespace().unwrap_or_default(), name: name.to_owned() };
            self.0.entry(claim).or_default().add(Rc::clone(&pod));
        }
    }

    /// The value of [`Claim::pods`].
    pub fn into_pods(mut self, claim: &ClaimName) -> Vec<Rc<Pod>> {
        self.0.remove(claim).unwrap_or_default().pods
    }
}

#[derive(Default)]
struct Users {
    pods: Vec<Rc<Pod>>,
    ended_pod: Option<Rc<Pod>>,
}

impl Users {
    fn add(&mut self, pod: Rc<Pod>) {
        let rank = |pod: &Pod| {
            let created_at = pod.creation_timestamp().map(|time| time.0);
            (pod.annotations().contains_key(CHECK_ANNOTATION), pods::phase(pod) == "Succeeded", created_at)
        };

        if pods::is_live(&pod) {
            self.pods.push(pod);
        } else if self.ended_pod.as_deref().is_none_or(|other| rank(other) < rank(&pod)) {
            self.ended_pod = Some(pod);
        }
    }
}

/// Omits Castrum's scratch claims, those that end with their pod, and deleted ones that no running pod uses.
pub fn join(
    objects: Vec<PersistentVolumeClaim>,
    volumes: Vec<PersistentVolume>,
    mut users: ClaimUsers,
) -> Vec<Claim> {
    let mut volumes: BTreeMap<_, _> = volumes.into_iter().map(|volume| (volume.name_any(), volume)).collect();
    let claims = objects.into_iter().map(|object| {
        let volume = bound_volume(&object).and_then(|name| volumes.remove(name));
        Claim::new(object, volume, &mut users)
    });
    claims.filter(Claim::has_wanted_data).collect()
}

/// Whether the backup controller has created the object for one operation.
pub fn is_temporary(object: &impl ResourceExt) -> bool {
    object.labels().contains_key(TEMPORARY_LABEL) && object.name_any().starts_with(TEMPORARY_PREFIX)
}

/// A pod owns the claim of a generic ephemeral volume, and one that a `StatefulSet` deletes as it scales down.
pub fn ends_with_pod(claim: &impl ResourceExt) -> bool {
    claim.owner_references().iter().any(|owner| owner.kind == "Pod")
}

/// A tenant can write the name of another's volume into a claim, but that claim then stays pending, or becomes lost.
pub fn bound_volume(claim: &PersistentVolumeClaim) -> Option<&str> {
    if phase(claim) == Some("Bound") { claim.spec.as_ref()?.volume_name.as_deref() } else { None }
}

fn phase(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.phase.as_deref()
}

impl Claim {
    /// `volume` is the one that [`bound_volume`] names. Takes the claim's pods out of `users`.
    pub fn new(
        object: PersistentVolumeClaim,
        volume: Option<PersistentVolume>,
        users: &mut ClaimUsers,
    ) -> Self {
        let name = ClaimName { namespace: object.namespace().unwrap_or_default(), name: object.name_any() };
        let Users { pods, ended_pod } = users.0.remove(&name).unwrap_or_default();
        Self { name, object, volume: volume.map(Box::new), pods, ended_pod }
    }

    pub fn uid(&self) -> &str {
        self.object.metadata.uid.as_deref().unwrap_or_default()
    }

    pub fn subject(&self) -> BackupSubject {
        BackupSubject::Claim { claim: self.name.clone(), uid: self.uid().to_owned() }
    }

    pub fn is_bound(&self) -> bool {
        self.volume.is_some()
    }

    /// Whether the claim has never had a volume.
    pub fn is_pending(&self) -> bool {
        !matches!(phase(&self.object), Some("Bound" | "Lost"))
    }

    /// Whether the claim exists only until its pods stop.
    pub fn is_deleted(&self) -> bool {
        self.object.metadata.deletion_timestamp.is_some()
    }

    fn has_wanted_data(&self) -> bool {
        let is_scratch = is_temporary(&self.object) || self.name.namespace == VERIFY_NAMESPACE;
        let is_used = self.running_on().next().is_some();
        !is_scratch && !ends_with_pod(&self.object) && (!self.is_deleted() || is_used)
    }

    /// The names of the Nodes that run a pod with the claim.
    pub fn running_on(&self) -> impl Iterator<Item = &str> {
        self.scheduled_pods()
            .filter(|(pod, _)| pod.metadata.deletion_timestamp.is_none())
            .map(|(_, node)| node)
    }

    pub fn has_ready_pod(&self) -> bool {
        self.pods.iter().map(Rc::as_ref).any(pods::is_ready)
    }

    /// The pods that can write to the volume, each with the name of its Node.
    pub fn scheduled_pods(&self) -> impl Iterator<Item = (&Pod, &str)> {
        self.pods.iter().filter_map(|pod| Some((&**pod, pods::node_name(pod)?)))
    }

    /// Replaces each pod by the copy that `known` has under its UID, and adds the others there.
    #[must_use]
    pub fn share_pods(mut self, known: &mut BTreeMap<Option<String>, Rc<Pod>>) -> Self {
        for pod in self.pods.iter_mut().chain(&mut self.ended_pod) {
            *pod = Rc::clone(known.entry(pod.uid()).or_insert_with(|| Rc::clone(pod)));
        }
        self
    }

    /// The name and the node of the volume, if the built-in provisioner has created it.
    pub fn local_volume(&self) -> Option<(&str, NodeName)> {
        let volume = self.volume.as_deref()?;
        volume.annotations().get(STAGE_ANNOTATION)?;
        Some((volume.metadata.name.as_deref()?, volume.labels().get(NODE_LABEL)?.parse().ok()?))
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

    /// Like [`Self::obstacle`], and also for a claim whose volume is gone.
    pub fn obstacle_or_loss(&self) -> Option<&'static str> {
        let is_lost = !self.is_bound() && !self.is_pending();
        self.obstacle().or(is_lost.then_some("it has lost its PersistentVolume"))
    }

    /// Whether the owner wants no backups. The claim's own annotation precedes those of its pods, which must all agree.
    pub fn is_skipped(&self) -> bool {
        if let Some(mode) = self.object.annotations().get(MODE_ANNOTATION) {
            return mode == "skip";
        }
        let skips = |pod: &Rc<Pod>| pod.annotations().get(MODE_ANNOTATION).is_some_and(|mode| mode == "skip");
        !self.pods.is_empty() && self.pods.iter().all(skips)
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
                pods: pods
                    .iter()
                    .map(|mode| Rc::new(Pod { metadata: metadata(mode), ..Pod::default() }))
                    .collect(),
                ended_pod: None,
            };
            claim.is_skipped()
        };

        assert!(is_skipped("", &["skip"]));
        assert!(is_skipped("skip", &["live"]));
        assert!(!is_skipped("", &[]));
        assert!(!is_skipped("", &["skip", ""]));
        assert!(!is_skipped("freeze", &["skip"]));
    }

    #[test]
    fn claim_does_not_get_a_volume_by_naming_it() {
        for (phase, volume) in [("Pending", None), ("Lost", None), ("Bound", Some("pvc-1"))] {
            let text = format!("{{spec: {{volumeName: pvc-1}}, status: {{phase: {phase}}}}}");
            let claim = serde_saphyr::from_str(&text).unwrap();
            assert_eq!(bound_volume(&claim), volume);
        }
    }
}
