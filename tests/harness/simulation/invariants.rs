//! Invariants that must hold throughout a scenario, regardless of faults. They are checked against each event
//! in order.

use std::collections::BTreeMap;
use std::fmt;

use castrum_config::render::Renderer;
use castrum_model::availability::{Availability, DecommissionStep};
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_provider_sim::{SimEvent, SimEventKind};

use super::counters::Counters;
use super::scenario::ScenarioCommand;
use track::TrackedNode;

mod members;
#[cfg(test)]
mod tests;
mod track;
mod trust;

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvariantViolation {
    /// The name of the invariant.
    pub rule: &'static str,
    /// How the invariant was violated.
    pub detail: String,
}

impl fmt::Display for InvariantViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}

/// Replays events and records invariant violations.
#[derive(Debug, Default)]
pub(super) struct InvariantChecker {
    nodes: BTreeMap<NodeName, TrackedNode>,
    members: members::Members,
    trust: trust::TrustState,
    pub(super) violations: Vec<InvariantViolation>,
    pub(super) counters: Counters,
}

/// The facts about the current scenario step that the invariants depend on.
pub(super) struct StepContext<'a> {
    pub(super) desired: &'a Desired,
    /// The number of concurrent CLI processes.
    pub(super) cli_count: usize,
    /// Whether the step has no faults.
    pub(super) fault_free: bool,
    /// Whether the CLI is killed during the step, and so may be unable to withdraw a manifest that arrives
    /// late.
    pub(super) has_kills: bool,
    /// How stale an observation may be, in milliseconds.
    pub(super) stale_ms: u64,
    /// The command of the step.
    pub(super) command: &'a ScenarioCommand,
}

impl StepContext<'_> {
    /// Whether the step restores a backup. A restore sends all changes to a node at once.
    fn restores(&self) -> bool {
        matches!(self.command, ScenarioCommand::Recover)
    }

    /// Whether the machine of a node is to be replaced.
    fn replaces(&self, node: &NodeName) -> bool {
        matches!(self.command, ScenarioCommand::Replace(replaced) if replaced == node)
    }
}

/// How long after the heartbeat timeout the CLI may take to notice that a node is down.
const DETECTION_DELAY_MS: u64 = 20_000;
/// The maximum age of a normal observation.
const OBSERVATION_AGE_MS: u64 = 5_000;

impl InvariantChecker {
    pub(super) fn violation(&mut self, rule: &'static str, detail: impl Into<String>) {
        self.violations.push(InvariantViolation { rule, detail: detail.into() });
    }

    /// Finds a declared node that has been down for so long that the CLI must have noticed, given
    /// observations up to `stale_ms` old.
    pub(super) fn impaired_node<'a>(
        &self,
        desired: &'a Desired,
        now: Timestamp,
        stale_ms: u64,
    ) -> Option<&'a NodeName> {
        let known_at = known_before(desired, now);
        let observed_at = Timestamp(now.0.saturating_sub(stale_ms.saturating_add(OBSERVATION_AGE_MS)));
        let is_known_down = |(name, node): &(&NodeName, &DesiredNode)| {
            let Some(tracked) = self.nodes.get(*name) else { return false };
            let unreachable = tracked.off_since.is_none() && !tracked.is_reachable(node.role);
            tracked.impaired_since.is_some_and(|since| unreachable && since < known_at)
                || tracked.off_since.is_some_and(|since| since < observed_at)
        };
        desired.nodes.iter().find(is_known_down).map(|(name, _)| name)
    }

    /// Describes a declared node whose availability differs from the desired one.
    pub(super) fn availability_mismatch(&self, desired: &Desired) -> Option<String> {
        let desired_availability = |node: &NodeName| {
            desired.state.cordons().get(node).map_or_else(Default::default, |it| it.desired)
        };
        let mut workers = desired.nodes.iter().filter(|(_, node)| node.role != Role::Master);
        workers.find_map(|(name, _)| {
            let actual = self.nodes.get(name)?.availability;
            let expected = desired_availability(name);
            (actual != expected).then(|| format!("{name} is {actual}, expected {expected}"))
        })
    }

    /// Updates the tracked node from a simulator event, and checks the invariants that the event affects.
    pub(super) fn on_event(&mut self, context: &StepContext<'_>, event: &SimEvent) {
        self.counters.events += 1;
        let SimEvent { at, node, kind } = event;
        let tracked = self.nodes.entry(node.clone()).or_default();
        tracked.update(*at, kind);
        match kind {
            SimEventKind::Created => {
                // Reset the node's state, except for the last published manifest, which the masters still
                // hold although it does not apply to the new machine.
                let published = std::mem::take(tracked).published;
                (tracked.published, tracked.last_impaired) = (published, *at);
                self.check_not_a_member(node);
                self.trust.on_created(node);
            }
            SimEventKind::JoinApproved => self.trust.on_joined(node),
            SimEventKind::CredentialsInstalled(credentials) => {
                self.on_credentials_installed(context, node, credentials);
            }
            SimEventKind::Deleted(is_removed) => {
                self.trust.on_deleted(node);
                if *is_removed && *context.command != ScenarioCommand::Destroy {
                    self.check_removal(context, node);
                }
            }
            SimEventKind::Published(generation, components) => {
                self.on_published(context, node, *at, *generation, components);
            }
            SimEventKind::PublishedForOtherMachine(generation) => {
                let before = std::mem::replace(&mut tracked.published.0, *generation);
                self.check_generation(node, before, *generation);
            }
            SimEventKind::ManifestAccepted(generation) => self.on_accepted(node, *at, *generation),
            SimEventKind::Restarting(component, before, next) => {
                if before.as_ref() == Some(next) {
                    self.violation("no restart without a change", format!("{component} on {node}"));
                }
                self.check_start_order(context, node, component);
                self.check_restart(context, node, component);
            }
            SimEventKind::Starting(component) => self.check_start_order(context, node, component),
            SimEventKind::Healthy(_)
                if tracked.impaired_since.is_some()
                    && !tracked.healthy.is_empty()
                    && has_recovered(context, node, tracked) =>
            {
                tracked.recover(*at);
            }
            SimEventKind::Decommissioned(stage) if *stage > DecommissionStep::Cordon => {
                tracked.joined.clear();
            }
            SimEventKind::MembersChanged(component, change, member, address) => {
                self.on_member_operation(context, node, component, *change, &(member.clone(), *address));
            }
            SimEventKind::Failed(action, error) if context.fault_free => {
                self.violation("no failure without a fault", format!("{node}: {action:?}: {error}"));
            }
            SimEventKind::PoweredOff
            | SimEventKind::PoweredOn
            | SimEventKind::Frozen(_)
            | SimEventKind::FaultsChanged(_)
            | SimEventKind::Crashed(_)
            | SimEventKind::Started(_)
            | SimEventKind::Healthy(_)
            | SimEventKind::Failed(..)
            | SimEventKind::LiveConfigReloaded(_)
            | SimEventKind::UpdatingOs
            | SimEventKind::AvailabilitySet(..)
            | SimEventKind::Decommissioned(_)
            | SimEventKind::AgentUpdateAttempted(_) => {}
        }
    }

    fn on_published(
        &mut self,
        context: &StepContext<'_>,
        node: &NodeName,
        at: Timestamp,
        generation: u64,
        components: &[ComponentName],
    ) {
        let tracked = &self.nodes[node];
        let before = tracked.published.0;
        let enabled = tracked.enabled.clone();
        self.check_generation(node, before, generation);
        self.trust.on_signed(node, generation);
        for component in components.iter().filter(|component| !enabled.contains(*component)) {
            if let Some(required) = self.unmet_dependency(context.desired, node, component) {
                self.violation(
                    "components are enabled in dependency order",
                    format!("{component} was enabled on {node} before {required}"),
                );
            }
        }
        let tracked = self.nodes.get_mut(node).expect("the node is tracked");
        tracked.published = (generation, at);
        tracked.enabled = components.iter().cloned().collect();
    }

    fn on_accepted(&mut self, node: &NodeName, at: Timestamp, generation: u64) {
        let tracked = self.nodes.get_mut(node).expect("the node is tracked");
        let before = std::mem::replace(&mut tracked.accepted_generation, generation);
        tracked.accepted_late_at = (tracked.last_impaired >= tracked.published.1).then_some(at);
        if before >= generation {
            self.violation(
                "generations increase",
                format!("{node} accepted generation {generation} after {before}"),
            );
        }
        self.check_signature(node, generation);
    }

    fn check_generation(&mut self, node: &NodeName, before: u64, generation: u64) {
        if before >= generation {
            self.violation(
                "generations increase",
                format!("{node} was sent generation {generation} after {before}"),
            );
        }
    }

    /// Checks that a machine that the CLI removed was meant to be removed and was decommissioned first.
    fn check_removal(&mut self, context: &StepContext<'_>, node: &NodeName) {
        let renderer = &context.desired.renderer;
        let mut components = renderer.names().filter(|name| renderer.has_availability(name));
        if let Some(component) = components.find(|name| self.nodes[node].joined.contains(*name)) {
            self.violation(
                "nodes are decommissioned before removal",
                format!("{node} was removed as a member of {component}"),
            );
        }
        if let Some(component) = self.members.membership_of(node) {
            let detail = format!("{node} was removed while in the member list of {component}");
            self.violation("members are removed before their machines", detail);
        }
        let stays = context.desired.nodes.contains_key(node) && !context.replaces(node);
        // A node counts as lost if stale observations omit its machine and its heartbeat has timed out.
        let heartbeat_timeout_ms = u64::from(context.desired.limits.heartbeat_seconds) * 1000;
        let tracked = &self.nodes[node];
        let timed_out = tracked
            .gone_since
            .zip(tracked.impaired_since)
            .is_some_and(|(gone, since)| gone.since(since) >= heartbeat_timeout_ms);
        if stays && !(timed_out && context.stale_ms > heartbeat_timeout_ms) {
            self.violation("declared nodes are not removed", node.as_str());
        }
    }

    /// Finds a dependency of `component` that was never healthy on the nodes where it is needed.
    fn unmet_dependency(
        &self,
        desired: &Desired,
        node: &NodeName,
        component: &ComponentName,
    ) -> Option<String> {
        let renderer = &desired.renderer;
        if !renderer.names().any(|name| name == component) {
            return None;
        }
        let role = desired.nodes.get(node)?.role;
        let was_healthy = |node: &NodeName, required| {
            self.nodes.get(node).is_some_and(|t| t.was_healthy.contains(required))
        };
        renderer.requires(component).iter().find_map(|required| {
            let here = renderer.roles(required).contains(&role);
            let voters = self.voters(desired, required);
            let healthy_count = voters.iter().filter(|voter| was_healthy(voter, required)).count();
            let quorum = renderer.is_quorum(required) && healthy_count <= voters.len() / 2;
            ((here && !was_healthy(node, required)) || quorum).then(|| required.to_string())
        })
    }

    /// Checks that the dependencies of a starting component are healthy on its node.
    fn check_start_order(&mut self, context: &StepContext<'_>, node: &NodeName, component: &ComponentName) {
        let renderer = &context.desired.renderer;
        let tracked = &self.nodes[node];
        if !renderer.names().any(|name| name == component) {
            return;
        }
        let Some(role) = context.desired.nodes.get(node).map(|node| node.role) else { return };
        let here =
            renderer.requires(component).iter().filter(|required| renderer.roles(required).contains(&role));
        let missing: Vec<String> =
            here.filter(|required| !tracked.healthy.contains(*required)).map(ToString::to_string).collect();
        if !missing.is_empty() {
            let missing = missing.join(", ");
            self.violation(
                "components start in dependency order",
                format!("{component} was started on {node} before {missing}"),
            );
        }
    }

    /// Checks the disruption limits when a change restarts a component.
    fn check_restart(&mut self, context: &StepContext<'_>, node: &NodeName, component: &ComponentName) {
        let Some(role) = context.desired.nodes.get(node).map(|node| node.role) else { return };
        self.counters.restarts += 1;
        let tracked = self.nodes.get_mut(node).expect("the node is tracked");
        if !tracked.healthy.remove(component) {
            return;
        }
        if !tracked.is_undisturbed() {
            // A master that accepts its manifest late, because of a fault, must not restart while other
            // masters are known to be down.
            if let Some(at) = tracked.accepted_late_at.filter(|_| role == Role::Master && !context.has_kills)
            {
                self.check_quorum(context, node, at, component);
            }
            return;
        }
        if context.restores() {
            return;
        }
        tracked.restarting.insert(component.clone());
        let published = tracked.published.1;
        let is_master =
            |name: &NodeName| context.desired.nodes.get(name).is_some_and(|n| n.role == Role::Master);
        let (masters, others): (Vec<NodeName>, Vec<NodeName>) = self.down().partition(is_master);
        let counts = (masters.len(), others.len());
        if role == Role::Master {
            self.counters.masters_down = self.counters.masters_down.max(counts.0);
            if counts.0 > context.cli_count {
                let names: Vec<&str> = masters.iter().map(NodeName::as_str).collect();
                self.violation("masters are changed one at a time", names.join(", "));
            }
            self.check_quorum(context, node, published, component);
            return;
        }
        self.counters.workers_down = self.counters.workers_down.max(counts.1);
        let limit = context.desired.limits.max_unavailable as usize * context.cli_count;
        if counts.1 > limit {
            self.violation(
                "unavailable nodes stay within the limit",
                format!("{} nodes are down, but the limit is {limit}", counts.1),
            );
        }
        self.check_drained(context, node, component);
        self.check_zone(context, node, &others);
        self.check_min_available(context, node, &others);
    }

    /// Checks that a node is drained before a component that hosts workload restarts.
    fn check_drained(&mut self, context: &StepContext<'_>, node: &NodeName, component: &ComponentName) {
        let renderer = &context.desired.renderer;
        let tracked = &self.nodes[node];
        let hosts_workload =
            |name: &&ComponentName| renderer.has_availability(name) && depends_on(renderer, name, component);
        // A node may have joined a component that the stack no longer has.
        let member = renderer.names().filter(|name| tracked.joined.contains(*name)).find(hosts_workload);
        if let Some(member) = member
            && tracked.availability != Availability::Drained
        {
            let detail = format!("{component} restarted on {node} while the node ran workload of {member}");
            self.violation("nodes are drained before a restart", detail);
        }
    }

    /// Checks that a rollout does not take down all of a group's nodes in a zone that has two or more.
    fn check_zone(&mut self, context: &StepContext<'_>, node: &NodeName, down: &[NodeName]) {
        let group_and_zone = |name: &NodeName| {
            let node = context.desired.nodes.get(name)?;
            Some((&node.group, context.desired.zone_of(node)?))
        };
        let Some(own) = group_and_zone(node) else { return };
        let all = context.desired.nodes.keys().filter(|name| group_and_zone(name) == Some(own)).count();
        let down = down.iter().filter(|name| group_and_zone(name) == Some(own)).count();
        if all > 1 && down == all && context.cli_count == 1 {
            self.violation(
                "no zone loses a whole group",
                format!("all {all} nodes of group {} in zone {} are down", own.0, own.1),
            );
        }
    }

    /// Checks that half of each private agent group and the minimum of public agents keep serving. While
    /// several nodes are down, there must be room for one more failure.
    fn check_min_available(&mut self, context: &StepContext<'_>, node: &NodeName, down: &[NodeName]) {
        let declared = &context.desired.nodes;
        let role = declared[node].role;
        let group = &declared[node].group;
        let is_public = role == Role::PublicAgent;
        let counts = |name: &&NodeName| {
            declared.get(*name).is_some_and(|it| it.role == role && (is_public || it.group == *group))
        };
        let all = declared.keys().filter(counts).count();
        let down = down.iter().filter(counts).count();
        let minimum = if is_public { context.desired.limits.min_public_agents(all) } else { all / 2 }.max(1);
        if all > 1 && context.cli_count == 1 && all - down < minimum + usize::from(down > 1) {
            self.violation(
                "enough nodes keep serving",
                format!("{down} of {all} nodes in the pool of {node} are down"),
            );
        }
    }

    /// The nodes that a change currently disrupts. A node with a crashed component is excluded, because it
    /// was already down.
    fn down(&self) -> impl Iterator<Item = NodeName> {
        let down = |tracked: &TrackedNode| {
            !tracked.restarting.is_empty() && tracked.crashed.is_empty() && tracked.is_undisturbed()
        };
        self.nodes.iter().filter(move |(_, tracked)| down(tracked)).map(|(name, _)| name.clone())
    }

    /// Whether `node` serves `component`, as far as the CLI could know at `known_at`.
    fn serves(&self, node: &NodeName, component: &ComponentName, known_at: Timestamp) -> bool {
        let Some(tracked) = self.nodes.get(node) else { return false };
        // The CLI could not know about a failure that began after it decided on the change.
        tracked.last_impaired > known_at || (!tracked.is_isolated() && tracked.healthy.contains(component))
    }

    /// Checks that a restart keeps a serving majority of 3 or more voters, as far as the CLI could know.
    fn check_quorum(
        &mut self,
        context: &StepContext<'_>,
        node: &NodeName,
        published: Timestamp,
        component: &ComponentName,
    ) {
        if !context.desired.renderer.is_quorum(component) {
            return;
        }
        let known_at = known_before(context.desired, published);
        let voters = self.voters(context.desired, component);
        let all = voters.len();
        let others = voters.iter().filter(|voter| *voter != node);
        let others = others.filter(|voter| self.serves(voter, component, known_at)).count();
        let majority = all / 2 + 1;
        if others + 1 >= majority && others < majority && all > 2 {
            self.violation(
                "rollouts never break quorum",
                format!("restarting {component} on {node} leaves {others} of {all} voters serving"),
            );
        }
    }
}

/// Whether `component` is `other` or transitively depends on it.
fn depends_on(renderer: &Renderer, component: &ComponentName, other: &ComponentName) -> bool {
    component == other
        || renderer.requires(component).iter().any(|required| depends_on(renderer, required, other))
}

/// The time before which every failure must have been known to the CLI at `now`.
fn known_before(desired: &Desired, now: Timestamp) -> Timestamp {
    let delay_ms = u64::from(desired.limits.heartbeat_seconds) * 1000 + DETECTION_DELAY_MS;
    Timestamp(now.0.saturating_sub(delay_ms))
}

fn masters(desired: &Desired) -> impl Iterator<Item = &NodeName> {
    desired.nodes.iter().filter(|(_, node)| node.role == Role::Master).map(|(name, _)| name)
}

/// Whether all enabled components of a node are healthy again.
fn has_recovered(context: &StepContext<'_>, node: &NodeName, tracked: &TrackedNode) -> bool {
    let Some(role) = context.desired.nodes.get(node).map(|node| node.role) else { return true };
    let is_enabled = |name: &&ComponentName| tracked.enabled.contains(*name);
    context
        .desired
        .components(role.into())
        .iter()
        .filter(is_enabled)
        .all(|name| tracked.healthy.contains(name))
}
