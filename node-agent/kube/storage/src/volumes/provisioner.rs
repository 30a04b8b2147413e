//! Creates a `PersistentVolume` for each claim whose pod the scheduler has placed, grows it with its claim, and labels
//! the Nodes with their volumes.
//!
//! Every master runs this controller. A volume's name comes from its claim, so they need no leader.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use castrum_kube_api::backups::VERIFY_NAMESPACE;
use castrum_kube_api::claims::ends_with_pod;
use castrum_kube_api::keys::{
    SELECTED_NODE_ANNOTATION, STAGE_NEW, STORAGE_NODE_LABEL, TEMPORARY_ANNOTATION, VOLUME_LABEL_PREFIX,
};
use castrum_kube_api::volumes::{NAME_PREFIX, PROVISIONER, Volume, local_volume};
use castrum_kube_runtime::api::{self, MergePatch, NODE_LABEL, api_of, ignore_race, is_cordoned};
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::events::Warnings;
use castrum_kube_runtime::eviction::is_cordoned_for_move;
use castrum_kube_runtime::status::describe;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use kube::{Api, Client, Resource as _, ResourceExt as _};

use super::growth::Growth;
use super::moves::{coordinator, cordon};
use super::{holds, move_objects};

const CLAIM_PROVISIONER_ANNOTATION: &str = "volume.kubernetes.io/storage-provisioner";

#[derive(Debug, Clone, PartialEq)]
struct StorageNode {
    object_name: String,
    castrum_name: String,
    accepts_volumes: bool,
    is_cordoned_for_move: bool,
    /// The volumes whose label the Node has.
    volumes: BTreeSet<String>,
}

impl StorageNode {
    fn from_node(node: &Node) -> Option<Self> {
        let volumes = node.labels().keys().filter_map(|key| key.strip_prefix(VOLUME_LABEL_PREFIX));
        Some(Self {
            object_name: node.name_any(),
            castrum_name: node.labels().get(NODE_LABEL)?.clone(),
            // A DaemonSet's pod tolerates a cordon, and its new volume would keep the node from leaving.
            accepts_volumes: node.labels().contains_key(STORAGE_NODE_LABEL) && !is_cordoned(node),
            is_cordoned_for_move: is_cordoned_for_move(node),
            volumes: volumes.map(str::to_owned).collect(),
        })
    }
}

fn pending_claim(claim: &PersistentVolumeClaim) -> Option<PersistentVolumeClaim> {
    let is_ours = claim.annotations().get(CLAIM_PROVISIONER_ANNOTATION)? == PROVISIONER;
    let is_unbound = claim.spec.as_ref()?.volume_name.is_none();
    (is_ours && is_unbound && claim.metadata.deletion_timestamp.is_none()).then(|| claim.clone())
}

fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("{NAME_PREFIX}{}", claim.uid().unwrap_or_default())
}

#[derive(Debug, PartialEq)]
enum Decision {
    Create(Box<PersistentVolume>),
    /// The scheduler has not chosen a node yet.
    Wait,
    /// The chosen node is gone or accepts no volumes.
    Reschedule,
    Refuse(&'static str),
}

fn decide(claim: &PersistentVolumeClaim, classes: &[StorageClass], nodes: &[StorageNode]) -> Decision {
    let class_name = claim.annotations().get("volume.beta.kubernetes.io/storage-class");
    let class_name = class_name.or_else(|| claim.spec.as_ref()?.storage_class_name.as_ref());
    let Some(class) = classes.iter().find(|class| class.metadata.name.as_ref() == class_name) else {
        return Decision::Refuse("the claim's StorageClass does not exist, or has another provisioner");
    };
    if let Some(reason) = unsupported_feature(claim, class) {
        return Decision::Refuse(reason);
    }

    let Some(selected) = claim.annotations().get(SELECTED_NODE_ANNOTATION) else { return Decision::Wait };
    match nodes.iter().find(|node| node.object_name == *selected && node.accepts_volumes) {
        Some(node) => Decision::Create(Box::new(new_volume(claim, class, node))),
        None => Decision::Reschedule,
    }
}

fn unsupported_feature(claim: &PersistentVolumeClaim, class: &StorageClass) -> Option<&'static str> {
    let spec = claim.spec.as_ref()?;
    if spec.access_modes.iter().flatten().any(|mode| mode != "ReadWriteOnce" && mode != "ReadWriteOncePod") {
        Some("a local volume is on one node: use the access mode ReadWriteOnce or ReadWriteOncePod")
    } else if spec.volume_mode.as_deref() == Some("Block") {
        Some("a local volume is a directory: use the volumeMode Filesystem")
    } else if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        Some("a local volume starts empty: remove the claim's dataSource")
    } else if spec.selector.is_some() {
        Some("no existing volume matches the claim's selector: remove it to get a new volume")
    } else if class.volume_binding_mode.as_deref() != Some("WaitForFirstConsumer") {
        Some(
            "a local volume is created on its pod's node: set the StorageClass's volumeBindingMode to WaitForFirstConsumer",
        )
    } else if class.parameters.as_ref().is_some_and(|parameters| !parameters.is_empty()) {
        Some("local volumes have no parameters: remove them from the StorageClass")
    } else {
        None
    }
}

fn new_volume(claim: &PersistentVolumeClaim, class: &StorageClass, node: &StorageNode) -> PersistentVolume {
    let requested = claim.spec.clone().unwrap_or_default();
    let is_scratch = claim.metadata.namespace.as_deref() == Some(VERIFY_NAMESPACE);
    let reclaim_policy = if is_scratch { Some("Delete".to_owned()) } else { class.reclaim_policy.clone() };
    let spec = PersistentVolumeSpec {
        access_modes: requested.access_modes,
        capacity: requested.resources.and_then(|resources| resources.requests),
        claim_ref: Some(claim.object_ref(&())),
        mount_options: class.mount_options.clone(),
        persistent_volume_reclaim_policy: reclaim_policy,
        storage_class_name: class.metadata.name.clone(),
        ..PersistentVolumeSpec::default()
    };

    let mut volume = local_volume(&volume_name(claim), &node.castrum_name, STAGE_NEW, spec);
    if is_scratch || ends_with_pod(claim) {
        volume.annotations_mut().insert(TEMPORARY_ANNOTATION.to_owned(), "true".to_owned());
    }
    volume
}

/// The patches, by Node name, that give each Node the labels of exactly its volumes.
fn label_patches<'a>(nodes: &'a [StorageNode], volumes: &[Volume]) -> BTreeMap<&'a str, MergePatch> {
    let mut by_node: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for volume in volumes {
        by_node.entry(&volume.node).or_default().insert(volume.name.clone());
    }

    let mut patches: BTreeMap<&str, MergePatch> = BTreeMap::new();
    for node in nodes {
        let desired = by_node.remove(node.castrum_name.as_str()).unwrap_or_default();
        for name in desired.symmetric_difference(&node.volumes) {
            let labels = &mut patches.entry(&node.object_name).or_default().metadata.labels;
            labels.insert(format!("{VOLUME_LABEL_PREFIX}{name}"), desired.contains(name).then(String::new));
        }
    }
    patches
}

fn adds_label(patch: &MergePatch) -> bool {
    patch.metadata.labels.values().any(Option::is_some)
}

/// Carries out a decision. A problem with one claim is an event on that claim, and no fault of the platform.
async fn execute(client: &Client, events: &Warnings, claim: &PersistentVolumeClaim, decision: Decision) {
    let warn = async |note: String| events.send(claim, "ProvisioningFailed", note).await;

    match decision {
        Decision::Create(volume) => {
            tracing::info!("creating the volume {} for the claim {}", volume.name_any(), claim.name_any());
            let created =
                Api::<PersistentVolume>::all(client.clone()).create(&PostParams::default(), &volume).await;
            if let Err(error) = ignore_race(created) {
                warn(describe(&error.into())).await;
            }
        }
        Decision::Wait => {}
        Decision::Reschedule => {
            warn("the selected node is gone or cordoned, or its group is not `schedulable`".to_owned()).await;
            let mut patch = MergePatch::annotation(SELECTED_NODE_ANNOTATION, None);
            patch.metadata.resource_version = claim.resource_version();
            if let Err(error) = ignore_race(patch.send(&api_of(client, claim), &claim.name_any()).await) {
                warn(describe(&error.into())).await;
            }
        }
        Decision::Refuse(reason) => warn(reason.to_owned()).await,
    }
}

pub async fn run() -> Result<()> {
    let client = api::client().await?;
    let events = Warnings::new(client.clone(), PROVISIONER);
    let node_api = Api::<Node>::all(client.clone());

    let controller = Controller::default();
    let nodes = controller.watch(node_api.clone(), NODE_LABEL, StorageNode::from_node);
    let volumes = controller.watch(Api::all(client.clone()), NODE_LABEL, Volume::from_object);
    let moves = move_objects::watch(&controller, &client);
    let held = holds::watch(&controller, &client);
    let claims = controller.watch_all(&client, pending_claim);
    let growths = controller.watch_all(&client, Growth::of);
    let classes = controller
        .watch_all(&client, |class: &StorageClass| (class.provisioner == PROVISIONER).then(|| class.clone()));

    let reconcile = async || {
        let nodes = nodes.list()?;
        let classes = classes.list()?;
        let mut volumes = volumes.list()?;

        for growth in growths.list()? {
            if volumes.iter().any(|volume| growth.concerns(volume))
                && let Err(error) = growth.execute(&client).await
            {
                events.send(&growth.claim, "VolumeResizeFailed", describe(&error)).await;
            }
        }

        let mut decisions = Vec::new();
        for claim in claims.list()? {
            let name = volume_name(&claim);
            if volumes.iter().all(|volume| volume.name != name) {
                let decision = decide(&claim, &classes, &nodes);
                if let Decision::Create(volume) = &decision {
                    volumes.extend(Volume::from_object(volume));
                }
                decisions.push((claim, decision));
            }
        }

        let moves = moves.list()?;
        volumes.retain(|volume| !moves.iter().any(|other| move_objects::blocks_scheduling(other, volume)));
        holds::remove_held(&mut volumes, &held.list().unwrap_or_default().concat());
        // The cache may be empty or behind, and a pod must not get a held volume even for a moment.
        if label_patches(&nodes, &volumes).values().any(adds_label) {
            holds::remove_held(&mut volumes, &holds::held_claims(&client).await?);
        }

        // Labels come first, because the scheduler rejects a node that does not match the new volume's affinity.
        let mut outcome = Ok(());
        for (name, patch) in label_patches(&nodes, &volumes) {
            let patched = ignore_race(patch.send(&node_api, name).await);
            outcome = outcome
                .and(patched.with_context(|| format!("failed to label the Node {name} with its volumes")));
        }
        for (claim, decision) in decisions {
            execute(&client, &events, &claim, decision).await;
        }

        let cordoned = nodes.iter().filter(|node| node.is_cordoned_for_move);
        let cordoned: Vec<_> = cordoned.filter_map(|node| node.castrum_name.parse().ok()).collect();
        outcome = outcome.and(cordon::reconcile(&client, &cordoned, &moves).await);
        for volume_move in &moves {
            let advanced = coordinator::advance(&client, &controller, volume_move).await;
            outcome = outcome.and(
                advanced.with_context(|| format!("failed to move the volume {}", volume_move.name_any())),
            );
        }
        outcome
    };
    controller.run(reconcile).await
}

#[cfg(test)]
mod tests {
    use castrum_kube_api::volumes::VolumeState;
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    fn node(name: &str, volumes: &[&str]) -> StorageNode {
        StorageNode {
            object_name: format!("{name}.example.org"),
            castrum_name: name.to_owned(),
            accepts_volumes: name.starts_with("agents"),
            is_cordoned_for_move: false,
            volumes: volumes.iter().map(ToString::to_string).collect(),
        }
    }

    fn decision(selected: &str, spec: &str) -> Decision {
        let claim = from_yaml(&format!(
            "metadata: {{name: data, uid: u1, annotations: {{{SELECTED_NODE_ANNOTATION}: {selected}.example.org}}}}\n\
             spec: {{storageClassName: local, {spec}}}"
        ));
        let class = from_yaml(
            "{metadata: {name: local}, reclaimPolicy: Retain, volumeBindingMode: WaitForFirstConsumer}",
        );
        decide(&claim, &[class], &[node("agents-1", &[]), node("public-1", &[])])
    }

    #[test]
    fn volume_is_reserved_for_its_claim_and_its_spec_names_no_node() {
        let Decision::Create(volume) = decision("agents-1", "accessModes: [ReadWriteOncePod]") else {
            panic!("no volume")
        };
        let expected = Volume {
            name: "pvc-u1".to_owned(),
            node: "agents-1".to_owned(),
            state: VolumeState::New,
            claim: None,
        };
        assert_eq!(Volume::from_object(&volume), Some(expected));

        let spec = volume.spec.unwrap();
        assert!(!serde_json::to_string(&spec).unwrap().contains("agents-1"));
        assert_eq!(spec.claim_ref.unwrap().uid.unwrap(), "u1");
        assert_eq!(spec.persistent_volume_reclaim_policy.unwrap(), "Retain");
    }

    #[test]
    fn scratch_volume_is_never_retained() {
        let claim = from_yaml(&format!("metadata: {{namespace: {VERIFY_NAMESPACE}}}"));
        let volume = new_volume(&claim, &from_yaml("reclaimPolicy: Retain"), &node("agents-1", &[]));
        assert_eq!(volume.spec.unwrap().persistent_volume_reclaim_policy.unwrap(), "Delete");
    }

    #[test]
    fn claims_that_a_directory_cannot_satisfy_are_refused() {
        for spec in [
            "accessModes: [ReadWriteOnce, ReadWriteMany]",
            "volumeMode: Block",
            "dataSource: {kind: PersistentVolumeClaim, name: other}",
            "selector: {matchLabels: {a: b}}",
        ] {
            assert!(matches!(decision("agents-1", spec), Decision::Refuse(_)), "{spec}");
        }
    }

    #[test]
    fn claim_on_a_missing_or_unschedulable_node_is_rescheduled() {
        assert_eq!(decision("agents-2", ""), Decision::Reschedule);
        assert_eq!(decision("public-1", ""), Decision::Reschedule);
    }

    #[test]
    fn label_follows_the_node_that_the_volume_names() {
        let nodes = [node("agents-1", &["pvc-1"]), node("agents-2", &[]), node("agents-3", &[])];
        let volume = Volume {
            name: "pvc-1".to_owned(),
            node: "agents-2".to_owned(),
            state: VolumeState::Ready,
            claim: None,
        };

        let patches = label_patches(&nodes, &[volume]);
        let label = format!("{VOLUME_LABEL_PREFIX}pvc-1");
        let changes: Vec<_> =
            patches.iter().map(|(node, patch)| (*node, patch.metadata.labels[&label].is_some())).collect();
        assert_eq!(changes, [("agents-1.example.org", false), ("agents-2.example.org", true)]);
    }
}
