//! The loop: whatever happened, look, decide, act, and say how it is.
//!
//! ```text
//! newer manifest · unit changed · check found · action ended · time to try again
//!        │
//!        ▼
//!     look ──▶ decide (pure) ──▶ remember ──▶ begin actions ──▶ sync checks ──▶ say
//! ```
//! Actions run beside the loop and tell it when they ended. Two of them never touch the same process at once, and
//! nothing runs beside the switch's clean-up.

mod beside;
mod collect;
mod crashes;
mod due;
mod peers;
mod record;
mod say;
mod successor;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castrum_agent_core::{
    Action, Attempt, Decision, HeldFacts, NodeFacts, Probation, Standing, UnitFacts, UnitState, decide,
};
use castrum_model::availability::Availability;
use castrum_model::call::Call;
use castrum_model::manifest::{ComponentManifest, Manifest, SignedManifest};
use castrum_model::names::{ComponentName, Role, Timestamp};
use castrum_model::preflight::{Measures, Report, judge};
use castrum_model::status::{NodeStatus, Phase};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{mpsc, watch};

use crate::act::Actor;
use crate::act::files::FileError;
use crate::act::probe::probe;
use crate::api::chain;
use crate::checks::{Checks, History, wall_clock};
use crate::ledger::{Book, Entry, LedgerError, Offers, Refusal};
use crate::succession::trial::Succession;
use beside::exclude;
use crashes::Crashes;
pub use peers::Peers;
pub use say::{Speaker, first_status};
use successor::Successor;
use workload::Workload;

/// How long an action that did its work is kept from being done again, if it should still be asked for.
const FORGET_SUCCESS: u64 = 60_000;

/// How long an agent that came back may take until it has seen everything again, in milliseconds.
const BLIND: u64 = 5000;

/// Why one look at the node led to nothing.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error("look at the node")]
    Look(#[from] FileError),
    #[error("write down what happened")]
    Ledger(#[from] LedgerError),
}

/// How an action ended, and what it measured if that was what it is for.
type Ended = (Action, Result<Option<Measures>, String>);

/// The node's own loop.
#[derive(Debug)]
pub struct Converger {
    actor: Arc<Actor>,
    book: Book,
    offers: Offers,
    checks: Checks,
    crashes: Crashes,
    workload: Workload,
    speaker: Speaker,
    accepted: watch::Sender<Option<Arc<Manifest>>>,
    succession: Succession,
    successor: Option<Successor>,
    in_flight: BTreeSet<Action>,
    attempts: BTreeMap<Action, Attempt>,
    ended: mpsc::UnboundedReceiver<Ended>,
    tell: mpsc::UnboundedSender<Ended>,
    started: Timestamp,
    wake_at: Option<Timestamp>,
    /// The generation that blobs were collected for, and when.
    collected: (u64, Timestamp),
    comes_back: bool,
    /// The change on probation.
    probation: Option<Probation>,
    /// Whether other credentials were laid down: this agent goes on with those that it was started with.
    equipped: bool,
}

impl Converger {
    /// A loop that goes on from what `book` remembers. Accepted manifests are shown through `accepted`.
    pub fn new(
        actor: Arc<Actor>,
        book: Book,
        succession: Succession,
        (status, accepted): (watch::Sender<NodeStatus>, watch::Sender<Option<Arc<Manifest>>>),
    ) -> Self {
        let (tell, ended) = mpsc::unbounded_channel();
        let history = History::open(actor.paths.history());
        let checks = Checks::new(Arc::clone(&actor.tls.components), history);
        let workload = Workload::new(Arc::clone(&actor.tls.components));
        let speaker = Speaker::new(actor.paths.clone(), status);
        let mut converger = Self {
            actor,
            book,
            offers: Offers::default(),
            checks,
            crashes: Crashes::default(),
            workload,
            speaker,
            accepted,
            succession,
            successor: None,
            in_flight: BTreeSet::new(),
            attempts: BTreeMap::new(),
            ended,
            tell,
            started: monotonic(),
            wake_at: None,
            collected: (0, Timestamp(0)),
            comes_back: false,
            probation: None,
            equipped: false,
        };
        converger.probation = converger.book.probation().map(|_| Probation::begun(monotonic()));
        converger.comes_back = converger.speaker.has_spoken();
        converger.adopt();
        converger
    }

    /// Converges until `stop` ends, or an agent is to be started in the place of this one: another, or with other
    /// credentials. What runs on the node goes on then.
    pub async fn run(
        mut self,
        mut manifests: watch::Receiver<Option<SignedManifest>>,
        stop: impl Future<Output = ()>,
    ) {
        let mut stop = std::pin::pin!(stop);
        let systemd = self.actor.systemd.clone();
        loop {
            self.round();
            let wake = instant(self.wake_at);
            tokio::select! {
                () = &mut stop => return,
                Ok(()) = manifests.changed() => {
                    let offered = manifests.borrow_and_update().clone();
                    self.offered(offered);
                }
                () = systemd.changed() => {}
                Some(ended) = self.ended.recv() => self.ended(ended),
                turn = successor::turn(&mut self.successor) => {
                    if self.turned(turn) {
                        return;
                    }
                }
                found = self.checks.found() => self.checks.note(found),
                () = self.crashes.log_arrived(), if self.crashes.is_reading() => {}
                counted = self.workload.counted() => self.workload.note(counted),
                () = tokio::time::sleep_until(wake.into()) => {}
            }
            while let Ok(ended) = self.ended.try_recv() {
                self.ended(ended);
            }
            if self.equipped {
                tracing::info!("is started anew with other credentials");
                return;
            }
        }
    }

    fn offered(&mut self, offered: Option<SignedManifest>) {
        let Some(signed) = offered else { return };
        if !self.yields_to(&signed) {
            self.take_up(signed);
        }
    }

    fn take_up(&mut self, signed: SignedManifest) {
        let generation = signed.generation;
        let taken = self.offers.take(signed, (&mut self.book, &self.actor.context.identity), monotonic());
        match taken {
            Ok(true) => {
                tracing::info!(generation, "accepted a manifest");
                self.attempts.clear();
                self.speaker.solved();
                self.probation = self.book.probation().map(|_| Probation::begun(monotonic()));
                self.adopt();
            }
            Ok(false) => {}
            // The next is for this machine: it comes when the installer has heard of it.
            Err(refusal @ Refusal::OtherMachine(_)) => {
                tracing::info!(generation, refusal = chain(&refusal), "passed over a manifest");
            }
            Err(refusal) => {
                tracing::error!(generation, refusal = chain(&refusal), "refused a manifest");
                self.speaker.problem(chain(&refusal));
            }
        }
    }

    /// Lets everybody know the accepted manifest.
    fn adopt(&mut self) {
        let Some(manifest) = self.book.manifest() else { return };
        self.actor.context.adopt(&manifest.masters, &manifest.agent.digest);
        let bare = self.book.ledger().components.is_empty();
        self.actor.context.set_preflight(manifest.preflight.clone(), bare);
        self.accepted.send_replace(Some(Arc::clone(manifest)));
        let carried = self.book.ledger().components.keys();
        let wanted = manifest.components.iter().map(|c| &c.name);
        self.actor.systemd.watch(carried.chain(wanted).cloned().collect());
    }

    fn round(&mut self) {
        let now = monotonic();
        if let Some(signed) = self.offers.due(now) {
            self.take_up(signed);
        }
        self.attempts.retain(|action, attempt| {
            action.starts() || attempt.error.is_some() || now.since(attempt.last) < FORGET_SUCCESS
        });
        self.wake_at = None;
        match self.book.manifest().cloned() {
            None => self.speaker.waits_for_manifest(self.actor.context.depot.held()),
            Some(manifest) => {
                let trouble = self.converge(&manifest, now).err();
                if let Some(error) = &trouble {
                    tracing::error!(error = chain(error), "cannot converge");
                    self.wake_at = Some(now.plus(5000));
                }
                self.speaker.trouble(trouble.map(|error| chain(&error)));
            }
        }
        self.wake_at = self.wake_at.into_iter().chain(self.offers.wake()).min();
    }

    fn converge(&mut self, manifest: &Arc<Manifest>, now: Timestamp) -> Result<(), RoundError> {
        self.resolve_intents()?;
        self.drop_spent();
        let facts = self.look(manifest)?;
        let decision = decide(manifest, &facts, now);
        self.remember(manifest, &decision)?;
        self.wake_at = decision.wake_at;
        if self.falls_back((&facts, &decision), now)? {
            return Ok(());
        }
        let stable_at = self.crashes.observe(manifest, &facts, &decision, &self.actor.systemd);
        self.wake_at = self.wake_at.into_iter().chain(stable_at).min();
        // What the node may have to go back to is kept.
        let kept = |action: &&Action| self.probation.is_some() && matches!(action, Action::Collect { .. });
        let due: Vec<&Action> = decision.actions.iter().filter(|action| !kept(action)).collect();
        for action in due {
            self.begin(manifest, action)?;
        }
        self.workload.sync(&counted(manifest, (&facts, &decision)));
        self.checks.sync(self.due_checks(manifest, &facts, &decision));
        self.collect_relayed(manifest, &decision, now);
        if self.still_blind(&facts, now) {
            return Ok(());
        }
        self.speaker.say(
            manifest,
            &facts,
            &decision,
            (&self.book, &self.actor.systemd, &self.checks, &self.crashes),
        );
        self.checks.save_history();
        Ok(())
    }

    /// Judges the change on probation. Whether the node goes back: then all is to be looked at anew.
    fn falls_back(
        &mut self,
        (facts, decision): (&NodeFacts, &Decision),
        now: Timestamp,
    ) -> Result<bool, LedgerError> {
        let (Some(probation), Some((before, next))) = (&mut self.probation, self.book.probation()) else {
            return Ok(false);
        };
        match probation.judge((&before, &next), (facts, decision), now) {
            Standing::GoesOn(until) => {
                self.wake_at = Some(self.wake_at.map_or(until, |wake| wake.min(until)));
                Ok(false)
            }
            Standing::Passed => {
                tracing::info!(generation = next.generation, "the change is good");
                self.book.passed()?;
                self.probation = None;
                Ok(false)
            }
            Standing::Stays(ill) => {
                let why = ill.why;
                tracing::error!(generation = next.generation, why, "there is no way back to what ran before");
                self.book.passed()?;
                self.probation = None;
                Ok(false)
            }
            // The rollback records the journal. The end of the read starts the next round.
            Standing::Failed(_) if self.crashes.is_reading() => Ok(false),
            Standing::Failed(ill) => {
                tracing::error!(generation = next.generation, why = ill.why, "went back to what ran before");
                let log = ill.component.as_ref().map(|name| self.crashes.log(name)).unwrap_or_default();
                self.book.fall_back(ill, log, wall_clock())?;
                self.probation = None;
                self.attempts.clear();
                self.adopt();
                self.wake_at = Some(now);
                Ok(true)
            }
        }
    }

    /// Tells what became of starts that were asked for by an agent that died, or whose job went wrong.
    fn resolve_intents(&mut self) -> Result<(), LedgerError> {
        let open = self.book.ledger().components.iter().filter(|(_, entry)| entry.intent.is_some());
        let open: Vec<_> = open.map(|(name, _)| name.clone()).collect();
        for name in open {
            let unit = self.actor.systemd.snapshot(&name);
            let asked =
                self.in_flight.iter().any(|action| action.starts() && action.component() == Some(&name));
            if !asked && self.actor.systemd.is_fresh(&name) {
                self.book.update_entry(&name, |entry| entry.resolve(&unit))?;
            }
        }
        Ok(())
    }

    fn look(&self, manifest: &Manifest) -> Result<NodeFacts, FileError> {
        let held = |(name, entry): (&_, &Entry)| {
            let unit = self.actor.systemd.snapshot(name);
            let unit = UnitFacts {
                state: unit.state,
                restarts: unit.restarts,
                since: unit.since_boot,
                started_with: entry.started.clone(),
                fixed: entry.fixed.clone(),
            };
            let component = manifest.components.iter().find(|component| component.name == *name);
            let checks = component.map_or_else(BTreeMap::new, |component| {
                self.checks.fresh_results(name, (&component.checks, &self.invocations(manifest, component)))
            });
            let (settled, restored) = (entry.settled.clone(), entry.restored.clone());
            let Entry { wave, member, founding, joining, asked, seated, .. } = *entry;
            let workload = self.workload.of(name);
            let held = HeldFacts {
                wave,
                unit,
                member,
                founding,
                joining,
                asked,
                workload,
                settled,
                restored,
                seated,
                checks,
            };
            (Clone::clone(name), held)
        };
        let ledger = self.book.ledger();
        Ok(NodeFacts {
            blobs: self.actor.context.depot.held(),
            pinned: self.actor.context.agents().into_iter().chain(self.coming()).collect(),
            units_loaded: ledger.units_loaded.clone(),
            components: ledger.components.iter().map(held).collect(),
            preflight: ledger.preflight.clone(),
            on_probation: self.probation.is_some(),
            attempts: self.attempts.values().cloned().collect(),
            ..probe(&self.actor.paths, manifest)?
        })
    }

    /// Writes down who is healthy for the first time, and forgets what it took.
    fn remember(&mut self, manifest: &Manifest, decision: &Decision) -> Result<(), LedgerError> {
        for component in &manifest.components {
            if decision.phases.get(&component.name).is_none_or(|progress| progress.phase != Phase::Healthy) {
                continue;
            }
            let process = component.process_digest();
            self.attempts.retain(|action, _| action.component() != Some(&component.name));
            let fixed = component.fixed_digest();
            self.book.update_entry(&component.name, |entry| {
                (entry.settled, entry.fixed) = (Some(process), fixed);
            })?;
        }
        Ok(())
    }

    fn begin(&mut self, manifest: &Arc<Manifest>, action: &Action) -> Result<(), LedgerError> {
        if self.in_flight.iter().any(|other| exclude(other, action)) {
            return Ok(());
        }
        self.before(manifest, action)?;
        self.in_flight.insert(action.clone());
        tracing::info!(component = action.component().map(tracing::field::display), "{}", action.as_str());
        let (actor, manifest, action, tell) =
            (Arc::clone(&self.actor), Arc::clone(manifest), action.clone(), self.tell.clone());
        tokio::spawn(async move {
            let result = match &action {
                Action::Preflight { bare, .. } => actor.measure(&manifest, *bare).await.map(Some),
                _ => actor.perform(&manifest, &action).await.map(|()| None),
            };
            let result = result.map_err(|error| chain(&error));
            // The loop is gone only when the agent ends.
            drop(tell.send((action, result)));
        });
        Ok(())
    }

    fn ended(&mut self, (action, result): Ended) {
        self.in_flight.remove(&action);
        let result = result.and_then(|measures| match measures {
            Some(measures) => self.measured(&measures),
            None => self.after(&action).map_err(|error| chain(&error)),
        });
        if let Err(error) = &result {
            if matches!(action, Action::Equip { .. }) {
                self.speaker.problem(error.clone());
            }
            tracing::warn!(
                component = action.component().map(tracing::field::display),
                error,
                "{}",
                action.as_str()
            );
        }
        let count = self.attempts.get(&action).map_or(0, |attempt| attempt.count) + 1;
        let attempt = Attempt { action: action.clone(), count, last: monotonic(), error: result.err() };
        self.attempts.insert(action, attempt);
    }

    /// Writes down what the machine lacks. An error as long as that keeps everything back.
    fn measured(&mut self, measures: &Measures) -> Result<(), String> {
        let Some(manifest) = self.book.manifest().cloned() else { return Ok(()) };
        let Some(preflight) = &manifest.preflight else { return Ok(()) };
        let before = self.book.ledger().preflight.as_ref().filter(|report| report.of == preflight.of);
        let report = Report {
            of: preflight.of.clone(),
            at: wall_clock(),
            attempt: before.map_or(0, |report| report.attempt) + 1,
            lacks: judge(&preflight.demands, measures),
            // Whoever says it tells.
            holds: false,
        };
        let lacks = report.errors_beside(&manifest.excused).any(|_| measures.bare);
        let lacks = report.summary().filter(|_| lacks);
        let written = self.book.update(|ledger| ledger.preflight = Some(report));
        written.map_err(|error| chain(&error))?;
        lacks.map_or(Ok(()), Err)
    }

    /// Whether an agent that came back has not seen again what the one before it had: until then, what that one said
    /// stands.
    fn still_blind(&mut self, facts: &NodeFacts, now: Timestamp) -> bool {
        let unknown = facts.components.values().any(|held| held.unit.state == UnitState::Unknown);
        let end = self.started.plus(BLIND);
        self.comes_back &= now < end && (unknown || self.checks.is_pending() || self.workload.is_pending());
        if self.comes_back {
            self.wake_at = Some(self.wake_at.map_or(end, |wake| wake.min(end)));
        }
        self.comes_back
    }
}

/// What is counted: the workload of a node that is drained, once a master has made it so.
fn counted<'a>(
    manifest: &'a Manifest,
    (facts, decision): (&NodeFacts, &Decision),
) -> BTreeMap<&'a ComponentName, &'a Call> {
    let drained = |held: &HeldFacts| held.member && held.asked.is(Availability::Drained);
    let due = |component: &'a Arc<ComponentManifest>| {
        let calls = component.availability.as_ref()?;
        let drained = facts.components.get(&component.name).is_some_and(drained);
        drained.then_some((&component.name, &calls.workload))
    };
    let said = decision.availability.as_ref();
    let wanted = said.is_some_and(|said| said.want == Availability::Drained) && manifest.role != Role::Master;
    manifest.components.iter().filter(|_| wanted).filter_map(due).collect()
}

/// Milliseconds since boot: time for pauses, which nobody can set. The service manager tells times by it as well.
fn monotonic() -> Timestamp {
    let now = clock_gettime(ClockId::Monotonic);
    let (seconds, nanos) = (u64::try_from(now.tv_sec), u64::try_from(now.tv_nsec));
    Timestamp(seconds.unwrap_or_default() * 1000 + nanos.unwrap_or_default() / 1_000_000)
}

/// The instant of `at`; a long time from now without one.
fn instant(at: Option<Timestamp>) -> Instant {
    let pause = at.map_or(3600 * 1000, |at| at.since(monotonic()).max(1));
    Instant::now() + Duration::from_millis(pause)
}
