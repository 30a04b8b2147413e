//! Lets Kubernetes release the pods and volumes of machines that are off or deleted. A node that is only unreachable may
//! still write to its volumes. The component `node-metadata` removes the taint when the Node is Ready again.

use std::time::Duration;

use castrum_model::names::NodeName;
use castrum_model::resource::PowerState;
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_project::error::Error;
use castrum_reconcile::Sites;
use castrum_software::kubernetes::out_of_service::taint_unless_ready;

use super::operation::Operation;
use crate::access::deadline::within;
use crate::access::kubernetes::kubernetes;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Must not run while machines are being started. Only warns of a failure, because the API may need those machines.
pub(crate) async fn taint_stopped_nodes(
    operation: &Operation<'_>,
    sites: &Sites,
    desired: &Desired,
    observed: &Observed,
) {
    let Operation { context, frontend, .. } = *operation;
    let masters_up = desired
        .masters()
        .filter(|(name, _)| observed.heartbeat(name).is_some() && !is_stopped(name, desired, observed))
        .count();
    let may_have_quorum = masters_up > desired.masters().count() / 2;
    let has_stopped_node = desired.nodes.keys().any(|name| is_stopped(name, desired, observed));
    if !(context.has_kubernetes_api() && may_have_quorum && has_stopped_node) {
        return;
    }

    let taint = async {
        let cluster = kubernetes(context).await?;
        // A machine may have started while the plan waited for approval.
        let listed = sites.observe().await;
        let current =
            Observed { resources: listed.resources, unobserved: listed.unobserved, ..Observed::default() };

        for name in desired.nodes.keys() {
            let is_confirmed = is_stopped(name, desired, observed) && is_stopped(name, desired, &current);
            if is_confirmed && taint_unless_ready(&cluster.client, name).await? {
                frontend.note(&format!(
                    "marked {name} as out of service, because its machine is off or deleted\n"
                ));
            }
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = within(TIMEOUT, taint).await {
        frontend.warn("failed to mark stopped nodes as out of service", &error);
    }
}

/// Whether the providers confirm that the machine of a declared node is off or deleted.
///
/// Looks at all sites, because a node that is moving still has its old machine. An SSH host that is not listed may still run.
pub(crate) fn is_stopped(name: &NodeName, desired: &Desired, observed: &Observed) -> bool {
    let mut paths = observed.machine_paths().filter(|path| path.name == name.as_str());
    observed.unobserved.is_empty()
        && !desired.is_existing_host(&desired.nodes[name])
        && paths.all(|path| observed.machine(path).is_some_and(|machine| machine.power == PowerState::Off))
}
