//! Batches: agents that are given a change together go back together.
//!
//! ```text
//! one goes back by itself ──and is well again──▶ nobody else is on the way──▶ the others are recalled, within the limits
//! ```
//!
//! A node that is ill without the change as well says nothing of it, and neither does one that is silent or was not drained in
//! time. Who was recalled is as one that was never given the change: the failure keeps it from that.

use std::collections::BTreeMap;

use super::Agents;
use crate::manifest::Batch;
use crate::names::{ComponentName, Digest, NodeName, Role};
use crate::plan::changes::{Around, Prospect, Refusal, all_healthy, is_well};
use crate::plan::components::{next_generation, step_id};
use crate::status::{FellBack, WayBack};

/// That a node is to go back.
pub(in crate::plan) struct Recall<'a> {
    /// Who of its batch was not well with the change.
    pub(in crate::plan) because: &'a NodeName,
    /// The digests of what it goes back to.
    pub(in crate::plan) to: &'a BTreeMap<ComponentName, Digest>,
}

impl<'a> Agents<'_, 'a> {
    /// The batch of these nodes, which is called as the step of its first. There is none with what cannot be undone: who is well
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
        Some(Batch { name: step_id(first, next_generation(&around.standings[*first])), beside })
    }

    /// Who is to go back; those of them that may not yet are `refused`.
    pub(super) fn recall(
        &mut self,
        refused: &mut BTreeMap<&'a NodeName, Refusal>,
    ) -> BTreeMap<&'a NodeName, Recall<'a>> {
        let around = self.around;
        let recalls = due(around);
        let on_the_way = self.busy.iter().any(|node| !around.hope.is_stuck(node));
        let mut room = around.desired.limits.agents_at_once;
        for node in recalls.keys().copied() {
            let turn = if on_the_way || room == 0 {
                Err(Refusal::turn("other nodes of its kind to be healthy after their change", true))
            } else {
                self.leaves_others(node).and_then(|()| self.leaves_enough(node))
            };
            match turn {
                Ok(()) => {
                    self.begin(node);
                    room -= 1;
                }
                Err(refusal) => drop(refused.insert(node, *refusal)),
            }
        }
        recalls
    }
}

/// All that are well with a change which is to blame for the fall of another one of their batch.
fn due<'a>(around: &Around<'a>) -> BTreeMap<&'a NodeName, Recall<'a>> {
    let desired = around.desired;
    let agents = || around.prospects(|role| role != Role::Master);
    let fall = |(node, prospect): (&'a NodeName, &'a Prospect<'a>)| {
        let fall = prospect.failed.filter(|fall| fall.failed.is_some())?;
        Some((&way_back(around, node)?.batch.name, (node, fall)))
            .filter(|_| all_healthy(&around.standings[node]))
    };
    let falls: BTreeMap<&String, (&NodeName, &FellBack)> = agents().filter_map(fall).collect();
    if falls.is_empty() || desired.only.is_some() || !desired.restores.is_empty() {
        return BTreeMap::new();
    }
    let rests = |(node, prospect): &(&NodeName, &Prospect<'_>)| {
        let stays = !desired.replacing.contains(*node) && !around.hope.is_stuck(node);
        let standing = &around.standings[*node];
        // Who has not taken up its recall yet runs what is wanted, and would be told at once to stay with that.
        stays && (standing.awaited().is_some() || prospect.given && is_well(desired, standing))
    };
    let recall = |(node, _)| {
        let WayBack { batch, before } = way_back(around, node)?;
        let mut falls = batch.beside.iter().chain([&batch.name]).filter_map(|name| falls.get(name));
        let (because, _) =
            falls.find(|(_, fall)| fall.at_fault().any(|(name, _)| before.contains_key(name)))?;
        Some((node, Recall { because, to: before }))
    };
    agents().filter(rests).filter_map(recall).collect()
}

fn way_back<'a>(around: &Around<'a>, node: &NodeName) -> Option<&'a WayBack> {
    around.standings[node].heard?.status.way_back.as_ref()
}
