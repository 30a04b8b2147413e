//! Approves or rejects join requests that nodes send through a master.

use std::sync::Arc;

use castrum_model::names::Digest;
use castrum_model::trust::JoinRequest;
use castrum_model::wire::{JoinDecision, JoinResponse};
use castrum_provider::FleetEvent;
use castrum_state::keyring::EnrollError;
use castrum_state::text::chain;

use super::shared::FleetShared;

/// Approves each join request that the keyring verifies, and rejects the others. Gives no decision if the
/// keyring is inaccessible or the node's token or address is unknown; the node then retries.
pub(super) async fn decide(shared: &Arc<FleetShared>, requests: Vec<JoinRequest>) -> Vec<JoinDecision> {
    let mut decisions = Vec::new();
    for request in requests {
        let node = request.statement.node.clone();
        let csr = Digest::of(&request.statement.csr);
        let fleet = Arc::clone(shared);
        let response = tokio::task::spawn_blocking(move || admit(&fleet, &request)).await;
        let Ok(Some(response)) = response else { continue };
        let event = match &response {
            JoinResponse::Refused { reason } => FleetEvent::Refused(node.clone(), reason.clone()),
            JoinResponse::Approved { .. } | JoinResponse::Pending => FleetEvent::Admitted(node.clone()),
        };
        let _ = shared.updates_sender.send(event);
        decisions.push(JoinDecision { node, csr, response });
    }
    decisions
}

fn admit(shared: &FleetShared, request: &JoinRequest) -> Option<JoinResponse> {
    let node = &request.statement.node;
    // Give no decision until the provider has reported the node's address. The node retries.
    let endpoint = shared.endpoint_of(node)?;
    match shared.options.trust.admit(request, endpoint.role, endpoint.peer.address) {
        Ok(certificate) => Some(JoinResponse::Approved { certificate }),
        Err(EnrollError::Keyring(error)) => {
            tracing::warn!(%node, error = chain(&error), "failed to access the keyring");
            None
        }
        // Give no decision: a concurrent run may have created this machine and can approve it, and a
        // rejection would make the node back off.
        Err(error @ EnrollError::Unknown(_)) => {
            tracing::warn!(%node, error = chain(&error), "ignoring a join request from an unknown node; the run that created it may approve it");
            None
        }
        Err(error) => Some(JoinResponse::Refused { reason: chain(&error) }),
    }
}
