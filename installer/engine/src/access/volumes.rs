//! Inspects local volumes, and starts and follows their moves. A move runs in the cluster, so it outlives the command.

use std::time::Duration;

use castrum_config::blueprint::Blueprint;
use castrum_config::stack::KubernetesComponent;
use castrum_kube_api::moves::{MoveSpec, MoveStage, VolumeMove};
use castrum_kube_api::requests::StorageQuery;
use castrum_model::names::NodeName;
use castrum_model::units::bytes;
use castrum_model::volumes::{ClaimName, LocalVolume, StorageReport};
use castrum_planner::volume_moves::PlannedMove;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::platform::PlatformSpec;
use castrum_project::providers::has_machines;
use castrum_project::stack_features::require_component;
use castrum_reconcile::cancel::Cancel;
use castrum_software::kubernetes::ext::{ApiExt as _, ClientExt as _};
use castrum_software::kubernetes::volume_moves;
use castrum_state::text::clean;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Pod;
use tokio::time::{Instant, sleep};

use super::kube_calls;
use super::kubernetes::kubernetes;
use super::node::NodeAccess;
use crate::notifier::Notifier;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The least time that pods get to stop, even if `timeouts.drain` is shorter.
const MIN_STOP_SECONDS: u32 = 60;

pub(crate) fn can_move_volumes(platform: PlatformSpec<'_>) -> bool {
    has_machines(platform.blueprint) && platform.stack.runs(KubernetesComponent::VolumeProvisioner)
}

/// How long the pods of a volume may take to stop.
pub(crate) fn stop_seconds(blueprint: &Blueprint) -> u32 {
    blueprint.limits.drain_seconds.max(MIN_STOP_SECONDS)
}

/// How long a pod may take to start.
pub(crate) fn ready_timeout(blueprint: &Blueprint) -> Duration {
    Duration::from_secs(blueprint.limits.ready_seconds.into())
}

/// Tries the masters in the order in which they answer.
pub(crate) async fn inspect_volumes(context: &Context, query: &StorageQuery) -> Result<StorageReport, Error> {
    context.require_machines("have no files in their volumes")?;
    require_component(&context.stack, KubernetesComponent::VolumeProvisioner)?;
    let access = NodeAccess::observe(context).await?;
    let mut sessions: FuturesUnordered<_> =
        access.desired.masters().map(async |(node, _)| (node, access.session(node).await)).collect();

    let mut failure = None;
    while let Some((node, session)) = sessions.next().await {
        match session {
            Ok(session) => match kube_calls::inspect_volumes(session, node, query).await {
                Ok(report) => return Ok(report),
                Err(error) => failure = Some(error),
            },
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    Err(failure.expect("a cluster has a master"))
}

pub(crate) async fn list_moves(context: &Context) -> Result<Vec<VolumeMove>, Error> {
    Ok(volume_moves::list(&kubernetes(context).await?.client).await?)
}

pub(crate) fn volume_of<'a>(storage: &'a StorageReport, claim: &ClaimName) -> Option<&'a LocalVolume> {
    let name = claim.to_string();
    storage.groups.iter().flat_map(|group| &group.volumes).find(|volume| volume.claim.as_ref() == Some(&name))
}

/// Those of `claims` whose data is lost.
pub(crate) async fn lost_among(context: &Context, claims: &[ClaimName]) -> Result<Vec<ClaimName>, Error> {
    if claims.is_empty() || !can_move_volumes(context.platform()) {
        return Ok(Vec::new());
    }
    let storage = inspect_volumes(context, &StorageQuery::default()).await?;
    let is_lost = |claim: &&ClaimName| volume_of(&storage, claim).is_some_and(|volume| volume.is_lost);
    Ok(claims.iter().filter(is_lost).cloned().collect())
}

/// The volumes whose data is on another node than Kubernetes expects, each with that node.
pub(crate) fn misplaced(storage: &StorageReport) -> impl Iterator<Item = (&LocalVolume, &NodeName)> {
    let volumes = storage.groups.iter().flat_map(|group| &group.volumes);
    volumes.filter_map(|volume| Some((volume, volume.found_on.as_ref()?)))
}

/// Makes the `PersistentVolume`s agree with the disks.
pub(crate) async fn reassign_misplaced(
    context: &Context,
    notifier: &dyn Notifier,
    storage: &StorageReport,
) -> Result<(), Error> {
    let cluster = kubernetes(context).await?;
    for (volume, node) in misplaced(storage) {
        volume_moves::reassign(&cluster.client, &volume.name, node).await?;
        notifier.note(&format!("{}: assigned to {node}, which has its data\n", volume.display_name()));
    }
    for group in
        storage.groups.iter().filter(|group| group.volumes.iter().any(|volume| volume.found_on.is_some()))
    {
        // These pods wait for their volume on a node that does not have it.
        let managed = group.pods.iter().filter(|pod| !group.unmanaged_pods.contains(pod));
        for (namespace, name) in managed.filter_map(|pod| pod.split_once('/')) {
            cluster.client.within::<Pod>(namespace).remove(name).await?;
        }
    }
    Ok(())
}

/// Fails if a disruption budget blocks the move now.
pub(crate) fn refuse_blocked_move(planned: &PlannedMove) -> Result<(), Error> {
    let Some(budget) = &planned.blocking_budget else { return Ok(()) };

    let text = format!(
        "{} cannot move, because the PodDisruptionBudget {budget} does not let its pods stop",
        planned.subject()
    );
    Err(Error::refused(text)
        .hint("wait until the workload is healthy, add a replica, or relax the budget")
        .hint(format!(
            "a database operator may switch its primary after `castrum node cordon {}`",
            planned.source
        )))
}

/// Follows moves for one command.
pub(crate) struct Mover<'a> {
    pub(crate) context: &'a Context,
    pub(crate) cancel: &'a Cancel,
    /// Receives a line whenever a move has progressed.
    pub(crate) report: &'a dyn Fn(&str),
}

impl Mover<'_> {
    /// Starts a move, and waits until it has succeeded.
    pub(crate) async fn run(&self, planned: &PlannedMove) -> Result<(), Error> {
        if self.cancel.is_set() {
            return Err(Error::new(ErrorClass::Interrupted, "interrupted"));
        }
        let spec = MoveSpec {
            volumes: planned.volumes.iter().map(|volume| volume.name.clone()).collect(),
            source: planned.source.clone(),
            target: planned.target.clone(),
            timeout_seconds: stop_seconds(&self.context.blueprint),
        };
        (self.report)(&format!("moving {planned}"));
        let created = volume_moves::create(&kubernetes(self.context).await?.client, &spec).await?;
        self.finish(created, &planned.subject()).await
    }

    /// Like [`Self::wait`], but a failed move is an error.
    pub(crate) async fn finish(&self, running: VolumeMove, subject: &str) -> Result<(), Error> {
        let Some(cause) = self.wait(running, subject).await? else { return Ok(()) };
        let hint =
            "`castrum volume list` shows where the data is; remove the cause, and run the command again";
        Err(Error::new(ErrorClass::Partial, format!("the move of {subject} failed: {cause}")).hint(hint))
    }

    /// Waits until a move has ended, and returns the cause if it has failed. `subject` names the volumes in messages.
    pub(crate) async fn wait(&self, mut current: VolumeMove, subject: &str) -> Result<Option<String>, Error> {
        let timeout = ready_timeout(&self.context.blueprint);
        let mut cluster = kubernetes(self.context).await?;
        let mut deadline = Instant::now() + timeout;
        let mut reported = String::new();
        loop {
            let stage = current.stage();
            let mut activity = describe(&current);
            if stage == MoveStage::Failed {
                return Ok(Some(activity));
            }
            if activity != reported {
                (self.report)(&format!("{subject}: {activity}"));
                reported.clone_from(&activity);
            }
            if stage == MoveStage::Succeeded {
                return Ok(None);
            }

            sleep(POLL_INTERVAL).await;
            if self.cancel.is_set() {
                let mut outcome = "continues in the cluster";
                if stage < MoveStage::Stopping {
                    volume_moves::cancel(&cluster.client, current.name()).await?;
                    outcome = "was cancelled";
                }
                let text = format!("interrupted; the move of {subject} {outcome}");
                return Err(Error::new(ErrorClass::Interrupted, text));
            }

            match volume_moves::get(&cluster.client, current.name()).await {
                Ok(None) => return Ok(Some("it was cancelled".to_owned())),
                Ok(Some(latest)) => {
                    // A copy may take hours, and the masters limit the other stages before the switch.
                    if latest.stage() != stage || (MoveStage::Copying..=MoveStage::Verifying).contains(&stage)
                    {
                        deadline = Instant::now() + timeout;
                    }
                    current = latest;
                }
                // The master may have restarted, or the certificate may have expired.
                Err(error) => {
                    activity = error.message;
                    cluster = kubernetes(self.context).await.unwrap_or(cluster);
                }
            }
            if Instant::now() > deadline {
                let text = format!(
                    "the move of {subject} has not progressed for {} s: {activity}",
                    timeout.as_secs()
                );
                return Err(Error::new(ErrorClass::TimedOut, text)
                    .hint("the move continues in the cluster once the cause is gone; bring back or remove a node that is down, or else run `castrum volume cancel`"));
            }
        }
    }
}

/// The activity of a move, or the cause of its failure.
pub(crate) fn describe(volume_move: &VolumeMove) -> String {
    let MoveSpec { source, target, .. } = &volume_move.spec;
    let status = volume_move.status();
    let message = status.progress.message.as_deref().map(clean);
    let activity = match volume_move.stage() {
        MoveStage::Pending => "waiting for the masters".to_owned(),
        MoveStage::Copying => match status.target.copied_bytes {
            Some(copied) => format!("copied {} to {target}", bytes(copied)),
            None => format!("copying to {target}"),
        },
        MoveStage::Waiting if message.is_some() => {
            format!("checking disruption budgets, with {source} cordoned")
        }
        MoveStage::Waiting => "checking disruption budgets".to_owned(),
        MoveStage::Stopping => format!("stopping on {source}"),
        MoveStage::Verifying => "copying the rest, and verifying".to_owned(),
        MoveStage::Starting => format!("starting on {target}"),
        MoveStage::Cleaning => format!("deleting the copy on {source}"),
        MoveStage::Succeeded => format!("moved to {target}"),
        MoveStage::Reverting => format!("returning to {source}"),
        MoveStage::Failed => return message.unwrap_or_default(),
    };
    match message {
        Some(message) => format!("{activity} ({message})"),
        None => activity,
    }
}
