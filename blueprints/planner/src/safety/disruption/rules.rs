//! The availability rules, and the messages for rules that are broken or that a small cluster cannot keep.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, GroupName, NodeName, Role};
use itertools::Itertools;

use super::capacity::{ClusterCapacity, GroupZone, NodeCapacity};
use super::{
    AvailabilityRule, Disruption, DisruptionReport, DisruptionWarning, Violation, min_serving_in_group,
};
use crate::desired::Desired;
use crate::plan::NodeList;

/// The nodes that a violated rule applies to.
#[derive(Clone, Copy)]
enum Scope<'a> {
    /// The masters, as replicas of this component.
    Replicas(&'a ComponentName),
    /// Only the nodes that are changed.
    Batch,
    /// The declared nodes with this role.
    Role(Role),
    /// The nodes of this group.
    Group(&'a GroupName),
    /// The nodes of a group in one zone.
    Zone(GroupZone<'a>),
}

pub(super) struct RuleChecker<'a> {
    desired: &'a Desired,
    /// The masters' replicated components: quorum stores, and those with upgrade gates.
    replicated: Vec<&'a ComponentName>,
    masters: BTreeSet<&'a NodeName>,
    /// How many public and private agents are declared.
    public: usize,
    private: usize,
    /// The number of declared agent nodes, by group and zone.
    groups: BTreeMap<&'a GroupName, BTreeMap<&'a str, usize>>,
    points_checked: usize,
    warnings: BTreeMap<WarningKind, BTreeSet<String>>,
    /// The first violation of each rule, per group or zone.
    violations: BTreeMap<(AvailabilityRule, String), Violation>,
}

/// Whether the quorum survives a disruption.
enum QuorumOutcome {
    Survives,
    Violated(AvailabilityRule),
    /// The disruption is unavoidable with so few masters.
    Unavoidable(WarningKind),
}

/// One point in the plan: the serving nodes, and what the rollout takes down.
struct PlanPoint<'n, 'a> {
    capacity: &'n ClusterCapacity<'a>,
    disruption: &'n Disruption<'a>,
    round: Option<usize>,
}

impl<'a> RuleChecker<'a> {
    pub(super) fn new(desired: &'a Desired, capacity: &ClusterCapacity<'a>) -> Self {
        let renderer = &desired.renderer;
        let replicated = desired.components(Role::Master.into()).iter();
        let replicated = replicated
            .filter(|name| renderer.is_quorum(name) || renderer.upgrade_gates(name).next().is_some());

        let mut groups: BTreeMap<_, BTreeMap<_, usize>> = BTreeMap::new();
        let agents = capacity.nodes.values().filter(|entry| entry.role != Role::Master);
        for (group, zone) in agents.filter_map(NodeCapacity::group_zone) {
            *groups.entry(group).or_default().entry(zone).or_default() += 1;
        }

        Self {
            desired,
            replicated: replicated.collect(),
            masters: desired.masters().map(|(name, _)| name).collect(),
            public: desired.nodes.values().filter(|node| node.will_be_public()).count(),
            private: desired.nodes.values().filter(|node| node.next_role == Role::Agent).count(),
            groups,
            points_checked: 0,
            warnings: BTreeMap::new(),
            violations: BTreeMap::new(),
        }
    }

    pub(super) fn finish(self) -> DisruptionReport {
        let warnings = self.warnings.iter().map(|(kind, subjects)| kind.into_warning(subjects)).collect();
        let violations = self.violations.into_values().collect();
        DisruptionReport { points_checked: self.points_checked, warnings, violations }
    }

    /// Checks one round or deferred change against every rule, as if its disruptions happened at once.
    pub(super) fn check(
        &mut self,
        capacity: &ClusterCapacity<'a>,
        disruption: &Disruption<'a>,
        round: Option<usize>,
    ) {
        self.points_checked += 1;
        if disruption.changed.is_empty() && disruption.removed.is_empty() {
            return;
        }
        let point = PlanPoint { capacity, disruption, round };
        self.check_masters(&point);
        self.check_batch(&point);
        self.check_public_agents(&point);
        self.check_private_agents(&point);
        self.check_groups(&point, disruption.changed.keys().copied());
        self.check_groups(&point, disruption.removed.iter().copied());
    }

    fn check_masters(&mut self, point: &PlanPoint<'_, 'a>) {
        let mut breaks: BTreeMap<(AvailabilityRule, BTreeSet<&'a NodeName>), Vec<&'a ComponentName>> =
            BTreeMap::new();
        for name in self.replicated.clone() {
            let (serving, taken_down) = self.masters_with(point, name);
            match self.quorum_without(serving, taken_down.len()) {
                _ if taken_down.is_empty() => {}
                _ if point.disruption.restored.contains(name) => self.warn(WarningKind::Restore, name),
                QuorumOutcome::Survives => {}
                QuorumOutcome::Unavoidable(kind) => self.warn(kind, name),
                QuorumOutcome::Violated(rule) => breaks.entry((rule, taken_down)).or_default().push(name),
            }
        }

        for ((rule, taken_down), names) in breaks {
            let (serving, _) = self.masters_with(point, names[0]);
            let all = self.masters.len();
            let left = serving - taken_down.len();

            let listed = names.iter().join(", ");
            let (have, tolerate) = if names.len() > 1 { ("have", "tolerate") } else { ("has", "tolerates") };
            let effect = match rule {
                AvailabilityRule::Quorum => format!(", but quorum needs {}", all / 2 + 1),
                _ => format!(" and {tolerate} no further failure"),
            };
            let consequence = format!("{listed} {have} only {left} of {all} masters{effect}");
            self.add_violation(rule, Scope::Replicas(names[0]), point, taken_down, consequence);
        }
    }

    /// How many masters serve a component, and which of them are taken down.
    fn masters_with(
        &self,
        point: &PlanPoint<'_, 'a>,
        name: &ComponentName,
    ) -> (usize, BTreeSet<&'a NodeName>) {
        let serves = |node: &&NodeName| {
            point.capacity.nodes.get(*node).is_some_and(|entry| entry.serves_component(name))
        };
        let serving = || self.masters.iter().copied().filter(serves);
        let interrupted =
            |node: &NodeName| point.disruption.changed.get(node).is_some_and(|all| all.contains(name));
        (serving().count(), serving().filter(|node| interrupted(node)).collect())
    }

    fn quorum_without(&self, serving: usize, taken_down: usize) -> QuorumOutcome {
        let all = self.masters.len();
        let left = serving - taken_down;
        let needed = all / 2 + 1;
        match (serving >= needed && left < needed, serving > needed && left == needed) {
            (true, _) if all > needed => QuorumOutcome::Violated(AvailabilityRule::Quorum),
            (true, _) if all == 1 => QuorumOutcome::Unavoidable(WarningKind::SingleMaster),
            (true, _) => QuorumOutcome::Unavoidable(WarningKind::TwoMasters),
            (_, true) if all > needed + 1 => QuorumOutcome::Violated(AvailabilityRule::OneMoreFailure),
            (_, true) => QuorumOutcome::Unavoidable(WarningKind::FewMasters),
            _ => QuorumOutcome::Survives,
        }
    }

    fn check_batch(&mut self, point: &PlanPoint<'_, 'a>) {
        let limit = self.desired.limits.max_unavailable as usize;
        let is_agent =
            |node: &NodeName| point.capacity.nodes.get(node).is_some_and(|entry| entry.role != Role::Master);
        let taken_down: BTreeSet<&NodeName> =
            point.disruption.changed.keys().copied().filter(|node| is_agent(node)).collect();
        let count = taken_down.len();
        if count > limit {
            let consequence =
                format!("{count} agents would be updating, but `rollout.maxUnavailable` is {limit}");
            self.add_violation(AvailabilityRule::Batch, Scope::Batch, point, taken_down, consequence);
        }
    }

    fn check_public_agents(&mut self, point: &PlanPoint<'_, 'a>) {
        let (serving, taken_down) = point.role_impact(Role::PublicAgent);
        if taken_down.is_empty() || self.public == 0 {
            return;
        }
        if point.capacity.machine_counts[&Role::PublicAgent] == 1 {
            return taken_down.iter().for_each(|node| self.warn(WarningKind::SinglePublic, node));
        }
        let minimum = self.desired.limits.min_public_agents(self.public).max(1);
        let left = serving - taken_down.len();
        let margin = point.margin(&taken_down);
        if left < minimum + margin {
            let consequence = format!(
                "only {left} public agents would be available, but the minimum is {minimum}{}",
                margin_suffix(margin)
            );
            let scope = Scope::Role(Role::PublicAgent);
            self.add_violation(AvailabilityRule::MinAvailable, scope, point, taken_down, consequence);
        }
    }

    /// Checks that the last serving private agent is not deleted before the declared ones are up.
    fn check_private_agents(&mut self, point: &PlanPoint<'_, 'a>) {
        let (serving, taken_down) = point.role_impact(Role::Agent);
        let removes = taken_down.iter().any(|node| point.disruption.removed.contains(*node));
        if removes && point.capacity.machine_counts[&Role::Agent] == 1 {
            let groups = taken_down.iter().filter_map(|node| point.capacity.nodes.get(*node)?.group);
            return groups.for_each(|group| self.warn(WarningKind::SingleNodeGroup, group));
        }
        if removes && taken_down.len() == serving && self.private > 0 {
            let consequence = "no private agent would be available".to_owned();
            let scope = Scope::Role(Role::Agent);
            self.add_violation(AvailabilityRule::Agents, scope, point, taken_down, consequence);
        }
    }

    fn check_groups(&mut self, point: &PlanPoint<'_, 'a>, taken_down: impl Iterator<Item = &'a NodeName>) {
        let mut touched: BTreeMap<_, BTreeMap<&'a str, BTreeSet<&'a NodeName>>> = BTreeMap::new();
        for node in taken_down {
            let Some(entry) = point.capacity.nodes.get(node).filter(|entry| entry.serves()) else { continue };
            if entry.role == Role::Master {
                continue;
            }

            let Some((group, zone)) = entry.group_zone() else { continue };
            let key = (group, entry.role == Role::Agent);
            touched.entry(key).or_default().entry(zone).or_default().insert(node);
        }
        for ((group, private), taken_down) in touched {
            let zones = &self.groups[group];
            if zones.values().sum::<usize>() == 1 {
                self.warn(WarningKind::SingleNodeGroup, group);
            } else if zones.len() > 1 || private {
                self.check_group(point, group, private, &taken_down);
            }
        }
    }

    fn check_group(
        &mut self,
        point: &PlanPoint<'_, 'a>,
        group: &'a GroupName,
        private: bool,
        taken_down: &BTreeMap<&'a str, BTreeSet<&'a NodeName>>,
    ) {
        let zones = &self.groups[group];
        let all = zones.values().sum();
        let spread = zones.len() > 1;
        let serving: usize = zones.keys().map(|zone| point.capacity.serving_in((group, zone))).sum();
        let together: BTreeSet<&NodeName> = taken_down.values().flatten().copied().collect();
        let left = serving - together.len();

        let scope = Scope::Group(group);
        if left == 0 {
            let in_zones = if spread { " in any of its zones" } else { "" };
            let consequence = format!("no node of group {group} would be available{in_zones}");
            return self.add_violation(AvailabilityRule::Group, scope, point, together, consequence);
        }

        // This minimum does not apply to one node at a time, or a degraded group could never be changed.
        let minimum = min_serving_in_group(all);
        let margin = point.margin(&together);
        if private && point.count_verified(&together) > 1 && left < minimum + margin {
            let consequence = format!(
                "only {left} of {all} nodes of group {group} would be available, but the minimum is {minimum}{}",
                margin_suffix(margin)
            );
            self.add_violation(AvailabilityRule::Half, scope, point, together, consequence);
        }

        for (zone, taken_down) in taken_down.iter().filter(|(_, taken_down)| taken_down.len() > 1) {
            if taken_down.len() == point.capacity.serving_in((group, zone)) {
                let consequence = format!("no node of group {group} would be available in zone {zone}");
                let scope = Scope::Zone((group, zone));
                self.add_violation(AvailabilityRule::Zone, scope, point, taken_down.clone(), consequence);
            }
        }
    }

    fn warn(&mut self, kind: WarningKind, subject: &dyn std::fmt::Display) {
        self.warnings.entry(kind).or_default().insert(subject.to_string());
    }

    /// Records the first violation per rule, group and zone. Non-serving nodes in `scope` are already down.
    fn add_violation(
        &mut self,
        rule: AvailabilityRule,
        scope: Scope<'a>,
        point: &PlanPoint<'_, 'a>,
        taken_down: BTreeSet<&NodeName>,
        consequence: String,
    ) {
        let key = match scope {
            Scope::Group(group) => (rule, group.to_string()),
            Scope::Zone((group, zone)) => (rule, format!("{group} {zone}")),
            _ => (rule, String::new()),
        };
        if self.violations.contains_key(&key) {
            return;
        }

        let already_down = point.capacity.nodes.iter().filter(|(node, entry)| match scope {
            Scope::Replicas(name) => entry.role == Role::Master && !entry.serves_component(name),
            Scope::Batch => taken_down.contains(**node) && !entry.serves(),
            Scope::Role(role) => entry.counts_as(role) && entry.group.is_some() && !entry.serves(),
            Scope::Group(group) => entry.group == Some(group) && !entry.serves(),
            Scope::Zone(zone) => entry.group_zone() == Some(zone) && !entry.serves(),
        });
        let component = if let Scope::Replicas(name) = scope { Some(name) } else { None };
        let down_reason = already_down.clone().find_map(|(_, entry)| entry.not_serving_reason(component));
        let already_down: BTreeSet<NodeName> = already_down.map(|(name, _)| (*name).clone()).collect();

        let taken_down = taken_down.into_iter().cloned().collect();
        let hint = hint_for(rule, &already_down, !point.disruption.removed.is_empty());
        let round = point.round;
        let violation = Violation { rule, round, already_down, down_reason, taken_down, consequence, hint };
        self.violations.insert(key, violation);
    }
}

/// The suffix for a minimum that includes a margin for one more failure.
fn margin_suffix(margin: usize) -> &'static str {
    if margin > 0 { ", plus one spare in case another fails" } else { "" }
}

impl<'a> PlanPoint<'_, 'a> {
    /// How many of these nodes serve, with no component whose checks are still pending.
    fn count_verified(&self, nodes: &BTreeSet<&NodeName>) -> usize {
        nodes.iter().filter(|node| self.capacity.nodes[**node].is_verified_serving()).count()
    }

    /// The number of spare nodes (0 or 1) that must stay in service to tolerate one more failure. A spare is
    /// needed while several nodes are changed.
    fn margin(&self, taken_down: &BTreeSet<&'a NodeName>) -> usize {
        let changed =
            taken_down.iter().copied().filter(|node| self.disruption.changed.contains_key(node)).collect();
        usize::from(self.count_verified(&changed) > 1)
    }

    /// How many nodes of a role serve, and which of them are taken down.
    fn role_impact(&self, role: Role) -> (usize, BTreeSet<&'a NodeName>) {
        let disruption = self.disruption.changed.keys().chain(&self.disruption.removed).copied();
        let serves = |node: &&NodeName| {
            self.capacity.nodes.get(*node).is_some_and(|entry| entry.counts_as(role) && entry.serves())
        };
        (self.capacity.serving(role), disruption.filter(serves).collect())
    }
}

/// The kinds of unavoidable disruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WarningKind {
    /// The listed components run on a single master.
    SingleMaster,
    /// The listed components are replicated across two masters.
    TwoMasters,
    /// The listed components are replicated across three or four masters.
    FewMasters,
    /// The listed components are restored on all masters at once.
    Restore,
    /// The listed node is the only public agent.
    SinglePublic,
    /// The listed groups have one node each.
    SingleNodeGroup,
}

impl WarningKind {
    pub(super) fn into_warning(self, subjects: &BTreeSet<String>) -> DisruptionWarning {
        let many = subjects.len() > 1;
        let names = subjects.iter().join(", ");
        let is = if many { "are" } else { "is" };
        let (tolerate, they) = if many { ("tolerate", "they") } else { ("tolerates", "it") };

        let rule = match self {
            Self::SingleMaster | Self::TwoMasters | Self::Restore => AvailabilityRule::Quorum,
            Self::FewMasters => AvailabilityRule::OneMoreFailure,
            Self::SinglePublic => AvailabilityRule::MinAvailable,
            Self::SingleNodeGroup => AvailabilityRule::Group,
        };

        let text = match self {
            Self::SingleMaster => format!("there is only one master, so changing it interrupts {names}"),
            Self::TwoMasters => {
                format!("with two masters the quorum needs both, so changing either interrupts {names}")
            }
            Self::FewMasters => format!(
                "{names} {tolerate} no further failure while a master is being changed; with five masters, \
                 {they} would"
            ),
            Self::Restore => format!(
                "all masters restore the backup at the same time, so {names} {is} unavailable meanwhile"
            ),
            Self::SinglePublic => format!(
                "{names} is the only public agent, so public traffic is interrupted while it is changed"
            ),
            Self::SingleNodeGroup if many => format!(
                "groups {names} have one node each, so workloads that run only there are down while \
                 that node is changed"
            ),
            Self::SingleNodeGroup => format!(
                "group {names} has one node, so workloads that run only there are down while it is changed"
            ),
        };
        DisruptionWarning { rule, text }
    }
}

/// How to avoid violating `rule`.
fn hint_for(rule: AvailabilityRule, already_down: &BTreeSet<NodeName>, removes: bool) -> String {
    let serve = if already_down.len() > 1 { "are available" } else { "is available" };
    match (rule, removes, already_down.is_empty()) {
        (AvailabilityRule::MinAvailable | AvailabilityRule::Agents, true, false) => format!(
            "keep the old nodes in the blueprint and apply; remove them only when {} {serve}",
            NodeList::new(already_down)
        ),
        (AvailabilityRule::MinAvailable | AvailabilityRule::Agents, true, true) => {
            "apply the change first with the old nodes still in the blueprint, then remove them".to_owned()
        }
        (AvailabilityRule::Half, ..) => "change fewer nodes at once".to_owned(),
        (AvailabilityRule::Batch, _, false) => format!(
            "unhealthy agents get a change together; repair {} first, or raise `rollout.maxUnavailable` if this change \
             is the repair",
            NodeList::new(already_down)
        ),
        (AvailabilityRule::Batch, _, true) => {
            "change fewer nodes at once, or raise `rollout.maxUnavailable`".to_owned()
        }
        (_, _, true) => "change the nodes one at a time".to_owned(),
        (_, _, false) => format!(
            "bring {} back or replace it with `castrum node replace`, then apply again; `castrum \
             status` shows what is wrong",
            NodeList::new(already_down)
        ),
    }
}
