//! The backup that precedes the deletion of a cluster with a `backup` section.

use std::time::Duration;

use castrum_model::backup::BackupReason;
use castrum_planner::record::ClusterRecord;
use castrum_project::context::Context;
use castrum_project::error::Error;

use crate::access::deadline::within;
use crate::backup::choice::defect;
use crate::backup::preconditions::{has_controller, refuse_during_restore};
use crate::backup::runner::{BackupRunner, Selection};
use crate::change::frontend::Frontend;
use crate::finding::FinalBackupObstacle;

const API_TIMEOUT: Duration = Duration::from_secs(30);

/// Why no backup is taken. A dead cluster must remain destroyable.
pub(super) async fn find_obstacle(
    context: &Context,
    frontend: &dyn Frontend,
    record: &ClusterRecord,
) -> Option<FinalBackupObstacle> {
    if frontend.skips_backup() {
        return Some(FinalBackupObstacle::Skipped);
    }
    if let Err(refusal) = refuse_during_restore(record) {
        return Some(FinalBackupObstacle::UnfinishedRestore { cause: refusal.message });
    }
    match within(API_TIMEOUT, has_controller(context)).await {
        Ok(true) => None,
        Ok(false) => Some(FinalBackupObstacle::NoController),
        Err(error) => Some(FinalBackupObstacle::ApiUnreachable { cause: error.summary() }),
    }
}

/// Fails if any subject gets no backup, or a `live` copy that its owner has not asked for.
pub(super) async fn take(context: &Context, frontend: &dyn Frontend) -> Result<(), Error> {
    let work = async {
        let runner = BackupRunner::open_default(context, frontend).await?;
        let create = runner.create(Selection::All, BackupReason::BeforeChange);
        let outcomes = runner.until_cancelled(&frontend.cancellation(), create).await?;
        let backups = outcomes.into_result("failed to back up some data")?;

        let defects: Vec<_> = backups.iter().filter_map(defect).collect();
        frontend.show(&defects);
        if defects.is_empty() { Ok(()) } else { Err(Error::refused("some backups may be inconsistent")) }
    };
    work.await.map_err(|error: Error| {
        error
            .context("nothing was deleted, because the final backup failed")
            .hint("remove the cause; or pass `--skip-backup` to rely on the backups that are stored by now")
    })
}
