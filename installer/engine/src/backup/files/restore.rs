//! Restores volumes and images.
//!
//! A local volume is restored beside its current files while its pods still run. Only then do the pods stop, and the node swaps
//! the directories. So a damaged backup overwrites nothing.

use std::collections::BTreeSet;

use castrum_kube_api::requests::{FileLocation, ResticAction, StorageQuery};
use castrum_model::names::NodeName;
use castrum_model::volumes::{Resources, StorageReport, VolumeGroup};
use castrum_planner::backup::BackedUpVolume;
use castrum_planner::software::Volume;
use castrum_planner::volume_moves::choose_target;
use castrum_software::kubernetes::claim_access::{self, Claim, Mount, StopOptions};
use castrum_software::kubernetes::{Kubernetes, volume_moves};
use castrum_state::text::clean;

use super::StoredFiles;
use crate::access::kubernetes::kubernetes;
use crate::access::volumes::{
    can_move_volumes, inspect_volumes, ready_timeout, refuse_moving_volumes, stop_timeout,
};
use crate::backup::restic::Restic;
use crate::error::Error;
use crate::notifier::Notifier;
use crate::project::context::Context;

/// The restore of one backup into a claim, which is created if it does not exist.
pub(crate) struct ClaimRestore {
    pub(crate) files: StoredFiles,
    pub(crate) origin: BackedUpVolume,
    pub(crate) target: Volume,
}

/// A backup that a node has restored beside a local volume.
struct Staged<'a> {
    files: &'a StoredFiles,
    origin: &'a BackedUpVolume,
    claim: Claim,
    volume: String,
    node: NodeName,
    is_lost: bool,
}

pub(crate) struct VolumeRestorer<'a> {
    context: &'a Context,
    notifier: &'a dyn Notifier,
    restic: Restic<'a>,
    pub(crate) cluster: Kubernetes,
}

impl<'a> VolumeRestorer<'a> {
    pub(crate) async fn connect(context: &'a Context, notifier: &'a dyn Notifier) -> Result<Self, Error> {
        let restic = Restic::new(context, notifier).await?;
        Ok(Self { context, notifier, restic, cluster: kubernetes(context).await? })
    }

    /// Adds the images that a master lacks. Tags that exist keep their image.
    pub(crate) async fn restore_images(&self, files: &StoredFiles) -> Result<(), Error> {
        for (master, _) in self.restic.access.desired.masters() {
            self.download(files, "images", &Mount { node: master.clone(), location: FileLocation::Images })
                .await?;
        }
        Ok(())
    }

    /// Fails if [`Self::restore`] would refuse the claim. Changes nothing.
    pub(crate) async fn check(&self, target: &Volume) -> Result<(), Error> {
        let Some(claim) = claim_access::get(&self.cluster.client, target).await? else { return Ok(()) };
        if let Some(obstacle) = claim.obstacle() {
            return Err(Error::refused(format!("cannot restore into {target}, because {obstacle}"))
                .hint("restore into another claim with `--as`"));
        }
        refuse_moving_volumes(&self.cluster.client, &claim).await?;
        if self.lost_group(&claim, &StorageQuery::default()).await?.is_none() {
            claim.check_stoppable()?;
        }
        Ok(())
    }

    /// Restores several claims, whose pods stop once for all of them.
    pub(crate) async fn restore(&self, restores: &[ClaimRestore]) -> Result<(), Error> {
        let mut staged: Vec<Staged<'_>> = Vec::new();
        let result = async {
            for restore in restores {
                let shares_pod = |other: &&Staged<'_>| {
                    restore.origin.pod.is_some() && other.origin.pod == restore.origin.pod
                };
                let node = staged.iter().find(shares_pod).map(|other| other.node.clone());
                let prepared = Box::pin(self.stage(restore, node.as_ref())).await;
                claim_access::delete_helpers(&self.cluster.client).await?;
                staged.extend(prepared?);
            }
            self.activate(&staged).await
        };
        let result = Box::pin(result).await;

        if result.is_err() {
            for Staged { files, volume, node, .. } in &staged {
                // The next restore of the volume also discards the files.
                let _ = self.restic.run(node, &files.repository, ResticAction::Discard(volume.clone())).await;
            }
        }
        result
    }

    /// Returns `None` for a volume that is not local, which is restored in place. A new volume is created on `node`, if given.
    async fn stage<'r>(
        &self,
        restore: &'r ClaimRestore,
        node: Option<&NodeName>,
    ) -> Result<Option<Staged<'r>>, Error> {
        let ClaimRestore { files, origin, target } = restore;
        let client = &self.cluster.client;
        claim_access::refuse_deleted(client, target).await?;
        if claim_access::get(client, target).await?.is_none() {
            self.notifier.note(&format!("{target}: creating the claim\n"));
            claim_access::create(client, target, origin).await?;
        }

        let is_lost = self.place_if_lost(&self.claim(target).await?, files.snapshot.bytes).await?;
        let mount =
            self.claim(target).await?.mount(client, node, ready_timeout(&self.context.blueprint)).await?;
        let claim = self.claim(target).await?;

        let FileLocation::LocalVolume(volume) = mount.location.clone() else {
            files.verify_with(&self.restic, self.notifier).await?;
            self.claim(target).await?.check_stoppable()?;
            let restored = self.download(files, &target.to_string(), &mount).await;
            restored.map_err(|error| {
                error.hint(format!("the files of {target} may be incomplete; restore it again"))
            })?;
            self.notifier.note(&format!("{target}: restored\n"));
            return Ok(None);
        };
        let downloaded = self.download(files, &target.to_string(), &mount).await;
        downloaded.map_err(|error| {
            error.hint(format!("{target} was not changed; if the backup is damaged, use an older one"))
        })?;
        Ok(Some(Staged { files, origin, claim, volume, node: mount.node, is_lost }))
    }

    async fn claim(&self, name: &Volume) -> Result<Claim, Error> {
        let claim = claim_access::get(&self.cluster.client, name).await?;
        claim.ok_or_else(|| Error::other(format!("the claim {name} was deleted during its restore")))
    }

    async fn download(&self, files: &StoredFiles, target: &str, mount: &Mount) -> Result<(), Error> {
        self.notifier.note(&format!("{target}: restoring {} on {}\n", files.name, mount.node));
        let action =
            ResticAction::Restore { snapshot: files.snapshot.clone(), target: mount.location.clone() };
        let restored = self.restic.run(&mount.node, &files.repository, action).await;
        restored.map(drop).map_err(|error| error.context(format!("failed to restore `{}`", files.name)))
    }

    async fn activate(&self, staged: &[Staged<'_>]) -> Result<(), Error> {
        let client = &self.cluster.client;
        let swap = async {
            for Staged { files, claim, volume, node, is_lost, .. } in staged {
                self.restic.run(node, &files.repository, ResticAction::Activate(volume.clone())).await?;
                if *is_lost {
                    claim.assign(client, node).await?;
                }
                self.notifier.note(&format!("{}: restored\n", claim.name));
            }
            Ok::<_, Error>(())
        };

        // No pod runs on a lost volume.
        let in_use: Vec<_> = staged.iter().filter(|item| !item.is_lost).map(|item| &item.claim).collect();
        let options = StopOptions { evict: false, timeout: stop_timeout(&self.context.blueprint) };
        claim_access::with_pods_stopped(client, &in_use, options, Box::pin(swap)).await??;
        for item in staged.iter().filter(|item| item.is_lost) {
            item.claim.restart_pods(client).await?;
        }
        Ok(())
    }

    /// Gives a lost local volume an empty directory.
    pub(crate) async fn create_empty(&self, name: &Volume) -> Result<(), Error> {
        self.place_if_lost(&self.claim(name).await?, 0).await?;
        let claim = self.claim(name).await?;
        if let Some((_, node)) = claim.local_volume() {
            claim.assign(&self.cluster.client, &node).await?;
            claim.restart_pods(&self.cluster.client).await?;
        }
        Ok(())
    }

    /// The volumes that share pods with the claim, if the claim's own volume is local and lost.
    async fn lost_group(
        &self,
        claim: &Claim,
        query: &StorageQuery,
    ) -> Result<Option<(VolumeGroup, StorageReport)>, Error> {
        let Some((name, _)) = claim.local_volume().filter(|_| can_move_volumes(self.context.platform()))
        else {
            return Ok(None);
        };
        let storage = inspect_volumes(self.context, query).await?;
        let has_volume =
            |group: &&VolumeGroup| group.volumes.iter().any(|volume| volume.name == name && volume.is_lost);
        Ok(storage.groups.iter().find(has_volume).cloned().map(|group| (group, storage)))
    }

    /// If the claim's volume is lost, assigns it and the other volumes of its pods to a node with room for `bytes`.
    async fn place_if_lost(&self, claim: &Claim, bytes: u64) -> Result<bool, Error> {
        let sources = claim.local_volume().map(|(_, node)| node).into_iter().collect();
        let query = StorageQuery { sources, ..StorageQuery::default() };
        let Some((group, storage)) = self.lost_group(claim, &query).await? else { return Ok(false) };

        let has_room = storage.targets.get(&group.node).is_some_and(|free| free.disk_bytes >= bytes);
        if has_room || group.volumes.iter().any(|volume| !volume.is_lost) {
            return Ok(true);
        }
        let needs = Resources { disk_bytes: bytes, ..group.needs };
        let group = VolumeGroup { obstacle: None, needs, ..group };
        let node = choose_target(&storage, &group, |_| true, &BTreeSet::new()).map_err(|reason| {
            Error::refused(format!("no node can take the volume of {}: {}", claim.name, clean(&reason)))
                .hint("remove the cause, or add a node with `castrum scale`")
        })?;
        for volume in &group.volumes {
            volume_moves::reassign(&self.cluster.client, &volume.name, &node).await?;
        }
        Ok(true)
    }
}
