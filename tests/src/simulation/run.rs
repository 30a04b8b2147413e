//! Playing a life: real engines on a simulated world, while what was drawn goes wrong.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use castrum_engine::events::{Events, Listener};
use castrum_engine::reconcile::Outcome;
use castrum_model::availability::{Availability, PinnedAvailability};
use castrum_model::manifest::Blob;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourceKind, Timestamp};
use castrum_planner::desired::Desired;
use castrum_planner::event::{Event, What};
use castrum_planner::lock::{Lock, PendingRestore, StateChange};
use castrum_planner::plan::{Area, Blocked, Gate as Open, Progress, StepId, StepReason};
use castrum_provider::Clock;
use castrum_provider_sim::{Component, Happening};
use futures_util::future::join_all;
use serde_json::json;

use super::counters::Tally;
use super::faults::{happens, place_of};
use super::invariants::{Finding, Ground, Watch};
use super::scenario::{Act, Deed, Fault, Script};
use crate::cluster::blob;
use crate::harness::{Heard, Rig};
use crate::interceptor::{Gate, Moment};
use crate::keyring::begin_rotation;
use crate::state::StateFixture as _;

/// A life that was lived.
#[derive(Debug, Clone, PartialEq)]
pub struct Life {
    /// What must not be.
    pub findings: Vec<Finding>,
    /// What there was of everything.
    pub tally: Tally,
    /// What was done and how it ended, for people.
    pub diary: Vec<String>,
    /// Everything that happened in the world.
    pub happenings: Vec<Happening>,
}

/// Lives a life, to its end or to the first act with a finding.
pub fn live(script: &Script) -> Life {
    let runtime = castrum_provider_sim::runtime().expect("a runtime");
    runtime.block_on(async {
        let mut player = Player::new(script);
        for act in &script.acts {
            player.act(act).await;
            if !player.watch.findings.is_empty() {
                break;
            }
        }
        player.ended()
    })
}

pub(super) struct Player {
    pub(super) rig: Rig,
    whole: Script,
    pub(super) watch: Watch,
    diary: Vec<String>,
    pub(super) seen: Seen,
    /// Whether a backup has taken the place of what there was.
    pub(super) restored: bool,
}

/// How much of what there is has been taken in.
#[derive(Default)]
pub(super) struct Seen {
    pub(super) happenings: usize,
    pub(super) charters: usize,
    pub(super) stages: usize,
}

/// No run takes longer, in milliseconds,
const LONGEST: Duration = Duration::from_hours(2);
/// nor touches the world more often.
const BUSIEST: usize = 8_000;
/// Between two runs somebody has to start the second, in milliseconds.
const PAUSE_MS: u64 = 3_000;
/// No step is begun more often where nothing goes wrong.
const REPEATED: usize = 3;

/// A run, and when it ended.
pub(super) struct Run {
    pub(super) ended: Ended,
    pub(super) events: Vec<Event>,
    at: Timestamp,
    /// What there was of resources then.
    left: usize,
}

/// How a run ended.
pub(super) enum Ended {
    Died,
    /// It went on for longer than any may.
    Never,
    Here(Box<Outcome>),
}

impl Player {
    fn new(script: &Script) -> Self {
        let rig = Rig::new(script.cluster.clone(), script.place.clone());
        rig.world.record();
        rig.project.keep_keys(&rig.world);
        let (watch, diary, seen) = (Watch::default(), Vec::new(), Seen::default());
        Self { rig, whole: script.clone(), watch, diary, seen, restored: false }
    }

    fn ended(mut self) -> Life {
        self.watch.tally.lives = 1;
        let happenings = self.rig.world.happenings();
        Life { findings: self.watch.findings, tally: self.watch.tally, diary: self.diary, happenings }
    }

    async fn act(&mut self, act: &Act) {
        self.watch.tally.act(act);
        self.diary.push(format!("{act:?}"));
        self.turn_to(&act.deed);
        self.restored |= matches!(act.deed, Deed::Recover(_));
        let quiet = act.faults.is_empty() && act.deaths.is_empty() && act.beside.is_none();
        if quiet {
            let run = self.run(&act.deed, None, 0).await;
            self.judge((act, quiet), run);
        } else {
            self.troubled(act).await;
            self.peace().await;
            let run = self.run(&act.deed, None, 0).await;
            let tried_again = self.retry(act, &run);
            self.judge((act, quiet), run);
            if let Some(desired) = tried_again {
                self.watch.tally.retries += 1;
                let run = self.run_for(&act.deed, desired, (None, 0)).await;
                self.judge((act, quiet), run);
            }
        }
        if self.watch.findings.is_empty() {
            self.in_the_end(&act.deed).await;
        }
    }

    /// What went wrong may have cost a node its change, which only somebody who asks for it has tried again. Where nothing did,
    /// there is nothing to ask for.
    fn retry(&self, act: &Act, run: &Run) -> Option<Desired> {
        let Ended::Here(outcome) = &run.ended else { return None };
        let went_back = |blocked: &Blocked| matches!(blocked.gate, Open::FellBack { .. });
        let due = !act.faults.is_empty() && outcome.plan.blocked.iter().any(went_back);
        due.then(|| self.rig.desired().tried_again(&outcome.observed))
    }

    /// Declares what the deed is about.
    fn turn_to(&mut self, deed: &Deed) {
        let (cluster, original, now) = (&mut self.rig.cluster, &self.whole.cluster, self.rig.world.now());
        match deed {
            Deed::Configure(component, setting, value) => {
                let settings = cluster.blueprint.stack.settings.entry((*component).to_owned()).or_default();
                settings.insert((*setting).to_owned(), json!(value));
            }
            Deed::Upgrade(component) => {
                let name: ComponentName = component.parse().expect("a name");
                self.rig.project.change(|lock| {
                    let bundle =
                        lock.pins.components.get_mut(&name).and_then(|locked| locked.bundle.as_mut());
                    let bundle = bundle.expect("it has a bundle");
                    let digest = Digest::of(bundle.digest.as_str().as_bytes());
                    *bundle = Blob { digest, size: bundle.size };
                });
            }
            Deed::Remove(names) => {
                for name in *names {
                    cluster.stack.components.remove(*name);
                    cluster.stack.waves.remove(*name);
                }
            }
            Deed::Restore => cluster.stack = original.stack.clone(),
            Deed::Scale(group, count) => {
                cluster.blueprint.groups.get_mut(*group).expect("a group").count = *count;
            }
            Deed::Rename(former, name) => {
                let groups = &mut cluster.blueprint.groups;
                let group = groups.remove(*former).expect("a group");
                groups.insert(name.parse().expect("a name"), group);
            }
            Deed::Want(node, want) => self.rig.project.change(|lock| pin(lock, node, *want, now)),
            Deed::Recover(component) => self.rig.project.change(|lock| recover(lock, component, now)),
            Deed::Lose(node) => self.rig.world.lose(node),
            Deed::Replace(node) => self.rig.project.change(|lock| lock.state.request_replacement(node)),
            Deed::Rotate => self.rig.project.change_keys(begin_rotation),
            Deed::Install | Deed::Again | Deed::Destroy => {}
        }
    }

    /// The act with all that goes wrong in it.
    async fn troubled(&mut self, act: &Act) {
        self.rig.settle(place_of(&self.whole.place, act));
        let clock_ms = act.faults.iter().find_map(|fault| match fault {
            Fault::OwnClock(ahead) => Some(*ahead),
            _ => None,
        });
        let clock_ms = clock_ms.unwrap_or_default();
        let harms = join_all(act.faults.iter().map(|fault| happens(&self.rig, fault)));
        let second = async {
            let after = act.beside?;
            pass(after).await;
            Some(self.run(&act.deed, None, 0).await)
        };
        let first = async {
            let mut runs = Vec::new();
            pass(act.late).await;
            for death in &act.deaths {
                runs.push(self.run(&act.deed, Some(*death), clock_ms).await);
                pass(PAUSE_MS).await;
            }
            runs.push(self.run(&act.deed, None, clock_ms).await);
            runs
        };
        let (runs, second, _) = tokio::join!(first, second, harms);
        let mut runs: Vec<Run> = runs.into_iter().chain(second).collect();
        runs.sort_by_key(|run| run.at);
        for run in runs {
            self.judge((act, false), run);
        }
    }

    /// Nothing is wrong any more.
    async fn peace(&mut self) {
        self.rig.settle(self.whole.place.clone());
        self.rig.project.fill_disk(false);
        let declared = self.rig.desired().nodes;
        for node in self.rig.world.portrait().keys() {
            self.rig.world.trouble(node, |trouble| *trouble = castrum_provider_sim::Trouble::default());
            // No installer switches on what is not declared any more, and others may be no majority without it.
            if !declared.contains_key(node) {
                self.rig.world.restore_power(node);
            }
        }
        // Who was to be drained while something was wrong may be late; what runs there ends meanwhile.
        let Component { tasks, end, .. } = &self.whole.place.component;
        pass(PAUSE_MS + u64::from(*tasks) * end.high).await;
    }

    pub(super) async fn run(&self, deed: &Deed, death: Option<(usize, Moment)>, clock_ms: i64) -> Run {
        self.run_for(deed, self.rig.desired(), (death, clock_ms)).await
    }

    async fn run_for(
        &self,
        deed: &Deed,
        desired: Desired,
        (death, clock_ms): (Option<(usize, Moment)>, i64),
    ) -> Run {
        let gate = Gate::new(&self.rig, death.or(Some((BUSIEST, Moment::Before))));
        let (mut engine, _canceller) = gate.engine(&self.rig);
        let heard = Heard::default();
        let clock: Arc<dyn Clock> = Arc::new(Ahead(self.rig.world.clock(), clock_ms));
        let listeners: Vec<Box<dyn Listener>> = vec![Box::new(gate.clone()), Box::new(heard.clone())];
        engine.events = Events::new("hunt", Arc::clone(&clock), listeners);
        engine.clock = clock;
        let command = async {
            match deed {
                Deed::Destroy => engine.destroy().await,
                _ => engine.converge(desired).await.expect("rendered"),
            }
        };
        let ended = tokio::time::timeout(LONGEST, gate.until_dead(command)).await;
        let ended = match ended {
            Ok(Some(outcome)) => Ended::Here(Box::new(outcome)),
            Ok(None) if death.is_some() => Ended::Died,
            Ok(None) | Err(_) => Ended::Never,
        };
        Run { ended, events: heard.all(), at: self.rig.world.now(), left: self.rig.world.resources().len() }
    }

    /// Holds a run to what it promised, and all that happened meanwhile to the rules.
    fn judge(&mut self, (act, quiet): (&Act, bool), Run { ended, events, at, left }: Run) {
        self.watch.tally.runs += 1;
        self.take_in(act, quiet, at);
        self.steps(&events, quiet);
        self.diary.extend(events.iter().filter_map(told));
        let outcome = match ended {
            Ended::Died => {
                self.watch.tally.deaths += 1;
                self.diary.push("  the installer died".to_owned());
                return;
            }
            Ended::Never => return self.watch.find("every run ends", "it goes on and on"),
            Ended::Here(outcome) => outcome,
        };
        let debts: Vec<String> = outcome
            .plan
            .debt
            .iter()
            .map(|debt| format!("{} ({:?}): {}", debt.subject, debt.area, debt.reason))
            .collect();
        let words = format!("{:?}, debt {debts:?}", outcome.progress);
        self.diary.push(format!("  {words}"));
        match outcome.progress {
            Some(Progress::Converged) => {
                let desired = self.rig.desired();
                let wrong = match act.deed {
                    // A second installer may have had its last calls under way.
                    Deed::Destroy if left > 0 && act.beside.is_none() => {
                        Some(format!("{left} resources are left"))
                    }
                    Deed::Destroy => None,
                    _ => self
                        .watch
                        .impaired(&desired, at, looks_late_ms(act))
                        .map(|node| format!("{node} is not well")),
                };
                if let Some(wrong) = wrong {
                    self.watch
                        .find("what is said is so", format!("it is said that all is done, and {wrong}"));
                }
            }
            Some(Progress::Partial) => self.partial(act, &outcome, words),
            _ => self.watch.find("every run ends", words),
        }
    }

    /// A run that set something aside says what, and why.
    fn partial(&mut self, act: &Act, outcome: &Outcome, words: String) {
        let plan = &outcome.plan;
        let awaited: Vec<_> = plan.blocked.iter().filter(|blocked| !blocked.by_debt).collect();
        if plan.debt.is_empty() {
            self.watch.find("a run says why it ended", format!("{words}; blocked {:?}", plan.blocked));
        } else if !awaited.is_empty() {
            self.watch.find("a run says why it ended", format!("{awaited:?} were still awaited; {words}"));
        } else if plan.debt.iter().any(|debt| debt.area == Area::Safety) {
            self.watch.find("a run says why it ended", format!("nothing was unsafe; {words}"));
        } else if act.faults.is_empty() {
            self.watch.find("it converges", words);
        }
    }

    fn steps(&mut self, events: &[Event], quiet: bool) {
        let mut blind = false;
        let mut started: Vec<&StepId> = Vec::new();
        for event in events {
            match &event.what {
                What::Looked { blind: unseen, .. } => blind = *unseen > 0,
                What::StepStarted { id, reason } => {
                    started.push(id);
                    self.watch.tally.recalls += u64::from(matches!(reason, StepReason::BatchRollback { .. }));
                    let again = started.iter().filter(|other| **other == id).count();
                    if blind && matches!(id, StepId::Ensure { .. } | StepId::Remove { .. }) {
                        self.watch.find("what is not seen is not planned against", id.to_string());
                    } else if quiet && again > REPEATED && !is_kept_by_its_kind(id) {
                        self.watch.find("nothing is done again and again", id.to_string());
                    }
                }
                What::StepFailed { id, message, .. } if quiet && !is_kept_by_its_kind(id) => {
                    self.watch.find("nothing fails where nothing is wrong", format!("{id}: {message}"));
                }
                _ => {}
            }
        }
    }

    /// Takes in what happened since it was last called, until `until`, in its order.
    fn take_in(&mut self, act: &Act, quiet: bool, until: Timestamp) {
        let (happenings, desired) = (self.rig.world.happenings(), self.rig.desired());
        let (charters, stages) = (self.rig.project.charters(), self.rig.project.stages());
        let hands = 1 + usize::from(act.beside.is_some());
        let dies = !act.deaths.is_empty();
        let late_ms = looks_late_ms(act);
        let ground = Ground { desired: &desired, hands, quiet, dies, late_ms, deed: &act.deed };
        let (watch, seen) = (&mut self.watch, &mut self.seen);
        let written = |seen: &mut Seen, watch: &mut Watch, until: Timestamp| {
            while let Some((_, component, charter)) =
                charters.get(seen.charters).filter(|(at, ..)| *at <= until)
            {
                watch.chartered(&ground, component, charter);
                seen.charters += 1;
            }
            while let Some((_, keys)) = stages.get(seen.stages).filter(|(at, _)| *at <= until) {
                watch.turned(&ground, keys);
                seen.stages += 1;
            }
        };
        while let Some(happening) = happenings.get(seen.happenings).filter(|happening| happening.at <= until)
        {
            written(seen, watch, happening.at);
            watch.happened(&ground, happening);
            seen.happenings += 1;
        }
        written(seen, watch, until);
    }
}

/// Pins what somebody wants of a node.
fn pin(lock: &mut Lock, node: &NodeName, want: Availability, since: Timestamp) {
    if want.is_active() {
        lock.state.apply(StateChange::Uncordon(node.clone()));
    } else {
        let pinned = PinnedAvailability { want, since, reason: None, patience_seconds: None, force: false };
        lock.state.apply(StateChange::Cordon { node: node.clone(), cordon: pinned });
    }
}

/// Begins a restore of a component from a backup of its own.
fn recover(lock: &mut Lock, component: &str, now: Timestamp) {
    let (id, backup) = (now.0.to_string(), format!("{component}-{}", now.0));
    let restore = PendingRestore { id, snapshot: blob(&backup), backup };
    lock.state.begin_restore(&component.parse().expect("a name"), restore, component == "pool");
}

/// How old what a look shows may be at the most; nothing is seen at all for longer.
fn looks_late_ms(act: &Act) -> u64 {
    let late = act.faults.iter().map(|fault| match fault {
        Fault::Stale(millis) => *millis,
        Fault::Blind(_) => u64::MAX / 2,
        _ => 0,
    });
    late.max().unwrap_or(0)
}

/// Whether it is of the kinds whose things use others of their own kind: which those are, only their place can tell.
fn is_kept_by_its_kind(step: &StepId) -> bool {
    let kinds = [ResourceKind::Firewall, ResourceKind::Subnet, ResourceKind::Address];
    matches!(step, StepId::Remove { path } if kinds.contains(&path.kind))
}

/// What of an event is worth telling; indented, so that it can be left out.
fn told(event: &Event) -> Option<String> {
    let what = match &event.what {
        What::Looked { resources, heard, blind } => {
            format!("looked: {resources}, {heard} heard, {blind} blind")
        }
        What::StepStarted { id, reason } => format!("{id}: {reason}"),
        What::StepDone { id, outcome } => format!("{id} done: {outcome}"),
        What::StepFailed { id, message, .. } => format!("{id} failed: {message}"),
        What::SetAside { debt } => format!("set aside {}: {}", debt.subject, debt.reason),
        What::Waiting { blocked } => {
            let hopeful = blocked.iter().filter(|blocked| !blocked.by_debt);
            let hopeful: Vec<_> = hopeful.map(|b| format!("{} for {}", b.subject, b.waits_for)).collect();
            format!("waiting: {hopeful:?}")
        }
        _ => return None,
    };
    Some(format!("    {} {what}", event.at.0))
}

pub(super) fn started(event: &Event) -> Option<&StepId> {
    match &event.what {
        What::StepStarted { id, .. } => Some(id),
        _ => None,
    }
}

pub(super) async fn pass(millis: u64) {
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

/// A clock that is ahead of another by so many milliseconds.
struct Ahead(Arc<dyn Clock>, i64);

#[async_trait]
impl Clock for Ahead {
    fn now(&self) -> Timestamp {
        Timestamp(self.0.now().0.saturating_add_signed(self.1))
    }

    async fn sleep_until(&self, at: Timestamp) {
        self.0.sleep_until(Timestamp(at.0.saturating_add_signed(-self.1))).await;
    }
}
