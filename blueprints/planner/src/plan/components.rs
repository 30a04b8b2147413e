//! Components: a wave opens on a node when the checks of what it needs are ok; then the node gets its next manifest.
//!
//! A component on a node needs each component that it requires: on the same node, where that carries it; and on the
//! masters, where masters carry it (a majority of them for a quorum store, else all that are not set aside). What is
//! open stays open: a check that fails later stops nothing that runs.

mod publish;

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::render::{ClusterContext, NodeContext, RenderError, Rendered, Renderer};
use castrum_model::manifest::{MemberOrder, Peer};
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::planted;
use castrum_model::status::{CheckResult, ComponentStatus, FellBack, GivenUp, Phase, UNIT_CHECK, Verdict};

use super::changes::{AgentChange, Prospect, Prospects, is_late, take_back, turns};
use super::contents::{Content, Own, RenderCache};
use super::depot::Depot;
use super::draft::{Draft, Wait};
use super::hope::{self, Hope};
use super::nodes::{Standing, Standings};
use super::survey::{Survey, phase};
use super::{
    Action, Area, Gate, availability, charters, crash_loops, keys, leaving, preflight, replacing, restores,
};
use crate::desired::Desired;
use crate::observed::Heard;
use publish::publish;
pub(super) use publish::{is_withheld, next_generation, step_id};

pub(super) fn plan<'a>(
    draft: &mut Draft<'a>,
    (standings, depot, leave): (&Standings<'a>, Depot, &[&'a ResourcePath]),
    cache: &mut RenderCache,
) -> Result<(), RenderError> {
    let desired = draft.desired;
    let masters = masters(desired, standings);
    let expected = standings.values().filter(|s| s.node.role == Role::Master).count();
    if masters.len() < expected && !charters::are_pinned(desired)
        || charters::replace_founders(draft, standings)
    {
        return Ok(());
    }
    let counted = standings.iter().filter(|(name, s)| charters::is_counted(desired, name, s.node));
    let contexts: Vec<NodeContext<'_>> = counted.filter_map(|(name, s)| context(desired, name, s)).collect();
    let survey = Survey::of(draft, standings, depot);
    cache.turn_to(desired, &masters, (&contexts, &survey.restores));
    let cluster = ClusterContext::new(&contexts).with_charters(&desired.charters);
    let mut session = desired.renderer.session(&cluster);
    let hope = Hope::of(draft, standings, &survey);
    found(draft, standings, &survey);
    restores::follow_founders(draft, standings);
    restores::follow_founders_within(draft, standings);
    let mut heard_nodes = Vec::new();
    let mut prospects = Prospects::new();
    for (name, standing) in standings.iter().filter(|(name, s)| !replacing::is_outside(desired, name, s)) {
        let Some(node) = context(desired, name, standing).filter(|_| standing.address.is_some()) else {
            continue;
        };
        let Some(heard) = standing.heard else {
            if is_late(desired, standing) {
                let content = cache.content(desired, &mut session, &node, (&[], Own::default()))?;
                take_back(draft, (name, standing), &content.manifest);
            } else if let Some(open) = hope::open_when_last_heard(draft, standing) {
                let own = own(draft, standing, session.orders(&desired.charters, &node)?);
                let content = cache.content(desired, &mut session, &node, (&open, own))?;
                prospects.insert(name, prospect((desired, &survey), (name, standing), (&open, &content)));
            }
            continue;
        };
        let held = Held { name, standing, heard };
        let open = open(draft, (&survey, &hope), &held);
        let own = own(draft, standing, session.orders(&desired.charters, &node)?);
        let content = cache.content(desired, &mut session, &node, (&open, own))?;
        prospects.insert(name, prospect((desired, &survey), (name, standing), (&open, &content)));
        heard_nodes.push((held, open, content));
    }
    restores::plan(draft, (standings, &hope), (&survey.restores, &prospects));
    let members_change = charters::plan(draft, (standings, &hope), &survey);
    replacing::plan(draft, standings, (&hope, &prospects));
    leaving::plan(draft, (standings, &hope), leave);
    leaving::take_back(draft, standings);
    let turns = turns(draft, (standings, &hope), &prospects, members_change);
    for (held, open, content) in &heard_nodes {
        publish(draft, held, content, (&prospects[held.name], &turns, &survey));
        await_health(draft, held, (open, prospects[held.name].failed.is_some()));
        availability::await_it(draft, held);
        if prospects[held.name].given {
            keys::await_it(draft, held);
        }
    }
    keys::turn(draft, (standings, &hope), &prospects);
    Ok(())
}

fn own(draft: &Draft<'_>, standing: &Standing<'_>, orders: BTreeMap<ComponentName, MemberOrder>) -> Own {
    let last = standing.seen.and_then(|seen| seen.heard.as_ref());
    let incarnation = last.map(|heard| heard.status.incarnation.clone());
    Own { excused: preflight::excused(draft, standing), incarnation, orders }
}

fn prospect<'a>(
    (desired, survey): (&'a Desired, &Survey<'_>),
    (name, standing): (&NodeName, &Standing<'a>),
    (open, content): (&[&'a ComponentName], &Content),
) -> Prospect<'a> {
    let status = standing.heard.map(|heard| &heard.status);
    let differs = |(_, rendered): &(&&ComponentName, &Rendered)| {
        let known = status.and_then(|status| status.components.get(&rendered.manifest.name));
        known.is_some_and(|known| known.applied != rendered.digest)
    };
    let differing = open.iter().zip(&content.components).filter(differs).map(|(name, _)| *name).collect();
    let fell_back = fell_back(desired, name, standing);
    let is_wanted = |(name, digest): (&ComponentName, &Digest)| {
        content.components.iter().any(|wanted| wanted.manifest.name == *name && wanted.digest == *digest)
    };
    let failed = fell_back.filter(|fall| fall.at_fault().any(is_wanted));
    let once_more = fell_back.is_none() && is_tried_again(desired, name, standing);
    let given = held_content(standing) == Some(&content.digest) && !once_more;
    let whole = open.len() == desired.carried[&standing.node.role].len();
    let agent = match standing.heard.filter(|heard| runs_other_agent(desired, heard)) {
        None => AgentChange::None,
        Some(_) if survey.blobs.contains(&desired.agent.digest) => AgentChange::Due,
        Some(_) => AgentChange::NotInDepot,
    };
    Prospect { content: content.digest.clone(), differing, agent, given, whole, failed }
}

/// The change that the node went back from, if it was given nothing newer since and is not to try it once more.
pub(super) fn fell_back<'a>(
    desired: &Desired,
    name: &NodeName,
    standing: &Standing<'a>,
) -> Option<&'a FellBack> {
    last_fall(standing).filter(|_| !is_tried_again(desired, name, standing))
}

fn last_fall<'a>(standing: &Standing<'a>) -> Option<&'a FellBack> {
    let fell_back = standing.heard?.status.fell_back.as_ref()?;
    let published = standing.seen.and_then(|seen| seen.published.as_ref());
    Some(fell_back).filter(|_| published.is_none_or(|published| published.generation <= fell_back.generation))
}

/// Whether somebody asked that the node try once more what it went back from, and it has not been given that yet.
pub(super) fn is_tried_again(desired: &Desired, name: &NodeName, standing: &Standing<'_>) -> bool {
    last_fall(standing).is_some_and(|fall| desired.retry.get(name) == Some(&fall.generation))
}

/// The content of the newest manifest for the node, as far as it is known.
fn held_content<'a>(standing: &Standing<'a>) -> Option<&'a Digest> {
    let published =
        standing.seen.and_then(|seen| seen.published.as_ref()).map(|published| &published.content);
    published.or_else(|| standing.heard.and_then(|heard| heard.status.content.as_ref()))
}

/// A node that is heard.
pub(super) struct Held<'a> {
    pub(super) name: &'a NodeName,
    pub(super) standing: &'a Standing<'a>,
    pub(super) heard: &'a Heard,
}

impl Held<'_> {
    /// When its newest manifest was first known to be held by a master.
    pub(super) fn published_at(&self) -> Option<Timestamp> {
        self.standing.seen?.published_at
    }
}

/// A member whose machine is gone is known to the others by the address that it had, until it is expelled.
pub(super) fn context<'a>(
    desired: &Desired,
    name: &'a NodeName,
    standing: &Standing<'a>,
) -> Option<NodeContext<'a>> {
    let node = standing.node;
    let seat = || charters::seat_of(desired, name).map(|seat| seat.address);
    let (role, address) = (node.role, standing.address.or_else(seat)?);
    Some(NodeContext { name, role, address, group: node.group.as_str(), labels: &node.labels })
}

pub(super) fn masters(desired: &Desired, standings: &Standings<'_>) -> Vec<Peer> {
    let masters = standings.iter().filter(|(_, s)| s.node.role == Role::Master);
    let counted = masters.filter(|(name, s)| charters::is_counted(desired, name, s.node));
    let contexts = counted.filter_map(|(name, s)| context(desired, name, s));
    contexts.map(|node| Peer { name: node.name.clone(), address: node.address }).collect()
}

/// Chooses, once and for all, the node that founds each membership. It is pinned before it is asked to.
fn found(draft: &mut Draft<'_>, standings: &Standings<'_>, survey: &Survey<'_>) {
    let desired = draft.desired;
    for name in desired.renderer.names() {
        if !desired.renderer.has_membership(name) || desired.founders.contains_key(name) {
            continue;
        }
        let ready = |held: &Held<'_>| {
            desired.carried[&held.standing.node.role].contains(name)
                && restores::requirements_restored(desired, held.standing, name)
                && waits(draft, survey, held, name).is_none()
        };
        let candidates = standings.iter().filter(|(_, s)| s.node.role == Role::Master && !s.set_aside);
        let held =
            candidates.filter_map(|(name, standing)| Some(Held { name, standing, heard: standing.heard? }));
        if let Some(founder) = held.into_iter().find(ready).map(|held| held.name.clone()) {
            let action = Action::Found { component: name.clone(), node: founder.clone(), instead_of: None };
            draft.step(format!("found {name}"), action, format!("{founder} is the first that can"));
        }
    }
}

/// The components of a node that are open, in boot order; the others are recorded as waiting.
fn open<'a>(
    draft: &mut Draft<'a>,
    (survey, hope): (&Survey<'_>, &Hope<'_>),
    held: &Held<'_>,
) -> Vec<&'a ComponentName> {
    let desired = draft.desired;
    let mut open = Vec::new();
    for name in &desired.carried[&held.standing.node.role] {
        if hope::is_open(held.standing, name) {
            open.push(name);
            continue;
        }
        let founder = desired.founders.get(name);
        let waits = waits(draft, survey, held, name).or_else(|| match founder {
            _ if !desired.renderer.has_membership(name) || founder == Some(held.name) => None,
            None => Some((founding(name), format!("a master to be chosen that founds {name}"))),
            Some(_) if survey.is_founded(name) => None,
            Some(founder) => Some((founding(name), format!("{name} to be founded on {founder}"))),
        });
        match waits {
            None => open.push(name),
            Some((gate, waits_for)) => {
                let wait = Wait {
                    subject: format!("{name} on {}", held.name),
                    last_seen: last_seen(&desired.renderer, held, desired.renderer.requires(name)),
                    waits_for,
                    gate,
                    since: since(survey, desired.renderer.requires(name)).max(held.heard.status.started_at),
                    node: Some(held.name.clone()),
                };
                draft.wait_in_hope(wait, !hope.is_hopeless(name, held.name));
            }
        }
    }
    open
}

/// What keeps `name` from being started on a node, if anything does.
fn waits(
    draft: &Draft<'_>,
    survey: &Survey<'_>,
    held: &Held<'_>,
    name: &ComponentName,
) -> Option<(Gate, String)> {
    let others = waits_for_others(draft, survey, held, name);
    others.or_else(|| charters::awaited(draft.desired, held, name))
}

/// The same, but for whether the node is a member of what has members.
pub(super) fn waits_for_others(
    draft: &Draft<'_>,
    survey: &Survey<'_>,
    held: &Held<'_>,
    name: &ComponentName,
) -> Option<(Gate, String)> {
    let renderer = &draft.desired.renderer;
    if let Some(waits_for) = survey.restores.awaited(draft.desired, held.name, name) {
        return Some((component(name), waits_for));
    }
    if let Some(bundle) = renderer.bundle(name)
        && !survey.blobs.contains(&bundle.digest)
        && !planted!(BundleNotAwaited)
    {
        let gate = Gate::Bundle { component: name.clone() };
        return Some((gate, format!("the bundle of {name} to be in the depot")));
    }
    if renderer.needs_nodes(name) && survey.addresses_missing > 0 {
        let missing = survey.addresses_missing;
        return Some((
            Gate::Addresses,
            format!("the addresses of {missing} more nodes, which its config names"),
        ));
    }
    for required in renderer.requires(name) {
        let here = renderer.roles(required).contains(&held.standing.node.role);
        if here && phase(Some(held.heard), required) != Some(Phase::Healthy) && !planted!(WavesIgnored) {
            return Some((component(required), format!("{required} on {}", held.name)));
        }
        // Beside its own node, a component waits for what is clustered, and for what only other nodes carry.
        if (!here || renderer.is_quorum(required))
            && let Some(lacking) = survey.lacking(required, renderer.is_quorum(required))
        {
            return Some((component(required), lacking));
        }
    }
    None
}

fn component(name: &ComponentName) -> Gate {
    Gate::Component { component: name.clone() }
}

fn founding(name: &ComponentName) -> Gate {
    Gate::Founding { component: name.clone() }
}

fn since(survey: &Survey<'_>, requires: &BTreeSet<ComponentName>) -> Timestamp {
    requires.iter().map(|name| survey.since(name)).max().unwrap_or_default()
}

fn last_seen(renderer: &Renderer, held: &Held<'_>, requires: &BTreeSet<ComponentName>) -> String {
    let here = requires.iter().filter_map(|name| Some((name, held.heard.status.components.get(name)?)));
    let seen: Vec<_> = here.map(|(name, status)| describe(renderer, name, status)).collect();
    if seen.is_empty() {
        format!("{} is at generation {}", held.name, held.heard.status.generation)
    } else {
        seen.join("; ")
    }
}

/// How a node is, by the first of its components that is not healthy.
pub(super) fn how(renderer: &Renderer, heard: &Heard) -> String {
    if let Some(fall) = &heard.status.fell_back {
        return format!("it went back to what it ran before: {}", fall.why);
    }
    let ill = heard.status.components.iter().find(|(_, status)| status.phase != Phase::Healthy);
    ill.map_or_else(
        || format!("it is healthy at generation {}", heard.status.generation),
        |(name, status)| describe(renderer, name, status),
    )
}

fn describe(renderer: &Renderer, name: &ComponentName, status: &ComponentStatus) -> String {
    if status.crash_loop {
        return format!("{name} keeps crashing");
    }
    let ill = |(check, result): &(&String, &CheckResult)| {
        // The unit check only says that the unit is down. The note says why, for example that a script failed.
        let is_explained = *check == UNIT_CHECK && status.note.is_some();
        result.verdict != Verdict::Ok && renderer.is_of_health(name, check) && !is_explained
    };
    let failing = status.checks.iter().find(ill);
    match (failing, &status.note) {
        (Some((check, result)), _) => {
            format!("{name} {}: check {check} is {}: {}", status.phase, result.verdict, result.seen)
        }
        (None, Some(note)) => format!("{name} {}: {note}", status.phase),
        (None, None) => format!("{name} {}", status.phase),
    }
}

/// Whether the node runs another agent than it shall.
fn runs_other_agent(desired: &Desired, heard: &Heard) -> bool {
    heard.status.agent.as_ref() != Some(&desired.agent.digest)
}

/// What a node says of the agent that it shall run, if it has tried that and goes on with another.
pub(super) fn given_up<'a>(desired: &Desired, heard: &'a Heard) -> Option<&'a GivenUp> {
    heard.status.given_up.as_ref().filter(|given_up| given_up.agent == desired.agent.digest)
}

/// Records what a node has yet to reach, and sets aside what took too long.
fn await_health(draft: &mut Draft<'_>, held: &Held<'_>, (open, went_back): (&[&ComponentName], bool)) {
    if let Some(given_up) = given_up(draft.desired, held.heard) {
        let (subject, since) = (format!("agent of {}", held.name), held.heard.at);
        let reason = format!("{} is given up on {}: {}", given_up.agent.short(), held.name, given_up.reason);
        draft.debt(subject.clone(), reason.clone(), since, Area::Platform);
        draft.blocked_by_debt(Wait {
            subject,
            waits_for: "an agent that comes up there".to_owned(),
            gate: Gate::Somebody,
            last_seen: reason,
            since,
            node: Some(held.name.clone()),
        });
    }
    let told = !went_back && await_manifest(draft, held);
    await_agent(draft, held, told);
    for name in open {
        let status = held.heard.status.components.get(*name);
        if status.is_some_and(|status| status.phase == Phase::Healthy) {
            continue;
        }
        let since = hope::awaited_since(held.standing, name, draft.now);
        let wait = Wait {
            subject: format!("{name} on {}", held.name),
            waits_for: "its checks to be ok".to_owned(),
            gate: Gate::Checks { component: (*name).clone() },
            last_seen: status.map_or_else(
                || "the agent has not begun with it".to_owned(),
                |s| describe(&draft.desired.renderer, name, s),
            ),
            since,
            node: Some(held.name.clone()),
        };
        let crashing = crash_loops::since(draft, held.standing, name);
        if crashing.is_some_and(|since| draft.overdue(since, crash_loops::GRACE_SECONDS))
            || draft.overdue(since, hope::settle_seconds(draft.desired, held.heard))
        {
            let reason = format!("{} has not become healthy: {}", wait.subject, wait.last_seen);
            draft.debt(wait.subject.clone(), reason, since, Area::Platform);
            draft.blocked_by_debt(wait);
        } else {
            draft.wait(wait);
        }
    }
}

/// What a node says is only then of the manifest that the masters hold for it when it has taken that up. Whether it should have
/// by now, and that is told as debt.
fn await_manifest(draft: &mut Draft<'_>, held: &Held<'_>) -> bool {
    let Some(published) = held.standing.awaited() else { return false };
    let (status, since) = (&held.heard.status, held.published_at().unwrap_or(draft.now));
    let wait = Wait {
        subject: format!("node {}", held.name),
        waits_for: format!("its agent to take up generation {}", published.generation),
        gate: Gate::Manifest { generation: published.generation },
        last_seen: format!("it is at generation {}", status.generation),
        since,
        node: Some(held.name.clone()),
    };
    let overdue = draft.overdue(since, draft.desired.limits.settle_seconds);
    if overdue {
        let why = status.problem.as_ref().map_or_else(String::new, |problem| format!(": {problem}"));
        let reason = format!("{} has not taken up generation {}{why}", held.name, published.generation);
        draft.debt(wait.subject.clone(), reason, since, Area::Platform);
    }
    draft.wait_in_hope(wait, !overdue);
    overdue
}

/// An agent that says that it cannot go on is waited for as long as anything else on its node; `told` if that is debt already.
fn await_agent(draft: &mut Draft<'_>, held: &Held<'_>, told: bool) {
    let Some(problem) = &held.heard.status.problem else { return };
    let since = held.standing.seen.and_then(|seen| seen.troubled_since).unwrap_or(held.heard.at);
    let wait = Wait {
        subject: format!("node {}", held.name),
        waits_for: "its agent to go on".to_owned(),
        gate: Gate::Node,
        last_seen: problem.clone(),
        since,
        node: Some(held.name.clone()),
    };
    let overdue = draft.overdue(since, draft.desired.limits.settle_seconds);
    if overdue && !told {
        draft.debt(wait.subject.clone(), format!("{}: {problem}", held.name), since, Area::Platform);
    }
    draft.wait_in_hope(wait, !(overdue || told));
}
