//! Publishing: a node is given its next manifest, or it is said what that waits for.

use std::sync::Arc;

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::planted;
use castrum_model::status::FellBack;

use super::{Held, held_content};
use crate::plan::changes::{AgentChange, Prospect, Recall, Refusal, Turns, with_terms};
use crate::plan::charters::{about, beside};
use crate::plan::contents::Content;
use crate::plan::draft::{Draft, Wait};
use crate::plan::nodes::Standing;
use crate::plan::survey::Survey;
use crate::plan::{Action, Area, Gate, RECALLED, Withheld, availability, keys, restores};

pub(super) fn publish(
    draft: &mut Draft<'_>,
    held: &Held<'_>,
    content: &Content,
    (prospect, turns, survey): (&Prospect<'_>, &Turns<'_>, &Survey<'_>),
) {
    let refused = turns.refused.get(held.name);
    let nothing_yet = held_content(held.standing).is_none() && content.components.is_empty();
    if let Some(fall) = prospect.failed {
        return await_another(draft, held, fall);
    }
    if let Some(recall) = turns.recalls.get(held.name) {
        return match refused {
            Some(refusal) => await_turn(draft, held, (refusal, prospect)),
            None => give(draft, held, recalling(&content.manifest, recall)),
        };
    }
    let told = &held.heard.status.components;
    let restore_due =
        content.components.iter().any(|r| restores::is_due(&r.manifest, told.get(&r.manifest.name)));
    let closed = |name: &&ComponentName| match draft.desired.founders.get(*name) {
        // Without a founder the manifest keeps the node in its current membership, so another restore can go first.
        None if restore_due => false,
        founder => survey.restores.is_closed_to(name, founder == Some(held.name)),
    };
    // The restore waits for its founder, and says so.
    if prospect.given || nothing_yet || prospect.differing.iter().any(closed) {
        return;
    }
    if prospect.agent == AgentChange::NotInDepot {
        let waits_for = "the agent that it shall run to be in the depot".to_owned();
        return await_depot(draft, held, (Gate::Program, waits_for), survey);
    }
    // Whoever is given what cannot be fetched takes the turn of others, and is not well for as long.
    let bundle = |name: &ComponentName| draft.desired.renderer.bundle(name);
    let lacking = |name: &&&ComponentName| bundle(name).is_some_and(|b| !survey.blobs.contains(&b.digest));
    if let Some(component) = prospect.differing.iter().find(lacking) {
        let waits_for = format!("the bundle of {component} to be in the depot");
        let gate = Gate::Bundle { component: (**component).clone() };
        return await_depot(draft, held, (gate, waits_for), survey);
    }
    let restores = restore_due || restores::rejoins(draft.desired, &prospect.differing);
    let ended = keys::interrupts_nothing(draft.desired, held, &prospect.differing);
    if let Some(refusal) = refused.filter(|_| !restores && !ended) {
        return match beside(held, &content.manifest) {
            Some((manifest, reason)) => give(draft, held, (manifest, reason)),
            None => await_turn(draft, held, (refusal, prospect)),
        };
    }
    let mut manifest = with_terms(draft.observed, (draft.desired, held.name), &content.manifest);
    if let Some(terms) = manifest.probation.as_mut().filter(|_| held.standing.node.role != Role::Master) {
        // What changes no component leaves the node in the batch that it is in.
        let own = held.heard.status.way_back.as_ref().map(|way| &way.batch);
        terms.batch = if prospect.differing.is_empty() { own } else { turns.batch.as_ref() }.cloned();
    }
    let reason = if restores {
        "its data is replaced by that of a backup".to_owned()
    } else {
        reason(draft, held, (&manifest, prospect))
    };
    give(draft, held, (manifest, reason));
}

/// Why a node is given a manifest.
fn reason(draft: &Draft<'_>, held: &Held<'_>, (manifest, prospect): (&Manifest, &Prospect<'_>)) -> String {
    let status = &held.heard.status;
    let available = availability::changes(status, manifest);
    let other_keys = !keys::is_equipped(draft.desired, held.name, status);
    let opens = manifest.components.iter().any(|component| !status.components.contains_key(&component.name));
    match (prospect.agent != AgentChange::None, prospect.differing.is_empty(), available) {
        (false, true, None) if let Some(order) = manifest.orders.values().next() => about(order),
        (true, true, _) => "its agent changes".to_owned(),
        (true, false, _) => "its agent and its components change".to_owned(),
        (false, false, _) if other_keys => "its keys change, and what reads them is restarted".to_owned(),
        (false, true, _) if other_keys => "its keys change".to_owned(),
        (false, false, _) => "its components change".to_owned(),
        (false, true, Some(want)) => format!("it is to be {want}"),
        (false, true, None) if opens => "components have opened".to_owned(),
        (false, true, None) => "nothing of what it runs is restarted".to_owned(),
    }
}

/// What a node holds, with the word to go back.
fn recalling(held: &Manifest, Recall { because, to }: &Recall<'_>) -> (Manifest, String) {
    let manifest = Manifest { recall: (*to).clone(), ..held.clone() }.sealed();
    (manifest, format!("{RECALLED}, as {because} of its batch did"))
}

/// The generation of the next manifest of a node.
pub(in crate::plan) fn next_generation(standing: &Standing<'_>) -> u64 {
    let published = standing.seen.and_then(|seen| seen.published.as_ref()).map(|p| p.generation);
    let heard = standing.heard.map(|heard| heard.status.generation);
    published.max(heard).unwrap_or_default() + u64::from(!planted!(GenerationKept))
}

/// The step that gives a node a manifest.
pub(in crate::plan) fn step_id(name: &NodeName, generation: u64) -> String {
    format!("publish {name}@{generation}")
}

/// Whether a node gets its next manifest no more in this run.
pub(in crate::plan) fn is_withheld(draft: &Draft<'_>, name: &NodeName, standing: &Standing<'_>) -> bool {
    !draft.observed.failures.is_empty() && draft.has_given_up(&step_id(name, next_generation(standing)))
}

fn give(draft: &mut Draft<'_>, held: &Held<'_>, (manifest, reason): (Manifest, String)) {
    let generation = next_generation(held.standing);
    let (id, content) = (step_id(held.name, generation), manifest.content.clone());
    let manifest = Arc::new(Manifest { generation, ..manifest });
    draft.step(id, Action::Publish { manifest, content }, reason);
}

fn await_depot(
    draft: &mut Draft<'_>,
    held: &Held<'_>,
    (gate, waits_for): (Gate, String),
    survey: &Survey<'_>,
) {
    let wait = Wait {
        subject: format!("change of {}", held.name),
        waits_for,
        gate,
        last_seen: format!("{} is at generation {}", held.name, held.heard.status.generation),
        since: draft.observed.taken_at,
        node: Some(held.name.clone()),
    };
    draft.wait_in_hope(wait, !survey.depot_is_stuck);
}

/// The node has tried what it shall run, and went back: the same is not tried again by itself.
fn await_another(draft: &mut Draft<'_>, held: &Held<'_>, fall: &FellBack) {
    let components: Vec<&str> = fall.components.keys().map(ComponentName::as_str).collect();
    let at_fault: Vec<&str> = fall.at_fault().map(|(name, _)| name.as_str()).collect();
    let (components, at_fault) = (components.join(", "), at_fault.join(", "));
    let since = held.heard.by_our_clock(fall.at);
    let reason = format!("it went back to what it ran before the change of {components}: {}", fall.why);
    draft.debt(format!("change of {}", held.name), reason, since, Area::Health);
    draft.blocked_by_debt(Wait {
        subject: format!("change of {}", held.name),
        waits_for: format!("another change of {at_fault}, or to be told to try the same again"),
        gate: Gate::FellBack { generation: fall.generation },
        last_seen: fall.why.clone(),
        since,
        node: Some(held.name.clone()),
    });
}

fn await_turn(draft: &mut Draft<'_>, held: &Held<'_>, (refusal, prospect): (&Refusal, &Prospect<'_>)) {
    if let Some(at) = refusal.wake {
        draft.wake(at);
    }
    if !refusal.hope && refusal.gate == Gate::Turn {
        let differing = prospect.differing.iter().map(|name| (*name).clone()).collect();
        draft.withhold(Withheld { node: held.name.clone(), differing });
    }
    let at = || format!("{} is at generation {}", held.name, held.heard.status.generation);
    let wait = Wait {
        subject: format!("change of {}", held.name),
        waits_for: refusal.waits_for.clone(),
        gate: refusal.gate.clone(),
        last_seen: refusal.last_seen.clone().unwrap_or_else(at),
        since: refusal.owed.unwrap_or(draft.observed.taken_at),
        node: Some(held.name.clone()),
    };
    if let (Some(since), false) = (refusal.owed, refusal.hope) {
        if let Gate::Canary { node } = &refusal.gate {
            // Many wait for the same node: that is told once.
            let reason = format!("{}, and nobody else gets that", wait.last_seen);
            draft.debt_once(format!("change of {node}"), reason, since, Area::Health);
        } else {
            let reason = format!("it waits for {}: {}", wait.waits_for, wait.last_seen);
            draft.debt(wait.subject.clone(), reason, since, Area::Health);
        }
    }
    draft.wait_in_hope(wait, refusal.hope);
}
