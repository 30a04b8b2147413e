//! Keys: certificates that are due are signed anew, and a rotation goes on when everybody has reached its stage.
//!
//! Signing changes nothing on a node. The certificate comes with the node's next manifest, and that waits for its turn as
//! every other change does. So does what a stage changes: who is trusted stands in manifests as well.

use castrum_model::keys::Stage;
use castrum_model::names::{ComponentName, NodeName};
use castrum_model::planted;
use castrum_model::status::{CertificateUse, NodeStatus, Phase};

use super::changes::{Prospect, Prospects, is_well};
use super::components::{Held, how};
use super::draft::{Draft, Wait};
use super::hope::Hope;
use super::nodes::{Standing, Standings};
use super::{Action, Area, Gate};
use crate::desired::Desired;
use crate::observed::Heard;

/// Whether a change restarts what runs with a certificate that has ended: nobody talks to that, so that it interrupts nothing
/// and waits for nobody. As long as a quorum store serves there, or all does, it waits for its turn.
pub(super) fn interrupts_nothing(desired: &Desired, held: &Held<'_>, differing: &[&ComponentName]) -> bool {
    let status = &held.heard.status;
    let serves = |name: &ComponentName| {
        status.components.get(name).is_some_and(|component| component.phase == Phase::Healthy)
    };
    is_after_end(desired, held.name, Some(held.heard))
        && differing.iter().any(|name| !serves(name))
        && !differing.iter().any(|name| desired.renderer.is_quorum(name) && serves(name))
}

/// Whether the certificate that the node's agent was started with has ended, and it is to get another.
pub(super) fn is_after_end(desired: &Desired, node: &NodeName, heard: Option<&Heard>) -> bool {
    let ended = desired.keys.nodes.get(node).is_some_and(|known| known.after_end);
    ended && !heard.is_some_and(|heard| is_equipped(desired, node, &heard.status))
}

/// Whether the node's certificate has ended, and none was signed in its place yet.
pub(super) fn has_ended(draft: &Draft<'_>, node: &NodeName) -> bool {
    let known = draft.desired.keys.nodes.get(node);
    known.is_some_and(|known| known.renewable && known.until <= draft.now)
}

/// Signs what is due anew, also for nodes that are not heard: those whose certificate has ended cannot be.
pub(super) fn renew(draft: &mut Draft<'_>, standings: &Standings<'_>) {
    let (keys, now) = (&draft.desired.keys, draft.now);
    // Components go on with what they were given before the keyring was lost, which ends earlier.
    let is_due = |standing: &Standing<'_>| {
        let shown =
            standing.heard.and_then(|heard| heard.status.certificates.get(&CertificateUse::Components));
        shown.is_some_and(|held| held.from.plus(held.until.since(held.from) / 3 * 2) <= now)
    };
    if keys.await_rotation() && standings.values().any(is_due) {
        let reason = "those of a lost keyring are shown still, and not renewed one by one: `castrum keys rotate` renews all";
        draft.debt("certificates".to_owned(), reason.to_owned(), draft.observed.taken_at, Area::Platform);
    }
    for (name, standing) in standings {
        let Some(reason) = draft.desired.keys.due(name, draft.now) else { continue };
        let Some(address) = standing.address else { continue };
        let action = Action::Renew { node: (*name).clone(), address };
        draft.step(format!("renew {name}"), action, reason);
    }
}

/// Takes a rotation one stage further when nobody lacks anything of this one. Who is away holds it up.
pub(super) fn turn(
    draft: &mut Draft<'_>,
    (standings, hope): (&Standings<'_>, &Hope<'_>),
    prospects: &Prospects<'_>,
) {
    let (desired, from) = (draft.desired, draft.desired.keys.stage);
    if from == Stage::Steady {
        return;
    }
    let id = format!("turn keys from {}", from.as_str());
    // Each node that is behind waits by itself, in hope or not; that it is behind brings nothing more.
    let (goes_on, mut behind) = (draft.goes_on(), false);
    for (name, standing) in standings {
        let Some(last_seen) = lacking(desired, (name, standing), prospects.get(name)) else { continue };
        behind = true;
        let silent = standing.heard.is_none();
        let wait = Wait {
            subject: id.clone(),
            waits_for: match from {
                Stage::Overlap => format!("{name} to trust the new keys beside the old ones"),
                Stage::Steady | Stage::Reissue => {
                    format!("{name} to be well with a certificate of the new CA")
                }
            },
            gate: if silent { Gate::Agent { again: true } } else { Gate::Turn },
            last_seen,
            since: draft.observed.taken_at,
            node: Some((*name).clone()),
        };
        let failed = prospects.get(name).is_some_and(|prospect| prospect.failed.is_some());
        draft.wait_in_hope(wait, goes_on && !failed && (silent || !hope.is_stuck(name)));
    }
    if behind {
        return;
    }
    let reason = match from {
        Stage::Overlap => "every node trusts the new keys: they sign from now on",
        Stage::Steady | Stage::Reissue => {
            "every node shows a certificate of the new CA: the old one is not trusted any more"
        }
    };
    draft.step(id, Action::TurnKeys { from }, reason);
}

/// Whether the node's agent shows and trusts what it shall.
pub(super) fn is_equipped(desired: &Desired, node: &NodeName, status: &NodeStatus) -> bool {
    let wanted = desired.keys.credentials(node);
    wanted.is_none_or(|wanted| status.credentials.as_ref() == Some(&wanted.digest))
}

/// Records that a node has yet to show and trust what its manifest says.
pub(super) fn await_it(draft: &mut Draft<'_>, held: &Held<'_>) {
    if held.standing.awaited().is_some() || is_equipped(draft.desired, held.name, &held.heard.status) {
        return;
    }
    let since = held.published_at().unwrap_or(draft.now);
    let wait = Wait {
        subject: format!("keys of {}", held.name),
        waits_for: "its agent to be started with them".to_owned(),
        gate: Gate::Node,
        last_seen: held
            .heard
            .status
            .problem
            .clone()
            .unwrap_or_else(|| "it runs with those before".to_owned()),
        since,
        node: Some(held.name.clone()),
    };
    if !draft.overdue(since, draft.desired.limits.settle_seconds) {
        return draft.wait(wait);
    }
    let reason = format!("it has not taken up other keys: {}", wait.last_seen);
    draft.debt(wait.subject.clone(), reason, since, Area::Platform);
    draft.blocked_by_debt(wait);
}

/// What a node lacks of the stage that the keys are in; `None` if nothing.
fn lacking(
    desired: &Desired,
    (name, standing): (&NodeName, &Standing<'_>),
    prospect: Option<&Prospect<'_>>,
) -> Option<String> {
    let known = desired.keys.nodes.get(name);
    // Who has neither a machine nor ever joined is told when it is made.
    if standing.address.is_none() && standing.seen.is_none() && known.is_none() {
        return None;
    }
    let Some(heard) = standing.heard else {
        return (!planted!(TurnedUnheard)).then(|| "its agent is not heard".to_owned());
    };
    if desired.keys.stage == Stage::Reissue && known.is_some_and(|known| !known.current) {
        return Some("it shows a certificate of the old CA".to_owned());
    }
    if planted!(TurnedOnceGiven) && prospect.is_some_and(|prospect| prospect.given) {
        return None;
    }
    let caught_up = prospect.is_some_and(|prospect| prospect.given && !prospect.is_behind());
    let taken_up = prospect.is_some_and(|prospect| heard.status.content.as_ref() == Some(&prospect.content));
    if !is_equipped(desired, name, &heard.status) {
        return Some("its agent was not started with what its manifest says of keys".to_owned());
    }
    if caught_up && taken_up && is_well(desired, standing) {
        return None;
    }
    Some(how(&desired.renderer, heard))
}
