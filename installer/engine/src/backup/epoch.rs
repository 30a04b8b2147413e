//! The epoch, which keeps the masters from before a restore out of the backup bucket.
//!
//! ```text
//! a restore begins: state and bucket get a new epoch ──▶ all data is back: the masters get it too
//! ```

use castrum_planner::record::{ClusterRecord, StateChange};
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_software::kubernetes::backups;
use castrum_state::store::Project;

use super::preconditions::{declares_controller, refuse_during_restore};
use super::store::default_store;
use crate::access::kubernetes::kubernetes;
use crate::access::preview::Preview;

/// Gives a project without a state the bucket's epoch. A new cluster gets the next one if a former cluster with its ID
/// has used the bucket, because those masters may return.
pub(crate) async fn adopt_epoch(
    context: &Context,
    preview: &Preview,
    record: &mut ClusterRecord,
) -> Result<(), Error> {
    let has_bucket = context.blueprint.backup.is_some() && context.has_machines();
    if !has_bucket || !record.state.applied_components().is_empty() {
        return Ok(());
    }

    let store = default_store(context).await?.store;
    let is_successor = is_new_cluster(preview) && !store.list().await?.backups.is_empty();
    record.state.apply(StateChange::RaiseBackupEpoch(store.epoch().await? + u64::from(is_successor)));
    Ok(())
}

pub(crate) fn is_new_cluster(preview: &Preview) -> bool {
    let Preview { desired, observed, .. } = preview;
    desired.state.applied_components().is_empty()
        && desired.masters().all(|(name, _)| observed.heartbeat(name).is_none())
}

/// Must precede raising the bucket's epoch, so that `apply` lifts the fence if the restore fails before it has begun.
pub(crate) fn record_epoch(project: &Project, epoch: u64) -> Result<(), Error> {
    if project.read_state()?.is_some_and(|record| !record.state.applied_components().is_empty()) {
        project.update_state(|record| record.state.apply(StateChange::RaiseBackupEpoch(epoch)))?;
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
