//! Gives a run its access to the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_planner::record::ClusterRecord;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_provider::Fleet;
use castrum_reconcile::Sites;
use castrum_reconcile::fleet::{FleetOptions, ManifestSyncScope, RealFleet};
use castrum_state::keyring::trust::Trust;

use crate::access::fleet::fleet_options;
use crate::backup::store::{default_storage, own_store, project_storage};

/// Access to the nodes for a run, which can also upload the snapshots of a pending restore.
pub(crate) fn run_fleet(
    context: &Context,
    record: &ClusterRecord,
    sites: &Sites,
    trust: &Arc<Trust>,
    manifest_sync_scope: ManifestSyncScope,
    compare_state: bool,
) -> Result<Arc<dyn Fleet>, Error> {
    if let Some(fleet) = sites.simulated_fleet() {
        return Ok(fleet);
    }

    let mut snapshots = BTreeMap::new();
    for restore in record.state.restores().values() {
        let stores = [
            own_store(&context.project, record, project_storage(&context.blueprint, &context.project)?)?,
            own_store(&context.project, record, default_storage(context)?)?,
        ];
        snapshots.insert(restore.snapshot.digest.clone(), (stores, restore.backup.clone()));
    }

    let options = fleet_options(context, record, trust)?;
    Ok(Arc::new(RealFleet::new(FleetOptions { snapshots, manifest_sync_scope, compare_state, ..options })))
}
