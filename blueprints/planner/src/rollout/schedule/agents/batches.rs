//! Batch rollback: when one agent rolls a change back and recovers, the other agents of its batch are rolled back too.
//!
//! A node that is also unhealthy without the change, is unreachable, or did not drain in time does not trigger a rollback.

use std::collections::BTreeMap;

use castrum_model::manifest::Batch;
use castrum_model::names::{ComponentName, Digest, NodeName, Role};
use castrum_model::status::{FellBack, WayBack};

use super::Agents;
use crate::cluster::nodes::{Prospect, all_healthy, is_well, next_generation};
use crate::rollout::schedule::{Around, Refusal};

/// That a node is to go back.
pub(crate) struct Recall<'a> {
    /// Who of its batch was not well with the change.
    pub(crate) because: &'a NodeName,
    /// The digests of what it goes back to.
    pub(crate) to: &'a BTreeMap<ComponentName, Digest>,
}

impl<'a> Agents<'_, 'a> {
    /// The batch of these nodes, named after its first node and generation. There is none with what cannot be undone: who is well
    /// with that has written its data anew.
    pub(super) fn batch(&self, admitted: &[(&NodeName, &Prospect<'_>)]) -> Option<Batch> {
        let around = self.around;
        let mut differing = admitted.iter().flat_map(|(_, prospect)| &prospect.differing);
        if differing.any(|name| !around.desired.renderer.left_for_good(name).is_empty()) {
            return None;
        }
        let (first, _) = admitted.first()?;
        let given = |node: &&&NodeName| around.prospects.get(**node).is_some_and(Prospect::has_all);
        let under_way = self.taken.iter().filter(given).filter_map(|node| way_back(around, node));
        let beside = under_way.map(|way| way.batch.name.clone()).collect();
        Some(Batch { name: format!("{first}@{}", next_generation(&around.standings[*first])), beside })
    }

    /// Who is to go back; those of them that may not yet are `refused`.
    pub(super) fn recall(
        &mut self,
        refused: &mut BTreeMap<&'a NodeName, Refusal>,
    ) -> BTreeMap<&'a NodeName, Recall<'a>> {
        let around = self.around;
        let recalls = due(around);
        let on_the_way = self.busy.iter().any(|node| !around.hope.is_stuck(node));
        for node in recalls.keys().copied() {
            let away = self.busy.difference(&self.serving).count();
            let full = away >= around.desired.limits.agents_at_once as usize;
            let turn = if on_the_way || full || self.busy.contains(node) {
                Err(self.after_others())
            } else {
                self.leaves_others(node).and_then(|()| self.leaves_enough(node))
            };
            match turn {
                Ok(()) => self.begin(node),
                Err(refusal) => drop(refused.insert(node, *refusal)),
            }
        }
        recalls
    }
}

/// All that run a change which is to blame for the fall of another one of their batch.
fn due<'a>(around: &Around<'a>) -> BTreeMap<&'a NodeName, Recall<'a>> {
    let (desired, falls) = (around.desired, falls(around));
    if falls.is_empty() || desired.only.is_some() || !desired.state.restores().is_empty() {
        return BTreeMap::new();
    }
    let runs_it = |(node, prospect): &(&NodeName, &Prospect<'_>)| {
        let standing = &around.standings[*node];
        let rests = prospect.given && is_well(desired, standing) && !around.hope.is_stuck(node);
        // Who has not taken up its recall yet runs what is wanted, and would be told at once to stay with that.
        let is_told = standing.awaited().is_some() && !prospect.is_behind();
        (rests || is_told) && !desired.state.is_replaced(node)
    };
    let recall = |(node, _)| {
        let WayBack { batch, before } = way_back(around, node)?;
        let names = batch.beside.iter().chain([&batch.name]);
        let mut falls = names.filter_map(|name| falls.get(name)).flatten();
        let (because, _) =
            falls.find(|(_, fall)| fall.at_fault().any(|(name, _)| before.contains_key(name)))?;
        Some((node, Recall { because, to: before }))
    };
    around.prospects(|role| role != Role::Master).filter(runs_it).filter_map(recall).collect()
}

/// By batch, who was not well with its change and is without it.
fn falls<'a>(around: &Around<'a>) -> BTreeMap<&'a String, Vec<(&'a NodeName, &'a FellBack)>> {
    let mut falls: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (node, prospect) in around.prospects(|role| role != Role::Master) {
        let fall = prospect
            .failed
            .filter(|fall| fall.why.component().is_some() && all_healthy(&around.standings[node]));
        if let Some((fall, way)) = fall.zip(way_back(around, node)) {
            falls.entry(&way.batch.name).or_default().push((node, fall));
        }
    }
    falls
}

fn way_back<'a>(around: &Around<'a>, node: &NodeName) -> Option<&'a WayBack> {
    around.standings[node].heard?.status.way_back.as_ref()
}
