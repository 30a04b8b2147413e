//! The current nodes of the groups with `autoscale`, and the timers of the autoscaler.
//!
//! Such a group has the nodes of a group with `count: MAX`, of which only some are declared at any time.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::{Blueprint, Group};
use castrum_model::names::{Digest, GroupName, NodeName, Timestamp};
use castrum_model::volumes::Resources;
use serde::{Deserialize, Serialize};

use super::{ClusterRecord, node_ordinals, ordinal_offset};

const MINUTE_MS: u64 = 60_000;
/// The pause of a group in one zone after a failure to grow. It doubles with each further one, as in upstream's Cluster Autoscaler.
const FIRST_PAUSE_MS: u64 = 5 * MINUTE_MS;
const MAX_PAUSE_MS: u64 = 30 * MINUTE_MS;
/// A removal that failed may have restarted pods, so the next attempt waits this much longer.
const REMOVAL_RETRY_MS: u64 = 60 * MINUTE_MS;
/// How long a provider may omit a machine that it has created.
const LISTING_DELAY_MS: u64 = 15 * MINUTE_MS;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ScalingLog {
    groups: BTreeMap<GroupName, ScaledGroup>,
    /// The added nodes that have not become healthy yet.
    joining: BTreeSet<NodeName>,
    /// The nodes that the autoscaler no longer declares, and since when. Their machines may be deleted without approval.
    leaving: BTreeMap<NodeName, Timestamp>,
    unneeded_since: BTreeMap<NodeName, Timestamp>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ScaledGroup {
    nodes: BTreeSet<NodeName>,
    /// The allocatable resources of the last node that was seen, with the digest of the settings that decide them.
    allocatable: Option<(Digest, Resources)>,
    /// A failure that pauses the whole group, such as one without zones.
    failure: Option<GrowthFailure>,
    /// The failures that pause one zone each.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    zone_failures: BTreeMap<String, GrowthFailure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct GrowthFailure {
    message: String,
    /// The number of consecutive failures.
    count: u32,
    retry_at: Timestamp,
}

impl GrowthFailure {
    /// The failure that follows `earlier`. One pause covers all failures until it ends.
    fn after(earlier: Option<Self>, message: &str, now: Timestamp) -> Self {
        let count = earlier.as_ref().map_or(0, |earlier| earlier.count);
        let pause = (FIRST_PAUSE_MS << count.min(8)).min(MAX_PAUSE_MS);
        let next = Self { message: message.to_owned(), count: count + 1, retry_at: now.plus(pause) };
        earlier.filter(|earlier| earlier.pauses_at(now)).unwrap_or(next)
    }

    fn pauses_at(&self, now: Timestamp) -> bool {
        now < self.retry_at
    }
}

/// The condition of a node that was added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoiningNode {
    Healthy,
    /// Its machine is starting, or a stopped run has not created it yet.
    Booting,
    /// It has not become healthy in time.
    Failed,
}

/// The condition of a node whose removal has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeavingNode {
    Healthy,
    Unhealthy,
    Deleted,
}

impl ScalingLog {
    pub fn is_joining(&self, node: &NodeName) -> bool {
        self.joining.contains(node)
    }

    pub fn is_leaving(&self, node: &NodeName) -> bool {
        self.leaving.contains_key(node)
    }

    pub fn is_unneeded(&self, node: &NodeName) -> bool {
        self.unneeded_since.contains_key(node)
    }

    /// Whether `group` has `autoscale`, and lacks `node` now.
    pub(crate) fn omits(&self, group: &GroupName, node: &NodeName) -> bool {
        self.groups.get(group).is_some_and(|scaled| !scaled.nodes.contains(node))
    }

    /// The cause of the last failure, if `group` may not grow in any zone at `now`.
    pub fn pause_cause(&self, group: &GroupName, now: Timestamp) -> Option<&str> {
        let failure = self.groups.get(group)?.failure.as_ref()?;
        failure.pauses_at(now).then_some(&failure.message)
    }

    /// The zones in which `group` may not grow at `now`, each with the cause of its last failure.
    pub fn paused_zones(&self, group: &GroupName, now: Timestamp) -> BTreeMap<&str, &str> {
        let failures = self.groups.get(group).into_iter().flat_map(|group| &group.zone_failures);
        let pausing = failures.filter(|(_, failure)| failure.pauses_at(now));
        pausing.map(|(zone, failure)| (zone.as_str(), failure.message.as_str())).collect()
    }

    /// Whether `group` may not get a machine in `zone` at `now`.
    pub fn is_paused(&self, group: &GroupName, zone: Option<&str>, now: Timestamp) -> bool {
        self.pause_cause(group, now).is_some()
            || zone.is_some_and(|zone| self.paused_zones(group, now).contains_key(zone))
    }

    /// The allocatable resources that a node of `group` last had with these `settings`.
    pub fn allocatable(&self, group: &GroupName, settings: &Digest) -> Option<Resources> {
        let (known, resources) = self.groups.get(group)?.allocatable.as_ref()?;
        (known == settings).then_some(*resources)
    }

    pub fn set_allocatable(&mut self, group: &GroupName, settings: Digest, resources: Resources) {
        self.groups.entry(group.clone()).or_default().allocatable = Some((settings, resources));
    }

    pub fn add(&mut self, node: &NodeName) {
        self.leaving.remove(node);
        self.joining.insert(node.clone());
        self.declare(node);
    }

    pub fn remove(&mut self, node: &NodeName, now: Timestamp) {
        self.joining.remove(node);
        self.unneeded_since.remove(node);
        self.leaving.insert(node.clone(), now);
        if let Some(group) = self.group_of(node) {
            group.nodes.remove(node);
        }
    }

    /// Declares `successor` in place of `node`. The successor does not count as joining, so the group keeps its size even if
    /// that machine cannot be created either.
    pub fn substitute(&mut self, node: &NodeName, successor: &NodeName, now: Timestamp) {
        self.remove(node, now);
        self.leaving.remove(successor);
        self.declare(successor);
    }

    /// Pauses the growth of the group of `node` in `zone`, unless it is paused already. Only a group with `autoscale` can pause.
    pub fn record_failure(&mut self, node: &NodeName, zone: Option<&str>, message: &str, now: Timestamp) {
        let Some(group) = self.group_of(node) else { return };
        if let Some(zone) = zone {
            let failure = GrowthFailure::after(group.zone_failures.remove(zone), message, now);
            group.zone_failures.insert(zone.to_owned(), failure);
        } else {
            group.failure = Some(GrowthFailure::after(group.failure.take(), message, now));
        }
    }

    pub fn postpone_removal(&mut self, node: &NodeName, now: Timestamp) {
        self.unneeded_since.insert(node.clone(), now.plus(REMOVAL_RETRY_MS));
    }

    /// Ends the additions whose outcome is known. A node that has failed leaves again, and pauses its group in its zone.
    /// A healthy one resets the count of failures there, but ends no pause.
    pub fn end_additions<'z>(
        &mut self,
        condition: impl Fn(&NodeName) -> JoiningNode,
        zone_of: impl Fn(&NodeName) -> Option<&'z str>,
        now: Timestamp,
    ) {
        let joining = self.joining.clone();
        for node in joining.iter().filter(|node| condition(node) == JoiningNode::Failed) {
            self.remove(node, now);
            self.record_failure(node, zone_of(node), &format!("{node} did not become healthy"), now);
        }

        for node in joining.iter().filter(|node| condition(node) == JoiningNode::Healthy) {
            self.joining.remove(node);
            let Some(group) = self.group_of(node) else { continue };
            group.failure.take_if(|failure| !failure.pauses_at(now));
            let is_other_zone = |zone: &str| Some(zone) != zone_of(node);
            group.zone_failures.retain(|zone, failure| is_other_zone(zone) || failure.pauses_at(now));
        }
    }

    /// Ends the removals that a run has left behind. A node that still works is declared again, and so uncordoned.
    pub fn end_removals(&mut self, condition: impl Fn(&NodeName) -> LeavingNode, now: Timestamp) {
        for (node, since) in self.leaving.clone() {
            match condition(&node) {
                LeavingNode::Healthy => {
                    self.leaving.remove(&node);
                    self.declare(&node);
                    self.postpone_removal(&node, now);
                }
                LeavingNode::Deleted if now.since(since) >= LISTING_DELAY_MS => {
                    self.leaving.remove(&node);
                }
                LeavingNode::Deleted | LeavingNode::Unhealthy => {}
            }
        }
    }

    /// Makes `unneeded` the only nodes with a running timer. A postponed removal stays postponed.
    pub fn observe_unneeded(&mut self, unneeded: &BTreeSet<NodeName>, now: Timestamp) {
        self.unneeded_since.retain(|node, since| unneeded.contains(node) || now < *since);
        for node in unneeded {
            self.unneeded_since.entry(node.clone()).or_insert(now);
        }
    }

    pub fn is_removal_due(&self, node: &NodeName, delay_seconds: u32, now: Timestamp) -> bool {
        self.unneeded_since.get(node).is_some_and(|since| now >= since.plus(u64::from(delay_seconds) * 1000))
    }

    fn declare(&mut self, node: &NodeName) {
        if let Some(group) = self.group_of(node) {
            group.nodes.insert(node.clone());
        }
    }

    fn group_of(&mut self, node: &NodeName) -> Option<&mut ScaledGroup> {
        self.groups.get_mut(group_name(node))
    }
}

fn group_name(node: &NodeName) -> &str {
    node.as_str().rsplit_once('-').map_or("", |(group, _)| group)
}

impl ClusterRecord {
    /// The declared nodes of a group with `autoscale`: the recorded ones that its `max` permits, and as many more as its `min`
    /// needs. A group keeps its size when it gets `autoscale`, and when it moves to another site.
    pub(crate) fn scaled_nodes(&self, name: &GroupName, group: &Group) -> Option<BTreeSet<NodeName>> {
        let mut size = group.autoscale?.min as usize;
        let ordinals = node_ordinals(&self.pins.sites, name, group).into_iter();
        let possible: Vec<_> = ordinals.map(|(ordinal, _)| NodeName::of(name, ordinal)).collect();

        let mut nodes = BTreeSet::new();
        if let Some(scaled) = self.state.scaling().groups.get(name) {
            nodes.extend(possible.iter().filter(|node| scaled.nodes.contains(*node)).cloned());
            if self.has_moved(name, group) {
                size = size.max(scaled.nodes.len());
            }
        } else if let Some(applied) = self.state.applied_machines().get(name) {
            size = size.max(applied.count as usize);
        }

        for node in possible {
            if nodes.len() < size {
                nodes.insert(node);
            }
        }
        Some(nodes)
    }

    /// Whether the recorded nodes of a group are in another site than the declared one.
    fn has_moved(&self, name: &GroupName, group: &Group) -> bool {
        let applied = self.state.applied_machines().get(name);
        applied.is_some_and(|applied| {
            let offset = |site| ordinal_offset(&self.pins.sites, site, name);
            offset(&applied.site) != offset(&group.site)
        })
    }

    /// The log with which a person's change begins. That change completes all additions and removals by its own rules.
    pub fn scaling_for(&self, blueprint: &Blueprint) -> ScalingLog {
        let earlier = self.state.scaling();
        let groups = blueprint.groups.iter().filter_map(|(name, group)| {
            let nodes = self.scaled_nodes(name, group)?;
            let recorded = earlier.groups.get(name).cloned().unwrap_or_default();
            Some((name.clone(), ScaledGroup { nodes, ..recorded }))
        });
        let mut log = ScalingLog { groups: groups.collect(), ..ScalingLog::default() };

        let is_declared = |node: &NodeName| log.groups.values().any(|group| group.nodes.contains(node));
        let mut unneeded_since = earlier.unneeded_since.clone();
        unneeded_since.retain(|node, _| is_declared(node));
        log.unneeded_since = unneeded_since;
        log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minute(number: u64) -> Timestamp {
        Timestamp(number * MINUTE_MS)
    }

    fn log() -> (ScalingLog, GroupName, NodeName) {
        let group: GroupName = "spare".parse().unwrap();
        let groups = [(group.clone(), ScaledGroup::default())].into();
        let node = NodeName::of(&group, 1);
        (ScalingLog { groups, ..ScalingLog::default() }, group, node)
    }

    #[test]
    fn pause_doubles_until_a_node_joins() {
        for zone in [None, Some("a")] {
            let (mut log, group, node) = log();
            let mut attempts = Vec::new();
            for now in 0..130 {
                if !log.is_paused(&group, zone, minute(now)) {
                    attempts.push(now);
                    let outcome =
                        if attempts.len() == 6 { JoiningNode::Healthy } else { JoiningNode::Failed };
                    log.add(&node);
                    log.end_additions(|_| outcome, |_| zone, minute(now));
                    assert_eq!(log.omits(&group, &node), outcome == JoiningNode::Failed);
                }
            }
            assert_eq!(attempts, [0, 5, 15, 35, 65, 95, 96, 101, 111]);
            assert_eq!(log.is_paused(&group, Some("b"), minute(130)), zone.is_none());
        }
    }

    #[test]
    fn stored_failure_without_a_zone_keeps_its_bytes_and_pauses_every_zone() {
        let stored = r#"{"groups":{"spare":{"nodes":[],"allocatable":null,"failure":{"message":"full","count":1,"retry_at":60000}}},"joining":[],"leaving":{},"unneeded_since":{}}"#;
        let read: ScalingLog = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), stored);

        let (_, group, _) = log();
        assert_eq!([0, 1].map(|now| read.is_paused(&group, Some("a"), minute(now))), [true, false]);
    }

    #[test]
    fn node_that_could_not_leave_is_declared_again_and_left_alone_for_an_hour() {
        let (mut log, group, node) = log();
        log.remove(&node, minute(0));
        log.end_removals(|_| LeavingNode::Healthy, minute(5));
        assert!(!log.omits(&group, &node) && !log.is_leaving(&node));

        log.observe_unneeded(&BTreeSet::new(), minute(6));
        log.observe_unneeded(&[node.clone()].into(), minute(7));
        assert_eq!([74, 75].map(|now| log.is_removal_due(&node, 600, minute(now))), [false, true]);
    }
}
