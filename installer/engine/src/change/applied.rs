//! Records which inputs a person has applied, so that `watch` can tell drift from an edit. A plan cannot:
//! a deleted machine and a raised `count` give the same steps.

use std::path::PathBuf;

use castrum_model::names::Digest;
use castrum_planner::lock::Lock;

use crate::access::environment::lock_with_local_programs;
use crate::error::Error;
use crate::project::context::Context;
use crate::project::stack_secrets::pin_secrets;
use crate::project::variables::refuse_omitted_variables;

fn path(context: &Context) -> PathBuf {
    context.project.work_dir().join("applied")
}

/// Covers parts of the lock file too, because a run on another machine may have applied another blueprint.
fn fingerprint(context: &Context, lock: &Lock) -> String {
    let sources = context.bundle_sources(&lock.pins).unwrap_or_default();
    let sources: Vec<_> = sources.values().map(castrum_artifacts::ArtifactSpec::digest).collect();
    let applied = (lock.state.applied_components(), lock.state.applied_machines());
    Digest::of_json(&(&context.blueprint, &context.stack.digest, sources, &lock.pins, applied)).to_string()
}

/// Records the current inputs as applied. A failed write is only logged, because it merely makes `watch` wait.
pub(crate) fn record_applied(context: &Context, lock: &Lock) {
    if let Err(error) = std::fs::write(path(context), fingerprint(context, lock)) {
        tracing::warn!(%error, "failed to record the applied blueprint for `castrum watch`");
    }
}

/// Describes the input that has changed since the last `apply`, if any.
pub(crate) fn unapplied_input(context: &Context, lock: &Lock) -> Result<Option<&'static str>, Error> {
    refuse_omitted_variables(&context.document, &lock.pins)?;
    let Ok(applied) = std::fs::read_to_string(path(context)) else {
        return Ok(Some("the blueprint was not applied from this directory yet"));
    };
    if applied != fingerprint(context, lock) {
        return Ok(Some("the blueprint, its stack or the lock file has changed"));
    }
    if lock_with_local_programs(context)?.is_some_and(|local| {
        local.pins.agent != lock.pins.agent || local.pins.components != lock.pins.components
    }) {
        return Ok(Some("the node agent or another program of Castrum has changed"));
    }
    let mut pins = lock.pins.clone();
    pin_secrets(context, &mut pins)?;
    Ok((pins != lock.pins).then_some("a secret of the stack has changed"))
}
