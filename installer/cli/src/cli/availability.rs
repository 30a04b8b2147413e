//! `node cordon`, `node drain`, `node uncordon`: what somebody wants of a node is pinned, and the loop sees to it alone.

use std::path::Path;
use std::sync::Arc;

use castrum_engine::cancel::Cancel;
use castrum_engine::engine::{Engine, Outcome};
use castrum_engine::events::Events;
use castrum_engine::fleet::HandOn;
use castrum_engine::trust::TrustedProject;
use castrum_model::availability::{Availability, PinnedAvailability};
use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_planner::change::Holdings;
use castrum_planner::event::What;
use castrum_planner::lock::Lock;
use castrum_planner::plan::{Forecast, Progress, Proof};

use super::args::{Aside, Drain, Format, Global};
use super::context::{Context, assumed_lock, fleet_of_run};
use super::ended::exit_code;
use super::fault::{Fault, code};
use super::hold::{guard, still_held, tenure};
use super::interrupt::{STOPPING, interruptible};
use super::output;
use super::run::{Preview, ask, events, preview, refuse_without_keyring, run_id};
use crate::view::change_view::Changes;
use crate::view::plan_view::plan_text;

/// What is asked for.
struct Wanted<'a> {
    verb: &'static str,
    node: NodeName,
    file: &'a Path,
    want: Availability,
    drain: Option<&'a Drain>,
    reason: Option<&'a String>,
}

/// `castrum node cordon`.
pub(super) async fn cordon(args: &Aside, global: &Global) -> Result<u8, Fault> {
    let (want, reason) = (Availability::Cordoned, args.reason.as_ref());
    let (node, file) = (named(&args.node)?, &args.blueprint.file);
    set(Wanted { verb: "node cordon", node, file, want, drain: None, reason }, global).await
}

/// `castrum node drain`.
pub(super) async fn drain(args: &Drain, global: &Global) -> Result<u8, Fault> {
    let (want, reason) = (Availability::Drained, args.aside.reason.as_ref());
    let (node, file) = (named(&args.aside.node)?, &args.aside.blueprint.file);
    set(Wanted { verb: "node drain", node, file, want, drain: Some(args), reason }, global).await
}

/// `castrum node uncordon`.
pub(super) async fn uncordon(node: &str, file: &Path, global: &Global) -> Result<u8, Fault> {
    let (node, want) = (named(node)?, Availability::Active);
    set(Wanted { verb: "node uncordon", node, file, want, drain: None, reason: None }, global).await
}

fn named(node: &str) -> Result<NodeName, Fault> {
    node.parse().map_err(|error| Fault::of(code::USAGE, &error))
}

impl Wanted<'_> {
    /// What is pinned for it from now on.
    fn pin(&self, lock: &mut Lock, now: Timestamp) {
        if self.want.is_active() {
            lock.availability.remove(&self.node);
            return;
        }
        let pinned = PinnedAvailability {
            want: self.want,
            since: now,
            reason: self.reason.cloned(),
            patience_seconds: self.drain.and_then(|drain| drain.timeout),
            force: self.drain.is_some_and(|drain| drain.force),
        };
        lock.availability.insert(self.node.clone(), pinned);
    }

    /// Whether the node says that it is so.
    fn is_reached(&self, outcome: &Outcome) -> bool {
        let heard = outcome.observed.nodes.get(&self.node).and_then(|seen| seen.heard.as_ref());
        heard.is_some_and(|heard| match &heard.status.availability {
            None => self.want.is_active(),
            Some(said) => said.want == self.want && said.reached,
        })
    }

    /// Refuses what cannot be meant.
    fn check(&self, seen: &Preview) -> Result<(), Fault> {
        let (desired, node) = (&seen.desired, &self.node);
        let Some(declared) = desired.nodes.get(node) else {
            let known: Vec<_> = desired.nodes.keys().take(12).map(NodeName::as_str).collect();
            return Err(Fault::new(code::USAGE, format!("the blueprint declares no node `{node}`"))
                .hint(format!("its nodes are {}", known.join(", "))));
        };
        if declared.role == Role::Master {
            return Err(Fault::new(
                code::REFUSED,
                format!("{node} is a master, which takes no workload anyway"),
            )
            .hint("only agents and public agents can be cordoned and drained"));
        }
        if desired.availability_of(declared.role).next().is_none() {
            return Err(Fault::new(
                code::REFUSED,
                "no component of the stack has workload that could be moved",
            )
            .hint("a stack says so by `availability`"));
        }
        if seen.observed.resources.contains_key(&declared.machine) {
            return Ok(());
        }
        Err(Fault::new(code::INFRASTRUCTURE, format!("the machine of {node} is not seen"))
            .hint("`castrum status` shows what is"))
    }
}

/// Pins it, and goes on until it is so, or cannot become so.
async fn set(wanted: Wanted<'_>, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(wanted.file)?;
    output::note(&context.warnings);
    let run = run_id();
    let _guard = guard(&context.project, &run, wanted.verb)?;
    let mut lock = context.existing_lock()?;
    let mut seen = preview(&context, Some(lock.clone())).await?;
    wanted.check(&seen)?;
    refuse_without_keyring(&context, &seen.observed)?;
    wanted.pin(&mut lock, seen.clock.now());
    let pinned = context.desired(&as_pinned(&context, &lock), &seen.sites)?;
    let keys = (*seen.desired.keys).clone();
    seen.desired = pinned.with_keys(keys).only(wanted.node.clone());
    let forecast = seen.forecast()?;
    refuse_changes(&seen.holdings(&forecast), &wanted.node)?;
    consent(&wanted, (&seen, &forecast), global)?;
    context.project.write_lock(&lock)?;
    let (cancel, _interrupts) = interruptible(STOPPING);
    let engine =
        engine(&context, &wanted.node, (&seen, &lock), cancel, events(&context, &seen.clock, &run, global)?)?;
    engine.events.say(What::RunStarted { verb: wanted.verb.to_owned(), cluster: lock.cluster.clone() });
    let (desired, forced) = (seen.desired, engine.cancel.clone());
    let outcome = tokio::select! {
        outcome = engine.converge(desired.clone()) => outcome,
        () = forced.wait_for_force() => return Ok(code::INTERRUPTED),
    };
    let outcome = outcome.map_err(|error| Fault::of(code::ERROR, &error))?;
    still_held(&context.project)?;
    let as_wanted = wanted.is_reached(&outcome) || wanted.drain.is_some_and(|drain| drain.force);
    let ended = match exit_code(&outcome, &desired) {
        // It is switched off, say: nothing is to be done about it now, and yet it is not so.
        code::DONE if !as_wanted => code::PARTIAL,
        ended => ended,
    };
    let debt = outcome.plan.debt.clone();
    engine.events.say(What::RunFinished { progress: outcome.progress, debt, code: ended });
    if global.output == Format::Table {
        output::note(&end(&wanted, &outcome));
    }
    Ok(ended)
}

/// What is pinned, as it is: where the stack declares another source by now, the node goes on with what it has.
fn as_pinned(context: &Context, lock: &Lock) -> Lock {
    let mut assumed = assumed_lock(context, Some(lock.clone()));
    let pinned = lock.components.iter().filter(|(_, component)| component.bundle.is_some());
    assumed.components.extend(pinned.map(|(name, component)| (name.clone(), component.clone())));
    assumed
}

/// What looks after one node alone. Of the blueprint nothing is begun by it, and nothing else is pinned.
fn engine(
    context: &Context,
    node: &NodeName,
    (seen, lock): (&Preview, &Lock),
    cancel: Cancel,
    events: Events,
) -> Result<Engine, Fault> {
    let trust = context.trust(&lock.cluster)?;
    let fleet = fleet_of_run(context, lock, &seen.sites, &trust, HandOn::Of(node.clone()))?;
    let project = Arc::new(TrustedProject { trust, project: Arc::clone(&context.project) });
    let (sites, clock) = (seen.sites.clone(), Arc::clone(&seen.clock));
    Ok(Engine { sites, fleet, clock, project, events, cancel: cancel.bound_to(tenure(&context.project)) })
}

/// The node's next manifest would bring a change of the platform along, which is not what somebody meant by this. What is otherwise
/// on other nodes does not matter.
fn refuse_changes(holdings: &Holdings, node: &NodeName) -> Result<(), Fault> {
    let Some(component) = holdings.differing_on(node).next() else { return Ok(()) };
    let text = format!("`{component}` is to be otherwise on {node}, and would be changed there as well");
    Err(Fault::new(code::REFUSED, text).hint("apply the change first, or take it back"))
}

fn consent(
    wanted: &Wanted<'_>,
    (seen, forecast): (&Preview, &Forecast),
    global: &Global,
) -> Result<(), Fault> {
    let differs = forecast.rounds.iter().any(|round| !round.steps.is_empty());
    if differs && global.output == Format::Table {
        let opts = output::note_opts(global, seen.clock.now());
        output::note(&plan_text((forecast, Changes::default(), &Proof::default()), &seen.observed, &opts));
    }
    match wanted.drain {
        Some(drain) if differs && !drain.yes => {
            let node = &wanted.node;
            let question = format!("What runs on {node} is stopped there. Only `yes` is taken for a yes: ");
            ask(&question, "yes")
        }
        _ => Ok(()),
    }
}

/// How it ended, and how it is undone or gone on with.
fn end(wanted: &Wanted<'_>, outcome: &Outcome) -> String {
    let (node, want, file) = (&wanted.node, wanted.want, wanted.file.display());
    let undo = format!("hint: `castrum node uncordon {node} -f {file}` undoes it\n");
    let reached = wanted.is_reached(outcome);
    if reached && want.is_active() {
        return format!("{node} takes workload again\n");
    }
    if reached {
        return format!("{node} is {want}\n{undo}");
    }
    let waits = outcome.plan.blocked.iter().find(|blocked| blocked.node.as_ref() == Some(node));
    let why = match (waits, outcome.progress) {
        (Some(blocked), _) => format!("it waits for {}; last seen: {}", blocked.waits_for, blocked.last_seen),
        (None, Some(Progress::Converged)) if outcome.observed.nodes.contains_key(node) => {
            "workload is left, and was not waited for".to_owned()
        }
        (None, _) => "its agent is not heard".to_owned(),
    };
    let go_on = format!(
        "hint: it is pinned as wanted: the same command goes on with it, and so does `castrum apply {file}`\n"
    );
    format!("{node} is not {want} yet: {why}\n{go_on}{}", if want.is_active() { "" } else { &undo })
}
