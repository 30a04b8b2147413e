//! Tracks the progress of a run from its events, and formats the status lines.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use castrum_model::availability::DecommissionStep;
use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_model::status::Phase;
use castrum_planner::event::{Event, EventKind};
use castrum_planner::plan::{Blocked, StepId, StepReason, Subject};
use castrum_state::text::clean;

use crate::view::Opts;
use crate::view::blocked::{group_waits, wait_lines};
use crate::view::style::{Text, Tone, bytes, counted, duration};

/// How many waits, transfers and provider activities are shown at once.
const WAITS: usize = 3;
const TRANSFERS: usize = 3;
const ACTIVITIES: usize = 5;

#[derive(Debug, Default)]
pub(super) struct State {
    /// The number of declared nodes; 0 if unknown.
    pub(super) nodes: usize,
    verb: String,
    pub(super) started: Timestamp,
    now: Timestamp,
    pub(super) running: bool,
    steps: BTreeMap<StepId, (Timestamp, StepReason)>,
    transfers: BTreeMap<StepId, Transfer>,
    /// The latest report of the provider for each running step.
    activities: BTreeMap<StepId, String>,
    machines: BTreeSet<NodeName>,
    reachable: BTreeSet<NodeName>,
    /// The nodes that the run is removing from the cluster, and whose components are therefore bound to fail.
    leaving: BTreeSet<NodeName>,
    phases: BTreeMap<NodeName, BTreeMap<ComponentName, Phase>>,
    by_phase: BTreeMap<Phase, usize>,
    /// The components that were failing at some time of the run.
    pub(super) failed_components: BTreeSet<(NodeName, ComponentName)>,
    /// The blocked work that the engine last reported, in an [`EventKind::Waiting`].
    blocked: Vec<Blocked>,
    /// The nodes that became reachable and the components that became healthy since then, which ends their waits.
    ended: BTreeSet<Subject>,
    failures: usize,
    /// The steps that are being retried, with the time of the first failure or of the last printed one.
    retried: BTreeMap<StepId, Timestamp>,
    /// Whether the most recently recorded failure should be printed.
    pub(super) print_failure: bool,
}

/// The failure of a retried step is first printed after this long, and then at most this often.
const RETRY_QUIET_MS: u64 = 15_000;

#[derive(Debug)]
struct Transfer {
    began: Timestamp,
    done: u64,
    total: u64,
}

impl State {
    pub(super) fn new(nodes: usize) -> Self {
        Self { nodes, ..Self::default() }
    }

    /// The reason of a running step.
    pub(super) fn reason_of(&self, id: &StepId) -> Option<&StepReason> {
        self.steps.get(id).map(|(_, reason)| reason)
    }

    pub(super) fn has_failed(&self, node: &NodeName, component: &ComponentName) -> bool {
        self.failed_components.contains(&(node.clone(), component.clone()))
    }

    pub(super) fn is_leaving(&self, node: &NodeName) -> bool {
        self.leaving.contains(node)
    }

    pub(super) fn advance_to(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
    }

    pub(super) fn record(&mut self, event: &Event) {
        if self.started == Timestamp(0) {
            self.started = event.at;
        }
        self.advance_to(event.at);

        match &event.kind {
            EventKind::RunStarted { command: verb, .. } => {
                self.verb = clean(verb);
                self.started = event.at;
                self.running = true;
            }
            EventKind::StepStarted { id, reason } => {
                self.steps.insert(id.clone(), (event.at, reason.clone()));
                self.track_leaving(id);
            }
            EventKind::StepProgress { id, done, total } => self.progress(id, *done, *total, event.at),
            EventKind::StepActivity { id, message, .. } | EventKind::BootStage { id, message, .. }
                if self.steps.contains_key(id) =>
            {
                self.activities.insert(id.clone(), message.clone());
            }
            EventKind::StepDone { id, .. } => self.step_done(id),
            EventKind::StepFailed { id, retry_at, .. } => {
                self.failed(id, retry_at.is_some(), event.at);
                self.steps.remove(id);
                self.transfers.remove(id);
                self.activities.remove(id);
            }
            EventKind::NodeReachable { node } => {
                self.reachable.insert(node.clone());
                self.ended.insert(Subject::Node { node: node.clone() });
            }
            EventKind::ComponentPhase { node, component, phase, .. } => {
                self.phase(node, component, *phase);
                if *phase == Phase::Healthy {
                    let subject = Subject::Component { component: component.clone(), node: node.clone() };
                    self.ended.insert(subject);
                }
            }
            EventKind::Waiting { blocked } => {
                self.blocked.clone_from(blocked);
                self.ended.clear();
            }
            EventKind::MarkedFailed { .. } => self.failures += 1,
            EventKind::RunFinished { .. } => self.running = false,
            _ => {}
        }
    }

    fn failed(&mut self, id: &StepId, will_retry: bool, at: Timestamp) {
        let since = self.retried.entry(id.clone()).or_insert(at);
        self.print_failure = !will_retry || at.since(*since) >= RETRY_QUIET_MS;
        if self.print_failure {
            *since = at;
        }
    }

    fn track_leaving(&mut self, id: &StepId) {
        let Some(node) = id.node() else { return };
        match id {
            StepId::Remove { .. }
            | StepId::Decommission { stage: DecommissionStep::Drain | DecommissionStep::Force, .. } => {
                self.leaving.insert(node);
            }
            StepId::Ensure { .. } | StepId::Decommission { stage: DecommissionStep::Cancel, .. } => {
                self.leaving.remove(&node);
            }
            _ => {}
        }
    }

    /// Stops counting a node that gets no new machine.
    fn forget(&mut self, node: &NodeName) {
        self.reachable.remove(node);
        for phase in self.phases.remove(node).unwrap_or_default().into_values() {
            self.by_phase.entry(phase).and_modify(|count| *count = count.saturating_sub(1));
        }
    }

    fn step_done(&mut self, id: &StepId) {
        if let StepId::Remove { path } = id
            && self.reason_of(id) == Some(&StepReason::Undeclared)
            && let Some(node) = path.node()
        {
            self.forget(&node);
        }
        self.retried.remove(id);
        self.steps.remove(id);
        self.transfers.remove(id);
        self.activities.remove(id);
        // The downloads of these steps have no events of their own for their end.
        if matches!(id, StepId::BuildBundles | StepId::BuildImage { .. }) {
            self.transfers.retain(|id, _| !matches!(id, StepId::Transfer { .. }));
        }
        if let StepId::Ensure { path } = id {
            self.machines.extend(path.node());
        }
    }

    fn progress(&mut self, id: &StepId, done: u64, total: u64, at: Timestamp) {
        // A download is not a step, so no other event ends it.
        if done == total && !self.steps.contains_key(id) {
            self.transfers.remove(id);
            return;
        }
        let began = self.steps.get(id).map_or(at, |(began, _)| *began);
        let transfer = self.transfers.entry(id.clone()).or_insert(Transfer { began, done: 0, total });
        transfer.done = done.min(total);
        transfer.total = total;
        if matches!(id, StepId::Transfer { .. }) && total > 0 && done >= total {
            self.transfers.remove(id);
        }
    }

    fn phase(&mut self, node: &NodeName, component: &ComponentName, phase: Phase) {
        if phase == Phase::Failing {
            self.failed_components.insert((node.clone(), component.clone()));
        }
        let previous = self.phases.entry(node.clone()).or_default().insert(component.clone(), phase);
        if let Some(count) = previous.and_then(|previous| self.by_phase.get_mut(&previous)) {
            *count = count.saturating_sub(1);
        }
        *self.by_phase.entry(phase).or_default() += 1;
    }

    /// The reported waits that no later event has shown to be over.
    fn waits(&self) -> Vec<Blocked> {
        let has_ended = |wait: &Blocked| {
            let node = wait.node.clone().map(|node| Subject::Node { node });
            self.ended.contains(&wait.subject) || node.is_some_and(|node| self.ended.contains(&node))
        };
        self.blocked.iter().filter(|wait| !has_ended(wait)).cloned().collect()
    }

    /// Returns a one-line progress summary.
    fn summary(&self) -> String {
        let verb = if self.verb.is_empty() { "run" } else { &self.verb };
        let mut parts = vec![format!("{verb} {}", duration(self.now.since(self.started)))];
        if !self.machines.is_empty() {
            parts.push(counted(self.machines.len(), "machine"));
        }
        let reachable = self.reachable.len();
        parts.push(match self.nodes {
            0 => format!("{} reachable", counted(reachable, "node")),
            // Nodes that are no longer declared report until they are removed.
            nodes => format!("{reachable}/{} reachable", nodes.max(reachable)),
        });
        let phases = self.by_phase.iter().rev().map(|(phase, count)| (*count, phase.to_string()));
        let steps =
            [(self.steps.len(), "in progress"), (self.failures, "failed"), (self.retried.len(), "retrying")];
        let counts = phases
            .chain(steps.map(|(count, label)| (count, label.to_owned())))
            .filter(|(count, _)| *count > 0);
        parts.extend(counts.map(|(count, label)| format!("{count} {label}")));
        parts.join(" | ")
    }

    /// Returns the status lines: the summary, transfers, provider activities, the earliest waits and the longest-running step.
    pub(super) fn status_lines(&self, width: usize) -> Vec<(Tone, String)> {
        let mut lines = vec![(Tone::Bold, self.summary())];
        let transfers = self.transfers.iter().take(TRANSFERS);
        lines.extend(transfers.map(|(id, transfer)| (Tone::Change, transfer.line(id, width, self.now))));
        lines.extend(self.activity_lines().map(|line| (Tone::Change, line)));
        let waits = group_waits(&self.waits(), 4);
        for wait in waits.iter().filter(|wait| !wait.stalled).take(WAITS) {
            lines.push((Tone::Warn, format!(". {}", wait.sentence(self.now))));
        }
        let steps = self.steps.iter().filter(|(id, _)| !self.transfers.contains_key(*id));
        if let Some((id, (since, reason))) = steps.min_by_key(|(_, (since, _))| *since) {
            let age = duration(self.now.since(*since));
            lines.push((Tone::Dim, clean(&format!("> {id} for {age}: {reason}"))));
        }
        lines
    }

    fn activity_lines(&self) -> impl Iterator<Item = String> {
        self.activities.iter().take(ACTIVITIES).map(|(id, message)| clean(&format!("{id}: {message}")))
    }

    /// Returns the periodic status for non-terminal output.
    pub(super) fn heartbeat(&self, opts: &Opts) -> String {
        // `limit` turns the width 0 (unlimited) into `usize::MAX`: lines stay whole, but lists are cut short.
        let mut text = Text::new(&Opts { width: opts.limit(opts.width), ..*opts });
        let elapsed = format!("+{}", duration(self.now.since(self.started)));
        text.line(&format!("{elapsed:>8}  {}", self.summary()));
        for (id, transfer) in self.transfers.iter().take(TRANSFERS) {
            text.line(&format!("  {}", transfer.line(id, 100, self.now)));
        }
        for line in self.activity_lines() {
            text.line(&format!("  {line}"));
        }
        wait_lines(&mut text, &self.waits(), if opts.verbose { WAITS } else { 1 });
        text.out
    }
}

impl Transfer {
    /// Formats `STEP [####......] 42%, 88 MiB of 210 MiB, 12 MiB/s, 10s left`.
    fn line(&self, id: &StepId, width: usize, now: Timestamp) -> String {
        let cells = if width >= 90 { 20 } else { 10 };
        let full = u128::from(self.done) * u128::from(cells as u64) / u128::from(self.total.max(1));
        let full = usize::try_from(full).unwrap_or(cells).min(cells);
        let percent = u128::from(self.done) * 100 / u128::from(self.total.max(1));
        let bar = format!("{}{}", "#".repeat(full), ".".repeat(cells - full));
        let mut line = format!("{} [{bar}] {percent}%", clean(&id.to_string()));
        let ms = now.since(self.began);
        if width >= 60 {
            let _ = write!(line, ", {} of {}", bytes(self.done), bytes(self.total));
        }
        if ms >= 500 && self.done > 0 {
            let rate = u128::from(self.done) * 1000 / u128::from(ms);
            let left = u128::from(self.total - self.done) * 1000 / rate.max(1);
            let rate = u64::try_from(rate).unwrap_or(u64::MAX);
            let left = u64::try_from(left).unwrap_or(u64::MAX);
            let _ = write!(line, ", {}/s, {} left", bytes(rate), duration(left));
        }
        line
    }
}
