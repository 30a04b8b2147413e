//! Gives an operation its access to the real or the simulated nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_planner::record::ClusterRecord;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_project::providers::ssh_options;
use castrum_provider::Fleet;
use castrum_reconcile::fleet::{FleetOptions, ManifestSyncScope, RealFleet};
use castrum_reconcile::{Noop, Sites};
use castrum_state::keyring::trust::Trust;

use super::context::ClusterAccess as _;
use super::environment::cache;

/// Access to the nodes for observing. Without a keyring, real nodes are not contacted and report nothing.
pub(crate) fn observer_fleet(
    context: &Context,
    record: &ClusterRecord,
    sites: &Sites,
    trust: Option<&Arc<Trust>>,
) -> Result<Arc<dyn Fleet>, Error> {
    Ok(match (sites.simulated_fleet(), trust) {
        (Some(fleet), _) => fleet,
        (None, Some(trust)) => Arc::new(real_fleet(context, record, trust)?),
        (None, None) => Arc::new(Noop),
    })
}

/// Access to the nodes of a real cluster, over SSH and the node agent's API.
pub(crate) fn real_fleet(
    context: &Context,
    record: &ClusterRecord,
    trust: &Arc<Trust>,
) -> Result<RealFleet, Error> {
    Ok(RealFleet::new(fleet_options(context, record, trust)?))
}

pub(crate) fn fleet_options(
    context: &Context,
    record: &ClusterRecord,
    trust: &Arc<Trust>,
) -> Result<FleetOptions, Error> {
    context.require_machines("do not accept SSH logins")?;
    let tls = trust.tls().with_class(ErrorClass::Other)?;
    Ok(FleetOptions {
        cluster: record.pins.cluster_id.clone(),
        trust: Arc::clone(trust),
        blobs: cache()?,
        snapshots: BTreeMap::new(),
        ssh: ssh_options(context.base_dir.clone())?,
        bastions: context.bastions(record).clone(),
        tls,
        manifest_sync_scope: ManifestSyncScope::Nothing,
        compare_state: false,
    })
}
