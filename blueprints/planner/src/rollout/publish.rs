//! Publishes a node's next manifest, or records what the change waits for.
//!
//! A master that becomes unreachable during its turn would apply its change whenever it returns, even if other masters are down
//! by then. So its pending manifest is revoked, and it gets the change again in a later turn.

use std::sync::Arc;

use castrum_model::manifest::{ComponentManifest, Manifest, MemberOrder};
use castrum_model::names::{ComponentName, Role};
use castrum_model::status::{FellBack, NodeStatus};

use super::manifests::Content;
use super::schedule::masters::with_terms;
use super::schedule::{Refusal, Turns};
use super::{availability, keys};
use crate::cluster::nodes::{self, AgentChange, Held, Prospect, Standing};
use crate::cluster::readiness::Survey;
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::plan::{Action, Area, FailureReason, Gate, StepReason, Subject, WaitReason, Withheld};
use crate::restore;

pub(super) fn publish(
    draft: &mut Draft<'_>,
    held: &Held<'_>,
    content: &Content,
    prospect: &Prospect<'_>,
    turns: &Turns<'_>,
    survey: &Survey<'_>,
) {
    let refused = turns.refused.get(held.name);
    let nothing_yet = nodes::held_content(held.standing).is_none() && content.components.is_empty();
    if let Some(fall) = prospect.failed {
        return await_another(draft, held, fall);
    }
    if let Some(recall) = turns.recalls.get(held.name) {
        return match refused {
            Some(refusal) => await_turn(draft, held, refusal, prospect),
            None => {
                let manifest = Manifest { recall: recall.to.clone(), ..content.manifest.clone() }.sealed();
                give(draft, held, manifest, StepReason::BatchRollback { cause: recall.because.clone() });
            }
        };
    }
    let told = &held.heard.status.components;
    let restore_due =
        content.components.iter().any(|r| restore::is_due(&r.manifest, told.get(&r.manifest.name)));
    let closed = |name: &&ComponentName| match draft.desired.state.bootstrap_nodes().get(*name) {
        // Without a founder the manifest keeps the node in its current membership, so another restore can go first.
        None if restore_due => false,
        founder => survey.restores.is_closed_to(name, founder == Some(held.name)),
    };
    // The restore waits for its founder, and says so.
    if prospect.given || nothing_yet || prospect.differing.iter().any(closed) {
        return;
    }
    if prospect.agent == AgentChange::NotInDepot {
        return await_depot(draft, held, WaitReason::AgentBinary, survey);
    }
    // Whoever is given what cannot be fetched takes the turn of others, and is not well for as long.
    let bundle = |name: &ComponentName| draft.desired.renderer.bundle(name);
    let lacking = |name: &&&ComponentName| bundle(name).is_some_and(|b| !survey.blobs.contains(&b.digest));
    if let Some(component) = prospect.differing.iter().find(lacking) {
        return await_depot(draft, held, WaitReason::Bundle { component: (**component).clone() }, survey);
    }
    let restores = restore_due || restore::rejoins(draft.desired, &prospect.differing);
    let ended = keys::interrupts_nothing(draft.desired, held, &prospect.differing);
    if let Some(refusal) = refused.filter(|_| !restores && !ended) {
        return match beside(held, &content.manifest) {
            Some((manifest, reason)) => give(draft, held, manifest, reason),
            None => await_turn(draft, held, refusal, prospect),
        };
    }
    let mut manifest = with_terms(draft.observed, draft.desired, held.name, &content.manifest);
    if let Some(terms) = manifest.probation.as_mut().filter(|_| held.standing.node.role != Role::Master) {
        // What changes no component leaves the node in the batch that it is in.
        let own = held.heard.status.way_back.as_ref().map(|way| &way.batch);
        terms.batch = if prospect.differing.is_empty() { own } else { turns.batch.as_ref() }.cloned();
    }
    let reason = if restores { StepReason::Restore } else { reason(draft, held, &manifest, prospect) };
    give(draft, held, manifest, reason);
}

/// Why a node is given a manifest.
fn reason(draft: &Draft<'_>, held: &Held<'_>, manifest: &Manifest, prospect: &Prospect<'_>) -> StepReason {
    let status = &held.heard.status;
    let available = availability::changes(status, manifest);
    let other_keys = !nodes::is_equipped(draft.desired, held.name, status);
    let opens = manifest.components.iter().any(|component| !status.components.contains_key(&component.name));
    match (prospect.agent != AgentChange::None, prospect.differing.is_empty(), available) {
        (false, true, None) if let Some(order) = manifest.orders.values().next() => about(order),
        (true, true, _) => StepReason::AgentChanged,
        (true, false, _) => StepReason::AgentAndComponentsChanged,
        (false, false, _) if other_keys => StepReason::KeysChangedWithRestart,
        (false, true, _) if other_keys => StepReason::KeysChanged,
        (false, false, _) => StepReason::ComponentsChanged,
        (false, true, Some(want)) => StepReason::Availability { want },
        (false, true, None) if opens => StepReason::ComponentsStarted,
        (false, true, None) => StepReason::NoRestart,
    }
}

fn give(draft: &mut Draft<'_>, held: &Held<'_>, manifest: Manifest, reason: StepReason) {
    let generation = nodes::next_generation(held.standing);
    let content = manifest.content.clone();
    let manifest = Arc::new(Manifest { generation, ..manifest });
    draft.step(Action::Publish { manifest, content }, reason);
}

fn await_depot(draft: &mut Draft<'_>, held: &Held<'_>, waits_for: WaitReason, survey: &Survey<'_>) {
    let wait = Wait {
        subject: Subject::Change { node: held.name.clone() },
        waits_for,
        last_seen: format!("{} is at generation {}", held.name, held.heard.status.generation),
        since: draft.observed.taken_at,
        node: Some(held.name.clone()),
    };
    draft.wait_in_hope(wait, !survey.depot_is_stuck);
}

/// The node has tried what it shall run, and went back: the same is not tried again by itself.
fn await_another(draft: &mut Draft<'_>, held: &Held<'_>, fall: &FellBack) {
    let at_fault = fall.at_fault().map(|(name, _)| name.clone()).collect();
    let wait = Wait {
        subject: Subject::Change { node: held.name.clone() },
        waits_for: WaitReason::OtherChange { components: at_fault, generation: fall.generation },
        last_seen: fall.why.to_string(),
        since: held.heard.by_our_clock(fall.at),
        node: Some(held.name.clone()),
    };
    let components = fall.components.keys().cloned().collect();
    draft.fail(wait, FailureReason::RolledBack { components, message: fall.why.to_string() }, Area::Health);
}

fn await_turn(draft: &mut Draft<'_>, held: &Held<'_>, refusal: &Refusal, prospect: &Prospect<'_>) {
    if let Some(at) = refusal.wake {
        draft.wake(at);
    }
    if !refusal.hope && refusal.waits_for.gate() == Gate::Turn {
        let differing = prospect.differing.iter().map(|name| (*name).clone()).collect();
        draft.withhold(Withheld { node: held.name.clone(), differing });
    }
    let at = || format!("{} is at generation {}", held.name, held.heard.status.generation);
    let wait = Wait {
        subject: Subject::Change { node: held.name.clone() },
        waits_for: refusal.waits_for.clone(),
        last_seen: refusal.last_seen.clone().unwrap_or_else(at),
        since: refusal.owed.unwrap_or(draft.observed.taken_at),
        node: Some(held.name.clone()),
    };
    if let (Some(since), false) = (refusal.owed, refusal.hope) {
        if let WaitReason::FailedCanary { node, .. } = &refusal.waits_for {
            // Many wait for the same node: that is told once.
            let reason = FailureReason::UnreachableAfterChange;
            draft.debt_once(Subject::Change { node: node.clone() }, reason, since, Area::Health);
        } else {
            let reason = FailureReason::Blocked {
                waits_for: wait.waits_for.clone(),
                last_seen: wait.last_seen.clone(),
            };
            draft.debt(wait.subject.clone(), reason, since, Area::Health);
        }
    }
    draft.wait_in_hope(wait, refusal.hope);
}

/// The reason for publishing a manifest that carries `order`.
fn about(order: &MemberOrder) -> StepReason {
    StepReason::MemberOrder { change: order.what, node: order.node.clone() }
}

/// What a master runs, and beside that what comes to it while all other changes wait, which may be for that: what it is asked to do
/// about members, and components that have opened on what stays as it is. What it was asked for and has not done is taken from it.
fn beside(held: &Held<'_>, wanted: &Manifest) -> Option<(Manifest, StepReason)> {
    let runs = held.standing.seen?.manifest.as_ref().filter(|runs| !runs.is_for_no_machine())?;
    let done = |(name, order): (&ComponentName, &MemberOrder)| {
        let status = held.heard.status.components.get(name);
        status.is_some_and(|status| status.seated == Some(order.serial))
    };
    let opened = opened_beside(runs, wanted);
    let reason = match wanted.orders.values().next() {
        Some(order) if runs.orders != wanted.orders => about(order),
        None if !runs.orders.iter().all(done) => StepReason::MemberOrderReassigned,
        _ if opened.is_empty() => return None,
        _ => StepReason::ComponentsStarted,
    };
    let mut manifest = Manifest { orders: wanted.orders.clone(), ..(**runs).clone() };
    manifest.components.extend(opened);
    manifest.components.sort_by_key(|component| component.wave);
    Some((manifest.sealed(), reason))
}

/// The components that are not on the node yet and stand on nothing that is to be changed.
fn opened_beside(runs: &Manifest, wanted: &Manifest) -> Vec<Arc<ComponentManifest>> {
    if (&runs.agent, &runs.credentials) != (&wanted.agent, &wanted.credentials) {
        return Vec::new();
    }
    let held = |name: &ComponentName| runs.components.iter().find(|component| component.name == *name);
    let stays =
        |other: &&Arc<ComponentManifest>| held(&other.name).is_none_or(|held| held.digest == other.digest);
    let on_what_stays = |component: &&Arc<ComponentManifest>| {
        let below = wanted.below(&component.name);
        wanted.components.iter().filter(|other| below.contains(&other.name)).all(|other| stays(&other))
    };
    let new = wanted.components.iter().filter(|component| held(&component.name).is_none());
    new.filter(on_what_stays).cloned().collect()
}

/// Whether a master that is set aside was given a change of what masters are members of, and did not say that it has taken that up.
pub(super) fn is_late(desired: &Desired, standing: &Standing<'_>) -> bool {
    let silent = standing.node.role == Role::Master && standing.set_aside && standing.heard.is_none();
    let seen = standing.seen.filter(|_| silent && desired.state.restores().is_empty());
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
    stores.any(|name| is_interrupted(desired, status, seen.manifest.as_deref(), name))
}

/// Whether a manifest interrupts a component that runs on the node. One that is not known may do anything.
fn is_interrupted(
    desired: &Desired,
    status: &NodeStatus,
    manifest: Option<&Manifest>,
    name: &ComponentName,
) -> bool {
    let Some(runs) = status.components.get(name) else { return false };
    let wanted = |manifest: &Manifest| {
        let wanted = manifest.components.iter().find(|component| component.name == *name);
        wanted.is_none_or(|wanted| wanted.digest != runs.applied)
    };
    let requires = desired.renderer.requires(name);
    manifest.is_none_or(wanted)
        || requires.iter().any(|required| is_interrupted(desired, status, manifest, required))
}

/// Takes back what a master has not taken up; `next` is anything that it could be given.
pub(super) fn take_back(draft: &mut Draft<'_>, standing: &Standing<'_>, next: &Manifest) {
    let published = standing.seen.and_then(|seen| seen.published.as_ref());
    let generation = published.map_or(0, |published| published.generation) + 1;
    let manifest = Manifest { generation, ..next.clone().for_no_machine() };
    let content = manifest.content.clone();
    let reason = StepReason::ManifestRevoked;
    let action = Action::Publish { manifest: Arc::new(manifest), content };
    draft.step(action, reason);
}
