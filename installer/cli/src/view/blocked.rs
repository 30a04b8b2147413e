//! Summarizes blocked and failed work. Waits that differ only in the node share one line.

use std::collections::BTreeMap;

use castrum_engine::text::clean;
use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::plan::{Blocked, PlanFailure};

use super::Opts;
use super::names::ranges;
use super::style::{Text, Tone, age, paint, wrap};

/// A group of waits that differ only in the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WaitGroup {
    pub(crate) subject: String,
    pub(crate) waits_for: String,
    /// The start of the longest wait.
    pub(crate) since: Timestamp,
    /// The last observation of the longest wait.
    pub(crate) last_seen: String,
    pub(crate) count: usize,
    pub(crate) stalled: bool,
}

/// Groups similar waits and sorts the groups, longest wait first.
pub(crate) fn group_waits(blocked: &[Blocked], max_names: usize) -> Vec<WaitGroup> {
    let mut groups: BTreeMap<(bool, String, String), Vec<&Blocked>> = BTreeMap::new();
    for one in blocked {
        // Waits share a line if they read the same without their node.
        let key = (one.stalled, subject(one, ""), one.waits_for.describe(one.node.as_ref()));
        groups.entry(key).or_default().push(one);
    }
    let mut waits: Vec<WaitGroup> = groups.values().map(|all| merge_waits(all, max_names)).collect();
    waits.sort_by(|a, b| (a.stalled, a.since, &a.subject).cmp(&(b.stalled, b.since, &b.subject)));
    waits
}

fn merge_waits(all: &[&Blocked], max_names: usize) -> WaitGroup {
    let longest = all.iter().min_by_key(|one| one.since).expect("a group has a member");
    let names = ranges(all.iter().filter_map(|one| one.node.as_ref()).map(NodeName::as_str), max_names);
    let many = all.len() > 1;
    let last_seen = match &longest.node {
        Some(node) if many && !longest.last_seen.contains(node.as_str()) => {
            format!("{} ({node})", clean(&longest.last_seen))
        }
        _ => clean(&longest.last_seen),
    };

    WaitGroup {
        subject: clean(&subject(longest, &names)),
        waits_for: clean(&longest.waits_for.describe(longest.node.as_ref().filter(|_| many))),
        since: longest.since,
        last_seen,
        count: all.len(),
        stalled: longest.stalled,
    }
}

/// The subject of a wait, with `nodes` in place of the node that waits.
fn subject(blocked: &Blocked, nodes: &str) -> String {
    if blocked.node.is_some() { blocked.subject.describe(nodes) } else { blocked.subject.to_string() }
}

impl WaitGroup {
    /// Formats `X waits for Y since T, last observed: Z`.
    pub(crate) fn sentence(&self, now: Timestamp) -> String {
        let long = now.since(self.since) >= 1000;
        let since =
            age(self.since, now).filter(|_| long).map_or(String::new(), |age| format!(" since {age}"));
        let observation = if self.last_seen.is_empty() {
            String::new()
        } else {
            format!(", last observed: {}", self.last_seen)
        };
        let verb = if self.count > 1 { "wait" } else { "waits" };
        format!("{} {verb} for {}{since}{observation}", self.subject, self.waits_for)
    }
}

/// Writes the first `limit` wait groups and a count of the rest.
pub(crate) fn wait_lines(text: &mut Text, blocked: &[Blocked], limit: usize, opts: &Opts) {
    let (waits, limit) = (group_waits(blocked, opts.limit(4)), opts.limit(limit));
    for wait in waits.iter().take(limit) {
        let tone = if wait.stalled { Tone::Dim } else { Tone::Warn };
        let line = wrap(&format!("  . {}", wait.sentence(opts.now)), opts.width, 4);
        text.line(&paint(opts.color, tone, &line));
    }
    let rest: usize = waits.iter().skip(limit).map(|wait| wait.count).sum();
    if rest > 0 {
        text.line(&format!("  . and {rest} more"));
    }
}

/// Writes the first `limit` failures and a count of the rest.
pub(crate) fn failure_lines(text: &mut Text, failures: &[PlanFailure], limit: usize, opts: &Opts) {
    let limit = opts.limit(limit);
    for one in failures.iter().take(limit) {
        text.line(&paint(
            opts.color,
            Tone::Bad,
            &wrap(&format!("  ! {}", failure_sentence(one, opts)), opts.width, 4),
        ));
    }
    if failures.len() > limit {
        text.line(&format!("  ! and {} more", failures.len() - limit));
    }
}

/// Formats `X is marked as failed since T: reason`.
pub(crate) fn failure_sentence(failure: &PlanFailure, opts: &Opts) -> String {
    let since = age(failure.since, opts.now).map_or(String::new(), |age| format!(" since {age}"));
    format!(
        "{} is marked as failed{since}: {}",
        clean(&failure.subject.to_string()),
        clean(&failure.reason.to_string())
    )
}
