//! Plans the restore of components from a backup.
//!
//! All nodes that run a component restore the same snapshot at the same time: a single restored member could not elect a leader.
//! This is the only change that all masters get at once. The restore stays pending until every master has applied it.
//!
//! A component with a bootstrap node is restored on that node only, and the other nodes join it. If the bootstrap node is lost,
//! another member takes over, provided that a majority has joined. Otherwise the restore starts again in a new epoch.

use castrum_model::manifest::ComponentManifest;
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::status::ComponentStatus;

use crate::cluster::members;
use crate::cluster::nodes::{Prospect, Prospects, Standing, Standings};
use crate::cluster::restores::{self, Ready};
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::observed::Heard;
use crate::plan::{Action, NodeList, StepReason, Subject, WaitReason};
use crate::safety::progress::Hope;

/// Whether the manifest of a component tells a node to lay down what it has not.
pub(crate) fn is_due(manifest: &ComponentManifest, status: Option<&ComponentStatus>) -> bool {
    let restored = status.and_then(|status| status.restored.as_ref());
    manifest.restore.as_ref().is_some_and(|restore| restored != Some(&restore.id))
}

/// Whether a node is to be given another part in what is restored, beside all others: what it has its part in is gone.
pub(crate) fn rejoins(desired: &Desired, differing: &[&ComponentName]) -> bool {
    let refounded = |name: &ComponentName| {
        desired.renderer.has_membership(name) && desired.state.restores().contains_key(name)
    };
    differing.iter().any(|name| refounded(name) || restored_below(desired, name).is_some())
}

/// Whether a node has become a member of what it is given a part in.
fn has_joined(prospect: Option<&Prospect<'_>>, standing: &Standing<'_>, name: &ComponentName) -> bool {
    let given = prospect.is_some_and(|prospect| prospect.given && !prospect.differing.contains(&name));
    given && restores::is_healthy(standing, name)
}

/// Ends the restores that are laid down everywhere, and says what the others wait for.
pub(crate) fn plan(
    draft: &mut Draft<'_>,
    standings: &Standings<'_>,
    hope: &Hope<'_>,
    ready: &Ready,
    prospects: &Prospects<'_>,
) {
    for (name, restore) in draft.desired.state.restores() {
        let has_founder = draft.desired.renderer.has_membership(name);
        let is_done = |node: &NodeName, standing: &Standing<'_>| {
            if !has_founder {
                return restores::has_laid_down(standing, name, restore)
                    && restores::is_healthy(standing, name);
            }
            // Who cannot join now is told by the number of the founding to do so later.
            let late = standing.set_aside || hope.is_stuck(node);
            !ready.is_closed(name) && (late || has_joined(prospects.get(node), standing, name))
        };
        let carriers = standings.iter().filter(|(node, standing)| is_awaited(draft, node, standing, name));
        let (done, missing): (Vec<_>, Vec<_>) =
            carriers.map(|(node, standing)| (*node, standing)).partition(|(node, s)| is_done(node, s));
        let founder =
            draft.desired.state.bootstrap_nodes().get(name).and_then(|founder| standings.get(founder));
        let founder_is_away =
            has_founder && founder.is_none_or(|founder| restores::is_away(draft, founder, name));
        // Where no machine is there yet, nobody is missing either. Another founder is a change for everybody, and belongs to it.
        if missing.is_empty() && !done.is_empty() && !founder_is_away {
            let action = Action::EndRestore { component: name.clone(), id: restore.id.clone() };
            draft.step(action, StepReason::RestoreComplete);
            continue;
        }
        let may_come = |(node, standing): &(&NodeName, &Standing<'_>)| {
            !standing.set_aside && !hope.is_hopeless(name, node) && !hope.is_stuck(node)
        };
        let hope = missing.iter().any(may_come);
        let (waits_for, last_seen) = awaited(draft.desired, standings, name, ready, &missing);
        let subject = Subject::Restore { component: name.clone() };
        let since = draft.observed.taken_at;
        draft.wait_in_hope(Wait { subject, waits_for, last_seen, since, node: None }, hope);
    }
}

/// Whether a node has to have its part in a component before the restore of that is over. Who has no machine gets another one,
/// which holds nothing from before; a master that is no member is let in afterwards.
fn is_awaited(draft: &Draft<'_>, node: &NodeName, standing: &Standing<'_>, name: &ComponentName) -> bool {
    let desired = draft.desired;
    let is_member = || {
        let charter = members::charter(desired, name);
        charter.is_none_or(|charter| charter.seats.contains_key(node))
    };
    desired.renderer.roles(name).contains(&standing.node.role)
        && (standing.node.role != Role::Master || is_member())
        && !restores::is_gone(draft, standing)
}

/// What a restore waits for, and what was last seen of that.
fn awaited(
    desired: &Desired,
    standings: &Standings<'_>,
    name: &ComponentName,
    ready: &Ready,
    missing: &[(&NodeName, &Standing<'_>)],
) -> (WaitReason, String) {
    let component = name.clone();
    let backup = || format!("the backup `{}`", desired.state.restores()[name].backup);
    if ready.get(name).is_none() {
        let seen = format!("{} is on no master yet, and nothing was changed", backup());
        return (WaitReason::RestoreSnapshot { component }, seen);
    }
    let nodes = NodeList::of(missing.iter().map(|(node, _)| *node));
    if !desired.renderer.has_membership(name) {
        return (
            WaitReason::RestoreOnNodes { component, nodes },
            format!("{} is not laid down there", backup()),
        );
    }
    if !ready.is_closed(name) {
        return (WaitReason::RestoreJoin { component, nodes }, format!("it is founded from {}", backup()));
    }
    let all_else = "everybody else has what there was until then";
    let Some(founder) = desired.state.bootstrap_nodes().get(name) else {
        return (
            WaitReason::RestoreBootstrapNode { component },
            format!("nobody was chosen yet; {all_else}"),
        );
    };
    let note = standings.get(founder).and_then(|standing| restores::held(standing.heard, name)?.note.clone());
    let seen = note.unwrap_or_else(|| format!("{} is not laid down there", backup()));
    (WaitReason::RestoreBootstrap { component, node: founder.clone() }, format!("{seen}; {all_else}"))
}

/// Goes on without the founders that are away.
pub(crate) fn follow_founders(draft: &mut Draft<'_>, standings: &Standings<'_>) {
    let desired = draft.desired;
    for (name, restore) in desired.state.restores() {
        let Some((founder, standing)) =
            desired.state.bootstrap_nodes().get(name).and_then(|f| standings.get_key_value(f))
        else {
            continue;
        };
        if !restores::is_away(draft, standing, name) {
            continue;
        }
        let others = || standings.iter().filter(|(node, s)| s.node.role == Role::Master && *node != founder);
        let masters = || others().filter(|(_, s)| restores::has_part(desired, last_word(s), name));
        let there = masters().filter(|(_, s)| !restores::is_away(draft, s, name));
        let component = name.clone();
        if there.clone().count() * 2 > masters().count() + 1 {
            // They may have to agree on a leader first.
            if let Some((other, _)) = there.clone().find(|(_, s)| restores::is_healthy(s, name)) {
                let (node, instead_of) = ((*other).clone(), Some((*founder).clone()));
                let reason = StepReason::BootstrapNodeLost { former: (*founder).clone(), node: node.clone() };
                draft.step(Action::Found { component, node, instead_of }, reason);
            }
        } else if others().any(|(_, s)| s.heard.is_some() && !s.set_aside) {
            let action = Action::RestoreAgain { component, id: restore.id.clone() };
            let reason = StepReason::RestoreWithoutMajority { former: (*founder).clone() };
            draft.step(action, reason);
        }
    }
}

/// The same for what is founded within something that is restored, as a network is: a backup may not have it, and its founder brings
/// it back.
pub(crate) fn follow_founders_within(draft: &mut Draft<'_>, standings: &Standings<'_>) {
    let desired = draft.desired;
    for (name, founder) in desired.state.bootstrap_nodes() {
        let Some(below) = restored_below(desired, name) else { continue };
        if standings.get(founder).is_some_and(|standing| !restores::is_away(draft, standing, below)) {
            continue;
        }
        let able = |s: &Standing<'_>| {
            let there = s.node.role == Role::Master && !restores::is_away(draft, s, below);
            there && restores::has_part(desired, s.heard, below) && restores::is_healthy(s, below)
        };
        if let Some((other, _)) = standings.iter().find(|(_, s)| able(s)) {
            let reason = StepReason::DependentBootstrapNodeLost {
                former: founder.clone(),
                node: (*other).clone(),
                component: below.clone(),
            };
            let (component, node, instead_of) = (name.clone(), (*other).clone(), Some(founder.clone()));
            draft.step(Action::Found { component, node, instead_of }, reason);
        }
    }
}

/// What is founded from a backup, and has `name` founded within it.
fn restored_below<'a>(desired: &'a Desired, name: &ComponentName) -> Option<&'a ComponentName> {
    let renderer = &desired.renderer;
    let restored =
        |of: &&ComponentName| renderer.has_membership(of) && desired.state.restores().contains_key(*of);
    renderer.requires(name).iter().find(restored).filter(|_| renderer.has_membership(name))
}

/// What a node has said last, however long ago.
fn last_word<'a>(standing: &Standing<'a>) -> Option<&'a Heard> {
    standing.seen?.heard.as_ref()
}
