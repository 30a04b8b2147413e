//! Late: a master that falls silent in its turn would make its change when it is back, whoever else is missing by then.
//!
//! So what it has not taken up is taken back once it is set aside: the next manifest of its name is for no machine, and of those
//! before it nobody is told any more. It comes back as it was, and is given the change in its turn. If it has taken it up after
//! all, it goes on with that.

use std::sync::Arc;

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::status::NodeStatus;

use crate::desired::Desired;
use crate::plan::Action;
use crate::plan::draft::Draft;
use crate::plan::nodes::Standing;

/// Whether a master that is set aside was given a change of what masters are members of, and did not say that it has taken that up.
pub(in crate::plan) fn is_late(desired: &Desired, standing: &Standing<'_>) -> bool {
    let silent = standing.node.role == Role::Master && standing.set_aside && standing.heard.is_none();
    let seen = standing.seen.filter(|_| silent && desired.restores.is_empty());
    let Some((seen, last, awaited)) =
        seen.and_then(|seen| Some((seen, seen.heard.as_ref()?, seen.awaited()?)))
    else {
        return false;
    };
    let status = &last.status;
    let went_back = status.fell_back.as_ref().is_some_and(|fall| fall.generation >= awaited.generation);
    if went_back {
        return false;
    }
    let renderer = &desired.renderer;
    let mut stores = renderer.names().filter(|name| renderer.is_quorum(name) || renderer.has_charter(name));
    stores.any(|name| is_interrupted(desired, (status, seen.manifest.as_deref()), name))
}

/// Whether a manifest interrupts a component that runs on the node. One that is not known may do anything.
fn is_interrupted(
    desired: &Desired,
    (status, manifest): (&NodeStatus, Option<&Manifest>),
    name: &ComponentName,
) -> bool {
    let Some(runs) = status.components.get(name) else { return false };
    let wanted = |manifest: &Manifest| {
        let wanted = manifest.components.iter().find(|component| component.name == *name);
        wanted.is_none_or(|wanted| wanted.digest != runs.applied)
    };
    let requires = desired.renderer.requires(name);
    manifest.is_none_or(wanted)
        || requires.iter().any(|required| is_interrupted(desired, (status, manifest), required))
}

/// Takes back what a master has not taken up; `next` is anything that it could be given.
pub(in crate::plan) fn take_back(
    draft: &mut Draft<'_>,
    (name, standing): (&NodeName, &Standing<'_>),
    next: &Manifest,
) {
    let published = standing.seen.and_then(|seen| seen.published.as_ref());
    let generation = published.map_or(0, |published| published.generation) + 1;
    let manifest = Manifest { generation, ..next.clone().for_no_machine() };
    let content = manifest.content.clone();
    let reason = "it fell silent in its turn, and is to come back as it was";
    let action = Action::Publish { manifest: Arc::new(manifest), content };
    draft.step(format!("publish {name}@{generation}"), action, reason);
}
