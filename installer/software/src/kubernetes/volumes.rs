//! Lists the volumes that hold data, and protects them while releases change.

use std::collections::BTreeMap;
use std::time::Duration;

use castrum_kube_api::backups::VERIFY_NAMESPACE;
use castrum_kube_api::claims::ends_with_pod;
use castrum_kube_api::keys::{DISK_ANNOTATION, NODE_LABEL};
use castrum_model::names::NodeName;
use castrum_model::volumes::ClaimName;
use castrum_planner::data_loss::{Disk, ObservedVolume};
use castrum_provider::poll::Poller;
use futures_util::future::try_join3;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use serde_json::{Value, json};

use super::ext::{ApiExt as _, ClientExt as _, Meta, ObjectExt as _};
use super::poll::POLL_INTERVAL;
use super::{claim_access, host_paths};
use crate::Error;

/// Marks a volume whose reclaim policy was `Delete`, so that a later run can restore that.
const PROTECTED_LABEL: &str = "castrum.internal/protected";
/// The endings of the names of CSI drivers that keep replicas on the nodes. Rook puts its namespace before Ceph's names.
/// See <https://kubernetes-csi.github.io/docs/drivers.html>.
const REPLICATING_DRIVERS: [&str; 6] = [
    "driver.longhorn.io",
    ".rbd.csi.ceph.com",
    ".cephfs.csi.ceph.com",
    "linstor.csi.linbit.com",
    "io.openebs.csi-mayastor",
    "pxd.portworx.com",
];
/// How long a deleted claim may take to disappear.
const RELEASE_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) type ClaimMeta = Meta<PersistentVolumeClaim>;

pub async fn observe(client: &Client) -> Result<Vec<ObservedVolume>, Error> {
    let (volumes, claims, nodes) = try_join3(
        client.all::<PersistentVolume>().list_all(),
        client.all::<ClaimMeta>().list_all(),
        client.all::<Meta<Node>>().list_all(),
    )
    .await?;
    let in_use = deleted_claims_in_use(client, &claims).await?;
    let trim = |pod: &mut Pod| {
        pod.metadata.managed_fields = None;
        pod.status = None;
    };
    let pods = client.all::<Pod>().list_trimmed(ListParams::default(), trim).await?;
    let directories = host_paths::observe(&volumes, &pods, &nodes);

    let nodes = nodes
        .iter()
        .filter_map(|node| Some((node.name_any(), node.label(NODE_LABEL)?.parse().ok()?)))
        .collect();
    let claims = claims.iter().filter_map(|claim| Some((claim.metadata.uid.as_deref()?, claim))).collect();
    let wanted = volumes.iter().filter_map(|volume| observed(volume, &claims, &in_use, &nodes));
    Ok(wanted.chain(directories).collect())
}

/// The deleted claims whose data a pod still works with, by UID, each with the Nodes of these pods. They disappear when
/// the pods stop.
async fn deleted_claims_in_use(
    client: &Client,
    claims: &[ClaimMeta],
) -> Result<BTreeMap<String, Vec<String>>, Error> {
    let mut in_use = BTreeMap::new();
    if claims.iter().any(ClaimMeta::is_terminating) {
        for claim in claim_access::list(client).await?.iter().filter(|claim| claim.is_deleted()) {
            in_use.insert(claim.uid().to_owned(), claim.running_on().map(str::to_owned).collect());
        }
    }
    Ok(in_use)
}

/// `claims` and `deleted_in_use` are by UID, and `nodes` has Castrum's name for each Node.
fn observed(
    volume: &PersistentVolume,
    claims: &BTreeMap<&str, &ClaimMeta>,
    deleted_in_use: &BTreeMap<String, Vec<String>>,
    nodes: &BTreeMap<String, NodeName>,
) -> Option<ObservedVolume> {
    let spec = volume.spec.as_ref()?;
    let uid = spec.claim_ref.as_ref()?.uid.as_deref().unwrap_or_default();
    let claim = claims.get(uid).copied();
    let users = deleted_in_use.get(uid);

    let is_kept = spec.persistent_volume_reclaim_policy.as_deref() == Some("Retain");
    // A volume from the trash waits for its next claim.
    let is_reserved = uid.is_empty();
    let is_temporary = !is_reserved && claim.is_none_or(|claim| is_ending(claim) && users.is_none());
    let is_scratch = spec.claim_ref.as_ref()?.namespace.as_deref() == Some(VERIFY_NAMESPACE);
    if is_scratch || (is_temporary && !is_kept) {
        return None;
    }

    let by_label = volume.label(NODE_LABEL).and_then(|name| name.parse().ok());
    let driver = spec.csi.as_ref().map(|csi| csi.driver.clone());
    Some(ObservedVolume {
        name: volume.name_any(),
        claim: claim.map(claim_name),
        node: by_label.or_else(|| host_paths::pinned_nodes(spec).find_map(|name| nodes.get(name).cloned())),
        disk: match volume.annotation(DISK_ANNOTATION) {
            Some("root") => Disk::Root,
            Some("data") => Disk::Data,
            _ => Disk::Unknown,
        },
        replicated_by: driver.filter(|driver| REPLICATING_DRIVERS.iter().any(|name| driver.ends_with(name))),
        is_retained: is_kept && volume.label(PROTECTED_LABEL).is_none(),
        deleted_claim_users: users
            .into_iter()
            .flatten()
            .filter_map(|name| nodes.get(name).cloned())
            .collect(),
        host_path: None,
    })
}

pub(super) fn claim_name(claim: &impl ResourceExt) -> ClaimName {
    ClaimName { namespace: claim.namespace_name().to_owned(), name: claim.name_any() }
}

fn is_ending(claim: &ClaimMeta) -> bool {
    claim.is_terminating() || ends_with_pod(claim)
}

async fn patch(client: &Client, volume: &str, label: Option<&str>, spec: Value) -> Result<(), Error> {
    let patch = json!({ "metadata": { "labels": { PROTECTED_LABEL: label } }, "spec": spec });
    client.all::<PersistentVolume>().merge(volume, &patch).await
}

pub async fn protect(client: &Client, volumes: &[&str]) -> Result<(), Error> {
    for volume in volumes {
        patch(client, volume, Some("true"), json!({ "persistentVolumeReclaimPolicy": "Retain" })).await?;
    }
    Ok(())
}

pub async fn end_protection(client: &Client) -> Result<Vec<ClaimName>, Error> {
    let poller = Poller::new(POLL_INTERVAL, RELEASE_TIMEOUT);
    let mut deleted = Vec::new();
    for volume in client.all::<PersistentVolume>().list_labeled(PROTECTED_LABEL).await? {
        let name = &volume.name_any();
        let Some(reference) = volume.spec.and_then(|spec| spec.claim_ref) else { continue };
        let bound = ClaimName {
            namespace: reference.namespace.unwrap_or_default(),
            name: reference.name.unwrap_or_default(),
        };
        let read_claim = async || {
            let claim = client.within::<ClaimMeta>(&bound.namespace).find(&bound.name).await?;
            Ok::<_, Error>(claim.filter(|claim| claim.metadata.uid == reference.uid))
        };

        let mut claim = read_claim().await?;
        if claim.as_ref().is_some_and(|claim| !is_ending(claim)) {
            patch(client, name, None, json!({ "persistentVolumeReclaimPolicy": "Delete" })).await?;
            continue;
        }

        while claim.is_some() && poller.wait().await {
            claim = read_claim().await?;
        }

        // A reference without a UID reserves the volume for the next claim with that name. If the old claim is still
        // in use, the volume stays protected until a later run.
        if claim.is_none() {
            patch(client, name, None, json!({ "claimRef": { "uid": null, "resourceVersion": null } }))
                .await?;
        }
        deleted.push(bound);
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chart::parse_document;

    #[test]
    fn only_storage_inside_the_cluster_has_replicas_on_the_nodes() {
        for (driver, is_replicated) in
            [("rook-ceph.rbd.csi.ceph.com", true), ("rbd.csi.ceph.com", false), ("ebs.csi.aws.com", false)]
        {
            let spec = json!({ "claimRef": {}, "persistentVolumeReclaimPolicy": "Retain", "csi": { "driver": driver } });
            let volume = serde_json::from_value(json!({ "spec": spec })).unwrap();
            let volume = observed(&volume, &BTreeMap::new(), &BTreeMap::new(), &BTreeMap::new()).unwrap();
            assert_eq!(volume.replicated_by.is_some(), is_replicated, "{driver}");
        }
    }

    #[test]
    fn volume_of_another_provisioner_counts_while_its_data_is_wanted() {
        let node = |policy: &str, claim: &str| {
            let affinity =
                "{required: {nodeSelectorTerms: [{matchExpressions: [{values: [agents-1.example.org]}]}]}}";
            let volume = format!(
                "spec: {{claimRef: {{uid: a}}, persistentVolumeReclaimPolicy: {policy}, nodeAffinity: {affinity}}}"
            );
            let claim: ClaimMeta = parse_document(&format!("metadata: {claim}")).unwrap();
            let nodes = [("agents-1.example.org".to_owned(), "agents-1".parse().unwrap())].into();
            observed(
                &parse_document(&volume).unwrap(),
                &[(claim.metadata.uid.as_deref()?, &claim)].into(),
                &BTreeMap::new(),
                &nodes,
            )?
            .node
        };

        assert_eq!(node("Delete", "{uid: a}").unwrap().as_str(), "agents-1");
        assert!(node("Retain", "{uid: other}").is_some());
        assert!(node("Delete", "{uid: other}").is_none());
        assert!(node("Delete", "{uid: a, ownerReferences: [{kind: Pod}]}").is_none());
    }

    #[test]
    fn deleted_claim_on_network_storage_names_the_node_of_its_pod() {
        let volume: PersistentVolume =
            parse_document("spec: {claimRef: {uid: a}, persistentVolumeReclaimPolicy: Delete}").unwrap();
        let claim: ClaimMeta =
            parse_document("metadata: {uid: a, deletionTimestamp: '2026-01-01T00:00:00Z'}").unwrap();
        let claims = [("a", &claim)].into();
        let node: NodeName = "agents-1".parse().unwrap();
        let nodes = [("agents-1.example.org".to_owned(), node.clone())].into();
        let in_use = [("a".to_owned(), vec!["agents-1.example.org".to_owned()])].into();

        let used = observed(&volume, &claims, &in_use, &nodes).unwrap();
        assert_eq!(used.node, None);
        assert_eq!(Vec::from_iter(used.deleted_claim_users), [node]);
        assert_eq!(observed(&volume, &claims, &BTreeMap::new(), &nodes), None);
    }
}
