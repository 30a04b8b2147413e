//! OS updates: numbers the update in the state, and rolls that number out like any other change.

use castrum_project::context::Context;
use castrum_project::error::Error;

use crate::change::converge;
use crate::change::execute::ApplyResult;
use crate::change::frontend::Frontend;
use crate::change::intent::{ApplyOptions, Intent};
use crate::change::operation::Operation;

/// Installs the distribution's updates on every node, or continues an unfinished update.
pub async fn update_os(context: &Context, frontend: &dyn Frontend) -> Result<ApplyResult, Error> {
    let operation = Operation::begin(context, frontend, "upgrade")?;
    let mut next = context.existing_record()?;
    if next.state.applied_components().is_empty() {
        return Err(
            Error::refused("the cluster has no nodes to update").hint("create it with `castrum apply`")
        );
    }

    let retry = next.is_updating_os();
    if retry {
        frontend.note("Continuing the unfinished OS update.\n");
    } else {
        next.pins.os_update = Some(next.pins.os_update.unwrap_or(0) + 1);
    }
    let options = ApplyOptions { retry, ..ApplyOptions::default() };
    converge(&operation, Intent { next: Some(next), options, ..Intent::default() }).await
}

/// Cancels an unfinished OS update, so that other changes no longer depend on it. Installed packages stay.
pub async fn cancel_os_update(context: &Context, frontend: &dyn Frontend) -> Result<ApplyResult, Error> {
    let operation = Operation::begin(context, frontend, "rollback")?;
    let mut next = context.existing_record()?;
    if !next.is_updating_os() {
        return Err(Error::refused("there is no unfinished OS update to cancel")
            .hint("installed packages cannot be rolled back; `castrum node replace` creates a machine from its image again"));
    }

    let applied = next.state.applied_components().values().flatten();
    next.pins.os_update = applied.map(|config| config.os_update).min().flatten();
    converge(&operation, Intent::for_record(next)).await
}
