//! Decides which nodes may be changed in this round.
//!
//! Masters go first, one at a time, so that no agent is newer than the masters that it depends on. Then one canary per group is
//! changed, and then batches of agents. The schedule keeps no state: it is derived from the observed manifests and health.

pub(super) mod agents;
pub(super) mod masters;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::Batch;
use castrum_model::names::{ComponentName, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::status::Phase;

use super::replacement::{Replaced, stays_for_good};
use crate::cluster::nodes::{Prospect, Prospects, Standing, Standings};
use crate::desired::Desired;
use crate::draft::Draft;
use crate::infra::resources::blind;
use crate::plan::WaitReason;
use crate::safety::progress::Hope;
use agents::batches::Recall;

/// Why a node is not changed now.
#[derive(Debug, Clone)]
pub(crate) struct Refusal {
    /// What it waits for.
    pub(crate) waits_for: WaitReason,
    /// What was last seen of that, where the node itself does not tell.
    pub(crate) last_seen: Option<String>,
    /// Whether it may still come in this run.
    pub(crate) hope: bool,
    /// When it is to be asked again at the latest.
    pub(crate) wake: Option<Timestamp>,
    /// Since when something has been lacking that turns into debt.
    pub(crate) owed: Option<Timestamp>,
}

impl Refusal {
    fn new(waits_for: WaitReason, hope: bool) -> Box<Self> {
        Box::new(Self { waits_for, last_seen: None, hope, wake: None, owed: None })
    }
}

/// Whose turn it is.
#[derive(Default)]
pub(crate) struct Turns<'a> {
    /// Who waits; all others may be changed now.
    pub(crate) refused: BTreeMap<&'a NodeName, Refusal>,
    /// The batch of the agents that are changed now.
    pub(crate) batch: Option<Batch>,
    /// Who is to go back from a change.
    pub(crate) recalls: BTreeMap<&'a NodeName, Recall<'a>>,
}

/// Decides about every node that waits to be changed, or to go back.
pub(super) fn turns<'n, 'a: 'n>(
    draft: &Draft<'a>,
    standings: &'n Standings<'n>,
    hope: &'n Hope<'n>,
    prospects: &'n Prospects<'n>,
    members_change: bool,
) -> Turns<'n> {
    if !prospects.values().any(|prospect| prospect.is_due() || prospect.failed.is_some()) {
        return Turns::default();
    }
    let mut refused = BTreeMap::new();
    let around = Around::of(draft, standings, hope, prospects);
    masters::refuse(&around, members_change, &mut refused);
    agents::turns(&around, refused)
}

/// Decides about every agent whose machine is to be replaced and has not begun to leave: those that are not named may begin.
pub(super) fn replacements<'n, 'a: 'n>(
    draft: &Draft<'a>,
    standings: &'n Standings<'n>,
    hope: &'n Hope<'n>,
    prospects: &'n Prospects<'n>,
    replaced: &Replaced<'n>,
) -> BTreeMap<&'n NodeName, Refusal> {
    agents::refuse_replaced(&Around::of(draft, standings, hope, prospects), replaced)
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
        standings: &'a Standings<'a>,
        hope: &'a Hope<'a>,
        prospects: &'a Prospects<'a>,
    ) -> Self {
        let (desired, now, parting) = (draft.desired, draft.now, parting(draft));
        let replaced =
            desired.state.replaced_nodes().into_iter().filter(|name| standings.contains_key(*name));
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
        if self.desired.state.is_replaced(node) {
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
