//! Checks a forecast against the availability rules before anything is changed. It is independent of the
//! rollout schedule.
//!
//! Steps of one round can run in any order, so each round is checked at its worst point, with all of its
//! disruptions at once. Changes that the run will not reach are checked as if they were applied. A rule
//! that the cluster is too small to keep gives a [`DisruptionWarning`]. A rule that the plan would break
//! gives a [`Violation`], and the plan is refused. Nodes that are already down are not a violation by
//! themselves.

mod capacity;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use castrum_config::stack::ChangeClass;
use castrum_model::membership::{MemberChange, MemberList};
use castrum_model::names::{ComponentName, NodeName, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::change::Change;
use crate::cluster::readiness::{Dependents, transitive_dependents};
use crate::desired::Desired;
use crate::observed::Observed;
use crate::plan::{Action, Forecast, NodeList, Plan};
use capacity::ClusterCapacity;
use rules::RuleChecker;

/// The result of checking a plan against the availability rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct DisruptionReport {
    /// How many rounds and deferred changes were checked.
    pub points_checked: usize,
    /// The disruptions that are unavoidable in a cluster of this size.
    pub warnings: Vec<DisruptionWarning>,
    /// The avoidable disruptions that the plan would cause.
    pub violations: Vec<Violation>,
}

/// An availability rule that must hold throughout a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AvailabilityRule {
    /// Each replicated component runs on a majority of the masters.
    Quorum,
    /// The quorum could survive the failure of one more master.
    OneMoreFailure,
    /// At least `rollout.minAvailable` public agents serve, and at least one while others are deleted.
    MinAvailable,
    /// At least one private agent serves while others are deleted.
    Agents,
    /// At least one node serves in each private group and in each group that spans zones.
    Group,
    /// Half of each private group serves, if a smaller batch could achieve that.
    Half,
    /// No zone loses its last serving node of a group, if changing one node at a time could avoid that.
    Zone,
    /// At most `rollout.maxUnavailable` agent nodes are changed at once.
    Batch,
}

/// A disruption that cannot be avoided because the cluster is too small.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DisruptionWarning {
    pub rule: AvailabilityRule,
    pub text: String,
}

/// A point in the plan that would break a rule, although the cluster is large enough to keep it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Violation {
    pub rule: AvailabilityRule,
    /// The 1-based round of the forecast, or `None` for a deferred change.
    pub round: Option<usize>,
    /// The relevant nodes that are already down.
    pub already_down: BTreeSet<NodeName>,
    /// Why the first of those nodes is down.
    pub down_reason: Option<String>,
    /// The nodes that the plan would also take down.
    pub taken_down: BTreeSet<NodeName>,
    /// A description of the resulting state.
    pub consequence: String,
    pub hint: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.already_down.is_empty() {
            let verb = if self.already_down.len() > 1 { "are" } else { "is" };
            let reason = self.down_reason.as_ref().map_or_else(String::new, |reason| format!(" ({reason})"));
            write!(f, "{} {verb} already down{reason}; ", NodeList::new(&self.already_down))?;
        }
        if self.taken_down.is_subset(&self.already_down) {
            return f.write_str(&self.consequence);
        }
        write!(f, "with {} taken down", NodeList::new(&self.taken_down))?;
        match (self.already_down.is_empty(), self.taken_down.len() > 1) {
            (false, _) => f.write_str(" as well")?,
            (true, true) => f.write_str(" at once")?,
            (true, false) => {}
        }
        write!(f, ", {}", self.consequence)
    }
}

impl DisruptionReport {
    pub fn is_safe(&self) -> bool {
        self.violations.is_empty()
    }
}

/// Checks every round of a forecast against the availability rules. `changes` tells which changes restart a
/// component. The cost is linear in nodes and steps.
pub fn check_disruption(
    desired: &Desired,
    observed: &Observed,
    forecast: &Forecast,
    changes: &[Change],
    now: Timestamp,
) -> DisruptionReport {
    let declared = desired;
    let desired = &*desired.adjusted_to(observed);

    // Removing the last host setting stops no process. Components that restart for it have their own changes.
    let removes_host_settings = |change: &Change| {
        change.component.as_str() == castrum_config::host::COMPONENT
            && desired.renderer.names().all(|name| *name != change.component)
    };
    let live_changes =
        changes.iter().filter(|change| change.class == ChangeClass::Live || removes_host_settings(change));
    // Changing a component that has no process restarts nothing.
    let without_process = desired.renderer.names().filter(|name| !desired.renderer.has_process(name));
    let without_restart = live_changes.map(|change| &change.component).chain(without_process).collect();

    let mut capacity = ClusterCapacity::new(declared, desired, observed, now);
    let mut rules = RuleChecker::new(desired, &capacity);
    let impact = ChangeImpact { dependents: transitive_dependents(&desired.renderer), without_restart };
    for (index, round) in forecast.rounds.iter().enumerate() {
        rules.check(&capacity, &impact.round_disruption(&capacity, round), Some(index + 1));
        capacity.complete_round(round);
    }

    for deferred in forecast.rounds.last().into_iter().flat_map(|round| &round.deferred) {
        let mut disruption = Disruption::default();
        disruption.interrupt(&deferred.node, impact.interrupted(&deferred.differing));
        rules.check(&capacity, &disruption, None);
    }

    rules.finish()
}

/// Everything that the rollout takes down at one point in the plan.
#[derive(Debug, Default)]
struct Disruption<'a> {
    /// For each node, the components that its change interrupts.
    changed: BTreeMap<&'a NodeName, BTreeSet<&'a ComponentName>>,
    /// The nodes whose machines are deleted.
    removed: BTreeSet<&'a NodeName>,
    /// The components that are restored on all masters at once, and their dependents.
    restored: BTreeSet<&'a ComponentName>,
}

impl<'a> Disruption<'a> {
    fn interrupt(&mut self, node: &'a NodeName, components: BTreeSet<&'a ComponentName>) {
        if !components.is_empty() {
            self.changed.insert(node, components);
        }
    }
}

/// Finds the components that a change interrupts.
struct ChangeImpact<'a> {
    dependents: Dependents<'a>,
    /// The components whose change needs no restart.
    without_restart: BTreeSet<&'a ComponentName>,
}

impl<'a> ChangeImpact<'a> {
    fn with_dependents(&self, name: &'a ComponentName) -> impl Iterator<Item = &'a ComponentName> {
        self.dependents.get(name).into_iter().flatten().copied().chain([name])
    }

    /// The `changed` components that need a restart, plus their transitive dependents.
    fn interrupted(
        &self,
        changed: impl IntoIterator<Item = &'a ComponentName>,
    ) -> BTreeSet<&'a ComponentName> {
        let restarted = changed.into_iter().filter(|name| !self.without_restart.contains(name));
        restarted.flat_map(|name| self.with_dependents(name)).collect()
    }

    fn round_disruption(&self, capacity: &ClusterCapacity<'a>, round: &'a Plan) -> Disruption<'a> {
        let mut disruption = Disruption::default();
        for step in &round.steps {
            match &step.action {
                Action::Publish { manifest, .. } if !manifest.is_placeholder() => {
                    let restored = || capacity.restored(manifest);
                    disruption.restored.extend(restored().flat_map(|name| self.with_dependents(name)));
                    // A repair changes a service that is down, even if its components still pass their checks.
                    if !manifest.is_repair() {
                        let changed = capacity.differing(manifest).chain(restored());
                        disruption.interrupt(&manifest.node, self.interrupted(changed));
                    }
                }
                Action::SetMembers { member_list: MemberList { change: Some(change), .. }, .. }
                    if change.kind == MemberChange::Remove && capacity.is_declared(&change.node) =>
                {
                    let node = &change.node;
                    disruption.changed.entry(node).or_default().extend(capacity.components_on(node));
                }
                Action::Remove { path } => disruption.removed.extend(capacity.node_on(path)),
                _ => {}
            }
        }
        disruption
    }
}

/// How many of a private group's `all` nodes must keep serving: half, rounded down, but at least one.
pub(crate) fn min_serving_in_group(all: usize) -> usize {
    (all / 2).max(1)
}
