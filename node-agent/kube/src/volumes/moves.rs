//! Moves volumes between nodes. One `VolumeMove` object holds the whole state of a move, so a move needs neither the CLI
//! nor a particular master.
//!
//! The masters set the stage ([`coordinator`]). The source and the target each do their part of it, and report that
//! ([`participant`]). [`protocol`] has the rules for both.

pub mod coordinator;
pub mod participant;
mod protocol;

use anyhow::{Context as _, Result};
use castrum_model::volumes::{MOVE_API_VERSION, MoveSpec, MoveStage, MoveStatus};
use k8s_openapi::ClusterResourceScope;
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Volume;
use crate::api::ignore_race;
use crate::controller::{Cache, Controller, list};

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct VolumeMove {
    metadata: ObjectMeta,
    pub spec: MoveSpec,
    #[serde(default)]
    status: MoveStatus,
}

impl VolumeMove {
    pub fn watch(controller: &Controller, client: &Client) -> Cache<Self> {
        controller.watch(Api::all(client.clone()), "", |object: &Self| Some(object.clone()))
    }

    /// Reads the moves from the API. A cache may be minutes behind.
    pub async fn unfinished(client: &Client) -> Result<Vec<Self>> {
        let mut moves: Vec<Self> = list(Api::all(client.clone())).await?;
        moves.retain(|other| !other.stage().has_ended());
        Ok(moves)
    }

    pub fn stage(&self) -> MoveStage {
        self.status.progress.stage
    }

    pub fn is_moving(&self, volume: &str) -> bool {
        !self.stage().has_ended() && self.spec.volumes.iter().any(|name| name == volume)
    }

    /// Whether no Node may have the volume's label, so that its pods stay pending.
    pub(super) fn blocks_scheduling(&self, volume: &Volume) -> bool {
        let has_arrived = volume.node == self.spec.target.as_str()
            && self.status.target.finished == Some(MoveStage::Starting);
        let is_unmounted = match self.stage() {
            MoveStage::Stopping | MoveStage::Verifying => true,
            MoveStage::Starting => !has_arrived,
            _ => false,
        };
        is_unmounted && self.is_moving(&volume.name)
    }

    /// Writes one field of the status, unless the object has changed since it was read.
    async fn write_status(&self, client: &Client, field: &str, value: &impl Serialize) -> Result<()> {
        let patch =
            json!({ "metadata": { "resourceVersion": self.resource_version() }, "status": { field: value } });
        let api = Api::<Self>::all(client.clone());
        let written = api.patch_status(&self.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await;
        ignore_race(written).context("failed to write the status of the VolumeMove")
    }
}

impl k8s_openapi::Resource for VolumeMove {
    const API_VERSION: &str = MOVE_API_VERSION;
    const GROUP: &str = "castrum.internal";
    const KIND: &str = "VolumeMove";
    const VERSION: &str = "v1";
    const URL_PATH_SEGMENT: &str = "volumemoves";
    type Scope = ClusterResourceScope;
}

impl k8s_openapi::Metadata for VolumeMove {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
