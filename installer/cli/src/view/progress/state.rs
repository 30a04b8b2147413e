//! Tracks the progress of a run from its events, and formats the status lines.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use castrum_engine::text::clean;
use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_model::status::Phase;
use castrum_planner::event::{Event, EventKind};
use castrum_planner::plan::{Blocked, StepId, StepReason, Subject};

use crate::view::Opts;
use crate::view::blocked::{group_waits, wait_lines};
use crate::view::style::{Tone, bytes, counted, duration};

/// How many waits and transfers are shown at once.
const WAITS: usize = 3;
const TRANSFERS: usize = 3;

#[derive(Debug, Default)]
pub(super) struct State {
    nodes: usize,
    verb: String,
    started: Timestamp,
    now: Timestamp,
    running: bool,
    steps: BTreeMap<StepId, (Timestamp, StepReason)>,
    transfers: BTreeMap<StepId, Transfer>,
    machines: BTreeSet<NodeName>,
    reachable: BTreeSet<NodeName>,
    phases: BTreeMap<NodeName, BTreeMap<ComponentName, Phase>>,
    by_phase: BTreeMap<Phase, usize>,
    blocked: Vec<Blocked>,
    failures: usize,
    /// The steps that are being retried, with the time of the first failure or of the last printed one.
    retried: BTreeMap<StepId, Timestamp>,
    print_failure: bool,
}

/// A retried failure is printed only after this long, because a booting machine refuses the first few
/// connections.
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

    pub(super) fn started(&self) -> Timestamp {
        self.started
    }

    pub(super) fn is_running(&self) -> bool {
        self.running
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
                (self.verb, self.started, self.running) = (clean(verb), event.at, true);
            }
            EventKind::StepStarted { id, reason } => {
                self.steps.insert(id.clone(), (event.at, reason.clone()));
            }
            EventKind::StepProgress { id, done, total } => self.progress(id, *done, *total, event.at),
            EventKind::StepDone { id, .. } => self.step_done(id),
            EventKind::StepFailed { id, retry_at, .. } => {
                self.failed(id, retry_at.is_some(), event.at);
                self.steps.remove(id);
                self.transfers.remove(id);
            }
            EventKind::NodeReachable { node } => {
                self.reachable.insert(node.clone());
            }
            EventKind::ComponentPhase { node, component, phase, .. } => self.phase(node, component, *phase),
            EventKind::Waiting { blocked } => self.blocked.clone_from(blocked),
            EventKind::MarkedFailed { .. } => self.failures += 1,
            EventKind::RunFinished { .. } => self.running = false,
            _ => {}
        }
        self.forget_stale(&event.kind);
    }

    /// Drops the waits that an event shows to be over, instead of displaying them until the next heartbeat.
    fn forget_stale(&mut self, kind: &EventKind) {
        match kind {
            EventKind::NodeReachable { node } => self.blocked.retain(|one| one.node.as_ref() != Some(node)),
            EventKind::ComponentPhase { node, component, phase: Phase::Healthy, .. } => {
                let subject = Subject::Component { component: component.clone(), node: node.clone() };
                self.blocked.retain(|one| one.subject != subject);
            }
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

    /// Whether the most recently recorded failure should be printed.
    pub(super) fn should_print_failure(&self) -> bool {
        self.print_failure
    }

    fn step_done(&mut self, id: &StepId) {
        self.retried.remove(id);
        self.steps.remove(id);
        self.transfers.remove(id);
        if let StepId::Ensure { path } = id {
            self.machines.extend(path.node());
        }
    }

    fn progress(&mut self, id: &StepId, done: u64, total: u64, at: Timestamp) {
        let began = self.steps.get(id).map_or(at, |(began, _)| *began);
        let transfer = self.transfers.entry(id.clone()).or_insert(Transfer { began, done: 0, total });
        (transfer.done, transfer.total) = (done.min(total), total);
    }

    fn phase(&mut self, node: &NodeName, component: &ComponentName, phase: Phase) {
        let previous = self.phases.entry(node.clone()).or_default().insert(component.clone(), phase);
        if let Some(count) = previous.and_then(|previous| self.by_phase.get_mut(&previous)) {
            *count = count.saturating_sub(1);
        }
        *self.by_phase.entry(phase).or_default() += 1;
    }

    /// Returns a one-line progress summary.
    fn summary(&self) -> String {
        let verb = if self.verb.is_empty() { "run" } else { &self.verb };
        let mut parts = vec![format!("{verb} {}", duration(self.now.since(self.started)))];
        if !self.machines.is_empty() {
            parts.push(counted(self.machines.len(), "machine"));
        }
        match self.nodes {
            0 => parts.push(format!("{} reachable", counted(self.reachable.len(), "node"))),
            nodes => parts.push(format!("{}/{nodes} reachable", self.reachable.len())),
        }
        for (phase, count) in self.by_phase.iter().rev().filter(|(_, count)| **count > 0) {
            parts.push(format!("{count} {phase}"));
        }
        for (count, word) in [(self.steps.len(), "in progress"), (self.failures, "failed")] {
            if count > 0 {
                parts.push(format!("{count} {word}"));
            }
        }
        if !self.retried.is_empty() {
            parts.push(format!("{} retrying", self.retried.len()));
        }
        parts.join(" | ")
    }

    /// Returns the status lines: the summary, transfers, the longest waits and the longest-running step.
    pub(super) fn status_lines(&self, width: usize) -> Vec<(Tone, String)> {
        let mut lines = vec![(Tone::Bold, self.summary())];
        let transfers = self.transfers.iter().take(TRANSFERS);
        lines.extend(transfers.map(|(id, transfer)| (Tone::Change, transfer.line(id, width, self.now))));
        let waits = group_waits(&self.blocked, 4);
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

    /// Returns the periodic status for non-terminal output.
    pub(super) fn heartbeat(&self, opts: &Opts) -> String {
        let mut text = crate::view::style::Text::default();
        let elapsed = format!("+{}", duration(self.now.since(self.started)));
        text.line(&format!("{elapsed:>8}  {}", self.summary()));
        for (id, transfer) in self.transfers.iter().take(TRANSFERS) {
            text.line(&format!("  {}", transfer.line(id, 100, self.now)));
        }
        // The heartbeat repeats, so it stays a summary even in a log of unlimited width.
        wait_lines(&mut text, &self.blocked, WAITS, &Opts { width: opts.limit(opts.width), ..*opts });
        text.0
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
            let (rate, left) =
                (u64::try_from(rate).unwrap_or(u64::MAX), u64::try_from(left).unwrap_or(u64::MAX));
            let _ = write!(line, ", {}/s, {} left", bytes(rate), duration(left));
        }
        line
    }
}
