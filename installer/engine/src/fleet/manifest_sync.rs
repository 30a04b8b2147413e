//! Copies manifests that only some masters have, which happens when a run is killed while publishing.
//!
//! A node watches one master and switches only after minutes of silence, so each run starts with this sync. It makes no new
//! decision: a manifest on any master has already passed its rollout checks, and every plan counts it as in progress.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use castrum_model::names::NodeName;
use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use super::Shared;
use super::connection::{self, Line, PUBLISH};
use crate::text::chain;

/// So many manifests are asked for at a time.
const AT_ONCE: usize = 8;

/// Whose manifests are handed on.
pub enum HandOn {
    /// Nobody's: who only looks changes nothing.
    Nothing,
    /// That of the one node which a run looks after.
    Of(NodeName),
    /// Everybody's.
    All,
}

/// How far the manifest of each node has come.
#[derive(Default)]
pub(super) struct Spread {
    /// The generation that each master holds of each node.
    held: BTreeMap<NodeName, BTreeMap<NodeName, u64>>,
    /// The generation that each node has taken up.
    taken: BTreeMap<NodeName, u64>,
}

impl Spread {
    pub(super) fn holds(&mut self, master: &NodeName, node: &NodeName, generation: u64) {
        self.held.entry(master.clone()).or_default().insert(node.clone(), generation);
    }

    /// A master that the node has left still tells what it heard last.
    pub(super) fn took(&mut self, node: &NodeName, generation: u64) {
        let taken = self.taken.entry(node.clone()).or_default();
        *taken = generation.max(*taken);
    }

    /// The nodes that wait for what one of `masters` lacks, each with that generation and the index of one that has it.
    fn stuck(&self, masters: &[&NodeName]) -> Vec<(NodeName, u64, usize)> {
        let stuck = self.taken.iter().filter_map(|(node, taken)| {
            let held = |master: &&NodeName| self.held.get(*master)?.get(node);
            let (newest, holder) = masters.iter().map(held).zip(0..).max()?;
            let lacked = masters.iter().any(|master| held(master) < newest);
            (lacked && Some(taken) < newest).then_some((node.clone(), *newest?, holder))
        });
        stuck.collect()
    }
}

/// Gives all masters what nodes wait for, as it was signed. Where that fails, the nodes find it by themselves in the end.
pub(super) async fn hand_on(shared: &Shared, lines: Vec<Line>, whose: &HandOn) {
    let masters: Vec<&NodeName> = lines.iter().map(|line| line.client().node()).collect();
    let mut stuck = shared.spread.lock().unwrap_or_else(PoisonError::into_inner).stuck(&masters);
    match whose {
        HandOn::Nothing => return,
        HandOn::Of(only) => stuck.retain(|(node, ..)| node == only),
        HandOn::All => {}
    }
    let asked = stream::iter(stuck).map(|(node, generation, holder)| {
        let line = lines[holder].clone();
        async move {
            let told = line.client().manifest(&node).await;
            let told = told.inspect_err(
                |error| tracing::warn!(%node, error = chain(error), "its manifest was not told"),
            );
            told.ok().filter(|signed| {
                (&signed.node, signed.generation) == (&node, generation)
                    && shared.trust.understood(signed).is_some()
            })
        }
    });
    let told: Vec<_> = asked.buffer_unordered(AT_ONCE).take_until(sleep(PUBLISH)).collect().await;
    let manifests: Vec<_> = told.into_iter().flatten().collect();
    if manifests.is_empty() {
        return;
    }
    match connection::publish(shared, lines, &manifests).await {
        Ok(refused) if refused.is_empty() => {
            tracing::info!(count = manifests.len(), "manifests were handed on");
        }
        Ok(refused) => tracing::warn!(?refused, "not all manifests were handed on"),
        Err(failure) => tracing::warn!(error = failure.message, "no manifest was handed on"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which of three masters is asked, where they hold these generations (0: none) and the node was heard with those.
    fn asked(held: [u64; 3], heard: &[u64]) -> Option<usize> {
        let [node, masters @ ..]: [NodeName; 4] =
            ["a-1", "m-1", "m-2", "m-3"].map(|name| name.parse().expect("a name"));
        let mut spread = Spread::default();
        for (master, generation) in masters.iter().zip(held).filter(|(_, generation)| *generation > 0) {
            spread.holds(master, &node, generation);
        }
        for generation in heard {
            spread.took(&node, *generation);
        }
        spread.stuck(&masters.each_ref()).pop().map(|(.., holder)| holder)
    }

    #[test]
    fn only_what_a_node_waits_for_and_a_master_lacks_is_handed_on() {
        assert_eq!(asked([4, 5, 4], &[4]), Some(1));
        assert_eq!(asked([1, 0, 0], &[0]), Some(0), "its first");
        assert_eq!(asked([5, 5, 5], &[4]), None, "all have it");
        assert_eq!(asked([4, 5, 4], &[5, 4]), None, "the node has it");
        assert_eq!(asked([0, 5, 0], &[]), None, "nobody hears of the node");
    }
}
