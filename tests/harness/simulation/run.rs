//! Runs a scenario: real engines on a simulated world, with the scenario's faults injected.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::availability::{Availability, PinnedAvailability};
use castrum_model::manifest::Blob;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourceKind, Role, Timestamp};
use castrum_planner::desired::Desired;
use castrum_planner::event::{Event, EventKind};
use castrum_planner::forecast::{forecast, forecast_each_node};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Blocked, Condition, FailureArea, Progress, StepId, StepReason};
use castrum_planner::record::{ClusterRecord, PendingRestore, StateChange};
use castrum_provider::Clock;
use castrum_provider_sim::{ComponentBehavior, SimEvent};
use castrum_reconcile::Outcome;
use castrum_state::events::{Events, Listener};
use futures_util::future::join_all;
use serde_json::json;

use super::counters::Counters;
use super::faults::{faulty_settings, inject};
use super::invariants::{InvariantChecker, InvariantViolation, StepContext};
use super::scenario::{Fault, Scenario, ScenarioCommand, ScenarioStep};
use crate::cluster::blob;
use crate::harness::{EventRecorder, Harness};
use crate::interceptor::{Interceptor, KillPoint};
use crate::keyring::begin_rotation;
use crate::state::StateFixture as _;

/// The result of running a scenario.
#[derive(Debug, Clone, PartialEq)]
pub struct ScenarioReport {
    /// The violated invariants.
    pub violations: Vec<InvariantViolation>,
    /// Statistics of the scenario.
    pub counters: Counters,
    /// A human-readable log of the steps and their outcomes.
    pub log: Vec<String>,
    /// All events in the simulated world.
    pub events: Vec<SimEvent>,
}

/// Runs a scenario to its end, or to the first step that violates an invariant.
pub fn run_scenario(scenario: &Scenario) -> ScenarioReport {
    let runtime = castrum_provider_sim::runtime().expect("a runtime");
    runtime.block_on(async {
        let mut runner = ScenarioRunner::new(scenario);
        for step in &scenario.steps {
            Box::pin(runner.run_step(step)).await;
            if !runner.checker.violations.is_empty() {
                break;
            }
        }
        runner.into_report()
    })
}

pub(super) struct ScenarioRunner {
    pub(super) harness: Harness,
    scenario: Scenario,
    pub(super) checker: InvariantChecker,
    log: Vec<String>,
    pub(super) cursor: HistoryCursor,
    /// The cluster as the last finished run saw it.
    last_observed: Observed,
}

/// How many entries of each history the checker has processed.
#[derive(Default)]
pub(super) struct HistoryCursor {
    pub(super) events: usize,
    pub(super) member_lists: usize,
    pub(super) stages: usize,
}

/// A run that takes longer than this counts as hung.
const MAX_RUN_TIME: Duration = Duration::from_hours(2);
/// A run with more operations than this counts as hung.
const MAX_OPERATIONS: usize = 8_000;
/// The time that the operator takes to start the next run, in milliseconds.
const PAUSE_MS: u64 = 3_000;
/// How many times the same plan step may start in one fault-free run.
const MAX_STEP_STARTS: usize = 3;

/// The result of one engine run: how and when it ended, and its events.
pub(super) struct Run {
    pub(super) ended: RunEnd,
    pub(super) events: Vec<Event>,
    at: Timestamp,
    /// The number of resources when the run ended.
    resource_count: usize,
}

/// How a run ended.
pub(super) enum RunEnd {
    Killed,
    /// The run exceeded the time or operation limit.
    Hung,
    Finished(Box<Outcome>),
}

impl ScenarioRunner {
    fn new(scenario: &Scenario) -> Self {
        let harness = Harness::new(scenario.cluster.clone(), scenario.settings.clone());
        harness.world.record();
        harness.project.track_keys(&harness.world);
        let checker = InvariantChecker::default();
        let log = Vec::new();
        let cursor = HistoryCursor::default();
        Self { harness, scenario: scenario.clone(), checker, log, cursor, last_observed: Observed::default() }
    }

    fn into_report(mut self) -> ScenarioReport {
        self.checker.counters.scenarios = 1;
        let events = self.harness.world.events();
        ScenarioReport {
            violations: self.checker.violations,
            counters: self.checker.counters,
            log: self.log,
            events,
        }
    }

    async fn run_step(&mut self, step: &ScenarioStep) {
        self.checker.counters.count_step(step);
        self.log.push(format!("{step:?}"));
        if step.command == ScenarioCommand::Repair {
            self.break_store().await;
        }
        self.prepare(&step.command);
        self.check_preview();
        let fault_free =
            step.faults.is_empty() && step.kills.is_empty() && step.concurrent_after_ms.is_none();
        if fault_free {
            let run = self.run(&step.command, None, 0).await;
            self.check_run(step, fault_free, run);
        } else {
            self.run_with_faults(step).await;
            self.clear_faults().await;
            let run = self.run(&step.command, None, 0).await;
            let retry_desired = self.retry(step, &run);
            self.check_run(step, fault_free, run);
            if let Some(desired) = retry_desired {
                self.checker.counters.retries += 1;
                let run = self.run_for(&step.command, desired, None, 0).await;
                self.check_run(step, fault_free, run);
            }
        }
        if self.checker.violations.is_empty() {
            self.check_final_state(&step.command).await;
        }
    }

    /// Makes the store's current quota fail on all masters, for the rest of the scenario.
    async fn break_store(&mut self) {
        // Let the nodes keep their last change first.
        sleep_ms(60_000).await;

        let declared = self.harness.cluster.blueprint.stack.settings.get("store");
        let quota = declared.and_then(|settings| settings.get("quota")?.as_u64()).unwrap_or(10);
        let breaks_with = [format!("quota: {quota}\n")].into();
        let store: ComponentName = "store".parse().expect("a valid name");
        let settings = &mut self.scenario.settings;
        let broken = ComponentBehavior { breaks_with, needs_majority: true, ..settings.component.clone() };
        settings.components.insert(store.clone(), broken);
        self.harness.set_settings(settings.clone());

        let nodes = self.harness.desired().nodes;
        for (master, _) in nodes.iter().filter(|(_, node)| node.role == Role::Master) {
            self.harness.world.crash(master, &store);
        }
        sleep_ms(60_000).await;
    }

    /// Checks that following one new agent per group gives the same preview as following all of them.
    fn check_preview(&mut self) {
        let desired = self.harness.desired();
        let observed = &self.last_observed;
        let now = self.last_observed.taken_at;
        if desired.nodes.keys().all(|name| observed.nodes.contains_key(name)) {
            return;
        }

        let preview = forecast(&desired, observed, now).expect("manifests render");
        if !preview.classes.is_empty()
            && preview.expanded() != forecast_each_node(&desired, observed, now).expect("manifests render")
        {
            self.checker.violation("classes of nodes do not change a preview", "the two previews differ");
        }
    }

    /// The desired state for a retry, if a fault made a node roll back. Only the operator retries a
    /// rolled-back change.
    fn retry(&self, step: &ScenarioStep, run: &Run) -> Option<Desired> {
        let RunEnd::Finished(outcome) = &run.ended else { return None };
        let rolled_back = |blocked: &Blocked| matches!(blocked.condition, Condition::RolledBack { .. });
        let due = !step.faults.is_empty() && outcome.plan.blocked.iter().any(rolled_back);
        due.then(|| self.harness.desired().with_retries(&outcome.observed))
    }

    /// Edits the blueprint, the lock file or the simulated world as `command` requires.
    fn prepare(&mut self, command: &ScenarioCommand) {
        let cluster = &mut self.harness.cluster;
        let original = &self.scenario.cluster;
        let now = self.harness.world.now();
        match command {
            ScenarioCommand::Configure(component, setting, value) => {
                let settings = cluster.blueprint.stack.settings.entry((*component).to_owned()).or_default();
                settings.insert((*setting).to_owned(), json!(value));
            }
            ScenarioCommand::Upgrade(component) => {
                let name: ComponentName = component.parse().expect("a valid name");
                self.harness.project.change(|record| {
                    let bundle =
                        record.pins.components.get_mut(&name).and_then(|locked| locked.bundle.as_mut());
                    let bundle = bundle.expect("the component has a bundle");
                    let digest = Digest::of(bundle.digest.as_str().as_bytes());
                    *bundle = Blob { digest, size: bundle.size };
                });
            }
            ScenarioCommand::Remove(names) => {
                for name in *names {
                    cluster.stack.components.remove(*name);
                    cluster.stack.waves.remove(*name);
                }
            }
            ScenarioCommand::Reinstall => cluster.stack = original.stack.clone(),
            ScenarioCommand::Scale(group, count) => {
                cluster.blueprint.groups.get_mut(*group).expect("a group").count = *count;
            }
            ScenarioCommand::Rename(former, name) => {
                let groups = &mut cluster.blueprint.groups;
                let group = groups.remove(*former).expect("a group");
                groups.insert(name.parse().expect("a valid name"), group);
            }
            ScenarioCommand::SetAvailability(node, availability) => {
                self.harness.project.change(|record| set_availability(record, node, *availability, now));
            }
            ScenarioCommand::Recover => {
                self.harness.project.change(|record| begin_restore(record, now));
            }
            ScenarioCommand::Lose(node) => self.harness.world.lose(node),
            ScenarioCommand::Replace(node) => {
                self.harness.project.change(|record| record.state.request_replacement(node));
            }
            ScenarioCommand::Repair => *cluster = cluster.clone().set("store", "quota", json!(1000)),
            ScenarioCommand::Rotate => self.harness.project.change_keys(begin_rotation),
            ScenarioCommand::Install | ScenarioCommand::Reapply | ScenarioCommand::Destroy => {}
        }
    }

    /// Runs a step with its faults, kills and concurrent CLI.
    async fn run_with_faults(&mut self, step: &ScenarioStep) {
        self.harness.set_settings(faulty_settings(&self.scenario.settings, step));
        let clock_ms = step.faults.iter().find_map(|fault| match fault {
            Fault::CliClockSkew(ahead) => Some(*ahead),
            _ => None,
        });
        let clock_ms = clock_ms.unwrap_or_default();
        let injections = join_all(step.faults.iter().map(|fault| inject(&self.harness, fault)));
        let second = async {
            let after = step.concurrent_after_ms?;
            sleep_ms(after).await;
            Some(self.run(&step.command, None, 0).await)
        };
        let first = async {
            let mut runs = Vec::new();
            sleep_ms(step.delay_ms).await;
            for kill in &step.kills {
                runs.push(self.run(&step.command, Some(*kill), clock_ms).await);
                sleep_ms(PAUSE_MS).await;
            }
            runs.push(self.run(&step.command, None, clock_ms).await);
            runs
        };
        let (runs, second, _) = tokio::join!(first, second, injections);
        let mut runs: Vec<Run> = runs.into_iter().chain(second).collect();
        runs.sort_by_key(|run| run.at);
        for run in runs {
            self.check_run(step, false, run);
        }
    }

    /// Clears provider, CLI disk and node faults, and waits for drains. Powers on only undeclared nodes.
    async fn clear_faults(&mut self) {
        self.harness.set_settings(self.scenario.settings.clone());
        self.harness.project.set_disk_full(false);
        let declared = self.harness.desired().nodes;
        for node in self.harness.world.summary().keys() {
            self.harness
                .world
                .change_faults(node, |faults| *faults = castrum_provider_sim::NodeFaults::default());
            // Power on undeclared nodes here: Castrum does not, and the remaining members may need them for a
            // majority.
            if !declared.contains_key(node) {
                self.harness.world.restore_power(node);
            }
        }
        // A drain may have been delayed by a fault. Give its tasks time to end.
        let ComponentBehavior { tasks, end, .. } = &self.scenario.settings.component;
        sleep_ms(PAUSE_MS + u64::from(*tasks) * end.high).await;
    }

    pub(super) async fn run(
        &self,
        command: &ScenarioCommand,
        kill: Option<(usize, KillPoint)>,
        clock_ms: i64,
    ) -> Run {
        self.run_for(command, self.harness.desired(), kill, clock_ms).await
    }

    async fn run_for(
        &self,
        command: &ScenarioCommand,
        desired: Desired,
        kill: Option<(usize, KillPoint)>,
        clock_ms: i64,
    ) -> Run {
        let interceptor = Interceptor::new(&self.harness, kill.or(Some((MAX_OPERATIONS, KillPoint::Before))));
        let (mut engine, _canceller) = interceptor.engine(&self.harness);
        let recorder = EventRecorder::default();
        let clock: Arc<dyn Clock> = Arc::new(SkewedClock(self.harness.world.clock(), clock_ms));
        let listeners: Vec<Box<dyn Listener>> =
            vec![Box::new(interceptor.clone()), Box::new(recorder.clone())];
        engine.events = Events::new("simulation", Arc::clone(&clock), listeners);
        engine.clock = clock;
        let run = async {
            match command {
                ScenarioCommand::Destroy => engine.destroy().await,
                _ => engine.converge(desired).await.expect("manifests render"),
            }
        };
        let ended = tokio::time::timeout(MAX_RUN_TIME, interceptor.run_until_killed(run)).await;
        let ended = match ended {
            Ok(Some(outcome)) => RunEnd::Finished(Box::new(outcome)),
            Ok(None) if kill.is_some() => RunEnd::Killed,
            Ok(None) | Err(_) => RunEnd::Hung,
        };
        Run {
            ended,
            events: recorder.all(),
            at: self.harness.world.now(),
            resource_count: self.harness.world.resources().len(),
        }
    }

    /// Checks the outcome of a run, and the invariants for all events up to its end.
    fn check_run(&mut self, step: &ScenarioStep, fault_free: bool, run: Run) {
        let Run { ended, events, at, resource_count } = run;
        self.checker.counters.runs += 1;
        self.replay_events(step, fault_free, at);
        self.check_steps(&events, fault_free);
        self.log.extend(events.iter().filter_map(log_line));
        let outcome = match ended {
            RunEnd::Killed => {
                self.checker.counters.kills += 1;
                self.log.push("  the CLI was killed".to_owned());
                return;
            }
            RunEnd::Hung => {
                return self
                    .checker
                    .violation("every run terminates", "the run exceeded its time or operation limit");
            }
            RunEnd::Finished(outcome) => outcome,
        };
        self.last_observed.clone_from(&outcome.observed);
        let failures: Vec<String> = outcome
            .plan
            .failures
            .iter()
            .map(|failure| format!("{} ({:?}): {}", failure.subject, failure.area, failure.reason))
            .collect();
        let summary = format!("{:?}, failures {failures:?}", outcome.progress);
        self.log.push(format!("  {summary}"));
        match outcome.progress {
            Some(Progress::Converged) => {
                let desired = self.harness.desired();
                let problem = match step.command {
                    // Allow leftovers if a concurrent CLI ran, because it may still have had calls in flight.
                    ScenarioCommand::Destroy if resource_count > 0 && step.concurrent_after_ms.is_none() => {
                        Some(format!("{resource_count} resources are left"))
                    }
                    ScenarioCommand::Destroy => None,
                    _ => self
                        .checker
                        .impaired_node(&desired, at, max_staleness_ms(step))
                        .map(|node| format!("{node} is unhealthy")),
                };
                if let Some(problem) = problem {
                    self.checker.violation(
                        "a run reports convergence only if the cluster has converged",
                        format!("the run reported convergence, but {problem}"),
                    );
                }
            }
            Some(Progress::Partial) => self.check_partial(step, &outcome, summary),
            _ => self.checker.violation("every run terminates", summary),
        }
    }

    /// Checks that a partial run reports its failures and has nothing left to wait for.
    fn check_partial(&mut self, step: &ScenarioStep, outcome: &Outcome, summary: String) {
        let plan = &outcome.plan;
        let awaited: Vec<_> = plan.blocked.iter().filter(|blocked| !blocked.stalled).collect();
        if plan.failures.is_empty() {
            self.checker.violation(
                "partial runs report their cause",
                format!("{summary}; blocked {:?}", plan.blocked),
            );
        } else if !awaited.is_empty() {
            self.checker.violation(
                "partial runs report their cause",
                format!("{awaited:?} were still awaited; {summary}"),
            );
        } else if plan.failures.iter().any(|failure| failure.area == FailureArea::Safety) {
            self.checker.violation(
                "partial runs report their cause",
                format!("unexpected safety failure; {summary}"),
            );
        } else if step.faults.is_empty() {
            self.checker.violation("apply converges", summary);
        }
    }

    fn check_steps(&mut self, events: &[Event], fault_free: bool) {
        let mut unobserved = false;
        let mut started: Vec<&StepId> = Vec::new();
        for event in events {
            match &event.kind {
                EventKind::Refreshed { unobserved: unobserved_count, .. } => {
                    unobserved = *unobserved_count > 0;
                }
                EventKind::StepStarted { id, reason } => {
                    started.push(id);
                    self.checker.counters.batch_rollbacks +=
                        u64::from(matches!(reason, StepReason::BatchRollback { .. }));
                    let again = started.iter().filter(|other| **other == id).count();
                    if unobserved && matches!(id, StepId::Ensure { .. } | StepId::Remove { .. }) {
                        self.checker.violation("unobserved sites are not changed", id.to_string());
                    } else if fault_free && again > MAX_STEP_STARTS && !may_need_retries(id) {
                        self.checker.violation("steps do not repeat endlessly", id.to_string());
                    }
                }
                EventKind::StepFailed { id, message, .. } if fault_free && !may_need_retries(id) => {
                    self.checker.violation("no failure without a fault", format!("{id}: {message}"));
                }
                _ => {}
            }
        }
    }

    /// Feeds the new events up to `until` to the checker, in order.
    fn replay_events(&mut self, step: &ScenarioStep, fault_free: bool, until: Timestamp) {
        let events = self.harness.world.events();
        let desired = self.harness.desired();
        let member_lists = self.harness.project.member_lists();
        let stages = self.harness.project.stages();
        let cli_count = 1 + usize::from(step.concurrent_after_ms.is_some());
        let has_kills = !step.kills.is_empty();
        let stale_ms = max_staleness_ms(step);
        let context = StepContext {
            desired: &desired,
            cli_count,
            fault_free,
            has_kills,
            stale_ms,
            command: &step.command,
        };
        let checker = &mut self.checker;
        let cursor = &mut self.cursor;
        let replay_writes = |cursor: &mut HistoryCursor, checker: &mut InvariantChecker, until: Timestamp| {
            while let Some((_, component, member_list)) =
                member_lists.get(cursor.member_lists).filter(|(at, ..)| *at <= until)
            {
                checker.on_member_list(&context, component, member_list);
                cursor.member_lists += 1;
            }
            while let Some((_, keys)) = stages.get(cursor.stages).filter(|(at, _)| *at <= until) {
                checker.on_rotation_stage(&context, keys);
                cursor.stages += 1;
            }
        };
        while let Some(event) = events.get(cursor.events).filter(|event| event.at <= until) {
            replay_writes(cursor, checker, event.at);
            checker.on_event(&context, event);
            cursor.events += 1;
        }
        replay_writes(cursor, checker, until);
    }
}

/// Records the desired availability of a node in the lock file.
fn set_availability(
    record: &mut ClusterRecord,
    node: &NodeName,
    availability: Availability,
    since: Timestamp,
) {
    if availability.is_active() {
        record.state.apply(StateChange::Uncordon(node.clone()));
    } else {
        let pinned = PinnedAvailability {
            desired: availability,
            since,
            reason: None,
            timeout_seconds: None,
            force: false,
        };
        record.state.apply(StateChange::Cordon { node: node.clone(), cordon: pinned });
    }
}

/// Begins a restore of `store` from a fake backup that is named after the time.
fn begin_restore(record: &mut ClusterRecord, now: Timestamp) {
    let id = now.0.to_string();
    let backup = format!("store-{}", now.0);
    let restore = PendingRestore { id, snapshot: blob(&backup), backup };
    record.state.begin_restore(&"store".parse().expect("a valid name"), restore);
}

/// The maximum age of an observation during `step`. Effectively unlimited if observations can fail.
fn max_staleness_ms(step: &ScenarioStep) -> u64 {
    let staleness = step.faults.iter().map(|fault| match fault {
        Fault::Stale(millis) => *millis,
        Fault::ObserveFails(_) => u64::MAX / 2,
        _ => 0,
    });
    staleness.max().unwrap_or(0)
}

/// Whether the step removes a firewall or an address, which other resources may still use. Only the
/// provider knows those dependencies, so the removal may fail and be retried.
fn may_need_retries(step: &StepId) -> bool {
    let kinds = [ResourceKind::Firewall, ResourceKind::Address];
    matches!(step, StepId::Remove { path } if kinds.contains(&path.kind))
}

/// Formats an event as a log line, indented so that it can be filtered out.
fn log_line(event: &Event) -> Option<String> {
    let text = match &event.kind {
        EventKind::Refreshed { resources, reachable, unobserved } => {
            format!("observed: {resources} resources, {reachable} nodes reachable, {unobserved} unobserved")
        }
        EventKind::StepStarted { id, reason } => format!("{id}: {reason}"),
        EventKind::StepDone { id, outcome } => format!("{id} done: {outcome}"),
        EventKind::StepFailed { id, message, .. } => format!("{id} failed: {message}"),
        EventKind::MarkedFailed { failure } => {
            format!("marked {} as failed: {}", failure.subject, failure.reason)
        }
        EventKind::Waiting { blocked } => {
            let awaited = blocked.iter().filter(|blocked| !blocked.stalled);
            let awaited: Vec<_> = awaited.map(|b| format!("{} for {}", b.subject, b.waits_for)).collect();
            format!("waiting: {awaited:?}")
        }
        _ => return None,
    };
    Some(format!("    {} {text}", event.at.0))
}

pub(super) fn started(event: &Event) -> Option<&StepId> {
    match &event.kind {
        EventKind::StepStarted { id, .. } => Some(id),
        _ => None,
    }
}

pub(super) async fn sleep_ms(millis: u64) {
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

/// A clock that is offset from another by a number of milliseconds.
struct SkewedClock(Arc<dyn Clock>, i64);

#[async_trait]
impl Clock for SkewedClock {
    fn now(&self) -> Timestamp {
        Timestamp(self.0.now().0.saturating_add_signed(self.1))
    }

    async fn sleep_until(&self, at: Timestamp) {
        self.0.sleep_until(Timestamp(at.0.saturating_add_signed(-self.1))).await;
    }
}
