//! Asks the masters in turn to cordon, drain or remove a node, until one succeeds.

use castrum_model::availability::{Leave, Left};
use castrum_model::names::NodeName;
use castrum_provider::{Failure, FailureClass};

use super::connection::Line;
use crate::text::chain;

pub(super) async fn leave(lines: Vec<Line>, node: &NodeName, leave: Leave) -> Result<Left, Failure> {
    let mut why = "none answers yet".to_owned();
    for line in lines {
        match line.client().leave(node, leave).await {
            Ok(left) => return Ok(left),
            Err(error) => why = chain(&error),
        }
    }
    Err(Failure::new(FailureClass::Transient, format!("no master sees {node} off: {why}")))
}
