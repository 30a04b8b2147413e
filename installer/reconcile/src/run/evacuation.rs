//! Lets the caller of a run move data off a node, and object to the loss of any that is left.
//!
//! Data moves before the node is cordoned, so that the pods can return after a failed move.

use castrum_model::names::{NodeName, ResourcePath};
use castrum_provider::{Failure, Progress};
use tokio::sync::{mpsc, oneshot};

use super::engine::Engine;

pub struct EvacuationRequest {
    pub node: NodeName,
    pub progress: Progress,
    pub outcome: oneshot::Sender<Result<(), Failure>>,
}

/// Asks whether a machine may be deleted. No answer means no.
pub struct DeletionRequest {
    pub machine: ResourcePath,
    pub moment: DeletionMoment,
    pub verdict: oneshot::Sender<Result<(), Failure>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeletionMoment {
    /// The node is cordoned, and can still return to service.
    BeforeDrain,
    /// The provider is called next.
    BeforeDeletion,
}

impl Engine {
    /// Makes the drain and the deletion of every machine wait for an answer to a request on the returned channel.
    pub fn ask_before_deletions(&mut self) -> mpsc::UnboundedReceiver<DeletionRequest> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.deletions = Some(sender);
        receiver
    }

    pub(super) async fn confirm_deletion(
        &self,
        machine: &ResourcePath,
        moment: DeletionMoment,
    ) -> Result<(), Failure> {
        let Some(requests) = &self.deletions else { return Ok(()) };
        let (verdict, answer) = oneshot::channel();
        let _ = requests.send(DeletionRequest { machine: machine.clone(), moment, verdict });
        answer.await.map_err(|_| Failure::denied(format!("the deletion of `{machine}` was not confirmed")))?
    }

    /// Makes the decommissioning of every node wait for an answer to a request on the returned channel.
    pub fn ask_for_evacuations(&mut self) -> mpsc::UnboundedReceiver<EvacuationRequest> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.evacuations = Some(sender);
        receiver
    }

    pub(super) async fn evacuate(&self, node: &NodeName) -> Result<(), Failure> {
        let Some(requests) = &self.evacuations else { return Ok(()) };
        let (outcome, answer) = oneshot::channel();
        let _ =
            requests.send(EvacuationRequest { node: node.clone(), progress: Progress::current(), outcome });
        answer.await.map_err(|_| Failure::denied(format!("the volumes of {node} were not moved")))?
    }
}
