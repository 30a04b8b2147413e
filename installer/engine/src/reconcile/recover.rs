//! The recovery loop, which only installs a new keyring on nodes that still trust a lost one.

use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::plan::Progress;
use castrum_planner::recover::OldCaNodes;
use castrum_planner::recover::plan_recover;

use super::observe::RUN_OBSERVE_RETRY_DELAYS_MS;
use super::{Engine, Outcome, Run, endpoints};

impl Engine {
    /// Re-enrolls `to_readmit` until all are healthy, the run cannot progress, or it is cancelled.
    pub async fn recover(&self, mut desired: Desired, to_readmit: &OldCaNodes) -> Outcome {
        let mut observed = Observed::default();
        self.observe_sites(&mut observed, &RUN_OBSERVE_RETRY_DELAYS_MS).await;
        observed.listening_since = Some(self.clock.now());
        let mut run = Run::new(self);
        self.fleet.set_endpoints(endpoints(&desired, &observed));
        loop {
            let plan = plan_recover(&desired, &observed, to_readmit, self.clock.now());
            run.report(&plan);
            if !self.cancel.is_set() {
                run.start(&plan, &desired, &desired.state, &observed).await;
            }
            if run.jobs.is_empty() {
                let progress = plan.progress();
                if self.cancel.is_set() {
                    return Outcome { progress: None, plan, observed };
                }
                if progress != Progress::Pending {
                    return Outcome { progress: Some(progress), plan, observed };
                }
                if plan.steps.is_empty() && (plan.wake_at.is_none() || run.is_stalled(&desired)) {
                    return Outcome { progress: Some(Progress::Partial), plan, observed };
                }
            }
            run.wait(&plan, &mut observed, &mut desired).await;
        }
    }
}
