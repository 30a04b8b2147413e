//! Decides when a component in a crash loop has failed, so that `apply` reports it without waiting for `timeouts.ready`.
//!
//! The node agent detects the crash loop. The planner adds what only it knows: a unit may crash because a dependency or a
//! quorum of its peers is not up yet.

use castrum_model::names::{ComponentName, Timestamp};
use castrum_model::status::Phase;
use itertools::Itertools;

use crate::cluster::nodes::{NodeState, waiting_since};
use crate::draft::Draft;
use crate::observed::ObservedNode;

/// How long a component must keep crashing, with all of its dependencies up, before it counts as failed. This
/// is longer than the node agent takes to notice that the crashes have stopped.
pub(crate) const GRACE_SECONDS: u32 = 20;

/// Since when `name`, or a component that it requires on the same node, has been in a crash loop that waiting will not fix.
pub(crate) fn crashing_since(
    draft: &Draft<'_>,
    node_state: &NodeState<'_>,
    name: &ComponentName,
) -> Option<Timestamp> {
    // Report no crash loop while a new manifest is on its way: it may contain the fix.
    if node_state.publishing || node_state.pending_manifest().is_some() {
        return None;
    }

    let status =
        node_state.heartbeat?.status.components.get(name).filter(|status| status.phase != Phase::Healthy)?;
    let renderer = &draft.desired.renderer;
    let requires = renderer.requires(name);
    let inherited = requires.iter().filter_map(|required| crashing_since(draft, node_state, required)).min();
    if inherited.is_some() || !status.crash_loop {
        return inherited;
    }

    let mut since = waiting_since(node_state, name, draft.now);
    for required in requires {
        let is_local = renderer.runs_on(required, node_state.node.kind());
        since = since.max(if is_local {
            healthy_since(node_state.observed?, required)?
        } else {
            on_most_masters(draft, |observation| healthy_since(observation, required))?
        });
    }

    if renderer.is_quorum(name) {
        since = since.max(on_most_masters(draft, |observation| started_since(observation, name))?);
    }
    Some(since)
}

fn healthy_since(observation: &ObservedNode, name: &ComponentName) -> Option<Timestamp> {
    observation.since.get(name).filter(|(phase, _)| *phase == Phase::Healthy).map(|(_, since)| *since)
}

fn started_since(observation: &ObservedNode, name: &ComponentName) -> Option<Timestamp> {
    let started = observation.furthest_phase.get(name).filter(|(phase, _)| *phase >= Phase::Starting);
    started.map(|(_, since)| *since).or_else(|| healthy_since(observation, name))
}

/// Since when a condition has been true on a majority of the masters. `None` if it is not.
fn on_most_masters(
    draft: &Draft<'_>,
    since: impl Fn(&ObservedNode) -> Option<Timestamp>,
) -> Option<Timestamp> {
    let times = draft.masters().filter_map(|(name, _)| since(draft.observed.nodes.get(name)?));
    times.sorted().nth(draft.masters().count() / 2)
}
