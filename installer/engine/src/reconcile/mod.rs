//! The reconcile loop: observe, plan, execute the steps that are ready, and repeat.
//!
//! ```text
//!            ┌────────────── a step ended · a node spoke · a deadline came ──────────────┐
//!            ▼                                                                           │
//! observe ─▶ plan ─▶ start each step that is not under way ─▶ wait for whichever is first┘
//!              │
//!              └─ nothing to do and nothing awaited ─▶ observe once more ─▶ still so: the run has ended
//! ```
//!
//! Decisions are made in `plan`; here they are only carried out. This is the one place that retries.

mod contention;
mod destroy;
mod execute;
mod noop;
mod observe;
mod project;
mod provider_guard;
mod rate_limit;
mod recover;
mod retry;
mod sites;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;

use castrum_config::render::RenderError;
use castrum_model::manifest::Peer;
use castrum_model::names::{NodeName, ResourceKind, ResourcePath, Role, Timestamp};
use castrum_model::planted;
use castrum_model::wire::Published;
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_planner::event::What;
use castrum_planner::history::Waiting;
use castrum_planner::observed::{Failed as StepFailed, Observed};
use castrum_planner::plan::{Action, Debt, Plan, Progress, Step, StepId};
use castrum_planner::planner::Planner;
use castrum_provider::{Change, Clock, Fleet, News, PowerState, Reach, ResourceSeen};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;

use crate::cancel::Cancel;
use crate::events::{Events, Listener};
use castrum_planner::lock::ClusterState;
use contention::Others;
pub use execute::reach;
use execute::{Done, Effect, Failed, Job};
pub use execute::{ProjectPort, Tickets};
pub use noop::Noop;
pub use project::TrustedProject;
pub use provider_guard::identity_mismatch;
use rate_limit::Pace;
pub use sites::Sites;

/// How a run ended.
#[derive(Debug)]
pub struct Outcome {
    /// How far the cluster is; `None` if the run was interrupted.
    pub progress: Option<Progress>,
    /// The last plan.
    pub plan: Plan,
    /// The world as it was last seen.
    pub observed: Observed,
}

/// Why a run could not go on.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// A component cannot be rendered.
    #[error("cannot render the stack")]
    Render(#[from] RenderError),
}

/// Everything that a run touches the world through.
pub struct Engine {
    /// The providers.
    pub sites: Sites,
    /// The nodes.
    pub fleet: Arc<dyn Fleet>,
    /// The time.
    pub clock: Arc<dyn Clock>,
    /// What only the project has: tokens, and the lock file.
    pub project: Arc<dyn ProjectPort>,
    /// Who is told.
    pub events: Events,
    /// Whether somebody asked to stop.
    pub cancel: Cancel,
}

/// News that come within this time are planned together.
const GATHER_MS: u64 = 20;
/// A run in which nothing moves goes on for this long after the last deadline that there may have been.
const STALL_MS: u64 = 60_000;
/// Clocks go apart by less than this.
const SLEPT_MS: u128 = 10_000;
/// While nothing happens, what is awaited is said this often.
const HEARTBEAT_MS: u64 = 10_000;

impl Engine {
    /// An engine that only observes. It cannot be cancelled and cannot change the project.
    pub fn observer(
        sites: Sites,
        fleet: Arc<dyn Fleet>,
        clock: Arc<dyn Clock>,
        listener: Option<Box<dyn Listener>>,
    ) -> Self {
        let events = Events::new("look", Arc::clone(&clock), listener.into_iter().collect());
        Self { sites, fleet, clock, project: Arc::new(Noop), events, cancel: Cancel::new().1 }
    }

    /// Takes in what is heard until something is, or until `until`.
    async fn hear(&self, observed: &mut Observed, until: Timestamp) {
        let mut heard: BTreeSet<NodeName> = observed.nodes.keys().cloned().collect();
        let news = tokio::select! {
            biased;
            news = self.fleet.news() => news,
            () = self.clock.sleep_until(until) => return,
        };
        self.learn(observed, news, &mut heard);
    }

    /// Goes on until nothing is left to do, nothing more can be done, or somebody asks to stop.
    pub async fn converge(&self, mut desired: Desired) -> Result<Outcome, EngineError> {
        let mut observed = self.observe_for_run(&desired).await;
        observed.listening_since = Some(self.clock.now());
        let mut run = Run::new(self);
        run.heard.extend(
            observed.nodes.iter().filter(|(_, seen)| seen.heard.is_some()).map(|(name, _)| name.clone()),
        );
        let mut planner = Planner::default();
        let mut confirmed = false;
        let (mut last, mut awake) = (self.clock.now(), Instant::now());
        loop {
            let now = self.clock.now();
            // While this machine slept, nobody was heard, and nobody was silent for that.
            let slept = u128::from(now.since(last)) > awake.elapsed().as_millis() + SLEPT_MS;
            observed.listening_since = observed.listening_since.map(|since| if slept { now } else { since });
            (last, awake) = (now, Instant::now());
            forget_former_keys(&mut desired, &std::mem::take(&mut observed.admitted));
            let seen = desired.as_seen(&observed);
            observed.await_agents(seen.nodes.iter().map(|(name, node)| (name, &node.machine)), now);
            if std::mem::take(&mut run.moved) {
                self.fleet.reach(reaches(&seen, &observed));
            }
            observed.giving = run.giving().collect();
            let mut plan = planner.plan(&seen, &observed, now)?;
            run.waiting.note(&mut plan);
            run.tell(&plan);
            if !self.cancel.is_set() {
                run.start(&plan, &seen, &desired.state, &observed).await;
            }
            if run.jobs.is_empty() {
                let ended = plan.progress() != Progress::Pending;
                if self.cancel.is_set() || (ended && (confirmed || planted!(NoSecondLook))) {
                    let progress = (!self.cancel.is_set()).then(|| plan.progress());
                    return Ok(Outcome { progress, plan, observed });
                }
                if ended {
                    run.look_again(&mut observed, &desired).await;
                    (confirmed, run.moved) = (true, true);
                    continue;
                }
                if plan.steps.is_empty() && (plan.wake_at.is_none() || run.is_stalled(&desired)) {
                    // Nothing is under way, and nothing has a deadline or has moved for longer than any: no use waiting.
                    return Ok(Outcome { progress: Some(Progress::Partial), plan, observed });
                }
            }
            confirmed = false;
            run.wait(&plan, &mut observed, &mut desired).await;
            run.look_after_others(&mut observed, &desired).await;
        }
    }

    /// Takes in what is new. Whether a node was heard for the first time, or came to another phase.
    fn learn(&self, observed: &mut Observed, news: Vec<News>, heard: &mut BTreeSet<NodeName>) -> bool {
        let now = self.clock.now();
        let mut moved = false;
        for item in news {
            match item {
                News::Status(status, age_ms) => {
                    let node = status.node.clone();
                    let before = observed.nodes.get(&node).and_then(|seen| seen.heard.clone());
                    let phases: Vec<_> = status
                        .components
                        .iter()
                        .map(|(name, component)| (name.clone(), component.phase, component.note.clone()))
                        .collect();
                    if !observed.hear(*status, age_ms, now) {
                        continue;
                    }
                    if heard.insert(node.clone()) {
                        moved = true;
                        self.events.say(What::NodeHeard { node: node.clone() });
                    }
                    for (component, phase, note) in phases {
                        let known = before.as_ref().and_then(|heard| heard.status.components.get(&component));
                        if known.is_none_or(|known| known.phase != phase) {
                            moved = true;
                            self.events.say(What::ComponentPhase {
                                node: node.clone(),
                                component,
                                phase,
                                note,
                            });
                        }
                    }
                }
                News::Published(node, published) => observed.published(&node, published, now),
                News::Holds(manifest) => observed.holds(&manifest),
                News::Admitted(node) => {
                    observed.admitted.insert(node.clone());
                    self.events.say(What::NodeAdmitted { node });
                }
                News::Refused(node, reason) => self.events.say(What::NodeRefused { node, reason }),
            }
        }
        moved
    }
}

/// A certificate of the machine before does not fit the key of the one that joins under its name.
fn forget_former_keys(desired: &mut Desired, joining: &BTreeSet<NodeName>) {
    if joining.iter().any(|node| desired.keys.nodes.contains_key(node)) {
        *desired = desired.clone().with_keys(desired.keys.without(joining));
    }
}

/// Where nodes are reached. Contact to a master that is off or paused would only be waited for.
pub fn reaches(desired: &Desired, observed: &Observed) -> Vec<Reach> {
    let on = |node: &DesiredNode| observed.resources.get(&node.machine).is_some_and(is_on);
    let nodes = desired.nodes.iter().filter(|(_, node)| node.role != Role::Master || on(node));
    let declared = nodes.filter_map(|(name, node)| execute::reach(name, node, desired, observed));
    declared.chain(leaving(desired, observed)).collect()
}

/// Masters that are not declared any more, and are members still: how they are is to be known until they are expelled.
fn leaving(desired: &Desired, observed: &Observed) -> Vec<Reach> {
    let seated: BTreeSet<&NodeName> =
        desired.state.members().values().flat_map(|charter| charter.seats.keys()).collect();
    let seen = |name: &NodeName| {
        let mut seen = observed.resources.values().filter(|seen| is_on(seen));
        seen.find(|seen| seen.path.kind == ResourceKind::Machine && seen.path.name == name.as_str())
    };
    let reach = |name: &NodeName| {
        let seen = seen(name)?;
        let machine = seen.machine.as_ref()?;
        let peer = Peer { name: name.clone(), address: machine.address? };
        let address = machine.public_address.or(machine.address)?;
        let existing = desired.lent.get(&seen.path).cloned();
        Some(Reach { peer, role: Role::Master, address, existing })
    };
    seated.into_iter().filter(|name| !desired.nodes.contains_key(*name)).filter_map(reach).collect()
}

fn is_on(seen: &ResourceSeen) -> bool {
    seen.machine.as_ref().is_some_and(|machine| machine.power == PowerState::On)
}

/// What is under way in one run.
struct Run<'e> {
    engine: &'e Engine,
    jobs: FuturesUnordered<Job<'e>>,
    pace: Arc<Pace>,
    under_way: BTreeSet<StepId>,
    heard: BTreeSet<NodeName>,
    told_debt: Vec<Debt>,
    waiting: Waiting,
    told_at: Timestamp,
    /// When a step last ended, or a component last came to another phase.
    moved_at: Timestamp,
    /// Whether some machine was made or changed since the fleet was told where nodes are.
    moved: bool,
    /// When this run last made, changed or removed each resource.
    touched: BTreeMap<ResourcePath, Timestamp>,
    others: Others,
}

impl<'e> Run<'e> {
    fn new(engine: &'e Engine) -> Self {
        let told_at = engine.clock.now();
        let (jobs, under_way, heard) = (FuturesUnordered::new(), BTreeSet::new(), BTreeSet::new());
        let (moved_at, pace) = (told_at, Arc::default());
        let (told_debt, waiting) = (Vec::new(), Waiting::default());
        let (moved, touched, others) = (true, BTreeMap::new(), Others::default());
        Self {
            engine,
            jobs,
            pace,
            under_way,
            heard,
            told_debt,
            waiting,
            told_at,
            moved_at,
            moved,
            touched,
            others,
        }
    }

    /// Takes in what was heard meanwhile: whoever spoke while something else was waited for was not silent.
    fn catch_up(&mut self, observed: &mut Observed) {
        while let Some(items) = self.engine.fleet.news().now_or_never() {
            self.learn(items, observed);
        }
    }

    /// Whether nothing has moved for longer than anything is waited for.
    fn is_stalled(&self, desired: &Desired) -> bool {
        let own = desired.state.cordons().values().filter_map(|pinned| pinned.patience_seconds);
        let longest = own.fold(desired.limits.longest_seconds(), u32::max);
        self.engine.clock.now().since(self.moved_at) > u64::from(longest) * 1000 + STALL_MS
    }

    fn tell(&mut self, plan: &Plan) {
        for debt in &plan.debt {
            if !self.told_debt.iter().any(|told| told.subject == debt.subject) {
                self.engine.events.say(What::SetAside { debt: debt.clone() });
                self.told_debt.push(debt.clone());
            }
        }
        let now = self.engine.clock.now();
        if now.since(self.told_at) >= HEARTBEAT_MS && !plan.blocked.is_empty() {
            self.told_at = now;
            self.engine.events.say(What::Waiting { blocked: plan.blocked.clone() });
        }
    }

    /// Starts the steps that are not under way; `stored` is the state without the replacements that are only inferred.
    async fn start(&mut self, plan: &Plan, desired: &Desired, stored: &ClusterState, observed: &Observed) {
        let fresh = self.fresh(plan);
        if fresh.is_empty() {
            return;
        }
        let tickets = match self.engine.project.tickets(desired, observed, &fresh).await {
            Ok(tickets) => tickets,
            Err(failure) => {
                for step in fresh {
                    self.jobs.push(execute::failed(step.id.clone(), failure.clone()));
                }
                return;
            }
        };
        for job in execute::jobs(self.engine, &self.pace, fresh, desired, observed, tickets, stored) {
            self.jobs.push(job);
        }
    }

    fn fresh(&mut self, plan: &Plan) -> Vec<Step> {
        let mut fresh = Vec::new();
        for step in &plan.steps {
            if !self.overtakes(step) && self.under_way.insert(step.id.clone()) {
                self.engine
                    .events
                    .say(What::StepStarted { id: step.id.clone(), reason: step.reason.clone() });
                fresh.push(step.clone());
            }
        }
        fresh
    }

    /// The nodes that a manifest is on its way to.
    fn giving(&self) -> impl Iterator<Item = NodeName> {
        self.under_way.iter().filter(|id| matches!(id, StepId::Publish { .. })).filter_map(StepId::node)
    }

    /// A manifest waits for the one before it: sent at the same time, the newer could come first, and the older be refused.
    fn overtakes(&self, step: &Step) -> bool {
        let Action::Publish { manifest, .. } = &step.action else { return false };
        let id = |generation| StepId::Publish { node: manifest.node.clone(), generation };
        self.under_way.range(id(0)..=id(u64::MAX)).next().is_some()
    }

    /// Waits for whatever is first, and takes in all that came with it.
    async fn wait(&mut self, plan: &Plan, observed: &mut Observed, desired: &mut Desired) {
        let engine = self.engine;
        let wake = self.wake(plan);
        let mut effects = Vec::new();
        {
            let mut sleep = pin!(engine.clock.sleep_until(wake));
            let mut news = pin!(engine.fleet.news());
            // In this order and not by lot, so that a seed is enough to play a simulated run again.
            tokio::select! {
                biased;
                () = engine.cancel.wait(), if !engine.cancel.is_set() => engine.events.say(What::Interrupted),
                Some(ended) = self.jobs.next(), if !self.jobs.is_empty() => effects = self.take(ended, observed),
                items = &mut news => self.learn(items, observed),
                () = &mut sleep => {}
            }
        }
        engine.clock.sleep_until(engine.clock.now().plus(GATHER_MS)).await;
        self.take_all(&mut effects, observed);
        for effect in effects {
            apply(effect, observed, desired, engine.clock.now());
        }
        self.catch_up(observed);
    }

    fn learn(&mut self, items: Vec<News>, observed: &mut Observed) {
        self.note_others(&items, observed);
        if self.engine.learn(observed, items, &mut self.heard) {
            self.moved_at = self.engine.clock.now();
        }
    }

    fn wake(&self, plan: &Plan) -> Timestamp {
        let heartbeat = self.engine.clock.now().plus(HEARTBEAT_MS);
        plan.wake_at.map_or(heartbeat, |at| at.min(heartbeat))
    }

    /// Takes in every step that has ended by now. Without tokio's budget, which would let only some hundred of them end
    /// between two plans.
    fn take_all(&mut self, effects: &mut Vec<Effect>, observed: &mut Observed) {
        while let Some(Some(ended)) = tokio::task::unconstrained(self.jobs.next()).now_or_never() {
            effects.extend(self.take(ended, observed));
        }
    }

    /// Says how steps ended, and returns the effects of those that succeeded.
    fn take(&mut self, ended: Vec<Done>, observed: &mut Observed) -> Vec<Effect> {
        let now = self.engine.clock.now();
        self.moved_at = now;
        let mut effects = Vec::new();
        for Done { step, result } in ended {
            self.under_way.remove(&step);
            match result {
                Ok(effect) => {
                    observed.succeeded(&step);
                    self.engine.events.say(What::StepDone { id: step, outcome: effect.describe() });
                    self.moved |= matches!(effect, Effect::Ensured(..));
                    self.touched.extend(effect.resource().map(|path| (path.clone(), now)));
                    effects.push(effect);
                }
                Err(failed) => self.failed(step, &failed, observed, now),
            }
        }
        effects
    }

    fn failed(&self, id: StepId, failed: &Failed, observed: &mut Observed, now: Timestamp) {
        let Failed { failure, late } = failed;
        let times = observed.failed_at(&id, failure.at.as_deref());
        let retry_at = retry::retry_at(failure, times, now).filter(|_| !late);
        let (message, hint) = (failure.message.clone(), failure.hint.clone());
        let at = failure.at.clone();
        observed.failed(&id, StepFailed { message: message.clone(), at, retry_at }, now);
        self.engine.events.say(What::StepFailed { id, message, hint, retry_at });
    }
}

/// Takes what a step did into the picture of the world.
fn apply(effect: Effect, observed: &mut Observed, desired: &mut Desired, now: Timestamp) {
    match effect {
        Effect::Ensured(seen, change) => {
            if let (Change::Created, Ok(node)) = (change, seen.path.name.parse())
                && seen.machine.is_some()
            {
                observed.made_anew(&node);
                forget_former_keys(desired, &[node].into());
            }
            let was_on = observed.resources.get(&seen.path).is_some_and(is_on);
            if let (false, true, Ok(node)) = (was_on, change != Change::Unchanged, seen.path.name.parse())
                && seen.machine.is_some()
            {
                observed.switched_on(&node, now);
            }
            observed.saw(*seen);
        }
        Effect::Removed(path, _) => observed.gone(&path),
        Effect::Enrolled(node) | Effect::Readmitted(node) => {
            observed.nodes.entry(node).or_default().enrolled_at = Some(now);
        }
        Effect::Filled(node, blobs) => observed.filled(&node, blobs.into_iter().map(|blob| blob.digest)),
        Effect::Recorded(change, _) => desired.apply(change),
        Effect::Renewed(node, known) => {
            let keys = desired.keys.with(&node, known);
            *desired = desired.clone().with_keys(keys);
        }
        Effect::Turned(keys) => *desired = desired.clone().with_keys(keys),
        Effect::SeenOff(node, parting) => observed.seen_off(&node, parting),
        Effect::Published(publication) => {
            let manifest = &publication.manifest;
            let published =
                Published { generation: manifest.generation, content: publication.content.clone() };
            observed.published(&manifest.node, published, now);
            observed.holds(manifest);
            observed.opened(manifest);
        }
    }
}
