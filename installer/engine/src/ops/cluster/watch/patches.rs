//! Installs one patch release, and rolls it back if it fails. The state has the stage, so a later pass can continue.

use castrum_model::names::Timestamp;
use castrum_planner::record::{ClusterRecord, Patch, PatchFailure, PatchRun, PatchTarget, Pins, StateChange};
use castrum_project::error::{Error, ErrorClass};
use castrum_watch::action::Repair;

use super::repair::{self, save};
use crate::backup::stages::take::back_up_before_patch;
use crate::change::operation::Operation;
use crate::software::registry::prune_package_image;

/// Takes a tested backup, and rolls out the target's pins in `newer`. Returns a sentence about the outcome, unless the
/// cluster is unchanged.
pub(super) async fn begin(
    operation: &Operation<'_>,
    run: PatchRun,
    newer: &Pins,
    now: Timestamp,
) -> Result<Option<String>, Error> {
    let Operation { context, frontend, .. } = *operation;
    let patch = run.patch.clone();
    let attempt = async {
        back_up_before_patch(context, frontend, &run.releases).await?;
        let mut record = context.existing_record()?;
        record.begin_patch(run, newer);
        repair::run(&Repair::BeginPatch, operation, &record, now).await
    };

    let result = Box::pin(attempt).await;
    conclude(operation, patch, result.err(), now).await
}

/// Continues the rollout or the rollback that the state has.
pub(super) async fn finish(operation: &Operation<'_>, now: Timestamp) -> Result<Option<String>, Error> {
    let record = operation.context.existing_record()?;
    let Some(run) = record.state.patches().run.clone() else { return Ok(None) };

    let result = Box::pin(repair::run(&Repair::FinishPatch, operation, &record, now)).await;
    conclude(operation, run.patch, result.err(), now).await
}

async fn conclude(
    operation: &Operation<'_>,
    patch: Patch,
    error: Option<Error>,
    now: Timestamp,
) -> Result<Option<String>, Error> {
    let Operation { context, frontend, .. } = *operation;
    let mut log = context.existing_record()?.state.patches().clone();
    let is_installing = log.installing().is_some();

    let Some(error) = error else {
        context.project.update_state(ClusterRecord::end_patch)?;
        if !is_installing {
            return Ok(Some(format!("rolled back {patch}")));
        }
        if let PatchTarget::Image(image) = &patch.target
            && let Err(error) = prune_package_image(context, frontend, image).await
        {
            frontend.warn("the registry keeps the earlier images", &error);
        }
        return Ok(Some(format!("installed {patch}")));
    };

    if matches!(error.class, ErrorClass::Interrupted | ErrorClass::Locked | ErrorClass::Stale) {
        Err(error)
    } else if is_installing {
        context.project.update_state(|record| record.roll_back_patch(error.summary()))?;
        Box::pin(finish(&operation.nested(context, "rollback"), now)).await
    } else if log.run.is_some() {
        Err(error.context(format!("failed to roll back {patch}")))
    } else {
        // A run records its pins only after its downloads, and before its first step.
        log.record_failure(patch, PatchFailure::Postponed { at: now, cause: error.summary() });
        save(&context.project, StateChange::SetPatches(log.into())).map(|()| None)
    }
}
