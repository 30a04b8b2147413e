//! Lists the volumes that hold data, and protects them while releases change.

use std::collections::BTreeMap;
use std::time::Duration;

use castrum_model::names::NodeName;
use castrum_planner::data_loss::{Disk, ObservedVolume};
use castrum_planner::software::Volume;
use castrum_provider::poll::Poller;
use futures_util::future::try_join3;
use serde_json::{Value, json};

use super::api::{Api, parse};
use super::health::NODE_LABEL;
use super::objects::{AnyObject, Metadata, PersistentVolume};
use super::{POLL_INTERVAL, claim_access};
use crate::Error;

pub(super) const VOLUMES: &str = "/api/v1/persistentvolumes";
/// `castrum-kube` sets it on local volumes.
pub(super) const DISK_ANNOTATION: &str = "castrum.internal/disk";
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

pub async fn observe(api: &Api) -> Result<Vec<ObservedVolume>, Error> {
    let (volumes, claims, nodes) = try_join3(
        api.list_as::<PersistentVolume>(VOLUMES, &[]),
        api.list_as::<AnyObject>("/api/v1/persistentvolumeclaims", &[]),
        api.list_metadata("/api/v1/nodes", &[]),
    )
    .await?;
    let nodes = nodes.iter().filter_map(|node| {
        let AnyObject { metadata } = parse(node).ok()?;
        Some((metadata.name, metadata.labels.get(NODE_LABEL)?.parse().ok()?))
    });
    let nodes = nodes.collect();
    let in_use = deleted_claims_in_use(api, &claims).await?;
    let claims = claims.iter().map(|claim| (claim.metadata.uid.as_str(), claim)).collect();
    Ok(volumes.iter().filter_map(|volume| observed(volume, &claims, &in_use, &nodes)).collect())
}

/// The deleted claims whose data a pod still works with, by UID, each with the Nodes of these pods. They disappear when
/// the pods stop.
async fn deleted_claims_in_use(
    api: &Api,
    claims: &[AnyObject],
) -> Result<BTreeMap<String, Vec<String>>, Error> {
    let mut in_use = BTreeMap::new();
    if claims.iter().any(|claim| claim.metadata.deletion_timestamp.is_some()) {
        for claim in claim_access::list(api).await?.iter().filter(|claim| claim.is_deleted()) {
            in_use.insert(claim.uid().to_owned(), claim.running_on().map(str::to_owned).collect());
        }
    }
    Ok(in_use)
}

/// `claims` and `deleted_in_use` are by UID, and `nodes` has Castrum's name for each Node.
fn observed(
    volume: &PersistentVolume,
    claims: &BTreeMap<&str, &AnyObject>,
    deleted_in_use: &BTreeMap<String, Vec<String>>,
    nodes: &BTreeMap<String, NodeName>,
) -> Option<ObservedVolume> {
    let PersistentVolume { metadata, spec } = volume;
    let claim = claims.get(spec.claim_ref.as_ref()?.uid.as_str()).map(|claim| &claim.metadata);
    let is_kept = spec.persistent_volume_reclaim_policy == "Retain";
    let users = claim.and_then(|claim| deleted_in_use.get(&claim.uid));
    let is_temporary = claim.is_none_or(|claim| is_ending(claim) && users.is_none());
    if is_temporary && !is_kept {
        return None;
    }

    // Other provisioners of local volumes name the Node in the affinity, each under its own key.
    let terms = spec.node_affinity.required.node_selector_terms.iter();
    let mut requirements = terms.flat_map(|term| term.match_expressions.iter().chain(&term.match_fields));
    let by_affinity = requirements.find_map(|requirement| match requirement.values.as_slice() {
        [name] => nodes.get(name).cloned(),
        _ => None,
    });
    let is_replicated = REPLICATING_DRIVERS.iter().any(|name| spec.csi.driver.ends_with(name));
    Some(ObservedVolume {
        name: metadata.name.clone(),
        claim: claim.map(|claim| Volume { namespace: claim.namespace.clone(), name: claim.name.clone() }),
        node: metadata.labels.get(NODE_LABEL).and_then(|name| name.parse().ok()).or(by_affinity),
        disk: match metadata.annotations.get(DISK_ANNOTATION).map(String::as_str) {
            Some("root") => Disk::Root,
            Some("data") => Disk::Data,
            _ => Disk::Unknown,
        },
        replicated_by: is_replicated.then(|| spec.csi.driver.clone()),
        is_retained: is_kept && !metadata.labels.contains_key(PROTECTED_LABEL),
        deleted_claim_users: users
            .into_iter()
            .flatten()
            .filter_map(|name| nodes.get(name).cloned())
            .collect(),
    })
}

fn is_ending(claim: &Metadata) -> bool {
    claim.deletion_timestamp.is_some() || ends_with_pod(claim)
}

/// A pod owns the claim of a generic ephemeral volume, and the claim that a `StatefulSet` deletes as it scales down.
pub(super) fn ends_with_pod(claim: &Metadata) -> bool {
    claim.owner_references.iter().any(|owner| owner.kind == "Pod")
}

async fn patch(api: &Api, volume: &str, label: Option<&str>, spec: Value) -> Result<(), Error> {
    let patch = json!({ "metadata": { "labels": { PROTECTED_LABEL: label } }, "spec": spec });
    api.patch(&format!("{VOLUMES}/{volume}"), &patch).await
}

pub async fn protect(api: &Api, volumes: &[&str]) -> Result<(), Error> {
    for volume in volumes {
        patch(api, volume, Some("true"), json!({ "persistentVolumeReclaimPolicy": "Retain" })).await?;
    }
    Ok(())
}

pub async fn end_protection(api: &Api) -> Result<Vec<Volume>, Error> {
    let poller = Poller::new(POLL_INTERVAL, RELEASE_TIMEOUT);
    let mut deleted = Vec::new();
    for volume in api.list_as::<PersistentVolume>(VOLUMES, &[("labelSelector", PROTECTED_LABEL)]).await? {
        let name = &volume.metadata.name;
        let Some(reference) = volume.spec.claim_ref else { continue };
        let path =
            format!("/api/v1/namespaces/{}/persistentvolumeclaims/{}", reference.namespace, reference.name);
        let read_claim = async || {
            let claim: Option<AnyObject> = parse(&api.get(&path).await?)?;
            Ok::<_, Error>(claim.map(|claim| claim.metadata).filter(|claim| claim.uid == reference.uid))
        };

        let mut claim = read_claim().await?;
        if claim.as_ref().is_some_and(|claim| !is_ending(claim)) {
            patch(api, name, None, json!({ "persistentVolumeReclaimPolicy": "Delete" })).await?;
            continue;
        }
        while claim.is_some() && poller.wait().await {
            claim = read_claim().await?;
        }
        // A reference without a UID reserves the volume for the next claim with that name. If the old claim is still
        // in use, the volume stays protected until a later run.
        if claim.is_none() {
            patch(api, name, None, json!({ "claimRef": { "uid": null, "resourceVersion": null } })).await?;
        }
        deleted.push(Volume { namespace: reference.namespace, name: reference.name });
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
            let volume = parse(&json!({ "spec": spec })).unwrap();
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
            let claim: AnyObject = parse_document(&format!("metadata: {claim}")).unwrap();
            let nodes = [("agents-1.example.org".to_owned(), "agents-1".parse().unwrap())].into();
            observed(
                &parse_document(&volume).unwrap(),
                &[(claim.metadata.uid.as_str(), &claim)].into(),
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
        let claim: AnyObject =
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
