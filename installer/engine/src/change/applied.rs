//! Records which inputs a person has applied, so that `watch` can tell drift from an edit. A plan cannot:
//! a deleted machine and a raised `count` give the same steps.

use std::path::PathBuf;

use castrum_model::names::Digest;
use castrum_planner::lock::ClusterRecord;
use castrum_state::store::Project;

use crate::access::environment::record_with_local_programs;
use crate::error::Error;
use crate::project::context::Context;
use crate::project::platform::PlatformSpec;
use crate::project::stack_secrets::pin_secrets;
use crate::project::variables::refuse_omitted_variables;

fn path(project: &Project) -> PathBuf {
    project.work_dir().join("applied")
}

/// Covers parts of the record too, because a run on another machine may have applied another blueprint.
fn fingerprint(platform: PlatformSpec<'_>, record: &ClusterRecord) -> String {
    let sources = platform.bundle_sources(&record.pins).unwrap_or_default();
    let sources: Vec<_> = sources.values().map(castrum_artifacts::ArtifactSpec::digest).collect();
    let applied = (record.state.applied_components(), record.state.applied_machines());
    Digest::of_json(&(platform.blueprint, &platform.stack.digest, sources, &record.pins, applied)).to_string()
}

/// Records the current inputs as applied. A failed write is only logged, because it merely makes `watch` wait.
pub(crate) fn record_applied(platform: PlatformSpec<'_>, project: &Project, record: &ClusterRecord) {
    if let Err(error) = std::fs::write(path(project), fingerprint(platform, record)) {
        tracing::warn!(%error, "failed to record the applied blueprint for `castrum watch`");
    }
}

/// Describes the input that has changed since the last `apply`, if any.
pub(crate) fn unapplied_input(
    context: &Context,
    record: &ClusterRecord,
) -> Result<Option<&'static str>, Error> {
    refuse_omitted_variables(&context.document, &record.pins)?;
    let Ok(applied) = std::fs::read_to_string(path(&context.project)) else {
        return Ok(Some("the blueprint was not applied from this directory yet"));
    };
    if applied != fingerprint(context.platform(), record) {
        return Ok(Some("the blueprint, its stack or the lock file has changed"));
    }
    if record_with_local_programs(context.platform(), context.record()?)?.is_some_and(|local| {
        local.pins.agent != record.pins.agent
            || local.pins.agent_variants != record.pins.agent_variants
            || local.pins.components != record.pins.components
    }) {
        return Ok(Some("the node agent or another program of Castrum has changed"));
    }
    let mut pins = record.pins.clone();
    pin_secrets(context.platform(), &context.project, &context.base_dir, &mut pins)?;
    Ok((pins != record.pins).then_some("a secret of the stack has changed"))
}
