//! Cordons the source of a move that a disruption budget blocks. A database operator takes a cordon as the signal to switch
//! its primary to another node, after which its budget lets the pod stop.
//!
//! The cordon follows from the moves that exist, so it also ends when a move fails or is cancelled.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use castrum_kube_api::moves::{MoveProgress, MoveStage, VolumeMove};
use castrum_kube_runtime::api::{MergePatch, NodeSpecPatch, find_node, ignore_race, is_cordoned};
use castrum_kube_runtime::eviction::{CORDON_ANNOTATION, CORDONED_FOR_MOVE, is_cordoned_for_move};
use castrum_model::names::NodeName;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt as _};

use crate::volumes::move_objects::unfinished;

/// `cordoned` has the nodes that are cordoned for a move. It and `cached` only select the nodes to read again.
pub async fn reconcile(client: &Client, cordoned: &[NodeName], cached: &[VolumeMove]) -> Result<()> {
    let blocked = cached.iter().filter(|other| is_blocked(&other.status().progress));
    let names: BTreeSet<_> = blocked.map(|other| &other.spec.source).chain(cordoned).collect();

    for name in names {
        // The Node is read before the moves, so a master that is behind cannot undo the patch of another.
        let Some(node) = find_node(client, name).await? else { continue };
        let moves = unfinished(client).await?.into_iter().filter(|other| other.spec.source == *name);
        let outgoing: Vec<_> = moves.map(|other| other.status.unwrap_or_default().progress).collect();
        let Some(cordon) = cordon_change(&node, &outgoing) else { continue };

        let mut patch = MergePatch::annotation(CORDON_ANNOTATION, cordon.then_some(CORDONED_FOR_MOVE));
        patch.spec = Some(NodeSpecPatch::Unschedulable(cordon));
        patch.metadata.resource_version = node.resource_version();
        let sent = patch.send(&Api::<Node>::all(client.clone()), &node.name_any()).await;
        ignore_race(sent).with_context(|| format!("failed to change the cordon of {name}"))?;
    }
    Ok(())
}

fn is_blocked(progress: &MoveProgress) -> bool {
    progress.stage == MoveStage::Waiting && progress.message.is_some()
}

/// Whether to cordon or to uncordon the source of the `outgoing` moves. `None` leaves the Node as it is.
fn cordon_change(node: &Node, outgoing: &[MoveProgress]) -> Option<bool> {
    let has_pods_to_stop =
        outgoing.iter().any(|progress| matches!(progress.stage, MoveStage::Waiting | MoveStage::Stopping));

    if !is_cordoned(node) && outgoing.iter().any(is_blocked) {
        Some(true)
    } else if is_cordoned_for_move(node) && !has_pods_to_stop {
        Some(false)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn cordon_lasts_from_a_blocked_move_until_its_pods_have_stopped() {
        let by_operator = "{spec: {unschedulable: true}}";
        let by_move = "{metadata: {annotations: {castrum.internal/cordoned: volume-move}}, spec: {unschedulable: true}}";
        let by_drain = by_move.replace("volume-move", "'true'");
        let blocked = "[{stage: Waiting, message: budget}]";

        for (node, moves, expected) in [
            ("{}", "[{stage: Waiting}]", None),
            ("{}", blocked, Some(true)),
            (by_move, "[{stage: Stopping}]", None),
            (by_move, "[{stage: Reverting}]", Some(false)),
            (by_move, "[]", Some(false)),
            (by_operator, blocked, None),
            (by_operator, "[]", None),
            (by_drain.as_str(), "[]", None),
        ] {
            let outgoing: Vec<MoveProgress> = from_yaml(moves);
            assert_eq!(cordon_change(&from_yaml(node), &outgoing), expected, "{node} {moves}");
        }
    }
}
