//! Starts components in dependency order, and waits for them to become healthy.
//!
//! A component starts when its dependencies are healthy on the same node and on the masters (a majority for a quorum store).
//! A started component is not stopped when a dependency fails later.

use std::collections::BTreeSet;

use castrum_config::render::Renderer;
use castrum_model::names::{ComponentName, Timestamp};
use castrum_model::status::Phase;

use crate::cluster::nodes::{self, Held};
use crate::cluster::readiness::{Survey, waits};
use crate::draft::{Draft, Wait};
use crate::plan::{Area, FailureReason, Subject, WaitReason};
use crate::safety::crash_loop;
use crate::safety::progress::Hope;

/// The components of a node that are open, in boot order; the others are recorded as waiting.
pub(super) fn open<'a>(
    draft: &mut Draft<'a>,
    survey: &Survey<'_>,
    hope: &Hope<'_>,
    held: &Held<'_>,
) -> Vec<&'a ComponentName> {
    let desired = draft.desired;
    let mut open = Vec::new();
    for name in &desired.carried[&held.standing.node.role] {
        if nodes::is_open(held.standing, name) {
            open.push(name);
            continue;
        }
        let founder = desired.state.bootstrap_nodes().get(name);
        let waits = waits(draft, survey, held, name).or_else(|| match founder {
            _ if !desired.renderer.has_membership(name) || founder == Some(held.name) => None,
            None => Some(WaitReason::BootstrapNode { component: name.clone() }),
            Some(_) if survey.is_founded(name) => None,
            Some(founder) => Some(WaitReason::Bootstrap { component: name.clone(), node: founder.clone() }),
        });
        match waits {
            None => open.push(name),
            Some(waits_for) => {
                let wait = Wait {
                    subject: Subject::Component { component: name.clone(), node: held.name.clone() },
                    last_seen: last_seen(&desired.renderer, held, desired.renderer.requires(name)),
                    waits_for,
                    since: since(survey, desired.renderer.requires(name)).max(held.heard.status.started_at),
                    node: Some(held.name.clone()),
                };
                draft.wait_in_hope(wait, !hope.is_hopeless(name, held.name));
            }
        }
    }
    open
}

fn since(survey: &Survey<'_>, requires: &BTreeSet<ComponentName>) -> Timestamp {
    requires.iter().map(|name| survey.since(name)).max().unwrap_or_default()
}

fn last_seen(renderer: &Renderer, held: &Held<'_>, requires: &BTreeSet<ComponentName>) -> String {
    let here = requires.iter().filter_map(|name| Some((name, held.heard.status.components.get(name)?)));
    let seen: Vec<_> = here.map(|(name, status)| nodes::describe(renderer, name, status)).collect();
    if seen.is_empty() {
        format!("{} is at generation {}", held.name, held.heard.status.generation)
    } else {
        seen.join("; ")
    }
}

/// Records what a node has yet to reach, and sets aside what took too long.
pub(super) fn await_health(draft: &mut Draft<'_>, held: &Held<'_>, open: &[&ComponentName], went_back: bool) {
    if let Some(given_up) = nodes::given_up(draft.desired, held.heard) {
        let reason = FailureReason::AgentRolledBack {
            node: held.name.clone(),
            agent: given_up.agent.clone(),
            message: given_up.reason.clone(),
        };
        let wait = Wait {
            subject: Subject::AgentUpdate { node: held.name.clone() },
            waits_for: WaitReason::WorkingAgent,
            last_seen: reason.to_string(),
            since: held.heard.at,
            node: Some(held.name.clone()),
        };
        draft.fail(wait, reason, Area::Platform);
    }
    let told = !went_back && await_manifest(draft, held);
    await_agent(draft, held, told);
    for name in open {
        let status = held.heard.status.components.get(*name);
        if status.is_some_and(|status| status.phase == Phase::Healthy) {
            continue;
        }
        let since = nodes::awaited_since(held.standing, name, draft.now);
        let wait = Wait {
            subject: Subject::Component { component: (*name).clone(), node: held.name.clone() },
            waits_for: WaitReason::Checks { component: (*name).clone() },
            last_seen: status.map_or_else(
                || "the agent has not begun with it".to_owned(),
                |s| nodes::describe(&draft.desired.renderer, name, s),
            ),
            since,
            node: Some(held.name.clone()),
        };
        let crashing = crash_loop::since(draft, held.standing, name);
        if crashing.is_some_and(|since| draft.overdue(since, crash_loop::GRACE_SECONDS))
            || draft.overdue(since, nodes::settle_seconds(draft.desired, held.heard))
        {
            let reason = FailureReason::Unhealthy {
                component: (*name).clone(),
                node: held.name.clone(),
                last_seen: wait.last_seen.clone(),
            };
            draft.fail(wait, reason, Area::Platform);
        } else {
            draft.wait(wait);
        }
    }
}

/// What a node says is only then of the manifest that the masters hold for it when it has taken that up. Whether it should have
/// by now, and that is told as debt.
fn await_manifest(draft: &mut Draft<'_>, held: &Held<'_>) -> bool {
    let Some(published) = held.standing.awaited() else { return false };
    let (status, since) = (&held.heard.status, held.published_at().unwrap_or(draft.now));
    let wait = Wait {
        subject: Subject::Agent { node: held.name.clone() },
        waits_for: WaitReason::Manifest { generation: published.generation },
        last_seen: format!("it is at generation {}", status.generation),
        since,
        node: Some(held.name.clone()),
    };
    let overdue = draft.overdue(since, draft.desired.limits.settle_seconds);
    if overdue {
        let reason = FailureReason::ManifestTimeout {
            node: held.name.clone(),
            generation: published.generation,
            message: status.problem.clone(),
        };
        draft.debt(wait.subject.clone(), reason, since, Area::Platform);
    }
    draft.wait_in_hope(wait, !overdue);
    overdue
}

/// An agent that says that it cannot go on is waited for as long as anything else on its node; `told` if that is debt already.
fn await_agent(draft: &mut Draft<'_>, held: &Held<'_>, told: bool) {
    let Some(problem) = &held.heard.status.problem else { return };
    let since = held.standing.seen.and_then(|seen| seen.troubled_since).unwrap_or(held.heard.at);
    let wait = Wait {
        subject: Subject::Agent { node: held.name.clone() },
        waits_for: WaitReason::AgentProblem,
        last_seen: problem.clone(),
        since,
        node: Some(held.name.clone()),
    };
    let overdue = draft.overdue(since, draft.desired.limits.settle_seconds);
    if overdue && !told {
        let reason = FailureReason::AgentProblem { node: held.name.clone(), message: problem.clone() };
        draft.debt(wait.subject.clone(), reason, since, Area::Platform);
    }
    draft.wait_in_hope(wait, !(overdue || told));
}
