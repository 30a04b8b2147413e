//! Detects another run that works on the same cluster.
//!
//! Two runs with different observations would overwrite each other's manifests indefinitely. A run that repeatedly sees foreign
//! manifests therefore observes the sites again before it plans.

use castrum_model::names::Timestamp;
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::plan::StepId;
use castrum_provider::News;

use super::Run;

/// Whoever is contradicted so often does not see what somebody else sees.
const OFTEN: usize = 8;
/// Places may show late what others did: they are looked at no more often than this.
const PAUSE_MS: u64 = 5_000;

/// Whether somebody else is at work.
#[derive(Default)]
pub(super) struct Others {
    /// How many manifests of somebody else came since the places were looked at.
    heard: usize,
    looked_at: Option<Timestamp>,
}

impl Run<'_> {
    /// Notes manifests that are newer than the known ones, hold something else, and are not on their way from here.
    pub(super) fn note_others(&mut self, items: &[News], observed: &Observed) {
        let is_others = |item: &&News| {
            let News::Published(node, published) = item else { return false };
            let known = observed.nodes.get(node).and_then(|seen| seen.published.as_ref());
            known.is_some_and(|known| {
                known.generation < published.generation && known.content != published.content
            }) && !self
                .under_way
                .contains(&StepId::Publish { node: node.clone(), generation: published.generation })
        };
        self.others.heard += items.iter().filter(is_others).count();
    }

    /// Looks at the places again if somebody else is at work, once nothing is under way here.
    pub(super) async fn look_after_others(&mut self, observed: &mut Observed, desired: &Desired) {
        if self.others.heard < OFTEN || !self.jobs.is_empty() {
            return;
        }
        let (clock, cancel) = (&self.engine.clock, &self.engine.cancel);
        if let Some(last) = self.others.looked_at {
            tokio::select! {
                biased;
                () = cancel.wait() => return,
                () = clock.sleep_until(last.plus(PAUSE_MS)) => {}
            }
        }
        self.look_again(observed, desired).await;
        (self.others.heard, self.others.looked_at) = (0, Some(self.engine.clock.now()));
        self.moved = true;
    }
}
