//! Moves the volumes off each node when its turn in a run has come.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use castrum_kube_api::requests::StorageQuery;
use castrum_model::names::NodeName;
use castrum_model::volumes::StorageReport;
use castrum_planner::data_loss::{Data, ObservedVolume, lost_with_resources};
use castrum_planner::volume_moves::{Departures, PlannedMove, plan_moves};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_provider::{Failure, FailureClass};
use castrum_reconcile::EvacuationRequest;
use castrum_reconcile::cancel::Cancel;
use castrum_state::text::clean;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep};

use super::data_loss::observe_volumes;
use super::report::PlanReport;
use super::volume_moves::Removals;
use crate::access::volumes::{Mover, inspect_volumes, list_moves};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Evacuator<'a> {
    pub(super) context: &'a Context,
    pub(super) cancel: &'a Cancel,
    pub(super) approved: &'a PlanReport,
    pub(super) removals: Removals<'a>,
    /// The nodes whose old machine this run has deleted.
    pub(super) deleted: &'a RefCell<BTreeSet<NodeName>>,
}

impl Evacuator<'_> {
    /// Runs one move at a time, so that each sees the space and the disruption budgets that the earlier ones have left.
    pub(super) async fn serve(&self, requests: Option<UnboundedReceiver<EvacuationRequest>>) -> ! {
        let Some(mut requests) = requests else { std::future::pending::<!>().await };
        let mut begun = BTreeSet::new();
        let mut batch = Vec::new();
        while requests.recv_many(&mut batch, usize::MAX).await > 0 {
            begun.extend(batch.iter().map(|request| request.node.clone()));
            for EvacuationRequest { node, progress, outcome } in batch.drain(..) {
                let mover = Mover {
                    context: self.context,
                    cancel: self.cancel,
                    report: &|line| progress.report(line),
                };
                let evacuated = self.evacuate(&mover, &node, &begun).await;
                let _ = outcome.send(evacuated.map_err(|error| step_failure(&error)));
            }
        }
        std::future::pending().await
    }

    async fn evacuate(
        &self,
        mover: &Mover<'_>,
        node: &NodeName,
        begun: &BTreeSet<NodeName>,
    ) -> Result<(), Error> {
        if self.list_volumes(node).await?.is_empty() {
            return Ok(());
        }

        // An interrupted command can have left a move running. Only the deletion of a dead node lets its move end.
        for earlier in list_moves(self.context).await? {
            let involves_node = [&earlier.spec.source, &earlier.spec.target].contains(&node);
            if involves_node && !earlier.stage().has_ended() && self.removals.is_alive(node) {
                let subject = earlier.spec.volumes.join(", ");
                mover.wait(earlier, &subject).await?;
            }
        }
        while let Some(planned) = self.next_move(mover, node, begun).await? {
            mover.run(&planned).await?;
        }
        Ok(())
    }

    /// Chooses the target again, because sizes and nodes have changed since the plan. Fails if any volume of `node` has none.
    async fn next_move(
        &self,
        mover: &Mover<'_>,
        node: &NodeName,
        begun: &BTreeSet<NodeName>,
    ) -> Result<Option<PlannedMove>, Error> {
        let limits = &self.removals.desired.limits;
        let deadline = Instant::now()
            + Duration::from_secs(u64::from(limits.boot_seconds) + u64::from(limits.ready_seconds));
        loop {
            let volumes = self.endangered_volumes(node).await?;
            if volumes.is_empty() {
                return Ok(None);
            }
            let query = StorageQuery { sources: [node.clone()].into(), ..StorageQuery::default() };
            let storage = inspect_volumes(self.context, &query).await?;
            let awaited = self.awaited_target(node, &storage);

            let is_lost =
                |name: &str, on: &NodeName| on == node && volumes.iter().any(|volume| volume.name == name);
            let plan = plan_moves(storage, &self.departures(node, begun), is_lost);
            let stranded =
                volumes.iter().find_map(|volume| Some((volume.data(), plan.stranded.get(&volume.name)?)));
            let Some((data, reason)) = stranded else { return Ok(plan.moves.into_iter().next()) };

            match awaited {
                Some(target) if Instant::now() < deadline && !self.cancel.is_set() => {
                    (mover.report)(&format!("waiting until {target} accepts volumes"));
                    sleep(RETRY_INTERVAL).await;
                }
                _ => {
                    return Err(Error::refused(format!("{data} cannot move off {node}: {}", clean(reason)))
                        .hint("add a node or free some space, and run `castrum apply`"));
                }
            }
        }
    }

    /// All volumes. If they cannot be listed, `node` may still go if it can have none, or if their loss is approved.
    async fn list_volumes(&self, node: &NodeName) -> Result<Vec<ObservedVolume>, Error> {
        let Removals { desired, observed, paths } = self.removals;
        if let Some(volumes) = observe_volumes(self.context, desired).await {
            return Ok(volumes);
        }
        let unknown = Data::Node { node: node.clone() };
        let may_have_data =
            lost_with_resources(desired, observed, paths, None).iter().any(|loss| loss.data == unknown);
        if may_have_data && !self.approved.data_loss.names(&unknown) {
            return Err(Error::new(ErrorClass::Platform, format!("the volumes of {node} cannot be listed")));
        }
        Ok(Vec::new())
    }

    /// The volumes that would be lost with the machine of `node`, and whose loss is not approved.
    async fn endangered_volumes(&self, node: &NodeName) -> Result<Vec<ObservedVolume>, Error> {
        let all = self.list_volumes(node).await?;
        let endangered = all.iter().filter(|volume| {
            volume.node.as_ref() == Some(node)
                && !self.approved.data_loss.names(&volume.data())
                && self.removals.would_lose(&all, &volume.name, node)
        });
        Ok(endangered.cloned().collect())
    }

    /// A target of the plan that may still be starting.
    fn awaited_target(&self, node: &NodeName, storage: &StorageReport) -> Option<&NodeName> {
        let planned = self.approved.volume_moves.iter().filter(|planned| planned.source == *node);
        planned.map(|planned| &planned.target).find(|target| !storage.targets.contains_key(*target))
    }

    fn departures(&self, node: &NodeName, begun: &BTreeSet<NodeName>) -> Departures {
        let deleted = self.deleted.borrow();
        Departures {
            batches: vec![[node.clone()].into(), &self.removals.nodes() - begun],
            excluded: &self.removals.excluded_targets() | &(begun - &deleted),
        }
    }
}

/// A failed move is not retried, because each attempt may stop the pods. A failure to reach the cluster is.
fn step_failure(error: &Error) -> Failure {
    let class = match error.class {
        ErrorClass::Refused | ErrorClass::Partial | ErrorClass::TimedOut => FailureClass::Denied,
        _ => FailureClass::Transient,
    };
    Failure { hint: error.hints.first().cloned(), ..Failure::new(class, error.summary()) }
}
