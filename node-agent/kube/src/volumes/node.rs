//! Creates, mounts and deletes the directories of this node's volumes.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Api;

use super::disks::{self, Inventory, Trash};
use super::{DISK_ANNOTATION, STAGE_ANNOTATION, STAGE_READY, Volume, VolumeState};
use crate::api::{self, MergePatch, ignore_race, node_selector, only};
use crate::controller::Controller;

#[derive(clap::Args)]
pub struct Args {
    /// Castrum's name for this node
    #[arg(long)]
    node: String,
    /// The mount points of the data disks; without any, volumes are on the root disk
    disks: Vec<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Action {
    Create,
    MarkReady,
    Delete,
}

/// A ready volume whose directory is missing has lost its data, as on a replaced machine. It gets no new directory, so
/// that its pod does not start on an empty one.
fn decide(volume: &Volume, inventory: &Inventory) -> Option<Action> {
    let exists = inventory.volumes.contains_key(&volume.name);
    // The directory may be on a disk that is not mounted.
    if !exists && !inventory.unmounted.is_empty() {
        return None;
    }
    match volume.state {
        VolumeState::New if exists => Some(Action::MarkReady),
        VolumeState::New => Some(Action::Create),
        VolumeState::Ready => None,
        VolumeState::Reclaimable => Some(Action::Delete),
    }
}

async fn execute(
    api: &Api<PersistentVolume>,
    inventory: &Inventory,
    volume: &Volume,
    action: Action,
) -> Result<()> {
    // The cache may be behind, for example if an operator has just changed the reclaim policy.
    let object = api.get_opt(&volume.name).await?;
    let Some(object) = object.filter(|object| Volume::from_object(object).as_ref() == Some(volume)) else {
        return Ok(());
    };
    tracing::info!("{action:?} {}", volume.name);

    if action == Action::Delete {
        inventory.discard(&volume.name)?;
        return Ok(ignore_race(api.delete(&volume.name, &only(&object)).await)?);
    }
    let directory = match inventory.volumes.get(&volume.name) {
        Some(directory) => directory,
        None => &inventory.create(&volume.name)?,
    };
    disks::mount(&volume.name, directory)?;

    let disk = if directory.starts_with(disks::ROOT_POOL) { "root" } else { "data" };
    let mut ready = MergePatch::annotation(STAGE_ANNOTATION, Some(STAGE_READY));
    ready.metadata.annotations.insert(DISK_ANNOTATION.to_owned(), Some(disk.to_owned()));
    Ok(ignore_race(ready.send(api, &volume.name).await)?)
}

pub async fn run(args: Args) -> Result<()> {
    let api = Api::all(api::client().await?);
    let controller = Controller::default();
    let volumes = controller.watch(api.clone(), &node_selector(&args.node), Volume::from_object);
    let mut trash = Trash::default();

    let reconcile = async || {
        // Mounting needs no API. A directory without a PersistentVolume, as after a restore of etcd, is kept.
        let inventory = Inventory::read(&args.disks)?;
        let mut outcome = trash.empty(&inventory);
        for (name, directory) in &inventory.volumes {
            outcome = outcome.and(disks::mount(name, directory));
        }

        for volume in volumes.list()? {
            let Some(action) = decide(&volume, &inventory) else { continue };
            let executed = execute(&api, &inventory, &volume, action).await;
            outcome = outcome
                .and(executed.with_context(|| format!("failed to reconcile the volume {}", volume.name)));
        }

        if let Some(disk) = inventory.unmounted.first() {
            bail!(
                "no disk is mounted at {}: mount it, because this node creates no volumes until then",
                disk.display()
            );
        }
        outcome
    };
    controller.run(reconcile).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The actions for a new, a ready and a reclaimable volume.
    fn actions(inventory: &Inventory) -> [Option<Action>; 3] {
        [VolumeState::New, VolumeState::Ready, VolumeState::Reclaimable]
            .map(|state| decide(&Volume { name: "pvc-1".to_owned(), node: String::new(), state }, inventory))
    }

    #[test]
    fn lost_volume_is_not_recreated_empty() {
        assert_eq!(actions(&Inventory::default()), [Some(Action::Create), None, Some(Action::Delete)]);
    }

    #[test]
    fn unmounted_disk_blocks_only_the_volumes_that_may_be_on_it() {
        let mut inventory = Inventory::default();
        inventory.unmounted.push("/data".into());
        assert_eq!(actions(&inventory), [None, None, None]);

        inventory.volumes.insert("pvc-1".to_owned(), "/other/pvc-1".into());
        assert_eq!(actions(&inventory), [Some(Action::MarkReady), None, Some(Action::Delete)]);
    }
}
