//! Reads `VolumeMove` objects, and writes their status.

use anyhow::{Context as _, Result};
use castrum_kube_api::moves::{MoveStage, VolumeMove};
use castrum_kube_api::volumes::Volume;
use castrum_kube_runtime::api::{ignore_race, merge_status};
use castrum_kube_runtime::controller::{Cache, Controller, list};
use kube::{Api, Client};
use serde::Serialize;
use serde_json::json;

pub fn watch(controller: &Controller, client: &Client) -> Cache<VolumeMove> {
    controller.watch_all(client, |object: &VolumeMove| Some(object.clone()))
}

/// Reads the moves from the API. A cache may be minutes behind.
pub async fn unfinished(client: &Client) -> Result<Vec<VolumeMove>> {
    let mut moves: Vec<VolumeMove> = list(Api::all(client.clone())).await?;
    moves.retain(|other| !other.stage().has_ended());
    Ok(moves)
}

/// Whether no Node may have the volume's label, so that its pods stay pending.
pub(super) fn blocks_scheduling(current: &VolumeMove, volume: &Volume) -> bool {
    let has_arrived = volume.node == current.spec.target.as_str()
        && current.status().target.finished == Some(MoveStage::Starting);
    let is_unmounted = match current.stage() {
        MoveStage::Stopping | MoveStage::Verifying => true,
        MoveStage::Starting => !has_arrived,
        _ => false,
    };
    is_unmounted && current.is_moving(&volume.name)
}

/// Writes one field of the status, unless the object has changed since it was read.
pub async fn write_status(
    current: &VolumeMove,
    client: &Client,
    field: &str,
    value: &impl Serialize,
) -> Result<()> {
    let written = merge_status(&Api::all(client.clone()), current, &json!({ field: value })).await;
    ignore_race(written).context("failed to write the status of the VolumeMove")
}
