//! Refuses to change a cluster that version 0.2.0 has not upgraded yet.

use castrum_planner::record::ClusterState;
use castrum_project::error::Error;
use castrum_project::platform::PlatformSpec;
use castrum_project::providers::has_machines;

use crate::backup::section::SECTION;

/// Fails if the cluster has converged under version 0.1.0 only. Later versions record the `backup` section even if the
/// blueprint has none.
pub(crate) fn refuse_first_release(platform: PlatformSpec<'_>, state: &ClusterState) -> Result<(), Error> {
    let applied = state.applied_infrastructure();
    let has_data = has_machines(platform.blueprint)
        && platform.stack.components.values().any(|component| component.backup.is_some());
    if has_data && !applied.is_empty() && !applied.contains_key(SECTION) {
        return Err(Error::refused("this cluster was last applied with Castrum 0.1.0")
            .hint("run `castrum apply` with Castrum 0.2.0 until it succeeds, and then with this version"));
    }
    Ok(())
}
