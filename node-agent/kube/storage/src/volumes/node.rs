//! Creates, mounts and deletes the directories of this node's volumes.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use castrum_kube_api::keys::{DISK_ANNOTATION, STAGE_ANNOTATION, STAGE_READY};
use castrum_kube_api::volumes::{Volume, VolumeState};
use castrum_kube_runtime::api::{self, MergePatch, delete_object, ignore_race, node_selector};
use castrum_kube_runtime::controller::{Controller, find};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Api;

pub use super::args::Args;
use super::changes::Baselines;
use super::disks::{self, CopyState, Eraser, Inventory};
use super::moves::participant::Participant;
use super::{move_objects, server, trash, usage};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Action {
    Create,
    MarkReady,
    Delete,
    /// The volume exists again, after `castrum volume undelete` or a restore of etcd.
    Undelete,
}

/// A ready volume whose directory is missing has lost its data, as on a replaced machine. It gets no new directory, so
/// that its pod does not start on an empty one.
fn decide(volume: &Volume, inventory: &Inventory) -> Option<Action> {
    let exists = inventory.get(CopyState::Active, &volume.name).is_some();
    // The directory may be on a disk that is not mounted.
    if !exists && !inventory.unmounted.is_empty() {
        return None;
    }
    let is_in_trash = !exists && inventory.get(CopyState::Trashed, &volume.name).is_some();
    match volume.state {
        VolumeState::New | VolumeState::Ready if is_in_trash => Some(Action::Undelete),
        VolumeState::New if exists => Some(Action::MarkReady),
        VolumeState::New => Some(Action::Create),
        VolumeState::Ready => None,
        VolumeState::Reclaimable => Some(Action::Delete),
    }
}

async fn execute(
    api: &Api<PersistentVolume>,
    inventory: &mut Inventory,
    volume: &Volume,
    action: Action,
) -> Result<()> {
    // The cache may be behind, for example if an operator has just changed the reclaim policy.
    let object = find(api.clone(), &volume.name).await?;
    let Some(object) = object.filter(|object| Volume::from_object(object).as_ref() == Some(volume)) else {
        return Ok(());
    };
    tracing::info!("{action:?} {}", volume.name);

    if action == Action::Delete {
        inventory.change(&volume.name, CopyState::Restored, CopyState::Deleted)?;
        trash::put(inventory, &object, castrum_backup::now())?;
        return Ok(delete_object(api, &object).await?);
    }
    if action == Action::Undelete {
        inventory.change(&volume.name, CopyState::Trashed, CopyState::Active)?;
    }

    let directory = match inventory.get(CopyState::Active, &volume.name) {
        Some(directory) => directory,
        None => &inventory.create(CopyState::Active, &volume.name)?,
    };
    disks::mount(&volume.name, directory)?;

    let disk = disks::disk_kind(directory);
    let mut ready = MergePatch::annotation(STAGE_ANNOTATION, Some(STAGE_READY));
    ready.metadata.annotations.insert(DISK_ANNOTATION.to_owned(), Some(disk.to_owned()));
    Ok(ignore_race(ready.send(api, &volume.name).await)?)
}

pub async fn run(args: Args) -> Result<()> {
    let args = Arc::new(args);
    let client = api::client().await?;
    let api = Api::all(client.clone());
    let controller = Controller::default();
    let volumes = controller.watch(api.clone(), &node_selector(args.node.as_str()), Volume::from_object);
    let moves = move_objects::watch(&controller, &client);
    let mut participant = Participant::new(Arc::clone(&args), client.clone(), &controller);
    let mut eraser = Eraser::default();
    let baselines = Arc::new(Baselines::default());

    let reconcile = async || {
        // Mounting needs no API. A directory without a PersistentVolume, as after a restore of etcd, is kept.
        let mut inventory = Inventory::read(&args.disks)?;
        let mut outcome = eraser.run(&inventory);
        for (name, directory) in inventory.in_state(CopyState::Active) {
            outcome = outcome.and(disks::mount(name, directory));
        }

        let moves = moves.list()?;
        baselines.retain(|volume| moves.iter().any(|other| other.is_moving(volume)));
        outcome = outcome.and(participant.reconcile(&moves, &mut inventory).await);

        for volume in volumes.list()? {
            // A volume whose claim is deleted during a move is reclaimed afterwards, on the node that then has it.
            if moves.iter().any(|other| other.is_moving(&volume.name)) {
                continue;
            }
            let Some(action) = decide(&volume, &inventory) else { continue };
            let executed = execute(&api, &mut inventory, &volume, action).await;
            outcome = outcome
                .and(executed.with_context(|| format!("failed to reconcile the volume {}", volume.name)));
        }

        inventory.ensure_complete()?;
        outcome
    };
    tokio::select! {
        result = controller.run(reconcile) => result,
        result = server::serve(Arc::clone(&args), client, Arc::clone(&baselines)) => result,
        result = usage::export(&args.disks) => result,
        result = trash::keep_sweeping(&args.disks, args.trash_days) => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The actions for a new, a ready and a reclaimable volume.
    fn actions(inventory: &Inventory) -> [Option<Action>; 3] {
        [VolumeState::New, VolumeState::Ready, VolumeState::Reclaimable].map(|state| {
            decide(&Volume { name: "pvc-1".to_owned(), node: String::new(), state, claim: None }, inventory)
        })
    }

    #[test]
    fn lost_volume_is_not_recreated_empty() {
        assert_eq!(actions(&Inventory::default()), [Some(Action::Create), None, Some(Action::Delete)]);
    }

    #[test]
    fn volume_that_exists_again_gets_its_files_from_the_trash() {
        let mut inventory = Inventory::default();
        inventory.copies.insert((CopyState::Trashed, "pvc-1".to_owned()), "/pool/trashed-pvc-1".into());
        assert_eq!(
            actions(&inventory),
            [Some(Action::Undelete), Some(Action::Undelete), Some(Action::Delete)]
        );
    }

    #[test]
    fn unmounted_disk_blocks_only_the_volumes_that_may_be_on_it() {
        let mut inventory = Inventory::default();
        inventory.unmounted.push("/data".into());
        assert_eq!(actions(&inventory), [None, None, None]);

        inventory.copies.insert((CopyState::Active, "pvc-1".to_owned()), "/other/pvc-1".into());
        assert_eq!(actions(&inventory), [Some(Action::MarkReady), None, Some(Action::Delete)]);
    }
}
