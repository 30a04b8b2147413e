//! The part of `validate` that needs downloads.

use castrum_config::document::{Code, Problem};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::software_validation::plaintext_secrets;
use castrum_state::text::clean;

use crate::software::Software;

/// Downloads the remote charts at their pinned versions, builds the kustomizations, and validates the releases against them. If a download
/// fails, only adds a warning to `findings`.
pub async fn validate_remote_charts(context: &mut Context) -> Result<(), Error> {
    if context.charts.len() == context.blueprint.software.len() {
        return Ok(());
    }

    let pins = context.record()?.map_or_default(|record| record.pins.software);
    match Software::load(context, pins).await {
        Err(error) if error.class == ErrorClass::Other => {
            let message = format!(
                "the releases of remote charts and kustomizations were not validated: {}",
                clean(&error.lines().join(": "))
            );
            let hint = error.hints.first().cloned();
            context.warn(Problem { keys: vec!["software".to_owned()], code: Code::Advice, message, hint });
        }
        Err(error) => return Err(error),
        Ok(software) => {
            for (name, chart) in &software.charts {
                if !context.charts.contains_key(name) {
                    for warning in plaintext_secrets(name, &context.blueprint.software[name], chart) {
                        context.warn(warning);
                    }
                }
            }
        }
    }
    Ok(())
}
