//! A node's part of a move, as its source or its target.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_api::moves::{MoveStage, NodeReport, VolumeMove};
use castrum_kube_api::volumes::Volume;
use castrum_kube_runtime::controller::{Controller, find, list};
use castrum_kube_runtime::status::describe;
use kube::{Api, Client, ResourceExt as _};
use tokio::task::JoinSet;

use super::protocol::{Side, copy_changes, settled_state};
use crate::volumes::args::Args;
use crate::volumes::changes::BaselineId;
use crate::volumes::disks::{self, CopyState, Inventory};
use crate::volumes::move_objects::{unfinished, write_status};
use crate::volumes::rsync::Transfer;

/// The shortest time between two reports of a copy's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub struct Participant<'a> {
    args: Arc<Args>,
    client: Client,
    controller: &'a Controller,
    jobs: BTreeMap<JobKey, CopyJob>,
    /// By the UID of a move whose first copy has finished.
    verified: BTreeMap<Option<String>, VerifiedVolumes>,
}

/// The baseline up to which each volume is verified.
type VerifiedVolumes = BTreeMap<String, BaselineId>;

/// The UID of a move, and its stage.
type JobKey = (Option<String>, MoveStage);

fn job_key(volume_move: &VolumeMove) -> JobKey {
    (volume_move.uid(), volume_move.stage())
}

/// Dropping the job stops the copy.
struct CopyJob {
    task: JoinSet<Result<VerifiedVolumes>>,
    outcome: Option<Result<(), String>>,
    disk: &'static str,
    copied_bytes: Arc<AtomicU64>,
    reported_at: Instant,
}

impl<'a> Participant<'a> {
    pub fn new(args: Arc<Args>, client: Client, controller: &'a Controller) -> Self {
        Self { args, client, controller, jobs: BTreeMap::new(), verified: BTreeMap::new() }
    }

    fn side(&self, volume_move: &VolumeMove) -> Option<Side> {
        if volume_move.stage().has_ended() {
            None
        } else if volume_move.spec.source == self.args.node {
            Some(Side::Source)
        } else {
            (volume_move.spec.target == self.args.node).then_some(Side::Target)
        }
    }

    pub async fn reconcile(&mut self, cached: &[VolumeMove], inventory: &mut Inventory) -> Result<()> {
        let mut in_transit = inventory.copies.clone();
        in_transit.retain(|(state, _), _| matches!(state, CopyState::Incoming | CopyState::Frozen));
        if in_transit.is_empty() && cached.iter().all(|other| self.side(other).is_none()) {
            return Ok(());
        }

        let mut moves = unfinished(&self.client).await?;
        moves.retain(|other| self.side(other).is_some());
        self.jobs.retain(|key, _| moves.iter().any(|other| job_key(other) == *key));
        self.verified.retain(|uid, _| moves.iter().any(|other| other.uid() == *uid));
        for volume_move in &moves {
            self.work_and_report(volume_move, inventory).await?;
        }

        in_transit.retain(|(_, name), _| !moves.iter().any(|other| other.is_moving(name)));
        for ((state, name), directory) in in_transit {
            let Some(next) = self.settle(state, &name).await? else {
                bail!(
                    "{} belongs to a VolumeMove that no longer exists: move it away if another node has that volume, or else rename it to {name}",
                    directory.display()
                );
            };
            inventory.change(&name, state, next)?;
            self.controller.poll_again();
        }
        Ok(())
    }

    /// The next state of a copy whose move has ended without this node, as when a data disk gets a new machine.
    async fn settle(&self, state: CopyState, name: &str) -> Result<Option<CopyState>> {
        let volume = find(Api::all(self.client.clone()), name).await?;
        let owner = volume.as_ref().and_then(Volume::from_object).map(|volume| volume.node);
        let moves: Vec<VolumeMove> = list(Api::all(self.client.clone())).await?;
        let own = moves.iter().filter(|other| other.spec.volumes.iter().any(|listed| listed == name));
        let last = own.max_by_key(|other| other.creation_timestamp());
        let is_owner = owner.as_deref() == Some(self.args.node.as_str());
        Ok(settled_state(state, is_owner, last.map(VolumeMove::status)))
    }

    async fn work_and_report(&mut self, volume_move: &VolumeMove, inventory: &mut Inventory) -> Result<()> {
        let stage = volume_move.stage();
        let Some(side) = self.side(volume_move) else { return Ok(()) };
        let (field, previous) = match side {
            Side::Source => ("source", &volume_move.status().source),
            Side::Target => ("target", &volume_move.status().target),
        };
        let copies = side == Side::Target && matches!(stage, MoveStage::Copying | MoveStage::Verifying);
        let has_work = copies || !copy_changes(side, stage).is_empty();
        if !has_work || previous.finished == Some(stage) {
            return Ok(());
        }

        let mut report =
            NodeReport { address: Some(self.args.address.to_string()), error: None, ..previous.clone() };
        let is_done = if copies {
            self.poll_copy(volume_move, inventory, &mut report)
        } else {
            self.change_copies(volume_move, side, inventory)
        };
        match is_done {
            Ok(true) => report.finished = Some(stage),
            Ok(false) => {}
            Err(error) => report.error = Some(describe(&error)),
        }
        if report != *previous {
            write_status(volume_move, &self.client, field, &report).await?;
        }
        Ok(())
    }

    /// Returns whether the node's part of the stage is done.
    fn change_copies(&self, volume_move: &VolumeMove, side: Side, inventory: &mut Inventory) -> Result<bool> {
        inventory.ensure_complete()?;

        let stage = volume_move.stage();
        let mut is_done = true;
        for name in &volume_move.spec.volumes {
            let exists_as = |state| inventory.get(state, name).is_some();
            let has_data = match (side, stage) {
                (Side::Source, MoveStage::Copying) => exists_as(CopyState::Active),
                (Side::Target, _) => exists_as(CopyState::Active) || exists_as(CopyState::Incoming),
                (Side::Source, _) => true,
            };
            ensure!(has_data, "the directory of {name} does not exist");

            for (from, to) in copy_changes(side, stage) {
                inventory.change(name, *from, *to)?;
            }
            if stage == MoveStage::Stopping && disks::is_in_use(name)? {
                self.controller.poll_again();
                is_done = false;
            }
        }
        Ok(is_done)
    }

    /// Starts the copy of this stage, or checks on it. Returns whether it has finished.
    fn poll_copy(
        &mut self,
        volume_move: &VolumeMove,
        inventory: &Inventory,
        report: &mut NodeReport,
    ) -> Result<bool> {
        let Some(source) = &volume_move.status().source.address else { return Ok(false) };
        let Some(job) = self.jobs.get_mut(&job_key(volume_move)) else {
            let job = self.start_copy(volume_move, source, inventory)?;
            self.jobs.insert(job_key(volume_move), job);
            return Ok(false);
        };

        report.disk = Some(job.disk.to_owned());
        if job.reported_at.elapsed() >= PROGRESS_INTERVAL {
            job.reported_at = Instant::now();
            report.copied_bytes = Some(job.copied_bytes.load(Ordering::Relaxed));
        }
        if let Some(result) = job.task.try_join_next() {
            let outcome = result?.map(|verified| drop(self.verified.insert(volume_move.uid(), verified)));
            job.outcome = Some(outcome.map_err(|error| describe(&error)));
        }
        match &job.outcome {
            Some(Err(error)) => bail!("{error}"),
            outcome => Ok(outcome.is_some()),
        }
    }

    fn start_copy(&self, volume_move: &VolumeMove, source: &str, inventory: &Inventory) -> Result<CopyJob> {
        let copied_bytes = Arc::new(AtomicU64::new(0));
        let mut transfers = Vec::new();
        for name in &volume_move.spec.volumes {
            if let Some(existing) = inventory.get(CopyState::Active, name) {
                bail!("{} already exists: move it away", existing.display());
            }
            let directory = match inventory.get(CopyState::Incoming, name) {
                Some(directory) => directory.clone(),
                None => inventory.create(CopyState::Incoming, name)?,
            };
            transfers.push(Transfer {
                args: Arc::clone(&self.args),
                source: source.parse().context("the source has reported an invalid address")?,
                volume: name.clone(),
                directory,
                copied_bytes: Arc::clone(&copied_bytes),
            });
        }
        let disk = disks::disk_kind(&transfers.first().context("the move has no volumes")?.directory);

        let is_final = volume_move.stage() == MoveStage::Verifying;
        let mut verified = self.verified.get(&volume_move.uid()).cloned().unwrap_or_default();
        let copy_all = async move {
            for transfer in transfers {
                let earlier = verified.remove(&transfer.volume);
                if is_final {
                    transfer.copy_frozen(earlier).await?;
                } else if let Some(baseline) = transfer.copy_live().await? {
                    verified.insert(transfer.volume, baseline);
                }
            }
            Ok(verified)
        };
        let changed = self.controller.trigger();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let result = copy_all.await;
            changed.notify_one();
            result
        });
        Ok(CopyJob { task, outcome: None, disk, copied_bytes, reported_at: Instant::now() })
    }
}
