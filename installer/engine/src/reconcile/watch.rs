//! Watching a cluster that somebody else may be making: listen, and look again, since machines come meanwhile.

use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;

use super::{Engine, reaches};

/// Silence is noticed at the latest after this, and so is a master that is made.
const REFRESH_MS: u64 = 5_000;
/// The places are looked at so often once every master is there: all else is told by masters.
const CALM_MS: u64 = 30_000;

impl Engine {
    /// Watches the cluster until `is_open` says so of what is known of it, or until `deadline`. Whether it said so.
    pub async fn watch(
        &self,
        desired: &Desired,
        deadline: Timestamp,
        mut is_open: impl FnMut(&Observed, Timestamp) -> bool,
    ) -> bool {
        // Whoever only wants to know how it is now gets a first look, if that does not take long.
        let first = deadline.max(self.clock.now().plus(REFRESH_MS));
        let mut observed = tokio::select! {
            biased;
            observed = self.observe(desired) => observed,
            () = self.clock.sleep_until(first) => return false,
        };
        let mut look_at = self.clock.now().plus(REFRESH_MS);
        loop {
            let now = self.clock.now();
            if is_open(&observed, now) {
                return true;
            }
            if now >= deadline {
                return false;
            }
            if now < look_at {
                self.hear(&mut observed, deadline.min(look_at).min(now.plus(REFRESH_MS))).await;
                continue;
            }
            // A place that hangs does not keep anybody beyond the deadline.
            let all_there = tokio::select! {
                biased;
                all_there = self.refresh(&mut observed, desired) => all_there,
                () = self.clock.sleep_until(deadline) => continue,
            };
            look_at = self.clock.now().plus(if all_there { CALM_MS } else { REFRESH_MS });
        }
    }

    /// Looks at the places again, and has contact to the masters that are there by now. Whether these are all.
    async fn refresh(&self, observed: &mut Observed, desired: &Desired) -> bool {
        self.look(observed, &[]).await;
        let reached = reaches(&desired.as_seen(observed), observed);
        let is_there = |name: &NodeName| reached.iter().any(|reach| reach.peer.name == *name);
        let mut masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
        let all_there = masters.all(|(name, _)| is_there(name));
        self.fleet.reach(reached);
        all_there
    }
}
