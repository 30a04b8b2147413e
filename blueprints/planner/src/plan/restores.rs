//! Restores: every node that carries a component lays down the same snapshot, all of them together, and the pin goes when the
//! last has.
//!
//! What has a membership is laid down by one node, which founds it by that, and everybody else leaves what there was and joins:
//!
//! ```text
//! snapshot in a depot ──▶ founder chosen ──▶ laid down there ──▶ open to all others ──▶ the pin goes when they are in it
//!                               ▲                                     │
//!                               └──── its founder is away, and no majority of those that are masters of it is there
//! ```
//!
//! One restored member alone would never have a leader, and one at a time would be two stores that both think they are the
//! one. So this is the only change that masters are given at once. It stays pinned while some master cannot be reached: when
//! that comes back with what it had before, it lays down the same snapshot as all others did.

mod founders;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::ComponentManifest;
use castrum_model::names::{ComponentName, Digest, NodeName, Role};
use castrum_model::status::{ComponentStatus, Phase};

use super::changes::{Prospect, Prospects, some_of};
use super::draft::{Draft, Wait};
use super::hope::Hope;
use super::nodes::{Standing, Standings};
use super::{Action, Gate, charters};
use crate::desired::Desired;
use crate::lock::LockedRestore;
use crate::observed::Heard;

pub(super) use founders::{follow_founders, follow_founders_within, is_away};

/// How far restores are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ready {
    /// Those that can be laid down, since their snapshot is there to be fetched.
    there: BTreeMap<ComponentName, LockedRestore>,
    /// What is founded from a backup, until there is a master through which others can join it.
    closed: BTreeSet<ComponentName>,
}

impl Ready {
    pub(super) fn of(desired: &Desired, standings: &Standings<'_>, blobs: &BTreeSet<&Digest>) -> Self {
        let mut ready = Self::default();
        for (name, restore) in &desired.restores {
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
    pub(super) fn get(&self, name: &ComponentName) -> Option<&LockedRestore> {
        self.there.get(name)
    }

    /// Whether nobody may take part in a component, since it is not restored yet.
    pub(super) fn is_closed(&self, name: &ComponentName) -> bool {
        self.closed.contains(name)
    }

    /// The same for one node: its founder may as soon as there is something to restore it from.
    pub(super) fn is_closed_to(&self, name: &ComponentName, founder: bool) -> bool {
        self.is_closed(name) && !(founder && self.there.contains_key(name))
    }

    /// What keeps a component from being begun on a node on account of a restore, if anything does.
    pub(super) fn awaited(&self, desired: &Desired, node: &NodeName, name: &ComponentName) -> Option<String> {
        let founder = desired.founders.get(name);
        // Whoever may found it can be chosen when there is something to restore it from.
        let founds = founder.is_none_or(|founder| founder == node);
        let closed = self.is_closed_to(name, founds);
        let below = || desired.renderer.requires(name).iter().find(|required| self.is_closed(required));
        let closed = closed.then_some(name).or_else(below)?;
        Some(format!("{closed} to be restored from its backup"))
    }
}

/// Whether the manifest of a component tells a node to lay down what it has not.
pub(super) fn is_due(manifest: &ComponentManifest, status: Option<&ComponentStatus>) -> bool {
    let restored = status.and_then(|status| status.restored.as_ref());
    manifest.restore.as_ref().is_some_and(|restore| restored != Some(&restore.id))
}

/// Whether a node has restored every pending backup of the components that `name` requires.
///
/// The founder of `name` is only chosen after that. From then until it has restored `name`, the other masters get no manifest,
/// so a quorum store that still needed them would never start.
pub(super) fn requirements_restored(
    desired: &Desired,
    standing: &Standing<'_>,
    name: &ComponentName,
) -> bool {
    desired.renderer.requires(name).iter().filter(|required| !desired.renderer.has_membership(required)).all(
        |required| {
            desired.restores.get(required).is_none_or(|restore| has_laid_down(standing, required, restore))
        },
    )
}

/// Whether a node is to be given another part in what is restored, beside all others: what it has its part in is gone.
pub(super) fn rejoins(desired: &Desired, differing: &[&ComponentName]) -> bool {
    let refounded =
        |name: &ComponentName| desired.renderer.has_membership(name) && desired.restores.contains_key(name);
    differing.iter().any(|name| refounded(name) || founders::restored_below(desired, name).is_some())
}

/// Whether a node has become a member of what it is given a part in.
fn has_joined(prospect: Option<&Prospect<'_>>, standing: &Standing<'_>, name: &ComponentName) -> bool {
    let given = prospect.is_some_and(|prospect| prospect.given && !prospect.differing.contains(&name));
    given && is_healthy(standing, name)
}

/// Ends the restores that are laid down everywhere, and says what the others wait for.
pub(super) fn plan(
    draft: &mut Draft<'_>,
    (standings, hope): (&Standings<'_>, &Hope<'_>),
    (ready, prospects): (&Ready, &Prospects<'_>),
) {
    for (name, restore) in &draft.desired.restores {
        let has_founder = draft.desired.renderer.has_membership(name);
        let is_done = |node: &NodeName, standing: &Standing<'_>| {
            if !has_founder {
                return has_laid_down(standing, name, restore) && is_healthy(standing, name);
            }
            // Who cannot join now is told by the number of the founding to do so later.
            let late = standing.set_aside || hope.is_stuck(node);
            !ready.is_closed(name) && (late || has_joined(prospects.get(node), standing, name))
        };
        let carriers = standings.iter().filter(|(node, standing)| is_awaited(draft, (node, standing), name));
        let (done, missing): (Vec<_>, Vec<_>) =
            carriers.map(|(node, standing)| (*node, standing)).partition(|(node, s)| is_done(node, s));
        let founder = draft.desired.founders.get(name).and_then(|founder| standings.get(founder));
        let founder_is_away = has_founder && founder.is_none_or(|founder| is_away(draft, founder, name));
        // Where no machine is there yet, nobody is missing either. Another founder is a change for everybody, and belongs to it.
        if missing.is_empty() && !done.is_empty() && !founder_is_away {
            let action = Action::EndRestore { component: name.clone(), id: restore.id.clone() };
            draft.step(format!("end restore of {name}"), action, "it is laid down on every node");
            continue;
        }
        let may_come = |(node, standing): &(&NodeName, &Standing<'_>)| {
            !standing.set_aside && !hope.is_hopeless(name, node) && !hope.is_stuck(node)
        };
        let hope = missing.iter().any(may_come);
        let (waits_for, last_seen) = awaited(draft.desired, standings, (name, ready), &missing);
        let (subject, gate) = (format!("restore of {name}"), Gate::Component { component: name.clone() });
        let since = draft.observed.taken_at;
        draft.wait_in_hope(Wait { subject, waits_for, gate, last_seen, since, node: None }, hope);
    }
}

/// Whether a node has to have its part in a component before the restore of that is over. Who has no machine gets another one,
/// which holds nothing from before; a master that is no member is let in afterwards.
fn is_awaited(draft: &Draft<'_>, (node, standing): (&NodeName, &Standing<'_>), name: &ComponentName) -> bool {
    let desired = draft.desired;
    let is_member = || {
        let charter = charters::charter(desired, name);
        charter.is_none_or(|charter| charter.seats.contains_key(node))
    };
    desired.renderer.roles(name).contains(&standing.node.role)
        && (standing.node.role != Role::Master || is_member())
        && !founders::is_gone(draft, standing)
}

/// What a restore waits for, and what was last seen of that.
fn awaited(
    desired: &Desired,
    standings: &Standings<'_>,
    (name, ready): (&ComponentName, &Ready),
    missing: &[(&NodeName, &Standing<'_>)],
) -> (String, String) {
    let backup = || format!("the backup `{}`", desired.restores[name].backup);
    if ready.get(name).is_none() {
        let seen = format!("{} is on no master yet, and nothing was changed", backup());
        return ("its snapshot to be in the depot of a master".to_owned(), seen);
    }
    let names = some_of(missing.iter().map(|(node, _)| *node));
    if !desired.renderer.has_membership(name) {
        return (
            format!("{names} to lay it down and be healthy"),
            format!("{} is not laid down there", backup()),
        );
    }
    if !ready.is_closed(name) {
        return (format!("{names} to join it"), format!("it is founded from {}", backup()));
    }
    let all_else = "everybody else has what there was until then";
    let Some(founder) = desired.founders.get(name) else {
        return ("a master that can found it".to_owned(), format!("nobody was chosen yet; {all_else}"));
    };
    let note = standings.get(founder).and_then(|standing| held(standing.heard, name)?.note.clone());
    let seen = note.unwrap_or_else(|| format!("{} is not laid down there", backup()));
    (format!("{founder} to found it from the backup"), format!("{seen}; {all_else}"))
}

fn held<'a>(heard: Option<&'a Heard>, name: &ComponentName) -> Option<&'a ComponentStatus> {
    heard.and_then(|heard| heard.status.components.get(name))
}

fn has_laid_down(standing: &Standing<'_>, name: &ComponentName, restore: &LockedRestore) -> bool {
    held(standing.heard, name).is_some_and(|held| held.restored.as_ref() == Some(&restore.id))
}

/// Whether a node has said that it has its part in what is founded from a backup. An earlier agent tells no founding.
fn has_part(desired: &Desired, heard: Option<&Heard>, name: &ComponentName) -> bool {
    let restore = desired.restores.get(name).map(|restore| &restore.id);
    held(heard, name).is_some_and(|held| {
        held.founding == desired.renderer.founding(name)
            || (restore.is_some() && held.restored.as_ref() == restore)
    })
}

fn is_healthy(standing: &Standing<'_>, name: &ComponentName) -> bool {
    held(standing.heard, name).is_some_and(|held| held.phase == Phase::Healthy)
}
