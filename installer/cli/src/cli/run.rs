//! `plan`, `apply`, `destroy`: the commands that go through the loop.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::path::Path;
use std::sync::Arc;

use castrum_config::stack::Class;
use castrum_engine::cancel::Cancel;
use castrum_engine::engine::{Engine, Outcome, ProjectPort, Sites};
use castrum_engine::events::{Events, Listener};
use castrum_engine::fleet::HandOn;
use castrum_engine::pin::{agent_here, pin, pin_images};
use castrum_engine::project::{Journal, read_journal, runs};
use castrum_engine::trust::{Trust, TrustedProject, unix_seconds};
use castrum_model::keys::Keys;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourceKind};
use castrum_planner::backup::all_are_lost;
use castrum_planner::change::{Change, Holdings, MachineChange, Makeup, Remade, begun};
use castrum_planner::desired::Desired;
use castrum_planner::event::What;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, EnsureStep, Forecast, Progress, Proof, forecast, masters_to_pin, prove};
use castrum_provider::{Clock, Failure, Fleet};
use ring::rand::SystemRandom;

use super::args::{Apply, Format, Global, Plan as PlanArgs};
use super::author::write;
use super::change::{
    back_up_before, refuse_breaches, refuse_forbidden, refuse_untold, settle, warn_irreversible,
};
use super::context::{Context, assumed_lock, cache, clock, fleet, fleet_of_run, real_fleet};
use super::ended::exit_code;
use super::fault::{Fault, code, pin_fault};
use super::hold::{guard, still_held, tenure};
use super::interrupt::{STOPPING, interruptible};
use super::nobody::Nobody;
use super::output::{self, print, print_json};
use super::safeguards::pin_identities;
use super::saved::{Kept, keep, plan_digest};
use crate::view::World;
use crate::view::change_view::Changes;
use crate::view::finish_view::{Finish, finish_text};
use crate::view::plan_view::{plan_json, plan_text};
use crate::view::preflight_view::SiteLack;
use crate::view::screen::HumanScreen;

/// What a plan looks at: the cluster as it is, as far as it can be seen without changing anything.
pub(super) struct Preview {
    pub(super) desired: Desired,
    /// What each component shall be made of.
    pub(super) makeups: BTreeMap<ComponentName, Makeup>,
    /// What is otherwise of machines, and is to be written down.
    pub(super) remade: Remade,
    /// What is told of that.
    pub(super) machines: Vec<MachineChange>,
    pub(super) observed: Observed,
    pub(super) sites: Sites,
    pub(super) clock: Arc<dyn Clock>,
}

/// Looks at the cluster of `context`; nothing is written.
pub(super) async fn preview(context: &Context, lock: Option<Lock>) -> Result<Preview, Fault> {
    preview_by(context, lock, Engine::observe).await
}

/// The same, by this way of looking.
pub(super) async fn preview_by(
    context: &Context,
    lock: Option<Lock>,
    observe: impl AsyncFnOnce(&Engine, &Desired) -> Observed,
) -> Result<Preview, Fault> {
    let exists = lock.is_some();
    let mut lock = assumed_lock(context, lock);
    let sites = context.sites(&lock).await?;
    let remade = context.remade(&lock, &sites);
    let trust = (exists && has_keyring(context)?).then(|| context.trust(&lock.cluster)).transpose()?;
    let mut desired = context.desired(&lock, &sites)?.with_keys(keys(trust.as_deref())?);
    let makeups = context.makeups(&lock);
    let clock = clock(&sites);
    let own = sites.0.values().find_map(|provider| provider.within());
    let fleet: Arc<dyn Fleet> = match (own, &trust) {
        (Some(own), _) => own.fleet,
        (None, Some(trust)) => Arc::new(real_fleet(&lock.cluster, trust)?),
        (None, None) => Arc::new(Nobody),
    };
    let observed = if exists {
        let events = Events::new("look", Arc::clone(&clock), vec![Box::new(output::Waits)]);
        let (_, cancel) = Cancel::new();
        let engine = Engine {
            sites: sites.clone(),
            fleet,
            clock: Arc::clone(&clock),
            project: Arc::new(Nobody),
            events,
            cancel,
        };
        observe(&engine, &desired).await
    } else {
        // Nothing was ever made: there is no label to look for.
        Observed { taken_at: clock.now(), ..Observed::default() }
    };
    remade.take_in(&mut lock, &desired, &observed);
    let machines = remade.changes(&lock);
    (desired.replacing, desired.former_roles, desired.leaving) =
        (lock.replacing, lock.former_roles, lock.leaving);
    Ok(Preview { desired, makeups, remade, machines, observed, sites, clock })
}

/// The public side of a keyring, if there is one.
fn keys(trust: Option<&Trust>) -> Result<Keys, Fault> {
    let keys = trust.map(Trust::keys).transpose();
    Ok(keys.map_err(|error| Fault::of(code::ERROR, &error).hint(error.remedy()))?.unwrap_or_default())
}

/// The lock file as an apply would pin the agent in it: that of a cluster that is there is changed if another is here.
fn with_agent_here(context: &Context, mut lock: Option<Lock>) -> Option<Lock> {
    if !context.is_simulated()
        && let Some(agent) = lock.as_mut().and_then(|lock| lock.agent.as_mut())
        && let Some(here) = agent_here()
    {
        *agent = here;
    }
    lock
}

/// A cluster that is listened to.
pub(super) struct Watched {
    pub(super) engine: Engine,
    pub(super) desired: Desired,
}

/// Gets ready to listen to the cluster of `context`; nothing is written.
pub(super) async fn watch(context: &Context, lock: &Lock) -> Result<Watched, Fault> {
    let sites = context.sites(lock).await?;
    let trust = context.trust(&lock.cluster)?;
    let desired = context.desired(&assumed_lock(context, Some(lock.clone())), &sites)?;
    let desired = desired.with_keys(keys(Some(&trust))?);
    let (fleet, clock) = (fleet(&lock.cluster, &sites, &trust)?, clock(&sites));
    let events = Events::new("look", Arc::clone(&clock), Vec::new());
    let (_, cancel) = Cancel::new();
    let engine = Engine { sites, fleet, clock, project: Arc::new(Nobody), events, cancel };
    Ok(Watched { engine, desired })
}

impl Preview {
    /// The masters to pin in the lock file; refused where the cluster has others, which cannot become these.
    pub(super) fn masters(&self, lock: Option<&Lock>) -> Result<BTreeSet<NodeName>, Fault> {
        let pinned = lock.map(|lock| lock.masters.clone()).unwrap_or_default();
        masters_to_pin(&pinned, &self.desired, &self.observed).map_err(|error| {
            let remedy = error.remedy();
            Fault::of(code::REFUSED, &error).hint(remedy)
        })
    }

    /// Beside what is left of a platform whose masters are all lost, new ones would begin with nothing.
    pub(super) fn refuse_without_masters(&self, lock: Option<&Lock>) -> Result<(), Fault> {
        let founded = lock.is_some_and(|lock| !lock.founders.is_empty());
        let desired = self.desired.as_seen(&self.observed);
        if !founded || all_are_lost(&desired, &self.observed) != Ok(true) {
            return Ok(());
        }
        let text = "all masters are gone, and with them what the quorum store held";
        Err(Fault::new(code::REFUSED, text)
            .hint("`castrum restore` makes new ones with what a backup holds; `castrum backup list` shows those that there are")
            .hint("a cluster without it begins with `castrum destroy`"))
    }

    /// Refuses to replace machines beside something else that somebody said yes to.
    pub(super) fn refuse_other_machines(&self, verb: &str) -> Result<(), Fault> {
        let Some(change) = self.machines.iter().find(|change| change.class == Class::Recreate) else {
            return Ok(());
        };
        let text =
            format!("the blueprint declares machines of {} that would have to be made anew", change.group);
        Err(Fault::new(code::REFUSED, text).hint(format!(
            "`castrum apply` that first, or take it back: `castrum {verb}` replaces no machines beside"
        )))
    }

    /// Refuses to make or remove machines beside something else that somebody said yes to.
    pub(super) fn refuse_more_or_fewer(&self, verb: &str) -> Result<(), Fault> {
        let forecast = self.forecast()?;
        let steps = forecast.rounds.iter().flat_map(|round| &round.steps);
        let mut machines = steps.filter_map(|step| match &step.action {
            Action::Ensure(EnsureStep { path, create: true, .. }) => Some(("made", path)),
            Action::Remove { path } => Some(("removed", path)),
            _ => None,
        });
        let Some((what, path)) = machines.find(|(_, path)| path.kind == ResourceKind::Machine) else {
            return Ok(());
        };
        let text = format!("the machine of {} is to be {what} first, by what the blueprint says", path.name);
        Err(Fault::new(code::REFUSED, text).hint(format!(
            "`castrum apply` that, or take it back: `castrum {verb}` makes and removes none beside"
        )))
    }

    /// The same, in which nodes try once more what they went back from, if that is asked for.
    fn trying_again(self, asked: bool) -> Self {
        if !asked {
            return self;
        }
        Self { desired: self.desired.tried_again(&self.observed), ..self }
    }

    pub(super) fn forecast(&self) -> Result<Forecast, Fault> {
        let forecast = forecast(&self.desired, &self.observed, self.clock.now());
        forecast.map_err(|error| Fault::of(code::BLUEPRINT, &error))
    }

    /// What holds at every moment of a forecast.
    pub(super) fn proof(&self, of: (&Forecast, &[Change])) -> Proof {
        prove(&self.desired, &self.observed, of, self.clock.now())
    }

    /// What nodes hold of each component, compared with what a forecast brings.
    pub(super) fn holdings(&self, forecast: &Forecast) -> Holdings {
        Holdings::of(&self.desired, &self.observed, forecast)
    }
}

/// `castrum plan`.
pub(super) async fn plan(args: &PlanArgs, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    output::note(&context.warnings);
    let lock = with_agent_here(&context, context.lock()?);
    let preview = preview(&context, lock.clone()).await?.trying_again(args.retry);
    context.refuse_renamed(lock.as_ref())?;
    context.refuse_overlaps(&preview)?;
    context.refuse_fixed_settings(lock.as_ref(), &preview)?;
    preview.masters(lock.as_ref())?;
    warn_without_keyring(&context, &preview.observed)?;
    let forecast = preview.forecast()?;
    let changes = context.changes(lock.as_ref(), &preview.makeups, &preview.holdings(&forecast));
    let proof = preview.proof((&forecast, &changes));
    output::note(&context.other_releases(lock.as_ref()));
    let all = (&forecast, Changes { components: &changes, machines: &preview.machines }, &proof);
    match global.output {
        Format::Table => {
            let opts = output::opts(global, preview.clock.now());
            print(&plan_text(all, &preview.observed, &opts));
        }
        format => print_json(&plan_json(all, &preview.observed), format),
    }
    output::note(&preview.blocked_removals(&forecast));
    refuse_forbidden(&changes)?;
    refuse_breaches(&proof)?;
    if let Some(path) = &args.out {
        let digest = plan_digest(&context.project, &forecast)?;
        keep(path, &args.blueprint.file, Kept { digest, retry: args.retry })?;
    }
    let differs = forecast.rounds.iter().any(|round| !round.steps.is_empty() || !round.debt.is_empty());
    let differs = differs || forecast.progress == Progress::Pending;
    Ok(if args.detailed_exitcode && differs { code::DIFFERENCES } else { code::DONE })
}

/// `castrum apply`, of a blueprint or of what a plan of it was kept as.
pub(super) async fn apply(
    args: &Apply,
    (blueprint, kept): (&Path, Option<Kept>),
    global: &Global,
) -> Result<u8, Fault> {
    let context = Context::load(blueprint)?;
    output::note(&context.warnings);
    let run = run_id();
    let _guard = guard(&context.project, &run, "apply")?;
    let retry = args.retry || kept.as_ref().is_some_and(|kept| kept.retry);
    let kept = kept.map(|kept| kept.digest);
    let deed = Deed { kept, retry, ..Deed::new("apply", &run, args.yes) };
    carry_out(&context, deed, global).await
}

/// What is about to be carried out.
pub(super) struct Deed<'a> {
    pub(super) verb: &'a str,
    pub(super) run: &'a str,
    /// Whether nobody is asked.
    pub(super) yes: bool,
    /// The digest of the plan that was kept, which must be found again.
    pub(super) kept: Option<Digest>,
    /// The lock file to do it with, where what is pinned was changed on purpose.
    pub(super) next: Option<Lock>,
    /// Whether nodes try once more what they went back from.
    pub(super) retry: bool,
    /// What the blueprint's file says from now on, if that is otherwise.
    pub(super) edit: Option<Edit<'a>>,
}

/// Another text of the blueprint's file.
pub(super) struct Edit<'a> {
    /// What it was made from: whatever else somebody wrote meanwhile is not lost.
    pub(super) from: &'a [u8],
    pub(super) to: &'a str,
}

impl Edit<'_> {
    fn write(&self, context: &Context) -> Result<(), Fault> {
        let now = context.project.read_blueprint().map_err(|error| Fault::of(code::BLUEPRINT, &error))?;
        if now != self.from {
            let text = "the blueprint was changed while this was looked at, and stays as it is now";
            return Err(Fault::new(code::STALE, text).hint("run the same command again"));
        }
        write(context.project.blueprint_path(), self.to)
    }
}

impl<'a> Deed<'a> {
    /// What the blueprint and the lock file say as they are.
    pub(super) fn new(verb: &'a str, run: &'a str, yes: bool) -> Self {
        Self { verb, run, yes, kept: None, next: None, retry: false, edit: None }
    }
}

/// Shows what is going to be done, asks, and goes on until all is as declared.
pub(super) async fn carry_out(context: &Context, deed: Deed<'_>, global: &Global) -> Result<u8, Fault> {
    let Deed { verb, run, yes, kept, next, retry, edit } = deed;
    let lock = if next.is_some() { next.clone() } else { with_agent_here(context, context.lock()?) };
    let preview = preview(context, lock.clone()).await?.trying_again(retry);
    context.refuse_renamed(lock.as_ref())?;
    context.refuse_overlaps(&preview)?;
    context.refuse_fixed_settings(lock.as_ref(), &preview)?;
    preview.masters(lock.as_ref())?;
    preview.refuse_without_masters(lock.as_ref())?;
    let forecast = preview.forecast()?;
    if kept.is_some_and(|digest| plan_digest(&context.project, &forecast).ok() != Some(digest)) {
        let text = "the plan is stale: blueprint, lock file or world have changed since";
        let blueprint = context.project.blueprint_path().display();
        return Err(Fault::new(code::STALE, text)
            .hint(format!("make it anew with `castrum plan {blueprint} --out ...`")));
    }
    output::note(&context.other_releases(lock.as_ref()));
    let holdings = preview.holdings(&forecast);
    let changes = context.changes(lock.as_ref(), &preview.makeups, &holdings);
    refuse_forbidden(&changes)?;
    let proof = preview.proof((&forecast, &changes));
    refuse_breaches(&proof)?;
    preflight(&preview).await?;
    refuse_without_keyring(context, &preview.observed)?;
    let differs = forecast.rounds.iter().any(|round| !round.steps.is_empty());
    // What is only awaited now may lead to more than could be foreseen.
    let blocked_removals = preview.blocked_removals(&forecast);
    let leads_on = differs || forecast.progress == Progress::Pending || !blocked_removals.is_empty();
    let asks = (leads_on || edit.is_some()) && !yes;
    // Whoever is asked has to see of what, whatever programs are told.
    if leads_on && (asks || global.output == Format::Table) {
        let opts = output::note_opts(global, preview.clock.now());
        let told = Changes { components: &changes, machines: &preview.machines };
        output::note(&plan_text((&forecast, told, &proof), &preview.observed, &opts));
        output::note(&blocked_removals);
    }
    warn_irreversible(&changes);
    if asks {
        ask("Carry this out? Only `yes` is taken for a yes: ", "yes")?;
    }
    if let Some(edit) = edit {
        edit.write(context)?;
    }
    let next = back_up_before(context, next, (&changes, &holdings)).await?;
    let started = Started::begin(context, (preview, holdings, next), run, (verb, global)).await?;
    let forced = started.engine.cancel.clone();
    let outcome = tokio::select! {
        outcome = started.engine.converge(started.desired.clone()) => outcome,
        () = forced.wait_for_force() => return Ok(code::INTERRUPTED),
    };
    let outcome = outcome.map_err(|error| Fault::of(code::ERROR, &error))?;
    still_held(&context.project)?;
    settle(context, (&started.desired, &started.engine.sites), &outcome)?;
    let ended = exit_code(&outcome, &started.desired);
    started.finish(context, &outcome, ended, global);
    Ok(ended)
}

/// A run that has begun: pinned, with keyring and fleet.
struct Started {
    engine: Engine,
    desired: Desired,
    lock: Lock,
    _interrupts: tokio::task::JoinHandle<()>,
}

impl Started {
    async fn begin(
        context: &Context,
        (preview, holdings, next): (Preview, Holdings, Option<Lock>),
        run: &str,
        (verb, global): (&str, &Global),
    ) -> Result<Self, Fault> {
        let (project, removals) = (&context.project, preview.removals());
        let mut lock = match next {
            Some(next) => next,
            None => project.lock_or_new(&context.blueprint.name)?,
        };
        lock.masters = preview.masters(Some(&lock))?;
        lock.pin_sites(&context.blueprint, &preview.observed);
        project.write_lock(&lock)?;
        let keyring = context.keyring(&lock.cluster)?;
        let fault = |error: &dyn std::error::Error| Fault::of(code::ERROR, error);
        keyring
            .open_or_create(unix_seconds(), &SystemRandom::new())
            .map_err(|error| fault(&error).hint(error.remedy()))?;
        let trust = context.trust(&lock.cluster)?;
        let events = events(context, &preview.clock, run, global)?;
        events.say(What::RunStarted { verb: verb.to_owned(), cluster: lock.cluster.clone() });
        pin_images(&preview.sites, &mut lock).await.map_err(|error| pin_fault(&error))?;
        if context.is_simulated() {
            // Nothing is shipped to nodes that are not there.
            lock = Lock { images: lock.images.clone(), ..assumed_lock(context, Some(lock)) };
        } else {
            let pinned = pin(context.made_of(), &mut lock, &cache()?, &events).await;
            pinned.map_err(|error| pin_fault(&error))?;
        }
        let makeups = context.makeups(&lock);
        // Some versions are known only now.
        let changes = context.changes(Some(&lock), &makeups, &holdings);
        refuse_forbidden(&changes)?;
        refuse_untold(&context.changes(Some(&lock), &preview.makeups, &holdings), &changes)?;
        begun(&mut lock.applied, &makeups, &holdings);
        preview.remade.take_in(&mut lock, &preview.desired, &preview.observed);
        lock.begin_to_part(&preview.desired, &preview.observed);
        pin_identities(&preview.sites, &mut lock).await?;
        project.write_lock(&lock)?;
        let sites = context.sites(&lock).await?.removing_only(&removals);
        let desired = Desired { retry: preview.desired.retry, ..context.desired(&lock, &sites)? };
        let desired = desired.with_keys(keys(Some(&trust))?);
        let (fleet, clock) = (fleet_of_run(context, &lock, &sites, &trust, HandOn::All)?, clock(&sites));
        let (cancel, interrupts) = interruptible(STOPPING);
        let cancel = cancel.bound_to(tenure(project));
        let project: Arc<dyn ProjectPort> = Arc::new(TrustedProject { trust, project: Arc::clone(project) });
        let engine = Engine { sites, fleet, clock, project, events, cancel };
        Ok(Self { engine, desired, lock, _interrupts: interrupts })
    }

    fn finish(&self, context: &Context, outcome: &Outcome, ended: u8, global: &Global) {
        let debt = outcome.plan.debt.clone();
        self.engine.events.say(What::RunFinished { progress: outcome.progress, debt, code: ended });
        if global.output != Format::Table {
            return;
        }
        let (events, _) = read_journal(&context.project.journal_path()).unwrap_or_default();
        let run = runs(events).pop().unwrap_or_default();
        // The lock file as it is now: the run may have pinned founders.
        let lock = context.lock().ok().flatten().unwrap_or_else(|| self.lock.clone());
        let world = World {
            desired: &self.desired,
            observed: &outcome.observed,
            plan: &outcome.plan,
            lock: &lock,
            stack: &context.stack,
        };
        let blueprint = context.project.blueprint_path().display().to_string();
        let finish = Finish { world, events: &run, blueprint: &blueprint, code: ended };
        let opts = output::note_opts(global, self.engine.clock.now());
        output::note(&finish_text(&finish, &opts));
    }
}

/// A new keyring would open none of the machines that are there already.
pub(super) fn refuse_without_keyring(context: &Context, observed: &Observed) -> Result<(), Fault> {
    match without_keyring(context, observed)? {
        Some((text, hint)) => Err(Fault::new(code::REFUSED, text).hint(hint)),
        None => Ok(()),
    }
}

/// The same for commands that only look.
pub(super) fn warn_without_keyring(context: &Context, observed: &Observed) -> Result<(), Fault> {
    if let Some((text, hint)) = without_keyring(context, observed)? {
        output::note(&format!("warning: {text}\nhint: {hint}\n"));
    }
    Ok(())
}

fn without_keyring(context: &Context, observed: &Observed) -> Result<Option<(String, String)>, Fault> {
    if has_keyring(context)? || !observed.resources.values().any(|seen| seen.machine.is_some()) {
        return Ok(None);
    }
    let keyring = context.project.keyring()?;
    let path = keyring.path();
    let text = format!("the cluster has machines, and its keyring `{}` is not there", path.display());
    let blueprint = context.project.blueprint_path().display();
    Ok(Some((text, format!("put the keyring back, or make a new one with `castrum recover {blueprint}`"))))
}

/// What the places themselves lack.
pub(super) async fn site_lacks(preview: &Preview) -> Vec<SiteLack> {
    let mut lacks = Vec::new();
    for (site, provider) in &preview.sites.0 {
        let lack = |failure: Failure| SiteLack {
            site: site.to_string(),
            said: failure.message,
            remedy: failure.hint,
        };
        lacks.extend(provider.preflight(&preview.replacements(site)).await.into_iter().map(lack));
    }
    lacks
}

pub(super) async fn preflight(preview: &Preview) -> Result<(), Fault> {
    let lacks = site_lacks(preview).await;
    if lacks.is_empty() {
        return Ok(());
    }
    let lines = lacks.iter().map(|lack| format!("site `{}`: {}", lack.site, lack.said)).collect();
    let hints = lacks.into_iter().filter_map(|lack| lack.remedy).collect();
    Err(Fault { code: code::PREFLIGHT, lines, hints, findings: None })
}

pub(super) fn has_keyring(context: &Context) -> Result<bool, Fault> {
    let exists = context.project.keyring()?.exists();
    exists.map_err(|error| Fault::of(code::ERROR, &error).hint(error.remedy()))
}

pub(super) fn events(
    context: &Context,
    clock: &Arc<dyn Clock>,
    run: &str,
    global: &Global,
) -> Result<Events, Fault> {
    let project = &context.project;
    let nodes = context.blueprint.groups.values().map(|group| group.count as usize).sum();
    let path = project.journal_path();
    let journal = Journal::open(&path)
        .map_err(|error| Fault::new(code::ERROR, format!("cannot write `{}`: {error}", path.display())))?;
    let (screen, live) = output::screen(global, nodes);
    if let Some(live) = live {
        tokio::spawn(tick(live, Arc::clone(clock)));
    }
    let mut listeners: Vec<Box<dyn Listener>> = vec![Box::new(journal), screen];
    if let Some(chronicle) = project.shared().and_then(|shared| shared.chronicle()) {
        listeners.push(Box::new(chronicle));
    }
    Ok(Events::new(run, Arc::clone(clock), listeners))
}

/// Lets the ages on a live screen grow.
async fn tick(screen: HumanScreen, clock: Arc<dyn Clock>) {
    loop {
        let next = clock.now().plus(1000);
        clock.sleep_until(next).await;
        screen.tick(next);
    }
}

pub(super) fn run_id() -> String {
    format!("{:x}-{:x}", unix_seconds(), std::process::id())
}

/// Asks a person. Without one it refuses at once: nothing waits for an answer that cannot come.
pub(super) fn ask(question: &str, wanted: &str) -> Result<(), Fault> {
    if !std::io::stdin().is_terminal() {
        return Err(Fault::new(code::USAGE, "there is no terminal to ask on")
            .hint("give `--yes` to go on without asking"));
    }
    output::note(question);
    let mut answer = String::new();
    let read = std::io::stdin().read_line(&mut answer);
    if read.is_ok() && answer.trim() == wanted {
        Ok(())
    } else {
        Err(Fault::new(code::ERROR, "nothing was changed"))
    }
}
