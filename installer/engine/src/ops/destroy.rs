//! Deletes every resource of a cluster and clears the cluster's recorded state.

use std::sync::Arc;

use castrum_planner::lock::Lock;

use super::context::Context;
use super::environment::clock;
use super::error::Error;
use super::frontend::{Confirmation, Frontend, Report};
use super::operation::{Operation, RunResult, classify_progress, unless_forced};
use crate::keyring::{Keyring, KeyringError};
use crate::reconcile::{Engine, Noop};

/// Deletes the cluster after listing its resources and asking for approval. Returns `None` if it was never created.
pub async fn destroy(context: &Context, frontend: &dyn Frontend) -> Result<Option<RunResult>, Error> {
    let operation = Operation::begin(context, frontend, "destroy")?;
    let Some(lock) = context.lock()? else { return Ok(None) };
    let sites = context.sites(&lock).await?;
    let clock = clock(&sites);
    let inventory =
        Engine::observer(sites.clone(), Arc::new(Noop), Arc::clone(&clock), None).inventory().await;
    frontend.report(Report::Inventory { observed: &inventory, lock: &lock });
    frontend.confirm(Confirmation::Destroy(&context.blueprint.name))?;
    let events = operation.start_run(&lock.pins.cluster_id, &clock)?;
    let sites = sites.removing_only(&inventory.resources.into_keys().collect());
    let engine = operation.engine(sites, Arc::new(Noop), None, events);
    let outcome = unless_forced(&engine.cancel, engine.destroy()).await?;
    operation.check_lease()?;
    let failure = classify_progress(&outcome);
    if failure.is_none() {
        forget(context, frontend, lock)?;
    }
    Ok(Some(RunResult::finish(&engine, outcome, failure)))
}

/// The nodes are gone: their tokens, keys and founders mean nothing any more. Package pins stay.
fn forget(context: &Context, frontend: &dyn Frontend, mut lock: Lock) -> Result<(), Error> {
    lock.reset();
    context.project.write_lock(&lock)?;
    if context.has_keyring()? {
        let file = context.keyring(&lock.pins.cluster_id)?;
        if let Err(error) = file.open() {
            let path = file.path().display();
            // There is nothing left that it opens.
            frontend.note(&format!(
                "warning: {error}\nhint: nobody needs that keyring any more: remove `{path}` before the next `castrum apply`\n"
            ));
            return Ok(());
        }
        let all = |keyring: &mut Keyring| {
            let nodes: Vec<_> = keyring.enrolments().map(|(node, _)| node.clone()).collect();
            for node in nodes {
                keyring.forget(&node);
            }
            Ok::<(), KeyringError>(())
        };
        file.update(all)?;
    }
    Ok(())
}
