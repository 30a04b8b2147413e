//! Creates and reads the `VolumeMove` objects that `castrum-kube` carries out.

use std::time::Duration;

use castrum_model::names::NodeName;
use castrum_model::volumes::{MOVE_API_VERSION, MoveSpec, MoveStage, MoveStatus};
use castrum_provider::poll::Poller;
use serde::Deserialize;
use serde_json::json;

use super::POLL_INTERVAL;
use super::api::{Api, parse};
use super::claim_access::VOLUME_LABEL_PREFIX;
use super::health::NODE_LABEL;
use super::objects::Metadata;
use super::volumes::{DISK_ANNOTATION, VOLUMES};
use crate::Error;

const LABEL_TIMEOUT: Duration = Duration::from_mins(3);
const MOVES: &str = "/apis/castrum.internal/v1/volumemoves";

#[derive(Deserialize)]
pub struct VolumeMove {
    metadata: Metadata,
    pub spec: MoveSpec,
    #[serde(default)]
    pub status: MoveStatus,
}

impl VolumeMove {
    pub fn name(&self) -> &str {
        &self.metadata.name
    }

    pub fn stage(&self) -> MoveStage {
        self.status.progress.stage
    }
}

/// The unfinished moves and those of the last hour, oldest first.
pub async fn list(api: &Api) -> Result<Vec<VolumeMove>, Error> {
    let mut moves: Vec<VolumeMove> = api.list_as(MOVES, &[]).await?;
    moves.sort_by_key(|listed| listed.metadata.creation_timestamp);
    Ok(moves)
}

pub async fn get(api: &Api, name: &str) -> Result<Option<VolumeMove>, Error> {
    parse(&api.get(&format!("{MOVES}/{name}")).await?)
}

pub async fn create(api: &Api, spec: &MoveSpec) -> Result<VolumeMove, Error> {
    let name = format!("{}-{:x}", spec.source, jiff::Timestamp::now().as_millisecond());
    let object = json!({ "apiVersion": MOVE_API_VERSION, "kind": "VolumeMove", "metadata": { "name": name }, "spec": spec });
    parse(&api.apply(&format!("{MOVES}/{name}"), "castrum", &object.to_string()).await?)
}

/// The object stays until the cluster has ended the move.
pub async fn cancel(api: &Api, name: &str) -> Result<(), Error> {
    api.delete(&format!("{MOVES}/{name}")).await
}

/// Makes a `PersistentVolume` name the node that already has its data. The kind of disk is then unknown.
/// Returns once the scheduler can no longer send the volume's pods to another node.
pub async fn reassign(api: &Api, volume: &str, node: &NodeName) -> Result<(), Error> {
    let patch =
        json!({ "metadata": { "labels": { NODE_LABEL: node }, "annotations": { DISK_ANNOTATION: "" } } });
    api.patch(&format!("{VOLUMES}/{volume}"), &patch).await?;

    let elsewhere = format!("{VOLUME_LABEL_PREFIX}{volume},{NODE_LABEL}!={node}");
    let poller = Poller::new(POLL_INTERVAL, LABEL_TIMEOUT);
    while !api.list_metadata("/api/v1/nodes", &[("labelSelector", &elsewhere)]).await?.is_empty() {
        if !poller.wait().await {
            let text = format!("volume-provisioner has not moved the Node label of {volume} to {node}");
            return Err(
                Error::other(text).hint("see `castrum status`; once it is healthy, delete the volume's pods")
            );
        }
    }
    Ok(())
}
