//! Chooses new nodes for the local volumes that would be lost with their machines.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::NodeName;
use castrum_model::units;
use castrum_model::volumes::{LocalVolume, Resources, StorageReport, VolumeGroup};
use itertools::Itertools;
use schemars::JsonSchema;
use serde::Serialize;

use crate::data_loss::{DataLoss, ObservedVolume};

/// The move of the volumes that some pods share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema, derive_more::Display)]
#[display("{} ({}) from {source} to {target}", self.subject(), units::bytes(self.bytes))]
pub struct PlannedMove {
    pub volumes: Vec<LocalVolume>,
    /// The disk space of all volumes.
    pub bytes: u64,
    pub source: NodeName,
    pub target: NodeName,
    /// The pods that the move stops, as `NAMESPACE/NAME`.
    pub pods: Vec<String>,
    /// Those of `pods` that no controller would recreate.
    pub unmanaged_pods: Vec<String>,
    /// The `PodDisruptionBudget` that does not let the pods stop now.
    pub blocking_budget: Option<String>,
}

impl PlannedMove {
    pub fn new(group: &VolumeGroup, target: NodeName) -> Self {
        Self {
            volumes: group.volumes.clone(),
            bytes: group.needs.disk_bytes,
            source: group.node.clone(),
            target,
            pods: group.pods.clone(),
            unmanaged_pods: group.unmanaged_pods.clone(),
            blocking_budget: group.blocking_budget.clone(),
        }
    }

    /// The claims, separated by commas.
    pub fn subject(&self) -> String {
        self.volumes.iter().map(LocalVolume::display_name).sorted().dedup().join(", ")
    }
}

/// The machines that a plan deletes.
#[derive(Debug, Clone, Default)]
pub struct Departures {
    /// The nodes that lose their machines at the same time, in the order of the rollout.
    pub batches: Vec<BTreeSet<NodeName>>,
    /// The nodes that must get no volumes, such as those that get no new machine.
    pub excluded: BTreeSet<NodeName>,
}

#[derive(Debug, Clone, Default)]
pub struct MovePlan {
    /// In order. A volume moves more than once if its first target is replaced later.
    pub moves: Vec<PlannedMove>,
    /// Why each of the other endangered volumes cannot be saved, by the name of its `PersistentVolume`.
    pub stranded: BTreeMap<String, String>,
}

impl MovePlan {
    /// Removes the volumes that move from `losses`, and says why the stranded ones do not.
    pub fn revise(&self, losses: &mut Vec<DataLoss>, volumes: &[ObservedVolume]) {
        let saved: BTreeSet<_> =
            self.moves.iter().flat_map(|planned| &planned.volumes).map(|volume| &volume.name).collect();
        let names: BTreeMap<_, _> = volumes.iter().map(|volume| (volume.data(), &volume.name)).collect();
        losses.retain(|loss| names.get(&loss.data).is_none_or(|name| !saved.contains(name)));
        for loss in losses {
            if let Some(reason) = names.get(&loss.data).and_then(|name| self.stranded.get(*name)) {
                loss.cause = format!("{}, and the volume cannot move: {reason}", loss.cause);
            }
        }
    }
}

/// Follows the volumes through a rollout. `is_lost` tells whether the named volume would be lost with a node's machine.
pub fn plan_moves(
    mut storage: StorageReport,
    departures: &Departures,
    is_lost: impl Fn(&str, &NodeName) -> bool,
) -> MovePlan {
    let mut groups = std::mem::take(&mut storage.groups);
    groups.sort_by_key(|group| Reverse(group.needs.disk_bytes));
    let mut waiting: BTreeSet<_> = departures.batches.iter().flatten().cloned().collect();
    let mut plan = MovePlan::default();

    for batch in &departures.batches {
        let excluded = batch | &departures.excluded;
        for group in groups.iter_mut().filter(|group| batch.contains(&group.node)) {
            if !group.volumes.iter().any(|volume| is_lost(&volume.name, &group.node)) {
                continue;
            }
            match choose_target(&storage, group, |node| !excluded.contains(node), &waiting) {
                Ok(target) => {
                    let targets = &mut storage.targets;
                    targets.entry(group.node.clone()).and_modify(|free| *free = free.plus(group.needs));
                    targets.entry(target.clone()).and_modify(|free| *free = free.minus(group.needs));
                    plan.moves.push(PlannedMove::new(group, target.clone()));
                    group.node = target;
                }
                Err(reason) => {
                    plan.moves.retain(|earlier| earlier.volumes != group.volumes);
                    plan.stranded
                        .extend(group.volumes.iter().map(|volume| (volume.name.clone(), reason.clone())));
                }
            }
        }

        for node in batch {
            waiting.remove(node);
            // The node's new machine is neither cordoned nor down, and its size is checked when it exists.
            if storage.unavailable.remove(node).is_some() {
                storage.targets.insert(node.clone(), Resources::UNLIMITED);
            }
        }
    }
    plan
}

/// The allowed node with the most free disk space on which the group's pods can run, or the reason why there is none. A node
/// in `avoided` is the last resort.
pub fn choose_target(
    storage: &StorageReport,
    group: &VolumeGroup,
    is_allowed: impl Fn(&NodeName) -> bool,
    avoided: &BTreeSet<NodeName>,
) -> Result<NodeName, String> {
    if let Some(obstacle) = &group.obstacle {
        return Err(obstacle.clone());
    }
    let is_candidate = |node: &NodeName| *node != group.node && is_allowed(node);
    storage.best_target(group.needs, &group.unsuitable, is_candidate, avoided)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is one node.
    fn nodes(letters: &str) -> BTreeSet<NodeName> {
        letters.chars().map(|letter| letter.to_string().parse().unwrap()).collect()
    }

    fn disk(disk_bytes: u64) -> Resources {
        Resources { disk_bytes, ..Resources::default() }
    }

    /// Node `a` has the volumes `large` with 60 bytes and `small` with 30. `free` has the space on `a`, `b` and so on.
    fn outcome(free: &[u64], batches: &str, excluded: &str) -> Vec<String> {
        let groups = [("small", 30), ("large", 60)].map(|(name, size)| VolumeGroup {
            node: "a".parse().unwrap(),
            volumes: vec![LocalVolume {
                name: name.to_owned(),
                claim: None,
                bytes: Some(size),
                found_on: None,
                is_lost: false,
            }],
            pods: Vec::new(),
            unmanaged_pods: Vec::new(),
            needs: disk(size),
            obstacle: None,
            blocking_budget: None,
            unsuitable: BTreeMap::new(),
        });
        let targets = nodes("abc").into_iter().zip(free.iter().copied().map(disk)).collect();
        let storage = StorageReport { groups: groups.into(), targets, ..StorageReport::default() };
        let departures =
            Departures { batches: batches.split(' ').map(nodes).collect(), excluded: nodes(excluded) };

        let MovePlan { moves, stranded } = plan_moves(storage, &departures, |_, _| true);
        let moves = moves.iter().map(|planned| format!("{} to {}", planned.subject(), planned.target));
        moves.chain(stranded.iter().map(|(name, reason)| format!("{name}: {reason}"))).collect()
    }

    #[test]
    fn earlier_moves_use_up_the_space_of_their_target() {
        assert_eq!(outcome(&[0, 70, 40], "a", "a"), ["large to b", "small to c"]);
        assert_eq!(outcome(&[0, 70], "a", "a"), ["large to b", "small: b has room for 10 B of 30 B"]);
    }

    #[test]
    fn volume_moves_twice_only_if_every_target_is_replaced() {
        assert_eq!(outcome(&[0, 900, 90], "a b", ""), ["large to c", "small to c"]);
        assert_eq!(outcome(&[0, 900], "a b", ""), ["large to b", "small to b", "large to a", "small to a"]);
    }

    #[test]
    fn volume_that_no_sequence_can_save_does_not_move_at_all() {
        let stranded =
            ["large: no other schedulable node remains", "small: no other schedulable node remains"];
        assert_eq!(outcome(&[0, 900], "ab", ""), stranded);
        assert_eq!(outcome(&[0, 900], "a b", "a"), stranded);
    }
}
