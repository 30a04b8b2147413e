//! Gives backups and restores access to the files of claims: finds their volumes, stops their pods, and mounts unused ones.

use std::collections::BTreeMap;
use std::time::Duration;

use castrum_model::names::NodeName;
use castrum_model::restic::FileLocation;
use castrum_model::volumes::HELD_UNTIL_ANNOTATION;
use castrum_planner::backup::BackedUpVolume;
use castrum_planner::software::{ObservedRelease, Volume};
use castrum_provider::poll::Poller;
use serde_json::json;
use tokio::time::sleep;

use super::POLL_INTERVAL;
use super::api::{Api, parse};
use super::health::{NODE_LABEL, node_of};
use super::objects::{AnyObject, Metadata, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec};
use super::volumes::{DISK_ANNOTATION, VOLUMES, ends_with_pod};
use crate::{Error, ErrorKind};

/// On a claim, or on a pod for all its claims: a [`BackupMode`].
pub const MODE_ANNOTATION: &str = "castrum.internal/backup";
/// `castrum-kube` sets it on local volumes. A node creates the directory of a `new` one, unless that exists.
const STAGE_ANNOTATION: &str = "castrum.internal/stage";
/// A local volume's pods can run only on the Node that has this label, followed by the volume's name.
pub(super) const VOLUME_LABEL_PREFIX: &str = "node-restriction.kubernetes.io/castrum-volume-";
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
    volume: Option<PersistentVolume>,
    pods: Vec<Pod>,
}

/// The place at which a node has the files of a claim.
#[derive(Debug, Clone)]
pub struct Mount {
    pub node: NodeName,
    pub location: FileLocation,
}

/// Lists all claims, except those that end with their pod, and deleted ones that no running pod uses.
pub async fn list(api: &Api) -> Result<Vec<Claim>, Error> {
    let claims: Vec<PersistentVolumeClaim> = api.list_as("/api/v1/persistentvolumeclaims", &[]).await?;
    if claims.is_empty() {
        return Ok(Vec::new());
    }
    let volumes: Vec<PersistentVolume> = api.list_as(VOLUMES, &[]).await?;
    let mut volumes: BTreeMap<_, _> =
        volumes.into_iter().map(|volume| (volume.metadata.name.clone(), volume)).collect();

    let mut pods: BTreeMap<Volume, Vec<Pod>> = BTreeMap::new();
    for object in api.list("/api/v1/pods", &[]).await? {
        for claim in claims_of(&parse(&object)?) {
            pods.entry(claim).or_default().push(parse(&object)?);
        }
    }

    let lasting = claims.into_iter().filter(|claim| !ends_with_pod(&claim.metadata));
    let claims = lasting.map(|object| {
        let name =
            Volume { namespace: object.metadata.namespace.clone(), name: object.metadata.name.clone() };
        Claim {
            volume: volumes.remove(&object.spec.volume_name),
            pods: pods.remove(&name).unwrap_or_default(),
            name,
            object,
        }
    });
    Ok(claims.filter(|claim| !claim.is_deleted() || claim.has_running_pod()).collect())
}

pub async fn get(api: &Api, name: &Volume) -> Result<Option<Claim>, Error> {
    Ok(list(api).await?.into_iter().find(|claim| claim.name == *name))
}

/// The claims that a workload's pod uses, or will use.
fn claims_of(pod: &Pod) -> Vec<Volume> {
    if matches!(pod.status.phase.as_str(), "Succeeded" | "Failed")
        || pod.metadata.labels.contains_key(HELPER_LABEL)
    {
        return Vec::new();
    }
    let names = pod.spec.volumes.iter().map(|volume| &volume.persistent_volume_claim.claim_name);
    let namespace = &pod.metadata.namespace;
    names
        .filter(|name| !name.is_empty())
        .map(|name| Volume { namespace: namespace.clone(), name: name.clone() })
        .collect()
}

fn pod_path(pod: &Metadata) -> String {
    format!("/api/v1/namespaces/{}/pods/{}", pod.namespace, pod.name)
}

/// Whether a controller replaces the pod without counting a failure, as a Job would.
fn is_replaceable(pod: &Pod) -> bool {
    pod.metadata.owner_references.iter().any(|owner| owner.controller && owner.kind != "Job")
}

impl Claim {
    pub fn is_bound(&self) -> bool {
        self.volume.is_some()
    }

    /// Whether the claim exists only until its pods stop.
    pub fn is_deleted(&self) -> bool {
        self.object.metadata.deletion_timestamp.is_some()
    }

    pub(super) fn uid(&self) -> &str {
        &self.object.metadata.uid
    }

    fn has_running_pod(&self) -> bool {
        self.running_on().next().is_some()
    }

    /// The names of the Nodes that run a pod with the claim.
    pub(super) fn running_on(&self) -> impl Iterator<Item = &str> {
        let running = self.pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
        running.filter_map(|pod| pod.spec.node_name.as_deref())
    }

    /// The name of a pod that uses the claim, or waits for it.
    pub fn user(&self) -> Option<&str> {
        self.pods.first().map(|pod| pod.metadata.name.as_str())
    }

    fn ready_pods(&self) -> usize {
        let is_ready = |pod: &&Pod| {
            pod.metadata.deletion_timestamp.is_none()
                && pod
                    .status
                    .conditions
                    .iter()
                    .any(|condition| condition.r#type == "Ready" && condition.status == "True")
        };
        self.pods.iter().filter(is_ready).count()
    }

    /// Waits until as many pods are ready as when this claim was read. Returns whether that happened in time.
    pub async fn await_pods(&self, api: &Api, timeout: Duration) -> Result<bool, Error> {
        let poller = Poller::new(POLL_INTERVAL * 2, timeout);
        while get(api, &self.name).await?.is_some_and(|current| current.ready_pods() < self.ready_pods()) {
            if !poller.wait().await {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The name and the node of the volume, if the built-in provisioner has created it.
    pub fn local_volume(&self) -> Option<(&str, NodeName)> {
        let Metadata { name, labels, annotations, .. } = &self.volume.as_ref()?.metadata;
        annotations.get(STAGE_ANNOTATION)?;
        Some((name, labels.get(NODE_LABEL)?.parse().ok()?))
    }

    /// Why the files cannot be reached, to follow "because".
    pub fn obstacle(&self) -> Option<&'static str> {
        if self.object.spec.volume_mode == "Block" {
            Some("it is a block device")
        } else {
            self.volume.as_ref()?.spec.host_path.map(|_| "it is a `hostPath` volume")
        }
    }

    /// The claim's own annotation precedes those of its pods.
    pub fn backup_mode(&self) -> Result<BackupMode, Error> {
        let mode = |metadata: &Metadata| match metadata.annotations.get(MODE_ANNOTATION).map(String::as_str) {
            None => Ok(None),
            Some("stop") => Ok(Some(BackupMode::Stop)),
            Some("live") => Ok(Some(BackupMode::Live)),
            Some("skip") => Ok(Some(BackupMode::Skip)),
            Some(_) => Err(Error::other(format!(
                "the annotation `{MODE_ANNOTATION}` of {} is invalid",
                metadata.name
            ))
            .hint("set it to `live`, `stop` or `skip`")),
        };
        if let Some(own) = mode(&self.object.metadata)? {
            return Ok(own);
        }
        let of_pods = self.pods.iter().map(|pod| Ok(mode(&pod.metadata)?.unwrap_or(BackupMode::Live)));
        Ok(of_pods.collect::<Result<Vec<_>, Error>>()?.into_iter().min().unwrap_or(BackupMode::Live))
    }

    pub fn describe(&self, release: Option<&ObservedRelease>, was_stopped: bool) -> BackedUpVolume {
        let PersistentVolumeClaim { metadata, spec } = &self.object;
        let mut annotations = metadata.annotations.clone();
        annotations.retain(|key, _| key == MODE_ANNOTATION || key.contains("helm.sh/"));
        BackedUpVolume {
            claim: self.name.clone(),
            release: release.map(|release| release.name.clone()),
            chart: release.map(|release| release.chart.clone()),
            pod: self.user().map(str::to_owned),
            was_stopped,
            labels: metadata.labels.clone(),
            annotations,
            size: spec.resources.requests.get("storage").cloned().unwrap_or_default(),
            access_modes: spec.access_modes.clone(),
            storage_class: spec.storage_class_name.clone(),
        }
    }

    /// Finds the files. If they are not on a node now, starts a pod that mounts them until [`delete_helpers`]. That also
    /// provisions the volume of a pending claim, on `node` if one is given.
    pub async fn mount(&self, api: &Api, node: Option<&NodeName>, timeout: Duration) -> Result<Mount, Error> {
        if let Some(mount) = self.existing_mount(api, self.pods.iter()).await? {
            return Ok(mount);
        }

        let helper: AnyObject = parse(
            &api.create(&self.pods_path(), &self.helper_pod(node.filter(|_| !self.is_bound()))).await?,
        )?;
        let poller = Poller::new(POLL_INTERVAL, timeout);
        loop {
            let pod: Option<Pod> = parse(&api.get(&pod_path(&helper.metadata)).await?)?;
            if pod.as_ref().is_some_and(|pod| pod.status.phase == "Running")
                && let Some(bound) = get(api, &self.name).await?
                && let Some(mount) = bound.existing_mount(api, pod.iter()).await?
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

    async fn existing_mount(
        &self,
        api: &Api,
        mut pods: impl Iterator<Item = &Pod>,
    ) -> Result<Option<Mount>, Error> {
        if let Some((volume, node)) = self.local_volume() {
            return Ok(Some(Mount { node, location: FileLocation::LocalVolume(volume.to_owned()) }));
        }
        let Some(pod) = pods.find(|pod| pod.status.phase == "Running") else { return Ok(None) };
        let location = FileLocation::PodMount {
            pod_uid: pod.metadata.uid.clone(),
            volume: self.object.spec.volume_name.clone(),
        };
        Ok(Some(Mount {
            node: node_of(api, pod.spec.node_name.as_deref().unwrap_or_default()).await?,
            location,
        }))
    }

    fn pods_path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods", self.name.namespace)
    }

    /// Satisfies the Pod Security Standard `restricted`. It runs only where the claim's own pod could, because a new volume
    /// is created on its node.
    fn helper_pod(&self, node: Option<&NodeName>) -> serde_json::Value {
        let anywhere = PodSpec::default();
        let user = self.pods.first().map_or(&anywhere, |pod| &pod.spec);
        let mut selector = user.node_selector.clone();
        selector.extend(node.map(|node| (NODE_LABEL.to_owned(), node.to_string())));

        let resources = json!({ "cpu": "10m", "memory": "32Mi" });
        json!({
            "metadata": { "generateName": "castrum-volume-helper-", "labels": { HELPER_LABEL: "true" } },
            "spec": {
                "automountServiceAccountToken": false,
                "terminationGracePeriodSeconds": 1,
                "nodeSelector": selector,
                "affinity": { "nodeAffinity": user.affinity.node_affinity },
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
            Some(pod) if self.local_volume().is_none() => {
                refuse(&pod.metadata.name, "that needs a local volume")
            }
            Some(pod) => refuse(&pod.metadata.name, "it has no controller, or belongs to a Job"),
        }
    }

    /// Assigns a lost local volume to `node`, which uses the files that were restored there, or else creates an empty directory.
    pub async fn assign(&self, api: &Api, node: &NodeName) -> Result<(), Error> {
        let annotations = json!({ STAGE_ANNOTATION: "new", DISK_ANNOTATION: "" });
        let patch = json!({ "metadata": { "labels": { NODE_LABEL: node }, "annotations": annotations } });
        api.patch(&format!("{VOLUMES}/{}", self.object.spec.volume_name), &patch).await
    }

    /// Replaces the pods that wait for a lost volume. They may be on another node, or in a long backoff.
    pub async fn restart_pods(&self, api: &Api) -> Result<(), Error> {
        for pod in self.pods.iter().filter(|pod| is_replaceable(pod)) {
            api.delete(&pod_path(&pod.metadata)).await?;
        }
        Ok(())
    }
}

/// Fails if the claim was deleted but still exists.
pub async fn refuse_deleted(api: &Api, name: &Volume) -> Result<(), Error> {
    let path = format!("/api/v1/namespaces/{}/persistentvolumeclaims/{}", name.namespace, name.name);
    let claim: Option<AnyObject> = parse(&api.get(&path).await?)?;
    if claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_some()) {
        let text = format!("the claim {name} was deleted, but pods still refer to it");
        return Err(Error::new(ErrorKind::Refused, text)
            .hint("delete those pods, including completed ones; or restore under another name with `--as`"));
    }
    Ok(())
}

/// Creates an empty claim like the one that was backed up. It gets the default class if the cluster lacks the old one.
pub async fn create(api: &Api, name: &Volume, model: &BackedUpVolume) -> Result<(), Error> {
    let mut class = model.storage_class.as_deref();
    if let Some(old) = class.filter(|old| !old.is_empty())
        && api.get(&format!("/apis/storage.k8s.io/v1/storageclasses/{old}")).await?.is_null()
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
    if api.create(&format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims"), &claim).await?.is_null()
    {
        return Err(Error::new(ErrorKind::Refused, format!("the namespace `{namespace}` does not exist"))
            .hint("create it first"));
    }
    Ok(())
}

/// Deletes the pods that [`Claim::mount`] has started, also in an earlier command.
pub async fn delete_helpers(api: &Api) -> Result<(), Error> {
    for pod in api.list_as::<AnyObject>("/api/v1/pods", &[("labelSelector", HELPER_LABEL)]).await? {
        api.delete(&pod_path(&pod.metadata)).await?;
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
    api: &Api,
    claims: &[&Claim],
    options: StopOptions,
    work: impl Future<Output = T>,
) -> Result<T, Error> {
    let volumes: Vec<_> = claims.iter().filter_map(|claim| Some(claim.local_volume()?.0)).collect();
    let hold = async |until: Option<i64>| {
        let patch = json!({ "metadata": { "annotations": { HELD_UNTIL_ANNOTATION: until.map(|time| time.to_string()) } } });
        for volume in &volumes {
            api.patch(&format!("{VOLUMES}/{volume}"), &patch).await?;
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
        stop_pods(api, claims, &volumes, options).await?;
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
    api: &Api,
    claims: &[&Claim],
    volumes: &[&str],
    options: StopOptions,
) -> Result<(), Error> {
    let poller = Poller::new(POLL_INTERVAL, options.timeout);
    loop {
        let Some(blocker) = try_to_stop(api, claims, volumes, options).await? else { return Ok(()) };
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
    api: &Api,
    claims: &[&Claim],
    volumes: &[&str],
    options: StopOptions,
) -> Result<Option<String>, Error> {
    for volume in volumes {
        let label = format!("{VOLUME_LABEL_PREFIX}{volume}");
        if !api.list_metadata("/api/v1/nodes", &[("labelSelector", &label)]).await?.is_empty() {
            return Ok(Some("volume-provisioner has not removed the volume's Node label".to_owned()));
        }
    }

    let mut blocker = None;
    for claim in claims {
        let pods: Vec<Pod> = api.list_as(&claim.pods_path(), &[]).await?;
        for pod in
            pods.iter().filter(|pod| pod.spec.node_name.is_some() && claims_of(pod).contains(&claim.name))
        {
            let name = &pod.metadata.name;
            blocker = Some(format!("{name} is terminating"));
            if pod.metadata.deletion_timestamp.is_some() {
                continue;
            }
            if options.evict {
                let eviction =
                    json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name } });
                // A disruption budget may allow it soon.
                if let Err(error) =
                    api.create(&format!("{}/eviction", pod_path(&pod.metadata)), &eviction).await
                {
                    return Ok(Some(format!("cannot evict {name}: {}", error.message)));
                }
            } else {
                api.delete(&pod_path(&pod.metadata)).await?;
            }
        }
    }
    Ok(blocker)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_mode_of_the_claim_precedes_the_safest_one_of_its_pods() {
        let metadata = |mode: &str| Metadata {
            annotations: (!mode.is_empty())
                .then(|| (MODE_ANNOTATION.to_owned(), mode.to_owned()))
                .into_iter()
                .collect(),
            ..Metadata::default()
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
            "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": {} } },
            "tolerations": [{ "key": "database", "operator": "Exists" }],
        });
        let claim = Claim {
            name: Volume { namespace: "shop".to_owned(), name: "data".to_owned() },
            object: PersistentVolumeClaim::default(),
            volume: None,
            pods: vec![parse(&json!({ "spec": placement })).unwrap()],
        };

        let helper = claim.helper_pod(None);
        for field in ["nodeSelector", "affinity", "tolerations"] {
            assert_eq!(helper["spec"][field], placement[field]);
        }
    }
}
