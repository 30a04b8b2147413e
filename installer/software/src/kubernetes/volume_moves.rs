//! Creates and reads the `VolumeMove` objects that `castrum-kube` carries out.

use castrum_model::names::NodeName;
use castrum_model::volumes::{MOVE_API_VERSION, MoveSpec, MoveStage, MoveStatus};
use serde::Deserialize;
use serde_json::json;

use super::api::{Api, parse};
use super::health::NODE_LABEL;
use super::objects::Metadata;
use super::volumes::{DISK_ANNOTATION, VOLUMES};
use crate::Error;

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
pub async fn reassign(api: &Api, volume: &str, node: &NodeName) -> Result<(), Error> {
    let patch =
        json!({ "metadata": { "labels": { NODE_LABEL: node }, "annotations": { DISK_ANNOTATION: "" } } });
    api.patch(&format!("{VOLUMES}/{volume}"), &patch).await
}
