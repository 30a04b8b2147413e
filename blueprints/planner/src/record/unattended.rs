//! The parts of the state that `watch` reads and writes.

use std::collections::BTreeMap;

use castrum_config::watch::WatchPolicy;
use castrum_model::names::{Digest, NodeName, Timestamp};
use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 86_400_000;

/// The last change that a person has begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LastApply {
    /// The number of its stored inputs.
    pub inputs: u64,
    pub castrum_version: String,
    /// Covers the inputs of the platform, but not those of the releases.
    pub platform: Digest,
    pub is_platform_unfinished: bool,
    pub is_software_unfinished: bool,
}

/// The timers and the budget of unattended repairs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RepairLog {
    outages: BTreeMap<NodeName, Outage>,
    /// When each of the recent replacements began.
    replacements: Vec<Timestamp>,
    /// Set from a replacement that may restore claims until a search finds no lost one.
    pub may_have_lost_claims: bool,
}

/// The time for which one machine of a node has been down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Outage {
    /// `None` if the machine was missing from the start.
    incarnation: Option<String>,
    since: Timestamp,
    rebooted_at: Option<Timestamp>,
    /// Whether the budget has paid for this machine's replacement, so that a retry is free.
    is_replacing: bool,
}

/// A node that is down now.
#[derive(Debug, Clone)]
pub struct DownNode {
    pub name: NodeName,
    /// `None` if the node has no machine.
    pub incarnation: Option<String>,
    pub last_heartbeat: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepairStep {
    Reboot,
    Replace,
}

impl RepairLog {
    /// Makes `down` the only nodes with a timer. A timer restarts with a new machine, and after a heartbeat that no pass saw.
    pub fn observe(&mut self, down: impl IntoIterator<Item = DownNode>, now: Timestamp) {
        let mut earlier = std::mem::take(&mut self.outages);
        for DownNode { name, incarnation, last_heartbeat } in down {
            let continues = |outage: &Outage| {
                let is_same_machine = incarnation.is_none() || incarnation == outage.incarnation;
                is_same_machine && last_heartbeat.is_none_or(|at| at <= outage.since)
            };
            let outage = earlier.remove(&name).filter(continues);
            let new = Outage { incarnation, since: now, rebooted_at: None, is_replacing: false };
            self.outages.insert(name, outage.unwrap_or(new));
        }
    }

    pub fn has_timer(&self, node: &NodeName) -> bool {
        self.outages.contains_key(node)
    }

    pub fn due_step(&self, node: &NodeName, policy: &WatchPolicy, now: Timestamp) -> Option<RepairStep> {
        let outage = self.outages.get(node)?;
        let (step, start, seconds) = match outage.rebooted_at {
            None => (RepairStep::Reboot, outage.since, policy.reboot_after_seconds),
            Some(at) => (RepairStep::Replace, at, policy.replace_after_seconds),
        };
        (now.since(start) >= u64::from(seconds) * 1000).then_some(step)
    }

    pub fn record_reboot(&mut self, node: &NodeName, now: Timestamp) {
        if let Some(outage) = self.outages.get_mut(node) {
            outage.rebooted_at = Some(now);
        }
    }

    pub fn end_outages(&mut self, nodes: &[NodeName]) {
        self.outages.retain(|node, _| !nodes.contains(node));
    }

    /// Counts a new machine for each of `nodes`. Returns `false`, and changes nothing, if that would exceed the budget.
    pub fn spend_budget(&mut self, nodes: &[NodeName], policy: &WatchPolicy, now: Timestamp) -> bool {
        let is_paid = |node: &&NodeName| self.outages.get(*node).is_some_and(|outage| outage.is_replacing);
        let unpaid: Vec<_> = nodes.iter().filter(|node| !is_paid(node)).collect();
        let mut recent: Vec<_> =
            self.replacements.iter().copied().filter(|at| now.since(*at) < DAY_MS).collect();
        if !unpaid.is_empty() && recent.len() + unpaid.len() > policy.max_replacements_per_day as usize {
            return false;
        }

        for node in unpaid {
            recent.push(now);
            if let Some(outage) = self.outages.get_mut(node) {
                outage.is_replacing = true;
            }
        }
        self.replacements = recent;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minute(number: u64) -> Timestamp {
        Timestamp(number * 60_000)
    }

    fn policy() -> WatchPolicy {
        WatchPolicy {
            reboot_after_seconds: 300,
            replace_after_seconds: 600,
            max_replacements_per_day: 2,
            ..WatchPolicy::default()
        }
    }

    fn node() -> NodeName {
        "agents-1".parse().unwrap()
    }

    fn down(incarnation: Option<&str>, last_heartbeat: u64) -> [DownNode; 1] {
        let incarnation = incarnation.map(str::to_owned);
        [DownNode { name: node(), incarnation, last_heartbeat: Some(minute(last_heartbeat)) }]
    }

    #[test]
    fn replacement_waits_for_the_reboot_however_long_the_node_was_down() {
        let mut log = RepairLog::default();
        let due = |log: &RepairLog, at| log.due_step(&node(), &policy(), minute(at));
        log.observe(down(Some("a"), 0), minute(1));
        assert_eq!(
            [5, 6, 600].map(|at| due(&log, at)),
            [None, Some(RepairStep::Reboot), Some(RepairStep::Reboot)]
        );

        log.record_reboot(&node(), minute(600));
        log.observe(down(Some("a"), 0), minute(601));
        assert_eq!([609, 610].map(|at| due(&log, at)), [None, Some(RepairStep::Replace)]);

        for changed in [down(Some("b"), 0), down(Some("a"), 605)] {
            let mut log = log.clone();
            log.observe(changed, minute(610));
            assert_eq!([610, 615].map(|at| due(&log, at)), [None, Some(RepairStep::Reboot)]);
        }
    }

    #[test]
    fn budget_pays_once_for_each_machine_and_returns_after_a_day() {
        let mut log = RepairLog::default();
        let mut replace = |incarnation, at| {
            log.observe(down(incarnation, 0), minute(at));
            log.spend_budget(&[node()], &policy(), minute(at))
        };

        assert!(replace(Some("a"), 1));
        // The old machine is deleted, and the provider has no capacity.
        assert!((2..9).all(|at| replace(None, at)));
        assert!(replace(Some("b"), 10));
        assert!(!replace(Some("c"), 24 * 60));
        assert!(replace(Some("c"), 24 * 60 + 1));
    }
}
