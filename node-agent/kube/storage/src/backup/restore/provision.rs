//! Gives a missing or pending claim a volume. The claim is held first, so no pod starts on the empty volume.

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_api::keys::SELECTED_NODE_ANNOTATION;
use castrum_kube_api::volumes::PROVISIONER;
use castrum_kube_runtime::api::{MergePatch, find_node, ignore_race};
use castrum_kube_runtime::controller::list;
use castrum_model::backup::ClaimBackup;
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use super::hold;
use super::nodes::{self, Demand};
use crate::backup::claims::{self, Claim, existing_claim};
use crate::backup::cluster::Cluster;
use crate::backup::job::Job;
use crate::backup::mount;

/// Whether the claim has a local volume, or will get one.
pub async fn is_local(client: &Client, claim: &Claim) -> Result<bool> {
    if claim.volume.is_some() {
        return Ok(claim.local_volume().is_some());
    }
    let name = claim.object.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref());
    let classes = list(Api::<StorageClass>::all(client.clone())).await?;
    Ok(classes.iter().any(|class| class.metadata.name.as_ref() == name && class.provisioner == PROVISIONER))
}

/// The claim that [`run`] would create. Fails if the API or the provisioner would refuse it. Changes nothing.
pub async fn preview(client: &Client, name: &ClaimName, origin: &ClaimBackup) -> Result<Claim> {
    let params = PostParams { dry_run: true, ..PostParams::default() };
    let object = create(client, name, origin, None, &params).await?;
    let pods = claims::users(client, name).await?;
    let claim = Claim { name: name.clone(), object, volume: None, pods, ended_pod: None };

    let is_shared = origin.access_modes.iter().any(|mode| mode.ends_with("Many"));
    ensure!(
        !is_shared || !is_local(client, &claim).await?,
        "several nodes shared the claim {}, which a local volume does not allow; create {name} yourself first",
        origin.claim
    );
    Ok(claim)
}

/// `planned` is a pending claim, or a [`preview`].
pub async fn run(
    cluster: &Cluster,
    job: &Job,
    planned: &Claim,
    origin: &ClaimBackup,
    demand: &Demand,
) -> Result<()> {
    let client = &cluster.client;
    let name = &planned.name;
    job.progress(format!("{name}: creating the volume"));

    // The scheduler cannot choose the node of a local volume, because it places no pod of a held claim.
    let node = if is_local(client, planned).await? {
        let node = nodes::place(cluster, name, None, demand).await?;
        hold::add(job, name).await?;
        let object = find_node(client, &node).await?;
        Some(object.with_context(|| format!("{node} has no Node object"))?.name_any())
    } else {
        hold::refuse_new_pods(cluster, job, name).await?;
        None
    };

    // A pod may have got a volume for the claim before the hold.
    let current = claims::get(client, name).await?;
    if current.as_ref().is_some_and(|claim| !claim.is_pending()) {
        return Ok(());
    }
    if !job.status().incomplete.contains(name) {
        job.update(|status| {
            status.incomplete.push(name.clone());
            status.created.push(name.clone());
        })
        .await?;
    }

    if current.is_none() {
        create(client, name, origin, node.as_deref(), &PostParams::default()).await?;
    } else if node.is_some() {
        let patch = MergePatch::annotation(SELECTED_NODE_ANNOTATION, node.as_deref());
        let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &name.namespace);
        ignore_race(patch.send(&api, &name.name).await)?;
    }

    if node.is_some() {
        nodes::await_volume(cluster, name, job.timeout()).await?;
    } else {
        let claim = existing_claim(cluster, name).await?;
        mount::hold(cluster, &claim, job.timeout()).await?.release().await;
    }
    Ok(())
}

/// Creates an empty claim like the one that was backed up. It gets the default class if the cluster lacks the old one.
async fn create(
    client: &Client,
    name: &ClaimName,
    origin: &ClaimBackup,
    node: Option<&str>,
    params: &PostParams,
) -> Result<PersistentVolumeClaim> {
    let classes = list(Api::<StorageClass>::all(client.clone())).await?;
    let is_usable = |old: &&str| old.is_empty() || classes.iter().any(|class| class.name_any() == *old);
    let spec = json!({
        "accessModes": origin.access_modes,
        "resources": { "requests": { "storage": origin.size } },
        "storageClassName": origin.storage_class.as_deref().filter(is_usable),
    });
    let mut claim: PersistentVolumeClaim =
        serde_json::from_value(json!({ "metadata": { "name": name.name }, "spec": spec }))?;

    // A copy under another name belongs to no release.
    if *name == origin.claim {
        claim.labels_mut().clone_from(&origin.labels);
        claim.annotations_mut().clone_from(&origin.annotations);
    }
    claim.annotations_mut().extend(node.map(|node| (SELECTED_NODE_ANNOTATION.to_owned(), node.to_owned())));

    let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &name.namespace);
    match api.create(params, &claim).await {
        Err(kube::Error::Api(status)) if status.code == 404 => {
            bail!("the namespace `{}` does not exist; create it first", name.namespace)
        }
        created => created.with_context(|| format!("failed to create the claim {name}")),
    }
}
