//! Deletes every resource of a cluster and clears the cluster's recorded state.

use std::sync::Arc;

use castrum_planner::desired::machine_warnings;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_state::keyring::{Keyring, KeyringError};
use castrum_state::text::clean;

use crate::access::environment::clock;
use crate::access::kubeconfig::remove_kubeconfigs;
use crate::access::kubernetes::SIMULATED_RELEASES_FILE;
use crate::access::site_preflight::refuse_inaccessible_clouds;
use crate::change::approve::approve_destroy;
use crate::change::frontend::Frontend;
use crate::change::operation::{Operation, RunResult, classify_progress};
use crate::error::Error;
use crate::project::context::Context;
use crate::project::variables::refuse_omitted_variables;
use crate::reconcile::{Engine, Noop, Sites};

/// Deletes the cluster after listing its resources and asking for approval. Returns `None` if the cluster was never created.
pub async fn destroy(context: &Context, frontend: &dyn Frontend) -> Result<Option<RunResult>, Error> {
    let operation = Operation::begin(context, frontend, "destroy")?;
    let Some(lock) = context.lock()? else { return Ok(None) };
    context.refuse_other_keyring(Some(&lock))?;
    // A variable may select the region or account in which the resources are.
    refuse_omitted_variables(&context.document, &lock.pins)?;
    let sites = context.sites(&lock).await?;
    refuse_inaccessible_clouds(&sites).await?;
    let clock = clock(&sites);
    let inventory =
        Engine::observer(sites.clone(), Arc::new(Noop), Arc::clone(&clock), None).inventory().await;
    let approval = approve_destroy(frontend, &inventory, &lock, &warnings(&sites, &inventory, &lock))?;

    let events = operation.start_run(&lock.pins.cluster_id, &clock)?;
    let engine = operation.engine(&approval, sites, Arc::new(Noop), None, events);
    let outcome = operation.run(&engine, engine.destroy()).await?;
    let failure = classify_progress(&outcome);
    if failure.is_none() {
        clear_node_state(context, frontend, lock)?;
    }
    Ok(Some(RunResult::finish(&engine, outcome, failure)))
}

fn warnings(sites: &Sites, inventory: &Observed, lock: &Lock) -> Vec<String> {
    let mut all = Vec::new();
    for (path, warnings) in machine_warnings(&sites.capabilities()) {
        if let Some(warning) = warnings.remove
            && inventory.resources.contains_key(&path)
        {
            all.push(format!("removing `{path}` {}", clean(&warning)));
        }
    }
    let releases: Vec<_> = lock.pins.software.charts.keys().map(ToString::to_string).collect();
    if !releases.is_empty() && !inventory.resources.is_empty() {
        all.push(format!(
            "these releases and their volumes are deleted with the machines: {}",
            releases.join(", ")
        ));
    }
    all
}

/// Forgets the destroyed nodes in the keyring, and empties the state. The lock file stays as it is.
fn clear_node_state(context: &Context, frontend: &dyn Frontend, mut lock: Lock) -> Result<(), Error> {
    if let Err(error) = remove_kubeconfigs(context, &lock) {
        frontend.note(&format!("warning: failed to remove the cluster's kubeconfig: {error}\n"));
    }
    lock.reset();
    lock.serial += 1;
    context.project.replace_state(&lock)?;
    let _ = std::fs::remove_file(context.project.work_dir().join(SIMULATED_RELEASES_FILE));
    if context.has_keyring()? {
        let file = context.keyring(&lock.pins.cluster_id)?;
        if let Err(error) = file.open() {
            let path = file.path().display();
            // All nodes are deleted, so an unreadable keyring is only a warning.
            frontend.note(&format!(
                "warning: {error}\nhint: this keyring is no longer needed; remove `{path}` before the next `castrum apply`\n"
            ));
            return Ok(());
        }
        file.update(|keyring: &mut Keyring| {
            let nodes: Vec<_> = keyring.enrollments().map(|(node, _)| node.clone()).collect();
            for node in nodes {
                keyring.forget(&node);
            }
            Ok::<(), KeyringError>(())
        })?;
    }
    Ok(())
}
