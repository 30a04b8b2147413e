//! The rules of a move, as pure functions.

#[cfg(test)]
mod simulation;

use castrum_kube_api::moves::{MoveProgress, MoveSpec, MoveStage, MoveStatus};

use crate::volumes::disks::CopyState;

/// How long a node may take to acknowledge a new move.
const ACKNOWLEDGE_SECONDS: i64 = 120;
/// Verification reads the files up to three times, so it may take this many times as long as the first copy.
const VERIFY_FACTOR: i64 = 4;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Side {
    Source,
    Target,
}

/// The changes, as `(from, to)`, that a node makes to its copies in a stage.
pub fn copy_changes(side: Side, stage: MoveStage) -> &'static [(CopyState, CopyState)] {
    use CopyState::{Active, Deleted, Frozen, Incoming, Superseded};
    match (side, stage) {
        // A cancelled move can have left this copy behind.
        (Side::Source, MoveStage::Copying) => &[(Superseded, Deleted)],
        (Side::Source, MoveStage::Stopping) => &[(Active, Frozen)],
        (Side::Source, MoveStage::Reverting) => &[(Frozen, Active)],
        (Side::Source, MoveStage::Starting) => &[(Frozen, Superseded)],
        (Side::Source, MoveStage::Cleaning) => &[(Frozen, Deleted), (Superseded, Deleted)],
        (Side::Target, MoveStage::Starting) => &[(Incoming, Active)],
        _ => &[],
    }
}

/// The next state of an incoming or frozen copy that no running move covers. `is_owner` tells whether the `PersistentVolume`
/// names this node. `None` if the `last` move does not confirm that, as after a restore of etcd.
pub fn settled_state(state: CopyState, is_owner: bool, last: Option<&MoveStatus>) -> Option<CopyState> {
    if !is_owner {
        return Some(if state == CopyState::Incoming { CopyState::Deleted } else { CopyState::Superseded });
    }
    let last = last?;
    let is_complete = state == CopyState::Frozen || last.target.finished == Some(MoveStage::Verifying);
    (last.progress.stage == MoveStage::Failed && is_complete).then_some(CopyState::Active)
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum NodeHealth {
    #[default]
    Ready,
    NotReady,
    Absent,
}

/// A master's view of the objects around a move.
#[derive(Debug, Default)]
pub struct Observation {
    /// Unix seconds.
    pub now: i64,
    /// When the move was created, in Unix seconds.
    pub created: i64,
    pub is_cancelled: bool,
    pub source: NodeHealth,
    pub target: NodeHealth,
    /// Why the volumes are not this move's to take from the source.
    pub conflict: Option<String>,
    /// Why the pods cannot stop, or are not ready again.
    pub blocker: Option<String>,
    /// The ready pods that use the volumes, and that a controller keeps running.
    pub ready_pods: usize,
    /// Whether all claims were deleted, so that no pod will return.
    pub is_released: bool,
}

/// The progress that follows from the nodes' reports and from `observed`.
pub fn next_progress(spec: &MoveSpec, status: &MoveStatus, observed: &Observation) -> MoveProgress {
    let current = &status.progress;
    let stage = current.stage;
    let enter = |stage, message| MoveProgress { stage, message, since: observed.now, ..*current };
    let wait = |message| MoveProgress { message, ..*current };

    if stage < MoveStage::Starting
        && let Some(cause) = failure(spec, status, observed)
    {
        let next = if stage < MoveStage::Stopping { MoveStage::Failed } else { MoveStage::Reverting };
        return enter(next, Some(cause));
    }

    let source_is_done = status.source.finished == Some(stage);
    let target_is_done = status.target.finished == Some(stage);
    let needs_source = !source_is_done && observed.source != NodeHealth::Absent;
    let pods_are_back = observed.ready_pods >= current.ready_pods && observed.target == NodeHealth::Ready;
    let is_abandoned = observed.is_cancelled || observed.is_released;
    let target_has_failed = status.target.error.is_some() || observed.target == NodeHealth::Absent;
    match stage {
        MoveStage::Pending => enter(MoveStage::Copying, None),
        MoveStage::Copying if target_is_done => enter(MoveStage::Waiting, None),
        MoveStage::Waiting if observed.blocker.is_none() => {
            MoveProgress { ready_pods: observed.ready_pods, ..enter(MoveStage::Stopping, None) }
        }
        MoveStage::Stopping if source_is_done => enter(MoveStage::Verifying, None),
        MoveStage::Verifying if target_is_done => enter(MoveStage::Starting, None),
        MoveStage::Starting if target_is_done && pods_are_back => enter(MoveStage::Cleaning, None),
        MoveStage::Starting if is_abandoned && !needs_source && (target_is_done || target_has_failed) => {
            let cause =
                format!("its pods were not ready after the switch, so {} keeps an old copy", spec.source);
            enter(MoveStage::Failed, Some(cause))
        }
        MoveStage::Cleaning if !needs_source => enter(MoveStage::Succeeded, None),
        MoveStage::Reverting if !needs_source => enter(MoveStage::Failed, current.message.clone()),
        MoveStage::Reverting | MoveStage::Succeeded | MoveStage::Failed => current.clone(),
        _ => wait(node_problem(spec, status, observed).or_else(|| observed.blocker.clone())),
    }
}

/// Why a move that is not committed must end.
fn failure(spec: &MoveSpec, status: &MoveStatus, observed: &Observation) -> Option<String> {
    if observed.is_cancelled {
        return Some("it was cancelled".to_owned());
    }
    if let Some(cause) = observed.conflict.clone().or_else(|| node_problem(spec, status, observed)) {
        return Some(cause);
    }

    let elapsed = observed.now - status.progress.since;
    match status.progress.stage {
        MoveStage::Copying if elapsed > ACKNOWLEDGE_SECONDS => {
            let reports = [(&spec.source, &status.source), (&spec.target, &status.target)];
            let (silent, _) = reports.into_iter().find(|(_, report)| report.address.is_none())?;
            Some(format!("local-volumes on {silent} does not respond"))
        }
        MoveStage::Waiting | MoveStage::Stopping if elapsed > i64::from(spec.timeout_seconds) => {
            let cause = observed.blocker.as_deref().unwrap_or("the kubelet has not unmounted the volume");
            Some(format!("its pods did not stop within {} s: {cause}", spec.timeout_seconds))
        }
        MoveStage::Verifying => {
            let first_copy = status.progress.since - observed.created;
            let limit = i64::from(spec.timeout_seconds) + VERIFY_FACTOR * first_copy;
            (elapsed > limit).then(|| format!("{} did not verify its copy within {limit} s", spec.target))
        }
        _ => None,
    }
}

fn node_problem(spec: &MoveSpec, status: &MoveStatus, observed: &Observation) -> Option<String> {
    let nodes =
        [(&spec.source, &status.source, observed.source), (&spec.target, &status.target, observed.target)];
    nodes.into_iter().find_map(|(node, report, health)| match (&report.error, health) {
        (Some(error), _) => Some(format!("{node}: {error}")),
        (None, NodeHealth::Absent) => Some(format!("{node} has no Node object")),
        (None, NodeHealth::NotReady) => Some(format!("{node} is not ready")),
        (None, NodeHealth::Ready) => None,
    })
}
