//! Finds claims with their volumes and pods.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use anyhow::{Context as _, Result};
use castrum_kube_api::backups::{CHECK_ANNOTATION, VERIFY_NAMESPACE};
use castrum_kube_api::keys::{NODE_LABEL, STAGE_ANNOTATION};
use castrum_kube_api::pods;
use castrum_kube_runtime::controller::{self, Lenient, find};
use castrum_model::backup::{BackupSubject, LastRestore};
use castrum_model::names::NodeName;
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use super::cluster::Cluster;
use super::temporary::is_temporary;

const PODS_PER_PAGE: u32 = 100;

/// A claim with its volume and the pods that use it.
#[derive(Clone)]
pub struct Claim {
    pub name: ClaimName,
    pub object: PersistentVolumeClaim,
    pub volume: Option<Box<PersistentVolume>>,
    /// The pods that run or may still start, except those of [`super::mount`]. Claims share them, because one pod can
    /// name thousands of claims.
    pub pods: Vec<Rc<Pod>>,
    /// The pod that best describes the claim's check, among those that have ended.
    pub ended_pod: Option<Rc<Pod>>,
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

/// Lists all claims, except our scratch claims, those that end with their pod, and deleted ones that no running pod uses.
pub async fn list(client: &Client) -> Result<Vec<Claim>> {
    let mut objects = controller::list(Api::<PersistentVolumeClaim>::all(client.clone())).await?;
    objects.retain(|object| !is_temporary(object) && object.namespace().as_deref() != Some(VERIFY_NAMESPACE));
    if objects.is_empty() {
        return Ok(Vec::new());
    }

    let volumes = controller::list(Api::<PersistentVolume>::all(client.clone())).await?;
    let mut volumes: BTreeMap<_, _> =
        volumes.into_iter().map(|volume| (volume.name_any(), Box::new(volume))).collect();
    let mut by_claim = pods_by_claim(Api::all(client.clone())).await?;

    let claims = objects.into_iter().map(|object| {
        let name = ClaimName { namespace: object.namespace().unwrap_or_default(), name: object.name_any() };
        let volume = bound_volume(&object).and_then(|name| volumes.remove(name));
        let Users { pods, ended_pod } = by_claim.remove(&name).unwrap_or_default();
        Claim { name, object, volume, pods, ended_pod }
    });
    Ok(claims.filter(Claim::has_wanted_data).collect())
}

/// Reads any claim that exists, also one that [`list`] omits.
pub async fn get(client: &Client, name: &ClaimName) -> Result<Option<Claim>> {
    let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &name.namespace);
    let Some(object) = find(api, &name.name).await? else { return Ok(None) };
    let volume = match bound_volume(&object) {
        Some(bound) => find(Api::<PersistentVolume>::all(client.clone()), bound).await?.map(Box::new),
        None => None,
    };

    let Users { pods, ended_pod } = Box::pin(all_users(client, name)).await?;
    Ok(Some(Claim { name: name.clone(), object, volume, pods, ended_pod }))
}

/// The current value of [`Claim::pods`].
pub async fn users(client: &Client, name: &ClaimName) -> Result<Vec<Rc<Pod>>> {
    Ok(all_users(client, name).await?.pods)
}

async fn all_users(client: &Client, name: &ClaimName) -> Result<Users> {
    let mut pods = pods_by_claim(Api::namespaced(client.clone(), &name.namespace)).await?;
    Ok(pods.remove(name).unwrap_or_default())
}

/// A tenant can write the name of another's volume into a claim, but that claim then stays pending, or becomes lost.
fn bound_volume(claim: &PersistentVolumeClaim) -> Option<&str> {
    if phase(claim) == Some("Bound") { claim.spec.as_ref()?.volume_name.as_deref() } else { None }
}

fn phase(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.phase.as_deref()
}

async fn pods_by_claim(api: Api<Pod>) -> Result<BTreeMap<ClaimName, Users>> {
    let api = Lenient::api(api);
    let mut params = ListParams::default().limit(PODS_PER_PAGE);
    let mut users: BTreeMap<ClaimName, Users> = BTreeMap::new();
    loop {
        let page = api.list(&params).await.context("failed to list the pods")?;
        let listed = page.items.into_iter().filter_map(|read| read.object);
        for pod in listed.filter(|pod| !is_temporary(pod)).map(Rc::new) {
            for name in pods::claim_names(&pod).collect::<BTreeSet<_>>() {
                let claim =
                    ClaimName { namespace: pod.namespace().unwrap_or_default(), name: name.to_owned() };
                users.entry(claim).or_default().add(Rc::clone(&pod));
            }
        }

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(users);
        }
    }
}

/// Splits claims into the groups that scheduled pods connect, directly or through other claims.
pub fn connected(claims: Vec<Claim>) -> Vec<Vec<Claim>> {
    let mut groups: Vec<(BTreeSet<String>, Vec<Claim>)> = Vec::new();
    for claim in claims {
        let mut users: BTreeSet<_> = claim.scheduled_pods().filter_map(|(pod, _)| pod.uid()).collect();
        let joined: Vec<_> = groups.extract_if(.., |group| !group.0.is_disjoint(&users)).collect();

        let mut members = Vec::new();
        for (other_users, others) in joined {
            users.extend(other_users);
            members.extend(others);
        }
        members.push(claim);
        groups.push((users, members));
    }
    groups.into_iter().map(|(_, members)| members).collect()
}

impl Claim {
    pub fn uid(&self) -> &str {
        self.object.metadata.uid.as_deref().unwrap_or_default()
    }

    pub fn subject(&self) -> BackupSubject {
        BackupSubject::Claim { claim: self.name.clone(), uid: self.uid().to_owned() }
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
        // A pod owns the claim of a generic ephemeral volume, and one that a `StatefulSet` deletes as it scales down.
        let ends_with_pod = self.object.owner_references().iter().any(|owner| owner.kind == "Pod");
        let is_used = self.scheduled_pods().any(|(pod, _)| pod.metadata.deletion_timestamp.is_none());
        !ends_with_pod && (!self.is_deleted() || is_used)
    }

    /// The pods that can write to the volume, each with the name of its Node.
    pub fn scheduled_pods(&self) -> impl Iterator<Item = (&Pod, &str)> {
        self.pods.iter().filter_map(|pod| Some((&**pod, pods::node_name(pod)?)))
    }

    /// Replaces each pod by the copy that `known` has under its UID, and adds the others there.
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
        } else if self.volume.is_none() && !self.is_pending() {
            Some("it has lost its PersistentVolume")
        } else {
            self.volume.as_ref()?.spec.as_ref()?.host_path.as_ref().map(|_| "it is a `hostPath` volume")
        }
    }

    /// A claim in the namespace `shop`, from YAML.
    #[cfg(test)]
    pub fn example(object: &str, pods: &str) -> Self {
        let object: PersistentVolumeClaim = castrum_kube_runtime::api::from_yaml(object);
        let name = ClaimName { namespace: "shop".to_owned(), name: object.name_any() };
        Self { name, object, volume: None, pods: castrum_kube_runtime::api::from_yaml(pods), ended_pod: None }
    }
}

pub async fn existing_claim(cluster: &Cluster, name: &ClaimName) -> Result<Claim> {
    let claim = Box::pin(claims::get(&cluster.client, name)).await?.filter(|claim| !claim.is_deleted());
    claim.with_context(|| format!("the claim {name} was deleted during its restore"))
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;
    use itertools::Itertools as _;

    use super::*;

    #[test]
    fn shared_claim_joins_the_claims_of_both_pods() {
        let claims = [("a", "p"), ("b", "q"), ("c", "r"), ("d", "pq"), ("e", "")].map(|(name, pods)| {
            let mut pods =
                pods.chars().map(|uid| format!("{{metadata: {{uid: {uid}}}, spec: {{nodeName: a}}}}"));
            Claim::example(&format!("metadata: {{name: {name}}}"), &format!("[{}]", pods.join(",")))
        });

        let groups = connected(claims.into());
        let names = groups.iter().map(|group| group.iter().map(|claim| &claim.name.name).join(""));
        assert_eq!(names.collect_vec(), ["c", "abd", "e"]);
    }

    #[test]
    fn claim_does_not_get_a_volume_by_naming_it() {
        for (phase, volume) in [("Pending", None), ("Lost", None), ("Bound", Some("pvc-1"))] {
            let claim = from_yaml(&format!("{{spec: {{volumeName: pvc-1}}, status: {{phase: {phase}}}}}"));
            assert_eq!(bound_volume(&claim), volume);
        }
    }
}
