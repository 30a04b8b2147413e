//! Finds out whether a local volume is lost, and gives lost and new volumes a node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use castrum_kube_api::backups::StagedVolume;
use castrum_kube_api::keys::{DISK_ANNOTATION, STAGE_ANNOTATION, STAGE_NEW};
use castrum_kube_runtime::api::{MergePatch, NODE_LABEL, find_node, is_node_ready};
use castrum_kube_runtime::controller::list;
use castrum_model::names::NodeName;
use castrum_model::volumes::ClaimName;
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{Api, ResourceExt as _};

use crate::backup::claims::{Claim, existing_claim};
use crate::backup::cluster::Cluster;
use crate::backup::messages::{explain, with_hint};
use crate::backup::waiting::retry;
use crate::volumes::holds;
use crate::volumes::inspect::{CONCURRENT_NODES, Snapshot, Usage, castrum_name};

/// How long a node that was just created may take to answer, and to lose its temporary taints.
const NODE_TIMEOUT: Duration = Duration::from_secs(45);

/// The needs of a claim without data. Claims have their full names.
pub struct Demand {
    /// The claim, and the others of its namespace that are restored from the same instant.
    pub together: BTreeSet<String>,
    /// The bytes that the job restores into each claim.
    pub sizes: BTreeMap<String, u64>,
}

/// Whether the claim has a local volume whose Node is gone, or lacks its directory. Fails if the node does not answer.
pub async fn is_lost(cluster: &Cluster, claim: &Claim) -> Result<bool> {
    let Some((volume, node)) = claim.local_volume() else { return Ok(false) };

    let ask = async || -> Result<bool> {
        if find_node(&cluster.client, &node).await?.is_none() {
            return Ok(true);
        }
        let exists = cluster.worker(&node).await?.inventory().await?.volumes.contains(volume);
        ensure!(exists || !is_new(claim), "{node} has not created the directory");
        Ok(!exists)
    };
    let hint = format!("start {node}, or if it is lost, run `castrum node replace {node}`");
    retry(NODE_TIMEOUT, ask)
        .await
        .with_context(|| format!("cannot reach the volume of {}", claim.name))
        .map_err(|error| with_hint(&error, &hint))
}

fn is_new(claim: &Claim) -> bool {
    let stage = claim.volume.as_deref().and_then(|volume| volume.annotations().get(STAGE_ANNOTATION));
    stage.is_some_and(|stage| stage == STAGE_NEW)
}

/// Waits until the claim has a local volume that its node has mounted, and returns the volume's name.
pub async fn await_volume(cluster: &Cluster, name: &ClaimName, limit: Duration) -> Result<String> {
    retry(limit, async || {
        let claim = existing_claim(cluster, name).await?;
        let Some((volume, node)) = claim.local_volume() else {
            bail!(
                "the claim {name} has not got a local volume; see `kubectl events --namespace {}`",
                name.namespace
            );
        };
        ensure!(!is_new(&claim), "local-volumes on {node} has not mounted {name}; see `castrum status`");
        Ok(volume.to_owned())
    })
    .await
}

/// Chooses a node for a new claim, or for one whose volume is `lost`. Assigns all lost volumes of its pods to that node.
pub async fn place(
    cluster: &Cluster,
    claim: &ClaimName,
    lost: Option<&str>,
    demand: &Demand,
) -> Result<NodeName> {
    let placement = retry(NODE_TIMEOUT, async || {
        let snapshot = observe(cluster, demand).await?;
        if let Some(holder) = lost.and_then(|volume| snapshot.holder(volume)) {
            bail!("the data of {claim} is on {holder}; run `castrum volume repair` first");
        }
        snapshot.place(demand.together.clone(), &demand.sizes).map_err(|reason| {
            anyhow!("no node can take the volume of {claim}: {reason}; remove the cause, or add a node with `castrum scale`")
        })
    })
    .await?;

    let api = Api::<PersistentVolume>::all(cluster.client.clone());
    let mut patch = MergePatch::annotation(DISK_ANNOTATION, Some(""));
    patch.metadata.labels.insert(NODE_LABEL.to_owned(), Some(placement.node.to_string()));
    for volume in &placement.reassigned {
        let patched = patch.send(&api, volume).await;
        patched.with_context(|| format!("failed to assign {volume} to {}", placement.node))?;
    }
    Ok(placement.node)
}

async fn observe(cluster: &Cluster, demand: &Demand) -> Result<Snapshot> {
    let client = &cluster.client;
    let nodes = list(Api::<Node>::all(client.clone())).await?;
    let running = holds::jobs(client).await?.into_iter().filter(|job| !job.status().stage.has_ended());
    let staged: Vec<_> = running.flat_map(|job| job.status.unwrap_or_default().staged).collect();

    let named = nodes.iter().filter_map(|node| Some((castrum_name(node)?, node)));
    let answers =
        stream::iter(named).map(async |(name, node)| (name, read_usage(cluster, node, &staged).await));
    let usage: BTreeMap<_, _> = answers.buffer_unordered(CONCURRENT_NODES).collect().await;

    Snapshot::read(client, nodes, usage, demand.sizes.keys().cloned().collect()).await
}

/// A staged volume counts as present, so that it stays on its node, and the other volumes of its pods join it.
async fn read_usage(cluster: &Cluster, node: &Node, staged: &[StagedVolume]) -> Result<Usage, String> {
    if !is_node_ready(node) {
        return Err("is not ready".to_owned());
    }
    let silent = |error: anyhow::Error| format!("does not report its volumes ({})", explain(&error));
    let worker = cluster.worker_of(node).map_err(silent)?;
    let found = worker.inventory().await.map_err(silent)?;

    let own = staged.iter().filter(|volume| volume.node == worker.node).map(|volume| volume.volume.clone());
    let volumes = found.volumes.into_iter().chain(own).map(|name| (name, None)).collect();
    Ok(Usage { free_bytes: found.free_bytes, volumes, trash: Vec::new() })
}
