//! The epoch, which keeps the masters from before a restore out of the backup bucket.
//!
//! ```text
//! a restore begins: state and bucket get a new epoch ──▶ all data is back: the masters get it too
//! ```

use castrum_planner::lock::{ClusterRecord, StateChange};
use castrum_software::kubernetes::backups;

use super::{declares_controller, default_store, refuse_during_restore};
use crate::access::kubernetes::kubernetes;
use crate::error::Error;
use crate::project::context::Context;

/// 0 without a `backup` section.
pub(crate) async fn bucket_epoch(context: &Context) -> Result<u64, Error> {
    if context.blueprint.backup.is_none() || !context.environment().has_machines() {
        return Ok(0);
    }
    Ok(default_store(context).await?.store.epoch().await?)
}

/// Gives a new cluster the bucket's epoch, which a destroyed cluster with the same ID may have raised.
pub(crate) async fn adopt_epoch(context: &Context, record: &mut ClusterRecord) -> Result<(), Error> {
    if record.state.applied_components().is_empty() {
        record.state.apply(StateChange::RaiseBackupEpoch(bucket_epoch(context).await?));
    }
    Ok(())
}

/// Keeps all masters from changing the bucket until they get `epoch`.
pub(crate) async fn fence_masters(context: &Context, epoch: u64) -> Result<(), Error> {
    // The state comes first, so that `apply` lifts the fence if the restore fails before it has begun.
    if context.project.read_state()?.is_some_and(|record| !record.state.applied_components().is_empty()) {
        context.project.update_state(|record| record.state.apply(StateChange::RaiseBackupEpoch(epoch)))?;
    }

    if context.blueprint.backup.is_some() {
        default_store(context).await?.store.fenced(epoch).raise_epoch(epoch).await?;
    }
    Ok(())
}

/// Gives the masters the state's epoch, unless a restore or a rebuild is pending.
pub(crate) async fn publish_epoch(context: &Context) -> Result<(), Error> {
    let record = context.existing_record()?;
    let epoch = record.state.backup_epoch();
    if epoch == 0 || !declares_controller(context) || refuse_during_restore(&record).is_err() {
        return Ok(());
    }
    Ok(backups::set_epoch(&kubernetes(context).await?.client, epoch).await?)
}
