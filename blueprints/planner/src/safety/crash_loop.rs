//! Decides when a component in a crash loop has failed, so that `apply` reports it without waiting for `timeouts.ready`.
//!
//! The node agent detects the crash loop. The planner adds what only it knows: a unit may crash because a dependency or a
//! quorum of its peers is not up yet.

use castrum_model::names::{ComponentName, Role, Timestamp};
use castrum_model::status::Phase;

use crate::cluster::nodes::{Standing, awaited_since};
use crate::draft::Draft;
use crate::observed::NodeSeen;

/// How long a crash loop must last in this run with all dependencies up. Longer than an agent takes to see that a loop has ended.
pub(crate) const GRACE_SECONDS: u32 = 20;

/// Since when `name`, or a component that it requires on the same node, has been in a crash loop that waiting will not fix.
pub(crate) fn since(draft: &Draft<'_>, standing: &Standing<'_>, name: &ComponentName) -> Option<Timestamp> {
    // A new manifest may contain the fix.
    if standing.giving || standing.awaited().is_some() {
        return None;
    }
    let status =
        standing.heard?.status.components.get(name).filter(|status| status.phase != Phase::Healthy)?;
    let renderer = &draft.desired.renderer;
    let requires = renderer.requires(name);
    let inherited = requires.iter().filter_map(|required| since(draft, standing, required)).min();
    if inherited.is_some() || !status.crash_loop {
        return inherited;
    }
    let mut since = awaited_since(standing, name, draft.now);
    for required in requires {
        let is_local = renderer.roles(required).contains(&standing.node.role);
        since = since.max(if is_local {
            healthy_since(standing.seen?, required)?
        } else {
            on_most_masters(draft, |seen| healthy_since(seen, required))?
        });
    }
    if renderer.is_quorum(name) {
        since = since.max(on_most_masters(draft, |seen| started_since(seen, name))?);
    }
    Some(since)
}

fn healthy_since(seen: &NodeSeen, name: &ComponentName) -> Option<Timestamp> {
    seen.since.get(name).filter(|(phase, _)| *phase == Phase::Healthy).map(|(_, since)| *since)
}

fn started_since(seen: &NodeSeen, name: &ComponentName) -> Option<Timestamp> {
    let started = seen.striving.get(name).filter(|(phase, _)| *phase >= Phase::Starting);
    started.map(|(_, since)| *since).or_else(|| healthy_since(seen, name))
}

/// Since when a condition has been true on a majority of the masters.
fn on_most_masters(draft: &Draft<'_>, since: impl Fn(&NodeSeen) -> Option<Timestamp>) -> Option<Timestamp> {
    let masters: Vec<_> = draft.desired.nodes.iter().filter(|(_, node)| node.role == Role::Master).collect();
    let mut times: Vec<_> =
        masters.iter().filter_map(|(name, _)| since(draft.observed.nodes.get(*name)?)).collect();
    times.sort();
    times.get(masters.len() / 2).copied()
}
