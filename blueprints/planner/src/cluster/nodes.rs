//! The state of each node in one planning round, and queries about its health, manifest and certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_config::render::Renderer;
use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::planted;
use castrum_model::resource::ResourceSpec;
use castrum_model::status::{
    CheckResult, ComponentStatus, FellBack, GivenUp, NodeStatus, Phase, UNIT_CHECK, Verdict,
};
use castrum_model::wire::Published;

use crate::desired::{Desired, DesiredNode};
use crate::draft::Draft;
use crate::observed::{Heard, NodeSeen, Observed};
use crate::plan::StepId;

/// Where a node stands this round.
pub(crate) struct Standing<'a> {
    pub(crate) node: &'a DesiredNode,
    /// Its address inside the cluster, once its machine has one.
    pub(crate) address: Option<IpAddr>,
    /// Its last word, if it is recent.
    pub(crate) heard: Option<&'a Heard>,
    /// What is known of it beside that.
    pub(crate) seen: Option<&'a NodeSeen>,
    /// Whether a manifest is on its way to it.
    pub(crate) giving: bool,
    /// Whether it holds up nobody any more.
    pub(crate) set_aside: bool,
}

impl<'a> Standing<'a> {
    /// The manifest that it has yet to take up.
    pub(crate) fn awaited(&self) -> Option<&'a Published> {
        self.seen?.awaited()
    }
}

pub(crate) type Standings<'a> = BTreeMap<&'a NodeName, Standing<'a>>;

/// A node that is heard.
pub(crate) struct Held<'a> {
    pub(crate) name: &'a NodeName,
    pub(crate) standing: &'a Standing<'a>,
    pub(crate) heard: &'a Heard,
}

impl Held<'_> {
    /// When its newest manifest was first known to be held by a master.
    pub(crate) fn published_at(&self) -> Option<Timestamp> {
        self.standing.seen?.published_at
    }
}

/// What one node shall run next, as far as changes need it.
pub(crate) struct Prospect<'a> {
    /// The content of its next manifest.
    pub(crate) content: Digest,
    /// The components that run on it and are to be otherwise.
    pub(crate) differing: Vec<&'a ComponentName>,
    /// Whether its agent is to be another.
    pub(crate) agent: AgentChange,
    /// Whether the masters hold that content for it.
    pub(crate) given: bool,
    /// Whether all that it carries is open.
    pub(crate) whole: bool,
    /// That the node went back from this very change, unless it is to be tried once more.
    pub(crate) failed: Option<&'a FellBack>,
}

impl Prospect<'_> {
    /// Whether it is still to be given to the node, and changes something there.
    pub(crate) fn is_due(&self) -> bool {
        let other = self.agent == AgentChange::Due || !self.differing.is_empty();
        !self.given && other && self.agent != AgentChange::NotInDepot && self.failed.is_none()
    }

    /// Whether the masters hold all for it that it shall run.
    pub(crate) fn has_all(&self) -> bool {
        self.given && self.whole
    }

    /// Whether the node does not run yet all that it shall.
    pub(crate) fn is_behind(&self) -> bool {
        self.agent != AgentChange::None || !self.differing.is_empty()
    }
}

/// What becomes of the agent that a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentChange {
    /// It stays.
    None,
    /// Another comes.
    Due,
    /// Another is to come, and no depot has it.
    NotInDepot,
}

pub(crate) type Prospects<'a> = BTreeMap<&'a NodeName, Prospect<'a>>;

/// Whether the node runs what the masters hold for it.
pub(crate) fn has_taken_up(standing: &Standing<'_>) -> bool {
    standing.heard.is_some()
        && !standing.giving
        && (planted!(OldHealthCounts) || standing.awaited().is_none())
}

/// Whether a node is about to change, or does. One that went back from its change is at rest.
pub(crate) fn is_giving_or_changing(standing: &Standing<'_>) -> bool {
    let changes = |heard: &Heard| !has_taken_up(standing) && heard.status.fell_back.is_none();
    standing.giving || standing.heard.is_some_and(changes)
}

/// Whether the node is heard, runs what it was given, all of that is healthy, and it has not given up the agent that it
/// shall run.
pub(crate) fn is_well(desired: &Desired, standing: &Standing<'_>) -> bool {
    let stays = |heard: &Heard| given_up(desired, heard).is_none();
    has_taken_up(standing) && all_healthy(standing) && standing.heard.is_some_and(stays)
}

/// Whether all that a node runs is healthy, whatever it shall run.
pub(crate) fn all_healthy(standing: &Standing<'_>) -> bool {
    let healthy =
        |heard: &Heard| heard.status.components.values().all(|component| component.phase == Phase::Healthy);
    standing.heard.is_some_and(healthy)
}

pub(crate) fn is_healthy(standing: &Standing<'_>, name: &ComponentName) -> bool {
    let status = standing.heard.and_then(|heard| heard.status.components.get(name));
    status.is_some_and(|status| status.phase == Phase::Healthy) && !standing.set_aside
}

pub(super) fn phase(heard: Option<&Heard>, name: &ComponentName) -> Option<Phase> {
    heard.and_then(|heard| heard.status.components.get(name)).map(|component| component.phase)
}

/// The change that the node went back from, if it was given nothing newer since and is not to try it once more.
pub(crate) fn fell_back<'a>(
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
pub(crate) fn is_tried_again(desired: &Desired, name: &NodeName, standing: &Standing<'_>) -> bool {
    last_fall(standing).is_some_and(|fall| desired.retry.get(name) == Some(&fall.generation))
}

/// The content of the newest manifest for the node, as far as it is known.
pub(crate) fn held_content<'a>(standing: &Standing<'a>) -> Option<&'a Digest> {
    let published =
        standing.seen.and_then(|seen| seen.published.as_ref()).map(|published| &published.content);
    published.or_else(|| standing.heard.and_then(|heard| heard.status.content.as_ref()))
}

/// How a node is, by the first of its components that is not healthy.
pub(crate) fn how(renderer: &Renderer, heard: &Heard) -> String {
    if let Some(fall) = &heard.status.fell_back {
        return format!("it went back to what it ran before: {}", fall.why);
    }
    let ill = heard.status.components.iter().find(|(_, status)| status.phase != Phase::Healthy);
    ill.map_or_else(
        || format!("it is healthy at generation {}", heard.status.generation),
        |(name, status)| describe(renderer, name, status),
    )
}

pub(crate) fn describe(renderer: &Renderer, name: &ComponentName, status: &ComponentStatus) -> String {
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
pub(crate) fn runs_other_agent(desired: &Desired, heard: &Heard) -> bool {
    heard.status.agent.as_ref() != Some(&desired.agent.digest)
}

/// What a node says of the agent that it shall run, if it has tried that and goes on with another.
pub(crate) fn given_up<'a>(desired: &Desired, heard: &'a Heard) -> Option<&'a GivenUp> {
    heard.status.given_up.as_ref().filter(|given_up| given_up.agent == desired.agent.digest)
}

/// The generation of the next manifest of a node.
pub(crate) fn next_generation(standing: &Standing<'_>) -> u64 {
    let published = standing.seen.and_then(|seen| seen.published.as_ref()).map(|p| p.generation);
    let heard = standing.heard.map(|heard| heard.status.generation);
    published.max(heard).unwrap_or_default() + u64::from(!planted!(GenerationKept))
}

/// The step that gives a node a manifest.
pub(crate) fn publish_id(name: &NodeName, generation: u64) -> StepId {
    StepId::Publish { node: name.clone(), generation }
}

/// Whether a node gets its next manifest no more in this run.
pub(crate) fn is_withheld(draft: &Draft<'_>, name: &NodeName, standing: &Standing<'_>) -> bool {
    !draft.observed.failures.is_empty() && draft.has_given_up(&publish_id(name, next_generation(standing)))
}

/// Whether the component was opened on the node, or its agent holds it anyhow.
pub(crate) fn is_open(standing: &Standing<'_>, name: &ComponentName) -> bool {
    standing.seen.is_some_and(|seen| seen.opened.contains(name))
        || standing.heard.is_some_and(|heard| heard.status.components.contains_key(name))
}

/// What was open on a node that is not heard now; `None` if it never was.
pub(crate) fn open_when_last_heard<'a>(
    draft: &Draft<'a>,
    standing: &Standing<'a>,
) -> Option<Vec<&'a ComponentName>> {
    let seen = standing.seen.filter(|seen| seen.published.is_some())?;
    let machine = draft.observed.resources.get(&standing.node.machine).and_then(|seen| seen.machine.as_ref());
    // What the machine before it said says nothing of this one.
    let last =
        seen.heard.as_ref().filter(|heard| machine.is_none_or(|machine| heard.at >= machine.created_at));
    let said = |name: &ComponentName| last.is_some_and(|heard| heard.status.components.contains_key(name));
    let carried = draft.desired.carried[&standing.node.role].iter();
    let open: Vec<_> = carried.filter(|name| seen.opened.contains(*name) || said(name)).collect();
    (!open.is_empty()).then_some(open)
}

/// Since when an open component that is not healthy is awaited.
pub(crate) fn awaited_since(standing: &Standing<'_>, name: &ComponentName, now: Timestamp) -> Timestamp {
    let since = standing.seen.and_then(|seen| seen.striving.get(name)).map(|(_, since)| *since);
    since.or(standing.seen.and_then(|seen| seen.published_at)).unwrap_or(now)
}

/// How long it may take until what was begun on a node is healthy: what runs there may have to go elsewhere first.
pub(crate) fn settle_seconds(desired: &Desired, heard: &Heard) -> u32 {
    let limits = &desired.limits;
    let said = heard.status.availability.as_ref();
    let drains = said.is_some_and(|said| said.want == Availability::Drained);
    if drains { limits.settle_seconds.saturating_add(limits.drain_seconds) } else { limits.settle_seconds }
}

/// Since when a check that must be ok and asked after `after` is not so, and what was seen; `None` if it is. Whoever listens since
/// `listening` is told when it runs again: a node's clock that was wrong makes old what is not.
pub(crate) fn lacking(
    heard: &Heard,
    result: Option<&CheckResult>,
    after: Timestamp,
    listening: Timestamp,
) -> Option<(Timestamp, String)> {
    let Some(result) = result else { return Some((after, "it has not been run yet".to_owned())) };
    if result.verdict != Verdict::Ok {
        let since = heard.by_our_clock(result.since).max(after);
        return Some((since, format!("it is {}: {}", result.verdict, result.seen)));
    }
    let stale = heard.by_our_clock(result.at) < after;
    stale.then(|| {
        (after.max(listening), "it was ok before the last change, and has not been run since".to_owned())
    })
}

/// Whether the certificate that the node's agent was started with has ended, and it is to get another.
pub(crate) fn is_after_end(desired: &Desired, node: &NodeName, heard: Option<&Heard>) -> bool {
    let ended = desired.keys.nodes.get(node).is_some_and(|known| known.after_end);
    ended && !heard.is_some_and(|heard| is_equipped(desired, node, &heard.status))
}

/// Whether the node's certificate has ended, and none was signed in its place yet.
pub(crate) fn has_ended(draft: &Draft<'_>, node: &NodeName) -> bool {
    let known = draft.desired.keys.nodes.get(node);
    known.is_some_and(|known| known.renewable && known.until <= draft.now)
}

/// Whether the node's agent shows and trusts what it shall.
pub(crate) fn is_equipped(desired: &Desired, node: &NodeName, status: &NodeStatus) -> bool {
    let wanted = desired.keys.credentials(node);
    wanted.is_none_or(|wanted| status.credentials.as_ref() == Some(&wanted.digest))
}

/// The blobs that some master which is heard holds.
pub(crate) fn stored_blobs<'a>(standings: &Standings<'a>) -> BTreeSet<&'a Digest> {
    let masters = |s: &&Standing<'a>| s.node.role == Role::Master;
    standings.values().filter(masters).flat_map(blobs_of).collect()
}

/// What a node says that it has, and what was put there since.
pub(crate) fn blobs_of<'a>(standing: &Standing<'a>) -> impl Iterator<Item = &'a Digest> + use<'a> {
    let filled = standing.heard.and(standing.seen).into_iter().flat_map(|seen| &seen.filled);
    standing.heard.into_iter().flat_map(|heard| &heard.status.blobs).chain(filled)
}

/// The machine of a node that is not declared any more, where a declared one is to have that: it is lent.
pub(crate) fn occupant<'a>(
    desired: &Desired,
    observed: &'a Observed,
    path: &ResourcePath,
) -> Option<&'a ResourcePath> {
    let Some(ResourceSpec::Machine(spec)) = desired.resources.get(path) else { return None };
    let lent = spec.existing.as_ref().filter(|_| !observed.resources.contains_key(path))?;
    let mut on_it = observed.resources.values().filter(|seen| seen.id == lent.address).map(|seen| &seen.path);
    on_it.find(|other| !desired.resources.contains_key(*other))
}

/// What a node was for that is not declared any more, by what it holds.
pub(crate) fn role_of(desired: &Desired, heard: &Heard) -> Role {
    let renderer = &desired.renderer;
    let only = |role: Role| {
        let known = renderer.names().filter(|name| heard.status.components.contains_key(*name));
        known.into_iter().any(|name| renderer.roles(name).iter().eq([&role]))
    };
    [Role::Master, Role::PublicAgent].into_iter().find(|role| only(*role)).unwrap_or(Role::Agent)
}
