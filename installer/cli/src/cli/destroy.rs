//! `destroy`: removes what a cluster is made of, and what was written down of it.

use std::sync::Arc;

use castrum_engine::cancel::Cancel;
use castrum_engine::engine::{Engine, Sites};
use castrum_engine::events::Events;
use castrum_engine::keyring::{Keyring, KeyringError};
use castrum_engine::text::clean;
use castrum_planner::event::What;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_planner::plan::Progress;
use ring::rand::SystemRandom;

use super::args::{Destroy, Format, Global};
use super::context::{Context, clock};
use super::fault::{Fault, code};
use super::hold::{guard, still_held, tenure};
use super::interrupt::{STOPPING, interruptible};
use super::nobody::Nobody;
use super::output;
use super::run::{ask, events, has_keyring, run_id};
use crate::view::finish_view::destroyed_text;

/// `castrum destroy`.
pub(super) async fn destroy(args: &Destroy, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    let run = run_id();
    let _guard = guard(&context.project, &run, "destroy")?;
    let Some(lock) = context.lock()? else {
        output::note("there is nothing to destroy: no cluster was ever made from this blueprint\n");
        return Ok(code::DONE);
    };
    let sites = context.sites(&lock).await?;
    let inventory = inventory(&sites).await;
    if !args.yes || global.output == Format::Table {
        output::note(&inventory_text(&inventory, &lock));
    }
    if !args.yes {
        let name = &context.blueprint.name;
        let question =
            format!("This removes the cluster `{name}` with all its data. Type its name to go on: ");
        ask(&question, name.as_str())?;
    }
    let clock = clock(&sites);
    let events = events(&context, &clock, &run, global)?;
    events.say(What::RunStarted { verb: "destroy".to_owned(), cluster: lock.cluster.clone() });
    let (cancel, _interrupts) = interruptible(STOPPING);
    let cancel = cancel.bound_to(tenure(&context.project));
    let sites = sites.removing_only(&inventory.resources.into_keys().collect());
    let engine = Engine { sites, fleet: Arc::new(Nobody), clock, project: Arc::new(Nobody), events, cancel };
    let forced = engine.cancel.clone();
    let outcome = tokio::select! {
        outcome = engine.destroy() => outcome,
        () = forced.wait_for_force() => return Ok(code::INTERRUPTED),
    };
    still_held(&context.project)?;
    let ended = match outcome.progress {
        None => code::INTERRUPTED,
        Some(Progress::Converged) => code::DONE,
        Some(_) => code::PARTIAL,
    };
    if ended == code::DONE {
        forget(&context, lock)?;
    }
    let debt = outcome.plan.debt.clone();
    engine.events.say(What::RunFinished { progress: outcome.progress, debt, code: ended });
    if global.output == Format::Table {
        let opts = output::note_opts(global, engine.clock.now());
        output::note(&destroyed_text(&outcome.plan, &context.blueprint.name, ended, &opts));
    }
    Ok(ended)
}

async fn inventory(sites: &Sites) -> Observed {
    let (clock, (_canceller, cancel)) = (clock(sites), Cancel::new());
    let events = Events::new("look", Arc::clone(&clock), Vec::new());
    let (fleet, project) = (Arc::new(Nobody), Arc::new(Nobody));
    Engine { sites: sites.clone(), fleet, clock, project, events, cancel }.inventory().await
}

/// Lists the resources that `destroy` will delete, and the sites that could not be listed.
fn inventory_text(inventory: &Observed, lock: &Lock) -> String {
    let mut lines = vec![match inventory.resources.len() {
        0 => format!("No resources of the cluster `{}` were found.", lock.name),
        count => format!("Resources of the cluster `{}` to delete ({count}):", lock.name),
    }];
    lines.extend(inventory.resources.iter().map(|(path, seen)| format!("  {path}  {}", clean(&seen.id))));
    for (name, site) in &lock.sites {
        lines.extend(site.identity.iter().map(|identity| format!("Site `{name}`: {}", clean(identity))));
    }
    for blind in &inventory.blind {
        let (site, reason) = (&blind.site, clean(&blind.reason));
        lines.push(format!(
            "warning: cannot list all resources of the site `{site}`, so some may remain: {reason}"
        ));
    }
    lines.join("\n") + "\n\n"
}

/// The nodes are gone: their tokens, keys and founders mean nothing any more. Package pins stay.
fn forget(context: &Context, mut lock: Lock) -> Result<(), Fault> {
    lock.sites.clear();
    // Image IDs are only valid in the account and region that are no longer pinned.
    lock.images.clear();
    lock.previous_images.clear();
    lock.founders.clear();
    lock.charters.clear();
    lock.restores.clear();
    lock.masters.clear();
    lock.applied.clear();
    lock.backed_up.clear();
    lock.machines.clear();
    lock.replacing.clear();
    lock.named.clear();
    lock.parting.clear();
    lock.leaving.clear();
    lock.former_roles.clear();
    lock.availability.clear();
    context.project.write_lock(&lock)?;
    if has_keyring(context)? {
        let file = context.keyring(&lock.cluster)?;
        if let Err(error) = file.open() {
            let path = file.path().display();
            // There is nothing left that it opens.
            output::note(&format!(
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
        file.update(&SystemRandom::new(), all)
            .map_err(|error| Fault::of(code::ERROR, &error).hint(error.remedy()))?;
    }
    Ok(())
}
