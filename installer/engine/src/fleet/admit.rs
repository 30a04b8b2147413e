//! Approves or rejects join requests that nodes send through a master.

use std::sync::Arc;

use castrum_model::names::{Digest, NodeName};
use castrum_model::trust::JoinRequest;
use castrum_model::wire::{JoinDecision, JoinResponse};
use castrum_provider::FleetEvent;

use super::FleetShared;
use crate::keyring::EnrollError;
use crate::text::chain;

/// Decides each join request. A request gets no decision if the keyring cannot be read; the node then
/// retries.
pub(super) async fn decide(shared: &Arc<FleetShared>, requests: Vec<JoinRequest>) -> Vec<JoinDecision> {
    let mut decisions = Vec::new();
    for request in requests {
        let node = request.statement.node.clone();
        let csr = Digest::of(&request.statement.csr);
        let answer = {
            let shared = Arc::clone(shared);
            tokio::task::spawn_blocking(move || admit(&shared, &request)).await
        };
        let Ok(Some(answer)) = answer else { continue };
        let news = match &answer {
            JoinResponse::Refused { reason } => FleetEvent::Refused(node.clone(), reason.clone()),
            JoinResponse::Approved { .. } | JoinResponse::Pending => FleetEvent::Admitted(node.clone()),
        };
        let _ = shared.updates_sender.send(news);
        decisions.push(JoinDecision { node, csr, response: answer });
    }
    decisions
}

fn admit(shared: &FleetShared, request: &JoinRequest) -> Option<JoinResponse> {
    let node: &NodeName = &request.statement.node;
    let refuse = |reason: String| Some(JoinResponse::Refused { reason });
    // The node's address comes from the provider. Until it is known, the node retries.
    let reach = shared.endpoint_of(node)?;
    match shared.trust.admit(request, reach.role, reach.peer.address) {
        Ok(certificate) => Some(JoinResponse::Approved { certificate }),
        Err(EnrollError::Keyring(error)) => {
            tracing::warn!(%node, error = chain(&error), "failed to access the keyring");
            None
        }
        // A concurrent run may have created this machine and can approve it. A rejection would make the node
        // back off.
        Err(error @ EnrollError::Unknown(_)) => {
            tracing::warn!(%node, error = chain(&error), "ignoring a join request from an unknown node; the run that created it may approve it");
            None
        }
        Err(error) => refuse(chain(&error)),
    }
}
