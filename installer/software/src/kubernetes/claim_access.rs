//! Gives backups and restores access to the files of claims: finds their volumes, stops their pods, and mounts unused ones.

use std::collections::BTreeMap;
use std::time::Duration;

use castrum_kube_api::keys::{
    DISK_ANNOTATION, HELD_UNTIL_ANNOTATION, NODE_LABEL, STAGE_ANNOTATION, STAGE_NEW, VOLUME_LABEL_PREFIX,
};
use castrum_kube_api::pods;
use castrum_kube_api::requests::FileLocation;
use castrum_model::names::NodeName;
use castrum_planner::backup::BackedUpVolume;
use castrum_planner::software::{ObservedRelease, Volume};
use castrum_provider::poll::Poller;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{EvictParams, PostParams};
use kube::{Client, ResourceExt as _};
use serde_json::json;
use tokio::time::sleep;

use super::POLL_INTERVAL;
use super::ext::{ApiExt as _, ClientExt as _, Meta, ObjectExt as _, decode, optional};
use super::health::node_of;
use super::volumes::{ClaimMeta, claim_name, ends_with_pod};
use crate::{Error, ErrorKind};

/// On a claim, or on a pod for all its claims: a [`BackupMode`].
pub const MODE_ANNOTATION: &str = "castrum.internal/backup";
/// Marks the pods that only mount a claim for Castrum.
const HELPER_LABEL: &str = "castrum.internal/volume-helper";
/// After the CLI is killed, stopped pods start again within this time.
const HOLD_SECONDS: i64 = 90;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// How a claim is backed up. If its pods disagree, the first in this order wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupMode {
    Stop,
    Live,
    Skip,
}

/// A claim with its volume and the pods that use it.
pub struct Claim {
    pub name: Volume,
    object: PersistentVolumeClaim,
    volume: Option<Box<PersistentVolume>>,
    pods: Vec<Pod>,
}

/// The place at which a node has the files of a claim.
#[derive(Debug, Clone)]
pub struct Mount {
    pub node: NodeName,
    pub location: FileLocation,
}

/// Lists all claims, except those that end with their pod, and deleted ones that no running pod uses.
pub async fn list(client: &Client) -> Result<Vec<Claim>, Error> {
    let claims = client.all::<PersistentVolumeClaim>().list_all().await?;
    if claims.is_empty() {
        return Ok(Vec::new());
    }

    let volumes = client.all::<PersistentVolume>().list_all().await?;
    let mut volumes: BTreeMap<_, _> =
        volumes.into_iter().map(|volume| (volume.name_any(), Box::new(volume))).collect();

    let mut pods: BTreeMap<Volume, Vec<Pod>> = BTreeMap::new();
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

/// One of the claims that [`list`] returns. Reads only the claim, its volume, and the pods of its namespace.
pub async fn get(client: &Client, name: &Volume) -> Result<Option<Claim>, Error> {
    let Some(object) = client.within(&name.namespace).find(&name.name).await? else { return Ok(None) };
    let volume = match volume_name(&object) {
        "" => None,
        bound => client.all().find(bound).await?.map(Box::new),
    };

    let claim = Claim { pods: users(client, name).await?, name: name.clone(), object, volume };
    Ok(claim.has_wanted_data().then_some(claim))
}

/// Empty until the claim is bound.
fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
}

async fn users(client: &Client, claim: &Volume) -> Result<Vec<Pod>, Error> {
    let pods = client.within(&claim.namespace).list_all().await?;
    Ok(pods.into_iter().filter(|pod| claims_of(pod).contains(claim)).collect())
}

/// The claims that a workload's pod uses, or will use.
fn claims_of(pod: &Pod) -> Vec<Volume> {
    if !pods::is_live(pod) || pod.label(HELPER_LABEL).is_some() {
        return Vec::new();
    }
    let namespace = pod.namespace_name();
    pods::claim_names(pod).map(|name| Volume { namespace: namespace.into(), name: name.into() }).collect()
}

/// Whether a controller replaces the pod without counting a failure, as a Job would.
fn is_replaceable(pod: &Pod) -> bool {
    pod.owner_references().iter().any(|owner| owner.controller == Some(true) && owner.kind != "Job")
}

impl Claim {
    pub fn is_bound(&self) -> bool {
        self.volume.is_some()
    }

    /// Whether the claim exists only until its pods stop.
    pub fn is_deleted(&self) -> bool {
        self.object.is_terminating()
    }

    pub(super) fn uid(&self) -> &str {
        self.object.metadata.uid.as_deref().unwrap_or_default()
    }

    fn has_wanted_data(&self) -> bool {
        let has_running_pod = self.running_on().next().is_some();
        !ends_with_pod(&self.object) && (!self.is_deleted() || has_running_pod)
    }

    /// The names of the Nodes that run a pod with the claim.
    pub(super) fn running_on(&self) -> impl Iterator<Item = &str> {
        self.pods.iter().filter(|pod| !pod.is_terminating()).filter_map(pods::node_name)
    }

    /// The name of a pod that uses the claim, or waits for it.
    pub fn user(&self) -> Option<&str> {
        self.pods.first().map(Pod::name)
    }

    fn ready_pods(&self) -> usize {
        self.pods.iter().filter(|pod| pods::is_ready(pod)).count()
    }

    /// Waits until as many pods are ready as when this claim was read. Returns whether that happened in time.
    pub async fn await_pods(&self, client: &Client, timeout: Duration) -> Result<bool, Error> {
        let poller = Poller::new(POLL_INTERVAL * 2, timeout);
        while get(client, &self.name).await?.is_some_and(|current| current.ready_pods() < self.ready_pods()) {
            if !poller.wait().await {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The name and the node of the volume, if the built-in provisioner has created it.
    pub fn local_volume(&self) -> Option<(&str, NodeName)> {
        let volume = self.volume.as_ref()?;
        volume.annotation(STAGE_ANNOTATION)?;
        Some((volume.name(), volume.label(NODE_LABEL)?.parse().ok()?))
    }

    /// Why the files cannot be reached, to follow "because".
    pub fn obstacle(&self) -> Option<&'static str> {
        if self.object.spec.as_ref()?.volume_mode.as_deref() == Some("Block") {
            Some("it is a block device")
        } else {
            self.volume.as_ref()?.spec.as_ref()?.host_path.as_ref().map(|_| "it is a `hostPath` volume")
        }
    }

    /// The claim's own annotation precedes those of its pods.
    pub fn backup_mode(&self) -> Result<BackupMode, Error> {
        let mode = |name: &str, annotation: Option<&str>| match annotation {
            None => Ok(None),
            Some("stop") => Ok(Some(BackupMode::Stop)),
            Some("live") => Ok(Some(BackupMode::Live)),
            Some("skip") => Ok(Some(BackupMode::Skip)),
            Some(_) => Err(Error::other(format!("the annotation `{MODE_ANNOTATION}` of {name} is invalid"))
                .hint("set it to `live`, `stop` or `skip`")),
        };

        if let Some(own) = mode(self.object.name(), self.object.annotation(MODE_ANNOTATION))? {
            return Ok(own);
        }
        let of_pods = self
            .pods
            .iter()
            .map(|pod| Ok(mode(pod.name(), pod.annotation(MODE_ANNOTATION))?.unwrap_or(BackupMode::Live)));
        Ok(of_pods.collect::<Result<Vec<_>, Error>>()?.into_iter().min().unwrap_or(BackupMode::Live))
    }

    pub fn describe(&self, release: Option<&ObservedRelease>, was_stopped: bool) -> BackedUpVolume {
        let spec = self.object.spec.clone().unwrap_or_default();
        let size = spec.resources.and_then(|resources| resources.requests?.remove("storage"));
        let mut annotations = self.object.annotations().clone();
        annotations.retain(|key, _| key == MODE_ANNOTATION || key.contains("helm.sh/"));

        BackedUpVolume {
            claim: self.name.clone(),
            release: release.map(|release| release.name.clone()),
            chart: release.map(|release| release.chart.clone()),
            pod: self.user().map(str::to_owned),
            was_stopped,
            labels: self.object.labels().clone(),
            annotations,
            size: size.unwrap_or_default().0,
            access_modes: spec.access_modes.unwrap_or_default(),
            storage_class: spec.storage_class_name,
        }
    }

    /// Finds the files. If they are not on a node now, starts a pod that mounts them until [`delete_helpers`]. That also
    /// provisions the volume of a pending claim, on `node` if one is given.
    pub async fn mount(
        &self,
        client: &Client,
        node: Option<&NodeName>,
        timeout: Duration,
    ) -> Result<Mount, Error> {
        if let Some(mount) = self.existing_mount(client, &self.pods).await? {
            return Ok(mount);
        }

        let api = client.within::<Pod>(&self.name.namespace);
        let node = if self.is_bound() { None } else { node };
        let helper = api.create(&PostParams::default(), &decode(self.helper_pod(node))?).await?.name_any();

        let poller = Poller::new(POLL_INTERVAL, timeout);
        loop {
            let pod = api.find(&helper).await?;
            if pod.as_ref().is_some_and(pods::is_running)
                && let Some(bound) = get(client, &self.name).await?
                && let Some(mount) = bound.existing_mount(client, pod.as_slice()).await?
            {
                return Ok(mount);
            }
            if !poller.wait().await {
                let text =
                    format!("a pod could not mount the claim {} within {} s", self.name, timeout.as_secs());
                return Err(Error::other(text)
                    .hint(format!("see `kubectl events --namespace {}`", self.name.namespace)));
            }
        }
    }

    async fn existing_mount(&self, client: &Client, pods: &[Pod]) -> Result<Option<Mount>, Error> {
        if let Some((volume, node)) = self.local_volume() {
            return Ok(Some(Mount { node, location: FileLocation::LocalVolume(volume.to_owned()) }));
        }

        let Some(pod) = pods.iter().find(|pod| pods::is_running(pod)) else { return Ok(None) };
        let volume = volume_name(&self.object).to_owned();
        let location = FileLocation::PodMount { pod_uid: pod.uid().unwrap_or_default(), volume };
        Ok(Some(Mount { node: node_of(client, pod).await?, location }))
    }

    /// Satisfies the Pod Security Standard `restricted`. It runs only where the claim's own pod could, because a new volume
    /// is created on its node.
    fn helper_pod(&self, node: Option<&NodeName>) -> serde_json::Value {
        let user = self.pods.first().and_then(|pod| pod.spec.clone()).unwrap_or_default();
        let mut selector = user.node_selector.unwrap_or_default();
        selector.extend(node.map(|node| (NODE_LABEL.to_owned(), node.to_string())));

        let resources = json!({ "cpu": "10m", "memory": "32Mi" });
        json!({
            "metadata": { "generateName": "castrum-volume-helper-", "labels": { HELPER_LABEL: "true" } },
            "spec": {
                "automountServiceAccountToken": false,
                "terminationGracePeriodSeconds": 1,
                "nodeSelector": selector,
                "affinity": { "nodeAffinity": user.affinity.and_then(|affinity| affinity.node_affinity) },
                "tolerations": user.tolerations,
                "securityContext": { "runAsNonRoot": true, "seccompProfile": { "type": "RuntimeDefault" } },
                "containers": [{
                    "name": "pause",
                    "image": "castrum.internal/system:1",
                    "resources": { "requests": resources, "limits": resources },
                    "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
                    "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
                }],
                "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": self.name.name } }],
            },
        })
    }

    /// Fails if [`with_pods_stopped`] would stop a pod that does not return.
    pub fn check_stoppable(&self) -> Result<(), Error> {
        let refuse = |pod: &str, reason: &str| {
            Err(Error::new(
                ErrorKind::Refused,
                format!("the pod {pod} cannot be stopped for the claim {}: {reason}", self.name),
            )
            .hint("stop the workload yourself, and run the command again"))
        };
        match self.pods.iter().find(|pod| self.local_volume().is_none() || !is_replaceable(pod)) {
            None => Ok(()),
            Some(pod) if self.local_volume().is_none() => refuse(pod.name(), "that needs a local volume"),
            Some(pod) => refuse(pod.name(), "it has no controller, or belongs to a Job"),
        }
    }

    /// Assigns a lost local volume to `node`, which uses the files that were restored there, or else creates an empty directory.
    pub async fn assign(&self, client: &Client, node: &NodeName) -> Result<(), Error> {
        let annotations = json!({ STAGE_ANNOTATION: STAGE_NEW, DISK_ANNOTATION: "" });
        let patch = json!({ "metadata": { "labels": { NODE_LABEL: node }, "annotations": annotations } });
        client.all::<PersistentVolume>().merge(volume_name(&self.object), &patch).await
    }

    /// Replaces the pods that wait for a lost volume. They may be on another node, or in a long backoff.
    pub async fn restart_pods(&self, client: &Client) -> Result<(), Error> {
        for pod in self.pods.iter().filter(|pod| is_replaceable(pod)) {
            client.within::<Pod>(pod.namespace_name()).remove(pod.name()).await?;
        }
        Ok(())
    }
}

/// Fails if the claim was deleted but still exists.
pub async fn refuse_deleted(client: &Client, name: &Volume) -> Result<(), Error> {
    let claim = client.within::<ClaimMeta>(&name.namespace).find(&name.name).await?;
    if claim.is_some_and(|claim| claim.is_terminating()) {
        let text = format!("the claim {name} was deleted, but pods still refer to it");
        return Err(Error::new(ErrorKind::Refused, text)
            .hint("delete those pods, including completed ones; or restore under another name with `--as`"));
    }
    Ok(())
}

/// Creates an empty claim like the one that was backed up. It gets the default class if the cluster lacks the old one.
pub async fn create(client: &Client, name: &Volume, model: &BackedUpVolume) -> Result<(), Error> {
    let mut class = model.storage_class.as_deref();
    if let Some(old) = class.filter(|old| !old.is_empty())
        && client.all::<StorageClass>().find(old).await?.is_none()
    {
        class = None;
    }

    // A copy under another name belongs to no release.
    let metadata = if *name == model.claim {
        json!({ "name": name.name, "labels": model.labels, "annotations": model.annotations })
    } else {
        json!({ "name": name.name })
    };
    let claim = json!({
        "metadata": metadata,
        "spec": {
            "accessModes": model.access_modes,
            "resources": { "requests": { "storage": model.size } },
            "storageClassName": class,
        },
    });

    let namespace = &name.namespace;
    let api = client.within::<PersistentVolumeClaim>(namespace);
    if optional(api.create(&PostParams::default(), &decode(claim)?).await)?.is_none() {
        return Err(Error::new(ErrorKind::Refused, format!("the namespace `{namespace}` does not exist"))
            .hint("create it first"));
    }
    Ok(())
}

/// Deletes the pods that [`Claim::mount`] has started, also in an earlier command.
pub async fn delete_helpers(client: &Client) -> Result<(), Error> {
    for pod in client.all::<Pod>().list_labeled(HELPER_LABEL).await? {
        client.within::<Pod>(pod.namespace_name()).remove(pod.name()).await?;
    }
    Ok(())
}

/// How [`with_pods_stopped`] stops pods.
#[derive(Clone, Copy)]
pub struct StopOptions {
    /// Evict the pods, so that their disruption budgets apply, instead of deleting them.
    pub evict: bool,
    pub timeout: Duration,
}

/// Stops the pods of local volumes, and keeps their replacements pending during `work`. If this future is dropped or the process
/// is killed, the hold expires by itself.
pub async fn with_pods_stopped<T>(
    client: &Client,
    claims: &[&Claim],
    options: StopOptions,
    work: impl Future<Output = T>,
) -> Result<T, Error> {
    let volumes: Vec<_> = claims.iter().filter_map(|claim| Some(claim.local_volume()?.0)).collect();
    let hold = async |until: Option<i64>| {
        let patch = json!({ "metadata": { "annotations": { HELD_UNTIL_ANNOTATION: until.map(|time| time.to_string()) } } });
        for volume in &volumes {
            client.all::<PersistentVolume>().merge(volume, &patch).await?;
        }
        Ok::<_, Error>(())
    };

    let extend = || hold(Some(jiff::Timestamp::now().as_second() + HOLD_SECONDS));
    let renew = async {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            // If the hold expires, the node notices the pod and fails the work.
            let _ = extend().await;
        }
    };
    let stop_and_work = async {
        extend().await?;
        stop_pods(client, claims, &volumes, options).await?;
        Ok(work.await)
    };

    let result = tokio::select! {
        result = stop_and_work => result,
        never = renew => never,
    };
    // The hold also expires.
    let _ = hold(None).await;
    result
}

async fn stop_pods(
    client: &Client,
    claims: &[&Claim],
    volumes: &[&str],
    options: StopOptions,
) -> Result<(), Error> {
    let poller = Poller::new(POLL_INTERVAL, options.timeout);
    loop {
        let Some(blocker) = try_to_stop(client, claims, volumes, options).await? else { return Ok(()) };
        if !poller.wait().await {
            return Err(Error::other(format!(
                "the pods did not stop within {} s: {blocker}",
                options.timeout.as_secs()
            ))
            .hint("remove the cause, or raise `timeouts.drain`"));
        }
    }
}

/// Describes why a pod may still use one of the volumes.
async fn try_to_stop(
    client: &Client,
    claims: &[&Claim],
    volumes: &[&str],
    options: StopOptions,
) -> Result<Option<String>, Error> {
    for volume in volumes {
        let label = format!("{VOLUME_LABEL_PREFIX}{volume}");
        if !client.all::<Meta<Node>>().list_labeled(&label).await?.is_empty() {
            return Ok(Some("volume-provisioner has not removed the volume's Node label".to_owned()));
        }
    }

    let mut blocker = None;
    for claim in claims {
        let api = client.within::<Pod>(&claim.name.namespace);
        for pod in users(client, &claim.name).await?.iter().filter(|pod| pods::node_name(pod).is_some()) {
            let name = pod.name();
            blocker = Some(format!("{name} is terminating"));
            if pod.is_terminating() {
                continue;
            }

            if !options.evict {
                api.remove(name).await?;
            } else if let Err(error) = optional(api.evict(name, &EvictParams::default()).await) {
                // A disruption budget may allow it soon.
                return Ok(Some(format!("cannot evict {name}: {}", error.message)));
            }
        }
    }
    Ok(blocker)
}

#[cfg(test)]
mod tests {
    use kube::api::ObjectMeta;

    use super::*;

    #[test]
    fn backup_mode_of_the_claim_precedes_the_safest_one_of_its_pods() {
        let metadata = |mode: &str| ObjectMeta {
            annotations: (!mode.is_empty()).then(|| [(MODE_ANNOTATION.to_owned(), mode.to_owned())].into()),
            ..ObjectMeta::default()
        };
        let mode = |own: &str, pods: &[&str]| {
            let claim = Claim {
                name: Volume { namespace: "shop".to_owned(), name: "data".to_owned() },
                object: PersistentVolumeClaim { metadata: metadata(own), ..PersistentVolumeClaim::default() },
                volume: None,
                pods: pods.iter().map(|mode| Pod { metadata: metadata(mode), ..Pod::default() }).collect(),
            };
            claim.backup_mode().ok()
        };

        assert_eq!(mode("", &[]), Some(BackupMode::Live));
        assert_eq!(mode("", &["skip"]), Some(BackupMode::Skip));
        assert_eq!(mode("", &["skip", ""]), Some(BackupMode::Live));
        assert_eq!(mode("", &["", "stop"]), Some(BackupMode::Stop));
        assert_eq!(mode("skip", &["stop"]), Some(BackupMode::Skip));
        assert_eq!(mode("", &["yes"]), None);
    }

    #[test]
    fn helper_runs_only_where_the_pod_of_the_claim_can() {
        let placement = json!({
            "nodeSelector": { "disk": "ssd" },
            "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [] } } },
            "tolerations": [{ "key": "database", "operator": "Exists" }],
        });
        let claim = Claim {
            name: Volume { namespace: "shop".to_owned(), name: "data".to_owned() },
            object: PersistentVolumeClaim::default(),
            volume: None,
            pods: vec![decode(json!({ "spec": placement })).unwrap()],
        };

        let helper = json!(decode::<Pod>(claim.helper_pod(None)).unwrap());
        for field in ["nodeSelector", "affinity", "tolerations"] {
            assert_eq!(helper["spec"][field], placement[field]);
        }
    }
}
