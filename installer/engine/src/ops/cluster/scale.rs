//! Changes the size of groups.

use std::collections::BTreeMap;

use castrum_config::document::scale::{ScaleError, scaled};
use castrum_project::blueprint_edit::BlueprintEdit;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};

/// Sets the node count of groups in a copy of the blueprint, and validates the result.
pub fn scale_edit(context: &Context, counts: &BTreeMap<String, u32>) -> Result<BlueprintEdit, Error> {
    BlueprintEdit::new(context, |document| {
        scaled(document, counts).map_err(|error| {
            let hint = match &error {
                ScaleError::NoGroup { hint, .. } => hint.clone(),
                ScaleError::Variable { .. } => {
                    Some("change the variable's value, and run `castrum apply`".to_owned())
                }
                ScaleError::Inherited { group } => {
                    Some(format!("set `groups.{group}.count` in the overlay, and run `castrum apply`"))
                }
                ScaleError::Autoscaled { group } => Some(format!(
                    "change `min` or `max` in `groups.{group}.autoscale`, and run `castrum apply`"
                )),
                ScaleError::Shared { group } => Some(format!(
                    "move the shared keys to a top-level `x-` key, and give `groups.{group}` its own `count`"
                )),
                ScaleError::Listed { .. } => {
                    Some("add or remove entries under `machines` in the blueprint".to_owned())
                }
            };
            Error::from_error(ErrorClass::Usage, &error).with_hints(hint)
        })
    })
}
