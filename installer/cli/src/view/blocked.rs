//! Summarizes blocked and failed work. Waits that differ only in the node share one line.

use castrum_model::names::Timestamp;
use castrum_planner::plan::{Blocked, Condition, FailureReason, PlanFailure, Subject};
use castrum_state::text::clean;
use itertools::Itertools;
use schemars::JsonSchema;
use serde::Serialize;

use super::names::ranges;
use super::style::{Text, Tone, age, shorten};

/// The length to which the text from a node or a provider is cut.
const MAX_DETAIL_CHARS: usize = 400;

/// Groups similar waits, in the order of `blocked`. Those that only queue behind other work come later, and those that
/// cannot end in this run come last.
pub(crate) fn group_waits(blocked: &[Blocked], max_names: usize) -> Vec<SimilarWaits> {
    // Waits share a line if their text differs only in the node name.
    let key = |wait: &Blocked| (wait.stalled, subject(wait, ""), wait.waits_for.describe(wait.node.as_ref()));
    let mut groups = blocked.iter().into_group_map_by(|wait| key(wait));

    let is_queued = |wait: &Blocked| {
        matches!(wait.condition, Condition::Component { .. } | Condition::Turn | Condition::Addresses)
    };
    let ordered = blocked.iter().sorted_by_key(|wait| (wait.stalled, is_queued(wait)));
    ordered.filter_map(|wait| groups.remove(&key(wait))).map(|all| merge_waits(&all, max_names)).collect()
}

fn merge_waits(all: &[&Blocked], max_names: usize) -> SimilarWaits {
    let longest = all.iter().min_by_key(|wait| wait.since).expect("a group has a member");
    let names = ranges(all.iter().filter_map(|wait| wait.node.as_ref()), max_names);
    let many = all.len() > 1;
    let last_seen = match &longest.node {
        Some(node) if many && !longest.last_seen.contains(node.as_str()) => {
            format!("{} ({node})", clean(&longest.last_seen))
        }
        _ => clean(&longest.last_seen),
    };

    let subject = clean(&subject(longest, &names));
    let subject_and_verb = if many {
        format!("{} wait", clean(&plural_subject(longest, &names)))
    } else {
        format!("{subject} waits")
    };
    let one_of_many = if many { longest.node.as_ref() } else { None };
    SimilarWaits {
        subject,
        subject_and_verb,
        waits_for: clean(&longest.waits_for.describe(one_of_many)),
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

/// The subject of a wait that several `nodes` share, in the plural.
fn plural_subject(blocked: &Blocked, nodes: &str) -> String {
    match &blocked.subject {
        other if other.node().is_none() => subject(blocked, nodes),
        Subject::Step { .. } => format!("steps to {}", subject(blocked, nodes)),
        Subject::Resource { .. } => format!("machines {nodes}"),
        Subject::AgentUpdate { .. } => format!("agent updates on {nodes}"),
        Subject::Preflight { .. } => format!("preflight checks of {nodes}"),
        Subject::Component { component, .. } => format!("{component} instances on {nodes}"),
        Subject::Change { .. } => format!("changes to {nodes}"),
        Subject::Replacement { .. } => format!("replacements of {nodes}"),
        Subject::Workload { .. } => format!("workloads on {nodes}"),
        Subject::Keys { .. } => format!("keys of {nodes}"),
        _ => format!("nodes {nodes}"),
    }
}

/// Waits for the same thing, as text for people.
#[derive(Serialize, JsonSchema)]
pub struct SimilarWaits {
    pub subject: String,
    pub waits_for: String,
    pub since: Timestamp,
    pub last_seen: String,
    pub count: usize,
    pub stalled: bool,
    /// The subject with its verb, such as `change of masters-1 waits` or `nodes agents-1, agents-2 wait`.
    #[serde(skip)]
    pub subject_and_verb: String,
}

impl SimilarWaits {
    /// Formats `X waits for Y (T so far), last observed: Z`.
    pub(crate) fn sentence(&self, now: Timestamp) -> String {
        let Self { subject_and_verb, waits_for, last_seen, .. } = self;
        let elapsed = if now.since(self.since) >= 1000 { age(self.since, now) } else { None };
        let elapsed = elapsed.map_or_default(|age| format!(" ({age} so far)"));
        let last_seen = shorten(last_seen, MAX_DETAIL_CHARS);
        let label = if last_seen.is_empty() { "" } else { ", last observed: " };
        format!("{subject_and_verb} for {waits_for}{elapsed}{label}{last_seen}")
    }
}

/// Writes a section with the wait groups, if there are any. A terminal shows at most `limit` of them.
pub(crate) fn wait_section(text: &mut Text, title: &str, blocked: &[Blocked], limit: usize) {
    text.heading_if_any(title, blocked);
    wait_lines(text, blocked, limit);
}

/// Writes one line per wait group. A terminal shows only the first `limit`, and a count of the other waits.
pub(crate) fn wait_lines(text: &mut Text, blocked: &[Blocked], limit: usize) {
    let waits = group_waits(blocked, text.opts.limit(4));
    let limit = text.opts.limit(limit);
    for wait in waits.iter().take(limit) {
        let tone = if wait.stalled { Tone::Dim } else { Tone::Warn };
        text.styled(tone, 4, &format!("  . {}", wait.sentence(text.opts.now)));
    }
    let rest: usize = waits.iter().skip(limit).map(|wait| wait.count).sum();
    if rest > 0 {
        text.line(&format!("  . and {rest} more"));
    }
}

/// Writes a section with the failures and their hints, if any. A terminal shows at most `limit` failures.
pub(crate) fn failure_section(
    text: &mut Text,
    failures: &[PlanFailure],
    limit: usize,
    hint: impl Fn(&PlanFailure) -> Option<String>,
) {
    text.heading_if_any("Marked as failed", failures);
    let limit = text.opts.limit(limit);
    for failure in failures.iter().take(limit) {
        // The cause may be anywhere in the output of a script, or in a provider's error.
        let quotes_output =
            matches!(failure.reason, FailureReason::RolledBack { .. } | FailureReason::StepFailed { .. });
        let max_chars = if quotes_output || text.opts.verbose { usize::MAX } else { MAX_DETAIL_CHARS };

        let subject = clean(&failure.subject.to_string());
        let reason = shorten(&failure.reason.to_string(), max_chars);
        let when = age(failure.since, text.opts.now).map_or_default(|age| format!(" ({age} ago)"));
        text.styled(Tone::Bad, 4, &format!("  ! {subject} is marked as failed{when}: {reason}"));
        if let Some(hint) = hint(failure) {
            text.wrapped(10, &format!("    hint: {hint}"));
        }
    }
    if failures.len() > limit {
        text.line(&format!("  ! and {} more", failures.len() - limit));
    }
}
