//! The recovery loop, which only installs a new keyring on nodes that still trust a lost one.

use castrum_planner::desired::Desired;
use castrum_planner::plan::Progress;
use castrum_planner::recover::{OldCaNodes, plan_recover};

use super::converge::{Outcome, Run, endpoints};
use super::engine::Engine;

impl Engine {
    /// Re-enrolls `to_readmit` until all are healthy, the run cannot progress, or it is cancelled.
    pub async fn recover(&self, mut desired: Desired, to_readmit: &OldCaNodes) -> Outcome {
        let mut observed = self.observe_resources().await;
        observed.listening_since = Some(self.clock.now());
        let mut run = Run::new(self);
        self.fleet.set_endpoints(endpoints(&desired, &observed));
        loop {
            let plan = plan_recover(&desired, &observed, to_readmit, self.clock.now());
            run.report(&plan, None);
            if !self.cancel.is_set() {
                run.start(&plan, &desired, &desired.state, &observed).await;
            }
            if run.jobs.is_empty() {
                if self.cancel.is_set() || plan.progress() != Progress::Pending {
                    let progress = (!self.cancel.is_set()).then(|| plan.progress());
                    return Outcome { progress, plan, observed };
                }
                if run.is_stuck(&plan, &desired) {
                    return Outcome { progress: Some(Progress::Partial), plan, observed };
                }
            }
            run.wait(&plan, &mut observed, &mut desired).await;
        }
    }
}
