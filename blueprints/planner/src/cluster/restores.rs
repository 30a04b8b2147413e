//! The progress of pending restores: which snapshots are available, and which nodes have restored them.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest, NodeName, Role};
use castrum_model::status::{ComponentStatus, Phase};

use super::members;
use super::nodes::{Standing, Standings};
use crate::desired::Desired;
use crate::draft::Draft;
use crate::lock::PendingRestore;
use crate::observed::Heard;
use crate::plan::WaitReason;

/// How far restores are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ready {
    /// Those that can be laid down, since their snapshot is there to be fetched.
    there: BTreeMap<ComponentName, PendingRestore>,
    /// What is founded from a backup, until there is a master through which others can join it.
    closed: BTreeSet<ComponentName>,
}

impl Ready {
    pub(crate) fn of(desired: &Desired, standings: &Standings<'_>, blobs: &BTreeSet<&Digest>) -> Self {
        let mut ready = Self::default();
        for (name, restore) in desired.state.restores() {
            if blobs.contains(&restore.snapshot.digest) {
                ready.there.insert(name.clone(), restore.clone());
            }
            let lets_in = |standing: &Standing<'_>| {
                let there = standing.node.role == Role::Master && standing.address.is_some();
                there && has_part(desired, standing.heard, name) && is_healthy(standing, name)
            };
            if desired.renderer.has_membership(name) && !standings.values().any(lets_in) {
                ready.closed.insert(name.clone());
            }
        }
        ready
    }

    /// The restore of a component, if it can be laid down.
    pub(crate) fn get(&self, name: &ComponentName) -> Option<&PendingRestore> {
        self.there.get(name)
    }

    /// Whether nobody may take part in a component, since it is not restored yet.
    pub(crate) fn is_closed(&self, name: &ComponentName) -> bool {
        self.closed.contains(name)
    }

    /// The same for one node: its founder may as soon as there is something to restore it from.
    pub(crate) fn is_closed_to(&self, name: &ComponentName, founder: bool) -> bool {
        self.is_closed(name) && !(founder && self.there.contains_key(name))
    }

    /// What keeps a component from being begun on a node on account of a restore, if anything does.
    pub(crate) fn awaited(
        &self,
        desired: &Desired,
        node: &NodeName,
        name: &ComponentName,
    ) -> Option<WaitReason> {
        let founder = desired.state.bootstrap_nodes().get(name);
        // Whoever may found it can be chosen when there is something to restore it from.
        let founds = founder.is_none_or(|founder| founder == node);
        let closed = self.is_closed_to(name, founds);
        let below = || desired.renderer.requires(name).iter().find(|required| self.is_closed(required));
        let closed = closed.then_some(name).or_else(below)?;
        Some(WaitReason::RestoredData { component: name.clone(), restored: closed.clone() })
    }
}

/// Whether a node has restored every pending backup of the components that `name` requires.
///
/// The founder of `name` is only chosen after that. From then until it has restored `name`, the other masters get no manifest,
/// so a quorum store that still needed them would never start.
pub(crate) fn requirements_restored(
    desired: &Desired,
    standing: &Standing<'_>,
    name: &ComponentName,
) -> bool {
    desired.renderer.requires(name).iter().filter(|required| !desired.renderer.has_membership(required)).all(
        |required| {
            desired
                .state
                .restores()
                .get(required)
                .is_none_or(|restore| has_laid_down(standing, required, restore))
        },
    )
}

pub(crate) fn held<'a>(heard: Option<&'a Heard>, name: &ComponentName) -> Option<&'a ComponentStatus> {
    heard.and_then(|heard| heard.status.components.get(name))
}

pub(crate) fn has_laid_down(standing: &Standing<'_>, name: &ComponentName, restore: &PendingRestore) -> bool {
    held(standing.heard, name).is_some_and(|held| held.restored.as_ref() == Some(&restore.id))
}

/// Whether a node has said that it has its part in what is founded from a backup. An earlier agent tells no founding.
pub(crate) fn has_part(desired: &Desired, heard: Option<&Heard>, name: &ComponentName) -> bool {
    let restore = desired.state.restores().get(name).map(|restore| &restore.id);
    held(heard, name).is_some_and(|held| {
        held.founding == desired.renderer.founding(name)
            || (restore.is_some() && held.restored.as_ref() == restore)
    })
}

pub(crate) fn is_healthy(standing: &Standing<'_>, name: &ComponentName) -> bool {
    held(standing.heard, name).is_some_and(|held| held.phase == Phase::Healthy)
}

/// Whether nobody waits for a node to take part in a component: it holds up nobody any more, or its machine is another one now.
pub(crate) fn is_away(draft: &Draft<'_>, standing: &Standing<'_>, name: &ComponentName) -> bool {
    let seat = members::charter(draft.desired, name)
        .and_then(|charter| charter.seats.get(standing.node.machine.name.as_str()));
    let another = seat.zip(standing.address).is_some_and(|(seat, address)| seat.address != address);
    standing.set_aside || another || is_gone(draft, standing)
}

/// Whether a node has no machine.
pub(crate) fn is_gone(draft: &Draft<'_>, standing: &Standing<'_>) -> bool {
    let observed = draft.observed;
    let seen = observed.resources.contains_key(&standing.node.machine) || !observed.blind.is_empty();
    standing.heard.is_none() && !seen
}
