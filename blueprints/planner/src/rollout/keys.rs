//! Renews certificates, and advances a key rotation once every node has reached its current stage.
//!
//! Signing changes nothing on a node. New certificates and trust roots arrive with the next manifest, which follows the schedule.

use castrum_model::keys::Stage;
use castrum_model::names::{ComponentName, NodeName};
use castrum_model::planted;
use castrum_model::status::{CertificateUse, Phase};

use crate::cluster::nodes::{
    Held, Prospect, Prospects, Standing, Standings, how, is_after_end, is_equipped, is_well,
};
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::plan::{Action, Area, FailureReason, StepId, StepReason, Subject, WaitReason};
use crate::safety::progress::Hope;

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

/// Signs what is due anew, also for nodes that are not heard: those whose certificate has ended cannot be.
pub(crate) fn renew(draft: &mut Draft<'_>, standings: &Standings<'_>) {
    let (keys, now) = (&draft.desired.keys, draft.now);
    // Components go on with what they were given before the keyring was lost, which ends earlier.
    let is_due = |standing: &Standing<'_>| {
        let shown =
            standing.heard.and_then(|heard| heard.status.certificates.get(&CertificateUse::Components));
        shown.is_some_and(|held| held.from.plus(held.until.since(held.from) / 3 * 2) <= now)
    };
    if keys.await_rotation() && standings.values().any(is_due) {
        let reason = FailureReason::LostKeyringCertificates;
        draft.debt(Subject::Certificates, reason, draft.observed.taken_at, Area::Platform);
    }
    for (name, standing) in standings {
        let Some(cause) = draft.desired.keys.due(name, draft.now) else { continue };
        let Some(address) = standing.address else { continue };
        let action = Action::Renew { node: (*name).clone(), address };
        draft.step(action, StepReason::Renewal { cause });
    }
}

/// Takes a rotation one stage further when nobody lacks anything of this one. Who is away holds it up.
pub(super) fn turn(
    draft: &mut Draft<'_>,
    standings: &Standings<'_>,
    hope: &Hope<'_>,
    prospects: &Prospects<'_>,
) {
    let (desired, from) = (draft.desired, draft.desired.keys.stage);
    if from == Stage::Steady {
        return;
    }

    // Each node that is behind waits by itself, in hope or not; that it is behind brings nothing more.
    let (goes_on, mut behind) = (draft.goes_on(), false);
    for (name, standing) in standings {
        let Some(last_seen) = lacking(desired, name, standing, prospects.get(name)) else { continue };
        behind = true;
        let silent = standing.heard.is_none();
        let wait = Wait {
            subject: StepId::TurnKeys { from }.into(),
            waits_for: WaitReason::KeyRotation { node: (*name).clone(), stage: from, reachable: !silent },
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
        Stage::Overlap => StepReason::NewKeysTrusted,
        Stage::Steady | Stage::Reissue => StepReason::CertificatesReissued,
    };
    draft.step(Action::TurnKeys { from }, reason);
}

/// Records that a node has yet to show and trust what its manifest says.
pub(super) fn await_it(draft: &mut Draft<'_>, held: &Held<'_>) {
    if held.standing.awaited().is_some() || is_equipped(draft.desired, held.name, &held.heard.status) {
        return;
    }
    let since = held.published_at().unwrap_or(draft.now);
    let wait = Wait {
        subject: Subject::Keys { node: held.name.clone() },
        waits_for: WaitReason::AgentRestart,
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
    let reason = FailureReason::KeysTimeout { last_seen: wait.last_seen.clone() };
    draft.fail(wait, reason, Area::Platform);
}

/// What a node lacks of the stage that the keys are in; `None` if nothing.
fn lacking(
    desired: &Desired,
    name: &NodeName,
    standing: &Standing<'_>,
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
