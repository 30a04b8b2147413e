//! The masters' part of a move: sets its stage, evicts the pods, and assigns the volumes to the target.
//!
//! Every master does this. Each write names the version of the object that it read, so they need no leader.

use std::collections::BTreeSet;

use anyhow::Result;
use castrum_kube_api::keys::DISK_ANNOTATION;
use castrum_kube_api::moves::{MoveStage, VolumeMove};
use castrum_kube_api::pods::{is_live, is_ready, node_name};
use castrum_kube_api::scheduling::blocking_budget;
use castrum_kube_api::volumes::Volume;
use castrum_kube_runtime::api::{
    MergePatch, NODE_LABEL, delete_object, find_node, ignore_race, is_deleted, is_node_ready,
};
use castrum_kube_runtime::controller::{Controller, find, list};
use castrum_kube_runtime::status::describe;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::jiff;
use kube::{Api, Client, ResourceExt as _};

use super::protocol::{NodeHealth, Observation, next_progress};
use crate::volumes::consumers::{
    Budgets, bound_claim, claims, full_name, is_long_running, require_stopped, stop_pods,
};
use crate::volumes::holds;
use crate::volumes::move_objects::{unfinished, write_status};

/// Turns the deletion of an unfinished move into a request to cancel it.
const FINALIZER: &str = "castrum.internal/volume-move";
/// How long the result of a move stays visible.
const RETENTION_SECONDS: i64 = 3600;
/// How long a stage polls its pods quickly.
const POLLING_SECONDS: i64 = 180;

pub async fn advance(client: &Client, controller: &Controller, cached: &VolumeMove) -> Result<()> {
    let now = jiff::Timestamp::now().as_second();
    let stage = cached.stage();
    let age = now - cached.status().progress.since;
    let api = Api::<VolumeMove>::all(client.clone());
    if (stage == MoveStage::Pending || stage.has_ended())
        && let Some(patch) = MergePatch::finalizer(cached, FINALIZER, !stage.has_ended())
    {
        return Ok(ignore_race(patch.send(&api, &cached.name_any()).await)?);
    }
    if stage.has_ended() {
        if age > RETENTION_SECONDS {
            delete_object(&api, cached).await?;
        }
        return Ok(());
    }

    // The move is confirmed after its volumes are read, so a master that is behind cannot reassign a volume.
    let mut volumes = Vec::new();
    for name in &cached.spec.volumes {
        volumes.extend(find(Api::<PersistentVolume>::all(client.clone()), name).await?);
    }
    let moves = unfinished(client).await?;
    let Some(current) = moves.iter().find(|other| *other == cached) else { return Ok(()) };

    let source = find_node(client, &current.spec.source).await?;
    let target = find_node(client, &current.spec.target).await?;
    let mut observed = Observation {
        now,
        created: current.creation_timestamp().map_or(0, |time| time.0.as_second()),
        is_cancelled: is_deleted(current),
        source: health(source.as_ref()),
        target: health(target.as_ref()),
        conflict: conflict(current, &moves, &volumes),
        is_released: volumes.iter().all(|volume| bound_claim(volume).is_none()),
        ..Observation::default()
    };

    if stage == MoveStage::Pending && observed.conflict.is_none() {
        observed.conflict = restore_conflict(client, &volumes).await?;
    }
    if stage == MoveStage::Starting && assign_to_target(client, current, &volumes).await? {
        controller.poll_again();
        return Ok(());
    }
    if matches!(stage, MoveStage::Waiting | MoveStage::Stopping | MoveStage::Starting) {
        let pods = find_pods(client, &volumes).await?;
        let owner = if stage == MoveStage::Starting { target.as_ref() } else { source.as_ref() };
        observed.ready_pods =
            pods.iter().filter(|pod| is_on(pod, owner) && is_ready(pod) && is_long_running(pod)).count();
        observed.blocker = match stage {
            MoveStage::Waiting => budget_blocker(client, &pods).await?,
            _ => evict_from(client, &pods, source.as_ref()).await,
        };
        if stage == MoveStage::Starting {
            observed.blocker.get_or_insert_with(|| describe_unready(&pods));
        }
        if age < POLLING_SECONDS {
            controller.poll_again();
        }
    }

    let next = next_progress(&current.spec, current.status(), &observed);
    if next != current.status().progress {
        let message = next.message.as_deref().unwrap_or_default();
        tracing::info!("move {}: {:?} {message}", current.name_any(), next.stage);
        write_status(current, client, "progress", &next).await?;
    }
    Ok(())
}

fn health(node: Option<&Node>) -> NodeHealth {
    match node {
        Some(node) if is_node_ready(node) => NodeHealth::Ready,
        Some(_) => NodeHealth::NotReady,
        None => NodeHealth::Absent,
    }
}

fn conflict(own: &VolumeMove, moves: &[VolumeMove], volumes: &[PersistentVolume]) -> Option<String> {
    let source = own.spec.source.as_str();
    own.spec.volumes.iter().find_map(|name| {
        let mut known = volumes.iter().filter_map(Volume::from_object);
        if !known.any(|volume| volume.name == *name && volume.node == source) {
            Some(format!("{source} has no local volume {name}"))
        } else if own.stage() == MoveStage::Pending
            && moves.iter().any(|other| other != own && other.is_moving(name))
        {
            Some(format!("{name} is already being moved"))
        } else {
            None
        }
    })
}

/// A restore likewise looks for moves once its own object exists, so at most one of the two proceeds.
async fn restore_conflict(client: &Client, volumes: &[PersistentVolume]) -> Result<Option<String>> {
    let jobs = holds::jobs(client).await?;
    let mut bound = volumes.iter().filter_map(|volume| Volume::from_object(volume)?.claim);
    let restored = bound.find(|claim| jobs.iter().any(|job| holds::is_restoring(job, claim)));
    Ok(restored.map(|claim| format!("{claim} is being restored")))
}

/// Returns whether a volume still named the source.
async fn assign_to_target(
    client: &Client,
    volume_move: &VolumeMove,
    volumes: &[PersistentVolume],
) -> Result<bool> {
    let api = Api::<PersistentVolume>::all(client.clone());
    let mut was_needed = false;
    for volume in volumes {
        if volume.labels().get(NODE_LABEL).is_some_and(|node| node == volume_move.spec.source.as_str()) {
            let mut patch =
                MergePatch::annotation(DISK_ANNOTATION, volume_move.status().target.disk.as_deref());
            patch.metadata.labels.insert(NODE_LABEL.to_owned(), Some(volume_move.spec.target.to_string()));
            patch.metadata.resource_version = volume.resource_version();
            ignore_race(patch.send(&api, &volume.name_any()).await)?;
            was_needed = true;
        }
    }
    Ok(was_needed)
}

/// The unfinished pods that use any of the volumes.
async fn find_pods(client: &Client, volumes: &[PersistentVolume]) -> Result<Vec<Pod>> {
    let wanted: Vec<_> = volumes.iter().filter_map(bound_claim).collect();
    let namespaces: BTreeSet<_> = wanted.iter().filter_map(|claim| claim.split('/').next()).collect();
    let mut pods = Vec::new();
    for namespace in namespaces {
        pods.extend(list(Api::namespaced(client.clone(), namespace)).await?);
    }
    pods.retain(|pod| is_live(pod) && claims(pod).any(|claim| wanted.contains(&claim)));
    Ok(pods)
}

fn is_on(pod: &Pod, node: Option<&Node>) -> bool {
    node.is_some_and(|node| node_name(pod) == node.metadata.name.as_deref())
}

async fn budget_blocker(client: &Client, pods: &[Pod]) -> Result<Option<String>> {
    let budget = blocking_budget(&list(Api::all(client.clone())).await?, &Vec::from_iter(pods));
    Ok(budget.map(|name| format!("the PodDisruptionBudget {name} allows no disruption")))
}

/// Evicts those of `pods` that are on `node`, and describes one that is still there.
async fn evict_from(client: &Client, pods: &[Pod], node: Option<&Node>) -> Option<String> {
    let pods: Vec<_> = pods.iter().filter(|pod| is_on(pod, node)).collect();
    let evicted = stop_pods(client, &pods, Budgets::Respect).await;
    evicted.and_then(|()| require_stopped(pods.first().copied())).err().as_ref().map(describe)
}

fn describe_unready(pods: &[Pod]) -> String {
    match pods.iter().find(|pod| !is_ready(pod)) {
        Some(pod) if node_name(pod).is_none() => format!("the pod {} is not scheduled", full_name(pod)),
        Some(pod) => format!("the pod {} is not ready", full_name(pod)),
        None => "an evicted pod has not been recreated".to_owned(),
    }
}
