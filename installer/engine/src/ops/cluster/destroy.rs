//! Deletes every resource of a cluster and clears the cluster's recorded state.

mod final_backup;
mod workloads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use castrum_model::names::ResourceKind;
use castrum_planner::desired::machine_warnings;
use castrum_planner::observed::Observed;
use castrum_planner::record::ClusterRecord;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_project::variables::refuse_omitted_variables;
use castrum_reconcile::{Engine, Noop, Sites};
use tokio::time::timeout;
use workloads::WorkloadResources;

use crate::access::context::ClusterAccess as _;
use crate::access::preview::preview;
use crate::access::site_preflight::{is_in_cloud, refuse_inaccessible_clouds};
use crate::change::applied::update_last_apply;
use crate::change::approve::approve_destroy;
use crate::change::frontend::Frontend;
use crate::change::operation::{Operation, RunResult, classify_progress};
use crate::change::start_over::clear_node_state;
use crate::finding::PlanFinding;

const STATE_CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Deletes the cluster after listing its resources and asking for approval. Returns `None` if the cluster was never created.
///
/// `keep_workload_resources` leaves the load balancers and disks that the cloud's controllers have created.
pub async fn destroy(
    context: &Context,
    frontend: &dyn Frontend,
    keep_workload_resources: bool,
) -> Result<Option<RunResult>, Error> {
    let operation = Operation::begin(context, frontend, "destroy")?;
    let Some(record) = context.record()? else { return Ok(None) };
    context.refuse_other_keyring(Some(&record))?;
    // A variable may select the region or account in which the resources are.
    refuse_omitted_variables(&context.document, &record.pins)?;
    refuse_stale_state(context, frontend, &record).await?;
    let sites = context.sites(&record).await?;
    refuse_inaccessible_clouds(&sites).await?;

    let inventory = Engine::observer(sites.clone(), Arc::new(Noop), None).inventory().await;

    let mut warnings = warnings(&sites, &inventory, &record);
    let mut workloads = None;
    if context.has_kubernetes_api() && may_run_cloud_controllers(&sites, &inventory, &record) {
        match WorkloadResources::observe(context, keep_workload_resources).await {
            Ok(found) => warnings.extend(workloads.insert(found).warnings()),
            Err(error) => warnings.push(PlanFinding::WorkloadResourcesUnlisted { cause: error.summary() }),
        }
    }

    let mut takes_backup = false;
    if let Some(settings) = &context.blueprint.backup
        && inventory.machine_paths().next().is_some()
    {
        let obstacle = final_backup::find_obstacle(context, frontend, &record).await;
        takes_backup = obstacle.is_none();
        warnings.push(PlanFinding::KeptBackups(settings.to.clone()));
        warnings.push(obstacle.map_or(PlanFinding::FinalBackup, PlanFinding::NoFinalBackup));
    }

    let approval = approve_destroy(frontend, &inventory, &record, &warnings)?;
    if takes_backup {
        final_backup::take(context, frontend).await?;
    }

    // `watch` must not rebuild a cluster whose deletion was interrupted.
    update_last_apply(&context.project, |last| last.is_platform_unfinished = true)?;
    let events = operation.start_run(&record.pins.cluster_id, &sites.clock())?;
    let engine = operation.engine(&approval, sites, Arc::new(Noop), None, events);
    if let Some(workloads) = workloads {
        operation.run(&engine, workloads.delete(frontend, &engine.cancel)).await??;
    }
    let outcome = operation.run(&engine, engine.destroy()).await?;
    let failure = classify_progress(&outcome);
    if failure.is_none() {
        clear_node_state(&context.project, frontend, record)?;
    } else {
        frontend.show(billed_leftovers(&engine.sites, &outcome.observed).as_slice());
    }
    Ok(Some(RunResult::finish(&engine, outcome, failure, &[])))
}

fn may_run_cloud_controllers(sites: &Sites, inventory: &Observed, record: &ClusterRecord) -> bool {
    !record.state.members().is_empty() && inventory.machine_paths().any(|path| is_in_cloud(sites, path))
}

fn billed_leftovers(sites: &Sites, remaining: &Observed) -> Option<PlanFinding> {
    let billed = remaining
        .resources
        .iter()
        .filter(|(path, _)| is_in_cloud(sites, path) && path.kind != ResourceKind::Firewall);
    let ids: BTreeMap<_, _> = billed.map(|(path, resource)| (path.clone(), resource.id.clone())).collect();
    (!ids.is_empty()).then_some(PlanFinding::BilledLeftovers(ids))
}

/// Stale state may lack a site, whose resources would then stay. Any other problem must not prevent `destroy`.
async fn refuse_stale_state(
    context: &Context,
    frontend: &dyn Frontend,
    record: &ClusterRecord,
) -> Result<(), Error> {
    if context.project.remote().is_some() || record.state.members().is_empty() {
        return Ok(());
    }
    match timeout(STATE_CHECK_TIMEOUT, preview(context, frontend, Some(record.clone()))).await {
        Ok(Ok(current)) if current.newer_state.is_some() => current.refuse_outdated_state(&context.project),
        _ => Ok(()),
    }
}

fn warnings(sites: &Sites, inventory: &Observed, record: &ClusterRecord) -> Vec<PlanFinding> {
    let mut all = Vec::new();
    for (path, warnings) in machine_warnings(&sites.capabilities()) {
        if let Some(effect) = warnings.remove
            && inventory.resources.contains_key(&path)
        {
            all.push(PlanFinding::MachineRemoval { path, effect });
        }
    }
    let releases: Vec<_> = record.pins.software.charts.keys().cloned().collect();
    if !releases.is_empty() && !inventory.resources.is_empty() {
        all.push(PlanFinding::DestroyedReleases(releases));
    }
    all
}
