//! Lets the caller of a run move data off a node before the node is cordoned. After a failed move, the pods can then return.

use castrum_model::names::NodeName;
use castrum_provider::{Failure, Progress};
use tokio::sync::{mpsc, oneshot};

use super::Engine;

pub struct EvacuationRequest {
    pub node: NodeName,
    pub progress: Progress,
    pub outcome: oneshot::Sender<Result<(), Failure>>,
}

impl Engine {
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
