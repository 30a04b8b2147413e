//! Which nodes may be changed now: in the order in which a cluster boots, and never more at once than it can bear.
//!
//! ```text
//! masters-1 ──well, checks for changes ok──▶ masters-2 ──▶ ...          one at a time
//!     │ and for what agents change as well, or what that stands on:
//!     └──▶ canary of each group ──well for `canary`──▶ batches of `agentsAtOnce`, public agents above `publicMinimum`,
//!                                                      of each other group half
//! ```
//!
//! Masters come first as they do at boot: what agents run stands on what masters run, so that no agent is ever newer than
//! what it asks. Nothing is remembered for this: who was given what, and is well with it since when, is seen.

mod agents;
mod late;
mod masters;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::Batch;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::planted;
use castrum_model::status::{FellBack, Phase};

use super::Gate;
use super::components::given_up;
use super::draft::Draft;
use super::hope::Hope;
use super::nodes::{Standing, Standings};
use super::replacing::{Replaced, stays_for_good};
use super::resources::blind;
use crate::desired::Desired;
use crate::observed::Heard;
pub(super) use agents::Recall;
pub(super) use late::{is_late, take_back};
pub(super) use masters::{lacking, with_terms};

/// What one node shall run next, as far as changes need it.
pub(super) struct Prospect<'a> {
    /// The content of its next manifest.
    pub(super) content: Digest,
    /// The components that run on it and are to be otherwise.
    pub(super) differing: Vec<&'a ComponentName>,
    /// Whether its agent is to be another.
    pub(super) agent: AgentChange,
    /// Whether the masters hold that content for it.
    pub(super) given: bool,
    /// Whether all that it carries is open.
    pub(super) whole: bool,
    /// That the node went back from this very change, unless it is to be tried once more.
    pub(super) failed: Option<&'a FellBack>,
}

/// What becomes of the agent that a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AgentChange {
    /// It stays.
    None,
    /// Another comes.
    Due,
    /// Another is to come, and no depot has it.
    NotInDepot,
}

pub(super) type Prospects<'a> = BTreeMap<&'a NodeName, Prospect<'a>>;

/// Why a node is not changed now.
#[derive(Debug, Clone)]
pub(super) struct Refusal {
    /// What it waits for.
    pub(super) waits_for: String,
    /// The same as data.
    pub(super) gate: Gate,
    /// What was last seen of that, where the node itself does not tell.
    pub(super) last_seen: Option<String>,
    /// Whether it may still come in this run.
    pub(super) hope: bool,
    /// When it is to be asked again at the latest.
    pub(super) wake: Option<Timestamp>,
    /// Since when something has been lacking that turns into debt.
    pub(super) owed: Option<Timestamp>,
}

impl Refusal {
    fn turn(waits_for: impl Into<String>, hope: bool) -> Box<Self> {
        let (waits_for, gate) = (waits_for.into(), Gate::Turn);
        Box::new(Self { waits_for, gate, last_seen: None, hope, wake: None, owed: None })
    }
}

/// Whose turn it is.
#[derive(Default)]
pub(super) struct Turns<'a> {
    /// Who waits; all others may be changed now.
    pub(super) refused: BTreeMap<&'a NodeName, Refusal>,
    /// The batch of the agents that are changed now.
    pub(super) batch: Option<Batch>,
    /// Who is to go back from a change.
    pub(super) recalls: BTreeMap<&'a NodeName, Recall<'a>>,
}

/// Decides about every node that waits to be changed, or to go back.
pub(super) fn turns<'n, 'a: 'n>(
    draft: &Draft<'a>,
    (standings, hope): (&'n Standings<'n>, &'n Hope<'n>),
    prospects: &'n Prospects<'n>,
    members_change: bool,
) -> Turns<'n> {
    if !prospects.values().any(|prospect| prospect.is_due() || prospect.failed.is_some()) {
        return Turns::default();
    }
    let mut refused = BTreeMap::new();
    let around = Around::of(draft, (standings, hope), prospects);
    masters::refuse(&around, members_change, &mut refused);
    agents::turns(&around, refused)
}

/// Decides about every agent whose machine is to be replaced and has not begun to leave: those that are not named may begin.
pub(super) fn replacements<'n, 'a: 'n>(
    draft: &Draft<'a>,
    (standings, hope): (&'n Standings<'n>, &'n Hope<'n>),
    prospects: &'n Prospects<'n>,
    replaced: &Replaced<'n>,
) -> BTreeMap<&'n NodeName, Refusal> {
    agents::refuse_replaced(&Around::of(draft, (standings, hope), prospects), replaced)
}

/// The nodes whose machine is on its way out for another one, or is gone already: the last word of them is heard for a while.
fn parting<'a>(draft: &Draft<'a>) -> BTreeSet<&'a NodeName> {
    let (desired, observed) = (draft.desired, draft.observed);
    let leaves = |name: &NodeName, machine: &ResourcePath| {
        desired.is_replaced(machine) && observed.leaving.contains_key(name)
    };
    let gone =
        |machine: &ResourcePath| !observed.resources.contains_key(machine) && blind(draft, machine).is_none();
    let all = desired.nodes.iter();
    all.filter(|(name, node)| leaves(name, &node.machine) || gone(&node.machine))
        .map(|(name, _)| name)
        .collect()
}

impl Prospect<'_> {
    /// Whether it is still to be given to the node, and changes something there.
    fn is_due(&self) -> bool {
        let other = self.agent == AgentChange::Due || !self.differing.is_empty();
        !self.given && other && self.agent != AgentChange::NotInDepot && self.failed.is_none()
    }

    /// Whether the masters hold all for it that it shall run.
    fn has_all(&self) -> bool {
        self.given && self.whole
    }

    /// Whether the node does not run yet all that it shall.
    pub(super) fn is_behind(&self) -> bool {
        self.agent != AgentChange::None || !self.differing.is_empty()
    }
}

/// What decisions are made from.
struct Around<'a> {
    desired: &'a Desired,
    standings: &'a Standings<'a>,
    hope: &'a Hope<'a>,
    prospects: &'a Prospects<'a>,
    now: Timestamp,
    /// Since when somebody listens who is told of checks that run.
    listening: Timestamp,
    /// The nodes that are about to go, or whose machine is gone.
    parting: BTreeSet<&'a NodeName>,
    /// Those whose machine is to be replaced, and will not be in this run.
    staying: BTreeSet<&'a NodeName>,
}

impl<'a> Around<'a> {
    fn of<'b: 'a>(
        draft: &Draft<'b>,
        (standings, hope): (&'a Standings<'a>, &'a Hope<'a>),
        prospects: &'a Prospects<'a>,
    ) -> Self {
        let (desired, now, parting) = (draft.desired, draft.now, parting(draft));
        let replaced = desired.replacing.iter().filter(|name| standings.contains_key(*name));
        let staying = replaced.filter(|name| stays_for_good(draft, name)).collect();
        let listening = draft.observed.listening_since();
        Self { desired, standings, hope, prospects, now, listening, parting, staying }
    }

    fn nodes(&self, of: impl Fn(Role) -> bool) -> impl Iterator<Item = (&'a NodeName, &'a Standing<'a>)> {
        let nodes = self.standings.iter().filter(move |(_, standing)| of(standing.node.role));
        nodes.map(|(name, standing)| (*name, standing))
    }

    /// Whether a node that does not serve may do so again in this run, with its machine or with the next one.
    fn comes_back(&self, node: &NodeName) -> bool {
        if self.desired.replacing.contains(node) {
            !self.staying.contains(node)
        } else {
            !self.hope.is_stuck(node)
        }
    }

    /// What nodes shall run, in order of name.
    fn prospects(&self, of: impl Fn(Role) -> bool) -> impl Iterator<Item = (&'a NodeName, &'a Prospect<'a>)> {
        let all = self.prospects.iter().filter(move |(name, _)| of(self.standings[*name].node.role));
        all.map(|(name, prospect)| (*name, prospect))
    }

    /// Whether a component may be in use though it is not known to be healthy: its checks are still awaited, as they are
    /// after its agent came back.
    fn may_serve(&self, node: &NodeName, name: &ComponentName) -> bool {
        let status = self.standings[node].heard.and_then(|heard| heard.status.components.get(name));
        status.is_some_and(|status| status.phase == Phase::Settling) && !self.hope.is_stuck(node)
    }

    /// Whether `name` is `below`, or requires it, through however many others.
    fn stands_on(&self, name: &ComponentName, below: &ComponentName) -> bool {
        let renderer = &self.desired.renderer;
        name == below || renderer.requires(name).iter().any(|required| self.stands_on(required, below))
    }

    /// What nodes of a role carry of that which a change of `differing` interrupts.
    fn interrupted(&self, role: Role, differing: &[&ComponentName]) -> Vec<&'a ComponentName> {
        let carried = self.desired.carried[&role].iter();
        carried.filter(|name| differing.iter().any(|changed| self.stands_on(name, changed))).collect()
    }

    /// Whether waiting for any of these nodes may be of use.
    fn any_hope<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeName>) -> bool {
        nodes.into_iter().any(|node| !self.hope.is_stuck(node))
    }
}

/// Whether the node runs what the masters hold for it.
fn has_taken_up(standing: &Standing<'_>) -> bool {
    standing.heard.is_some()
        && !standing.giving
        && (planted!(OldHealthCounts) || standing.awaited().is_none())
}

/// Whether a node is about to change, or does. One that went back from its change is at rest.
pub(super) fn is_giving_or_changing(standing: &Standing<'_>) -> bool {
    let changes = |heard: &Heard| !has_taken_up(standing) && heard.status.fell_back.is_none();
    standing.giving || standing.heard.is_some_and(changes)
}

/// Whether the node is heard, runs what it was given, all of that is healthy, and it has not given up the agent that it
/// shall run.
pub(super) fn is_well(desired: &Desired, standing: &Standing<'_>) -> bool {
    let stays = |heard: &Heard| given_up(desired, heard).is_none();
    has_taken_up(standing) && all_healthy(standing) && standing.heard.is_some_and(stays)
}

/// Whether all that a node runs is healthy, whatever it shall run.
fn all_healthy(standing: &Standing<'_>) -> bool {
    let healthy =
        |heard: &Heard| heard.status.components.values().all(|component| component.phase == Phase::Healthy);
    standing.heard.is_some_and(healthy)
}

fn is_healthy(standing: &Standing<'_>, name: &ComponentName) -> bool {
    let status = standing.heard.and_then(|heard| heard.status.components.get(name));
    status.is_some_and(|status| status.phase == Phase::Healthy) && !standing.set_aside
}

/// How many of a group of private agents go on serving while others of it are changed or replaced.
pub(super) fn least_of_group(all: usize) -> usize {
    (all / 2).max(1)
}

/// Names for a wait: the first few.
pub(super) fn some_of<'n>(nodes: impl IntoIterator<Item = &'n NodeName>) -> String {
    let all: BTreeSet<&NodeName> = nodes.into_iter().collect();
    let first: Vec<&str> = all.iter().take(3).map(|node| node.as_str()).collect();
    match all.len().saturating_sub(first.len()) {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}
