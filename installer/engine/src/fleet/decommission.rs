//! Asks the masters in turn to cordon, drain or remove a node, until one succeeds.

use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::names::NodeName;
use castrum_provider::{Failure, FailureClass};

use super::connection::MasterHandle;
use crate::text::chain;

pub(super) async fn leave(
    handles: Vec<MasterHandle>,
    node: &NodeName,
    leave: DecommissionStep,
) -> Result<DecommissionProgress, Failure> {
    let mut reason = "no master is reachable yet".to_owned();
    for line in handles {
        match line.client().decommission(node, leave).await {
            Ok(left) => return Ok(left),
            Err(error) => reason = chain(&error),
        }
    }
    Err(Failure::new(
        FailureClass::Transient,
        format!("failed to decommission {node} through any master: {reason}"),
    ))
}
