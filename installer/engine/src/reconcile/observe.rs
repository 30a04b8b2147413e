//! Observes sites, which may be unreachable or eventually consistent.
//!
//! A member without a machine is removed from its cluster. If a provider's listings can lag, a missing machine is therefore
//! confirmed by a second observation after the lag has passed.

use std::collections::BTreeSet;

use castrum_model::names::{NodeName, ResourcePath, Timestamp};
use castrum_planner::cluster::members::members_missed;
use castrum_planner::desired::Desired;
use castrum_planner::event::What;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Blocked, Gate, Subject, WaitReason};
use futures_util::FutureExt as _;

use super::{Engine, Run, reaches};

/// Whoever has looked for so long does not look again.
const LOOK_PATIENCE_MS: u64 = 60_000;
/// A place that cannot be seen is looked at again, after these pauses, before it counts as blind: by whoever only looks,
const LOOK_AGAIN_MS: [u64; 3] = [500, 1_500, 4_000];
/// and by a run, which could do nothing there.
pub(super) const RUN_LOOKS_AGAIN_MS: [u64; 9] = [500, 1_000, 2_000, 4_000, 8_000, 8_000, 8_000, 8_000, 8_000];

impl Engine {
    /// Looks at everything once: the places, and every master.
    pub async fn observe(&self, desired: &Desired) -> Observed {
        let mut observed = Observed::default();
        self.look(&mut observed, &LOOK_AGAIN_MS).await;
        self.ask_masters(observed, desired).await
    }

    /// The same for whoever acts on it.
    pub async fn observe_for_run(&self, desired: &Desired) -> Observed {
        let mut observed = Observed::default();
        self.look(&mut observed, &RUN_LOOKS_AGAIN_MS).await;
        if self.awaits_machines(&missed(desired, &observed)).await {
            self.look(&mut observed, &RUN_LOOKS_AGAIN_MS).await;
        }
        self.ask_masters(observed, desired).await
    }

    async fn ask_masters(&self, mut observed: Observed, desired: &Desired) -> Observed {
        self.fleet.reach(reaches(&desired.as_seen(&observed), &observed));
        self.fleet.first_contact().await;
        let mut heard = BTreeSet::new();
        while let Some(news) = self.fleet.news().now_or_never() {
            self.learn(&mut observed, news, &mut heard);
        }
        observed
    }

    pub(super) async fn look(&self, observed: &mut Observed, pauses: &[u64]) {
        let begun = self.clock.now();
        let mut observation = self.sites.observe().await;
        for pause in pauses.iter().copied() {
            let long = self.clock.now().since(begun) >= LOOK_PATIENCE_MS;
            if observation.blind.is_empty() || self.cancel.is_set() || long {
                break;
            }
            self.clock.sleep_until(self.clock.now().plus(pause)).await;
            observation = self.sites.observe().await;
        }
        observed.taken_at = self.clock.now();
        observed.resources = observation.seen;
        observed.blind = observation.blind;
        let (resources, blind) = (observed.resources.len(), observed.blind.len());
        let heard = observed.nodes.values().filter(|node| node.heard.is_some()).count();
        self.events.say(What::Looked { resources, heard, blind });
    }

    /// Gives the places their time to show the machines of members. Whether they are to be looked at again.
    async fn awaits_machines(&self, missed: &BTreeSet<NodeName>) -> bool {
        let (since, stale_ms) = (self.clock.now(), self.stale_ms());
        if missed.is_empty() || stale_ms == 0 {
            return false;
        }
        let wait = |node: &NodeName| Blocked {
            subject: Subject::Agent { node: node.clone() },
            waits_for: WaitReason::MachineListing { seconds: stale_ms.div_ceil(1000) },
            gate: Gate::Machine,
            since,
            last_seen: "it is a member, and no machine of it is shown".to_owned(),
            node: Some(node.clone()),
            by_debt: false,
        };
        self.events.say(What::Waiting { blocked: missed.iter().map(wait).collect() });
        self.sleep_until(since.plus(stale_ms)).await;
        !self.cancel.is_set()
    }

    /// How long what exists may go unseen.
    pub(super) fn stale_ms(&self) -> u64 {
        self.sites.abilities().values().map(|abilities| abilities.stale_ms).max().unwrap_or(0)
    }

    pub(super) async fn sleep_until(&self, at: Timestamp) {
        if at > self.clock.now() {
            tokio::select! {
                biased;
                () = self.clock.sleep_until(at) => {}
                () = self.cancel.wait() => {}
            }
        }
    }
}

impl Run<'_> {
    /// Looks at the places again.
    pub(super) async fn look_again(&mut self, observed: &mut Observed, desired: &Desired) {
        let known = missed(desired, observed);
        self.look(observed).await;
        if self.engine.awaits_machines(&(&missed(desired, observed) - &known)).await {
            self.look(observed).await;
        }
    }

    /// What this run touched so lately that its place may not show it yet stays as the run left it.
    async fn look(&mut self, observed: &mut Observed) {
        let (begun, mut left) = (self.engine.clock.now(), std::mem::take(&mut observed.resources));
        self.engine.look(observed, &RUN_LOOKS_AGAIN_MS).await;
        let sites = &self.engine.sites;
        let stale_ms =
            |path: &ResourcePath| sites.of(path).map_or(0, |provider| provider.abilities().stale_ms);
        self.touched.retain(|path, at| begun.since(*at) < stale_ms(path));
        for path in self.touched.keys() {
            match left.remove(path) {
                Some(seen) => observed.saw(seen),
                None => observed.gone(path),
            }
        }
        self.catch_up(observed);
    }
}

/// A member that is to move is looked for where it is.
fn missed(desired: &Desired, observed: &Observed) -> BTreeSet<NodeName> {
    members_missed(&desired.as_seen(observed), observed).into_iter().cloned().collect()
}
