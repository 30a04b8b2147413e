//! Renews certificates, and advances a key rotation once every node has reached its current stage.
//!
//! Issuing a certificate changes nothing on the node. New certificates and trust roots arrive with the node's next manifest,
//! which follows the rollout schedule.

use castrum_model::keys::RotationStage;
use castrum_model::manifest::Manifest;
use castrum_model::names::NodeName;
use castrum_model::status::CertificateUse;
use castrum_model::trust::Expiry;

use crate::cluster::nodes::{
    NodeState, NodeStates, NodeUpdate, NodeUpdates, ReachableNode, describe_health, has_desired_credentials,
    is_ready,
};
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::plan::{Action, FailureArea, FailureReason, StepId, StepReason, Subject, WaitReason};
use crate::safety::progress::ProgressAnalysis;

/// Renews the certificates that are due, also for unreachable nodes: a node with an expired certificate
/// cannot connect.
pub(crate) fn renew(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) {
    let keys = &draft.desired.keys;
    let now = draft.now;
    // After `castrum state recover`, components still use certificates from the lost keyring. Only a key rotation
    // can replace them.
    let is_due = |node_state: &NodeState<'_>| {
        let certificates = node_state.heartbeat.map(|heartbeat| &heartbeat.status.certificates);
        let validity = certificates.and_then(|certificates| certificates.get(&CertificateUse::Components));
        validity.is_some_and(|validity| validity.expiry(now) != Expiry::Valid)
    };
    if keys.needs_rotation() && node_states.values().any(is_due) {
        let reason = FailureReason::LostKeyringCertificates;
        draft.add_failure(Subject::Certificates, reason, draft.observed.taken_at, FailureArea::Platform);
    }
    for (name, node_state) in node_states {
        let Some(cause) = draft.desired.keys.renewal_due(name, draft.now) else { continue };
        let Some(address) = node_state.address else { continue };
        let action = Action::Renew { node: (*name).clone(), address };
        draft.step(action, StepReason::Renewal { cause });
    }
}

/// Advances the key rotation once every node has reached the current stage. An unreachable node blocks it.
pub(super) fn advance_rotation(
    draft: &mut Draft<'_>,
    node_states: &NodeStates<'_>,
    progress: &ProgressAnalysis<'_>,
    updates: &NodeUpdates<'_>,
) {
    let desired = draft.desired;
    let from = draft.desired.keys.stage;
    if from == RotationStage::Steady {
        return;
    }

    // The waits below must not keep an otherwise idle run going: each lagging node has its own wait.
    let can_progress = draft.can_progress();
    let mut behind = false;
    for (name, node_state) in node_states {
        let Some(last_seen) = lag_reason(desired, name, node_state, updates.get(name)) else { continue };
        behind = true;
        let reachable = node_state.heartbeat.is_some();
        let wait = Wait {
            subject: StepId::AdvanceKeyRotation { from }.into(),
            waits_for: WaitReason::KeyRotation { node: (*name).clone(), stage: from, reachable },
            last_seen,
            since: draft.observed.taken_at,
            node: Some((*name).clone()),
        };
        let failed = updates.get(name).is_some_and(|update| update.failed.is_some());
        draft.wait_or_stall(wait, can_progress && !failed && (!reachable || !progress.is_stuck(name)));
    }
    if behind {
        return;
    }
    let reason = match from {
        RotationStage::Overlap => StepReason::NewKeysTrusted,
        RotationStage::Steady | RotationStage::Reissue => StepReason::CertificatesReissued,
    };
    draft.step(Action::AdvanceKeyRotation { from }, reason);
}

/// Records a wait if the node has applied its manifest but still uses the old keys. Fails after a timeout.
pub(super) fn await_new_keys(draft: &mut Draft<'_>, live: &ReachableNode<'_>, manifest: &Manifest) {
    let wanted = manifest.credentials.as_ref().map(|credentials| &credentials.digest);
    let has_keys = wanted.is_none() || wanted == live.heartbeat.status.credentials.as_ref();
    if has_keys || live.node_state.pending_manifest().is_some() {
        return;
    }
    let since = live.node_state.published_at().unwrap_or(draft.now);
    let problem = live.heartbeat.status.problem.as_deref();
    let last_seen = problem.unwrap_or("the agent still uses the previous keys").to_owned();
    let subject = Subject::Keys { node: live.name.clone() };
    let wait = Wait::new(subject, WaitReason::AgentRestart, last_seen.clone(), since);
    draft.wait_or_time_out(wait, FailureReason::KeysTimeout { last_seen });
}

/// Why the node has not reached the current rotation stage, or `None` if it has.
fn lag_reason(
    desired: &Desired,
    name: &NodeName,
    node_state: &NodeState<'_>,
    update: Option<&NodeUpdate<'_>>,
) -> Option<String> {
    let certificate = desired.keys.nodes.get(name);
    // A node that has no machine and never joined gets the current keys when it is created.
    if node_state.address.is_none() && node_state.observed.is_none() && certificate.is_none() {
        return None;
    }

    let Some(heartbeat) = node_state.heartbeat else {
        return Some("its agent is unreachable".to_owned());
    };
    if desired.keys.stage == RotationStage::Reissue
        && certificate.is_some_and(|certificate| !certificate.from_current_ca)
    {
        return Some("it still has a certificate from the old CA".to_owned());
    }

    let caught_up = update.is_some_and(|update| update.published && !update.is_behind());
    let applied = update.is_some_and(|update| heartbeat.status.content.as_ref() == Some(&update.content));
    if !has_desired_credentials(desired, name, &heartbeat.status) {
        return Some("its agent has not restarted with the keys in its manifest".to_owned());
    }
    if caught_up && applied && is_ready(desired, node_state) {
        return None;
    }
    Some(describe_health(&desired.renderer, heartbeat))
}
