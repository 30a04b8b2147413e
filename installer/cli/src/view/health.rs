//! Collects the health of each node and component for the other views.

use std::collections::BTreeMap;
use std::net::IpAddr;

use castrum_config::stack::{Source, Stack};
use castrum_engine::text::clean;
use castrum_model::availability::{Availability, AvailabilityStatus, PinnedAvailability};
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::resource::{MachineSeen, PowerState};
use castrum_model::status::{CertificateUse, CheckResult, ComponentStatus, NodeStatus, Phase, Verdict};
use castrum_model::trust::Validity;
use castrum_planner::desired::DesiredNode;
use castrum_planner::lock::Lock;
use castrum_planner::plan::{Blocked, Debt};
use serde_json::{Value, json};

use super::World;
use super::names::natural;

/// What is known of one node.
#[derive(Debug)]
pub(crate) struct NodeFacts<'a> {
    pub(crate) name: &'a NodeName,
    pub(crate) node: &'a DesiredNode,
    pub(crate) machine: Option<&'a MachineSeen>,
    /// The machine in a word: `on`, `off`, `paused`, `absent`, `unseen`, `making`.
    pub(crate) power: &'static str,
    pub(crate) agent: Agent,
    pub(crate) status: Option<&'a NodeStatus>,
    /// The newest generation that a master holds for it.
    pub(crate) published: Option<u64>,
    pub(crate) carried: &'a [ComponentName],
    pub(crate) healthy: usize,
    pub(crate) problem: Option<Problem>,
    /// What somebody wants of it, if it is to take no workload.
    pub(crate) pinned: Option<&'a PinnedAvailability>,
    /// From when until when its certificates hold, by what they are for.
    pub(crate) certificates: BTreeMap<CertificateUse, Validity>,
}

/// Whether a node's agent is heard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Agent {
    /// It was heard at that time.
    Heard(Timestamp),
    /// It was heard, but too long ago.
    Silent(Timestamp),
    /// It was never heard.
    Never,
}

impl Agent {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Heard(_) => "heard",
            Self::Silent(_) => "silent",
            Self::Never => "never",
        }
    }

    pub(crate) fn at(self) -> Option<Timestamp> {
        match self {
            Self::Heard(at) | Self::Silent(at) => Some(at),
            Self::Never => None,
        }
    }
}

/// The worst that is known of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) text: String,
    /// Whether something is wrong, and not merely under way.
    pub(crate) wrong: bool,
}

impl NodeFacts<'_> {
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.machine.and_then(|machine| machine.public_address.or(machine.address))
    }

    pub(crate) fn address_text(&self) -> String {
        self.address().map_or_else(String::new, |address| address.to_string())
    }

    pub(crate) fn is_healthy(&self) -> bool {
        matches!(self.agent, Agent::Heard(_)) && self.healthy == self.carried.len() && self.problem.is_none()
    }

    /// The certificate of the node that ends first, with what it is for.
    pub(crate) fn first_to_expire(&self) -> Option<(CertificateUse, Validity)> {
        let all = self.certificates.iter();
        all.map(|(what, validity)| (*what, *validity)).min_by_key(|(_, validity)| validity.until)
    }

    /// Whether it takes workload, in a few words; `None` if it does as usual.
    pub(crate) fn availability_text(&self) -> Option<String> {
        let said = self.status.and_then(|status| status.availability.as_ref());
        let want = self.pinned.map_or(Availability::Active, |pinned| pinned.want);
        match said {
            None if want.is_active() => None,
            Some(said) if said.want == want && said.reached => Some(want.to_string()),
            Some(AvailabilityStatus { workload: Some(count @ 1..), want: Availability::Drained, .. }) => {
                Some(format!("to be {want}, {count} left"))
            }
            _ => Some(format!("to be {want}")),
        }
    }

    /// The same as data.
    pub(crate) fn availability_json(&self) -> Value {
        let said = self.status.and_then(|status| status.availability.as_ref());
        let want = self.pinned.map_or(Availability::Active, |pinned| pinned.want);
        let reached = said.map_or(want.is_active(), |said| said.want == want && said.reached);
        // Masters take none anyway, and of a node that never spoke nothing is known.
        let known = self.node.role != Role::Master && (self.status.is_some() || self.pinned.is_some());
        let state = known.then(|| self.availability_text().unwrap_or_else(|| want.to_string()));
        json!({
            "want": want,
            "reached": reached,
            "state": state,
            "workload": said.and_then(|said| said.workload),
            "note": said.and_then(|said| said.note.as_ref()),
            "since": self.pinned.map(|pinned| pinned.since),
            "reason": self.pinned.and_then(|pinned| pinned.reason.as_ref()),
        })
    }

    /// What the node says of a component.
    pub(crate) fn component(&self, name: &ComponentName) -> Option<&ComponentStatus> {
        self.status.and_then(|status| status.components.get(name))
    }
}

/// Debts and waits by the node that they are about.
struct ByNode<'a> {
    debt: BTreeMap<NodeName, &'a Debt>,
    waits: BTreeMap<&'a str, &'a Blocked>,
}

impl<'a> ByNode<'a> {
    fn of(world: &World<'a>) -> Self {
        let mut debt = BTreeMap::new();
        for one in &world.plan.debt {
            if let Some(node) = one.subject.node() {
                debt.entry(node).or_insert(one);
            }
        }
        let mut waits: BTreeMap<&str, &Blocked> = BTreeMap::new();
        for one in &world.plan.blocked {
            if let Some(node) = &one.node {
                let held = waits.entry(node.as_str()).or_insert(one);
                if one.since < held.since {
                    *held = one;
                }
            }
        }
        Self { debt, waits }
    }
}

/// Every declared node, `x-2` before `x-10`.
pub(crate) fn nodes<'a>(world: &World<'a>, now: Timestamp) -> Vec<NodeFacts<'a>> {
    let by_node = ByNode::of(world);
    let mut nodes: Vec<_> =
        world.desired.nodes.iter().map(|(name, node)| facts(world, &by_node, name, node, now)).collect();
    nodes.sort_by(|a, b| {
        (a.node.role, natural(a.name.as_str())).cmp(&(b.node.role, natural(b.name.as_str())))
    });
    nodes
}

/// One node, if it is declared.
pub(crate) fn node<'a>(world: &World<'a>, name: &NodeName, now: Timestamp) -> Option<NodeFacts<'a>> {
    let (name, node) = world.desired.nodes.get_key_value(name)?;
    Some(facts(world, &ByNode::of(world), name, node, now))
}

fn facts<'a>(
    world: &World<'a>,
    by_node: &ByNode<'a>,
    name: &'a NodeName,
    node: &'a DesiredNode,
    now: Timestamp,
) -> NodeFacts<'a> {
    let seen = world.observed.nodes.get(name);
    let heard = seen.and_then(|seen| seen.heard.as_ref());
    let silence = u64::from(world.desired.limits.silence_seconds) * 1000;
    let agent = match heard {
        Some(heard) if now.since(heard.at) >= silence => Agent::Silent(heard.at),
        Some(heard) => Agent::Heard(heard.at),
        None => Agent::Never,
    };
    let status = heard.map(|heard| &*heard.status);
    let carried = world.desired.carried.get(&node.role).map_or(&[][..], Vec::as_slice);
    let phase = |name: &ComponentName| status.and_then(|s| s.components.get(name)).map(|c| c.phase);
    let healthy = carried.iter().filter(|name| phase(name) == Some(Phase::Healthy)).count();
    let machine = world.observed.resources.get(&node.machine).and_then(|seen| seen.machine.as_ref());
    let mut facts = NodeFacts {
        name,
        node,
        machine,
        power: power(world, node),
        agent,
        status,
        published: seen.and_then(|seen| seen.published.as_ref()).map(|published| published.generation),
        carried,
        healthy,
        problem: None,
        pinned: world.desired.state.cordons().get(name),
        certificates: match status {
            Some(status) => status.certificates.clone(),
            None => machine.and_then(|_| signed(world, name)).into_iter().collect(),
        },
    };
    facts.problem = problem(&facts, by_node);
    facts
}

/// What the keyring knows of a node's certificate: nobody hears an agent that shows one which has ended.
fn signed(world: &World<'_>, name: &NodeName) -> Option<(CertificateUse, Validity)> {
    let known = world.desired.keys.nodes.get(name)?;
    Some((CertificateUse::Agent, Validity { from: known.issued, until: known.until }))
}

fn power(world: &World<'_>, node: &DesiredNode) -> &'static str {
    let path = &node.machine;
    let Some(seen) = world.observed.resources.get(path) else {
        let hides = |blind: &castrum_model::resource::Blind| {
            blind.site == path.site && blind.kind.is_none_or(|kind| kind == path.kind)
        };
        return if world.observed.blind.iter().any(hides) { "unseen" } else { "absent" };
    };
    match seen.machine.as_ref().map(|machine| machine.power) {
        Some(PowerState::On) if seen.ready => "on",
        Some(PowerState::On) => "making",
        Some(PowerState::Off) => "off",
        Some(PowerState::Paused) => "paused",
        Some(PowerState::Unknown) | None => "unknown",
    }
}

/// The worst thing first: what is set aside, what the node itself complains of, what fails, what is missing.
fn problem(facts: &NodeFacts<'_>, by_node: &ByNode<'_>) -> Option<Problem> {
    let wrong = |text: String| Some(Problem { text: clean(&text), wrong: true });
    if let Some(debt) = by_node.debt.get(facts.name) {
        return wrong(debt.reason.to_string());
    }
    if let Some(problem) = facts.status.and_then(|status| status.problem.as_ref()) {
        return wrong(problem.clone());
    }
    if let Some(given_up) = facts.status.and_then(|status| status.given_up.as_ref()) {
        return wrong(format!("the agent {} was given up: {}", given_up.agent.short(), given_up.reason));
    }
    if !matches!(facts.power, "on" | "making") {
        return wrong(format!("its machine is {}", facts.power));
    }
    if let Some(text) = worst_component(facts) {
        return Some(text);
    }
    if let Agent::Silent(_) = facts.agent {
        return wrong("its agent has been silent".to_owned());
    }
    let wait = by_node.waits.get(facts.name.as_str()).filter(|_| facts.healthy < facts.carried.len())?;
    Some(Problem { text: clean(&format!("{} waits for {}", wait.subject, wait.waits_for)), wrong: false })
}

fn worst_component(facts: &NodeFacts<'_>) -> Option<Problem> {
    let status = facts.status?;
    let ill = status.components.iter().filter(|(_, component)| component.phase != Phase::Healthy);
    let (name, component) = ill.max_by_key(|(name, component)| {
        (component.phase == Phase::Failing, component.phase, std::cmp::Reverse((*name).clone()))
    })?;
    let text = match (worst_check(component), &component.note) {
        // What was seen comes first: the rest is what may be cut.
        (Some((check, result)), _) if !result.seen.is_empty() => {
            format!("{name} {}: {} (check {check} is {})", component.phase, result.seen, result.verdict)
        }
        (Some((check, result)), _) => {
            format!("{name} {}: check {check} is {}", component.phase, result.verdict)
        }
        (None, Some(note)) => format!("{name} {}: {note}", component.phase),
        (None, None) => format!("{name} {}", component.phase),
    };
    Some(Problem { text: clean(&text), wrong: component.phase == Phase::Failing })
}

/// The worst check of a component that is not ok; unknown is as bad as critical.
pub(crate) fn worst_check(component: &ComponentStatus) -> Option<(&String, &CheckResult)> {
    let ill = component.checks.iter().filter(|(_, result)| result.verdict != Verdict::Ok);
    ill.max_by_key(|(name, result)| {
        (result.verdict == Verdict::Critical, result.verdict, std::cmp::Reverse((*name).clone()))
    })
}

/// How many nodes carry each component, on how many it is healthy, and how it is on the others.
pub(crate) fn tallies<'a>(nodes: &[NodeFacts<'a>]) -> BTreeMap<&'a ComponentName, Tally> {
    let mut tallies: BTreeMap<&ComponentName, Tally> = BTreeMap::new();
    for facts in nodes {
        for name in facts.carried {
            let tally = tallies.entry(name).or_default();
            tally.carriers += 1;
            match facts.component(name) {
                None => tally.missing += 1,
                Some(component) if component.phase == Phase::Healthy => tally.healthy += 1,
                Some(component) => *tally.others.entry(component.phase).or_default() += 1,
            }
        }
    }
    tallies
}

/// The nodes of one component, counted.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(crate) carriers: usize,
    pub(crate) healthy: usize,
    pub(crate) missing: usize,
    pub(crate) others: BTreeMap<Phase, usize>,
}

impl Tally {
    /// How it is where it is not healthy.
    pub(crate) fn rest(&self) -> String {
        let others = self.others.iter().rev().map(|(phase, count)| format!("{count} {phase}"));
        let missing = (self.missing > 0).then(|| format!("{} not there yet", self.missing));
        others.chain(missing).collect::<Vec<_>>().join(", ")
    }
}

/// What version of a component is pinned: that of the package it is named for, else of the first one asked for.
pub(crate) fn version(name: &ComponentName, stack: &Stack, lock: &Lock) -> Option<String> {
    let locked = lock.pins.components.get(name)?;
    match stack.components.get(name)?.source.as_ref()? {
        Source::Deb(deb) => {
            let asked = || locked.packages.iter().filter(|package| deb.packages.contains(&package.name));
            let named = asked().find(|package| package.name.contains(name.as_str()));
            named.or_else(|| asked().next()).map(|package| clean(&package.version))
        }
        Source::Tarball(tarball) => Some(format!("sha256:{}", tarball.sha256.short())),
        Source::File(_) => locked.bundle.as_ref().map(|bundle| format!("sha256:{}", bundle.digest.short())),
    }
}
