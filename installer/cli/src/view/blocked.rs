//! Summarizes blocked and failed work. Waits that differ only in the node share one line.

use std::collections::BTreeMap;

use castrum_engine::text::clean;
use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::plan::{Blocked, Debt};

use super::Opts;
use super::names::ranges;
use super::style::{Text, Tone, age, paint, wrap};

/// Waits that are alike but for the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wait {
    pub(crate) subject: String,
    pub(crate) waits_for: String,
    /// The longest of them.
    pub(crate) since: Timestamp,
    /// What was last seen by the one that waits longest.
    pub(crate) last_seen: String,
    pub(crate) count: usize,
    pub(crate) by_debt: bool,
}

/// The waits, those alike taken together, the longest first.
pub(crate) fn gathered(blocked: &[Blocked], most_names: usize) -> Vec<Wait> {
    let mut alike: BTreeMap<(bool, String, String), Vec<&Blocked>> = BTreeMap::new();
    for one in blocked {
        // Waits share a line if they read the same without their node.
        let key = (one.by_debt, subject(one, ""), one.waits_for.describe(one.node.as_ref()));
        alike.entry(key).or_default().push(one);
    }
    let mut waits: Vec<Wait> = alike.values().map(|all| gather(all, most_names)).collect();
    waits.sort_by(|a, b| (a.by_debt, a.since, &a.subject).cmp(&(b.by_debt, b.since, &b.subject)));
    waits
}

fn gather(all: &[&Blocked], most_names: usize) -> Wait {
    let longest = all.iter().min_by_key(|one| one.since).expect("a group has a member");
    let names = ranges(all.iter().filter_map(|one| one.node.as_ref()).map(NodeName::as_str), most_names);
    let many = all.len() > 1;
    let last_seen = match &longest.node {
        Some(node) if many && !longest.last_seen.contains(node.as_str()) => {
            format!("{} ({node})", clean(&longest.last_seen))
        }
        _ => clean(&longest.last_seen),
    };

    Wait {
        subject: clean(&subject(longest, &names)),
        waits_for: clean(&longest.waits_for.describe(longest.node.as_ref().filter(|_| many))),
        since: longest.since,
        last_seen,
        count: all.len(),
        by_debt: longest.by_debt,
    }
}

/// The subject of a wait, with `nodes` in place of the node that waits.
fn subject(blocked: &Blocked, nodes: &str) -> String {
    if blocked.node.is_some() { blocked.subject.describe(nodes) } else { blocked.subject.to_string() }
}

impl Wait {
    /// `X waits for Y since T, last saw Z`.
    pub(crate) fn sentence(&self, now: Timestamp) -> String {
        let long = now.since(self.since) >= 1000;
        let since =
            age(self.since, now).filter(|_| long).map_or(String::new(), |age| format!(" since {age}"));
        let seen =
            if self.last_seen.is_empty() { String::new() } else { format!(", last saw: {}", self.last_seen) };
        let verb = if self.count > 1 { "wait" } else { "waits" };
        format!("{} {verb} for {}{since}{seen}", self.subject, self.waits_for)
    }
}

/// Lines of the first `most` waits; the others are counted.
pub(crate) fn wait_lines(text: &mut Text, blocked: &[Blocked], most: usize, opts: &Opts) {
    let (waits, most) = (gathered(blocked, opts.limit(4)), opts.limit(most));
    for wait in waits.iter().take(most) {
        let tone = if wait.by_debt { Tone::Dim } else { Tone::Warn };
        let line = wrap(&format!("  . {}", wait.sentence(opts.now)), opts.width, 4);
        text.line(&paint(opts.color, tone, &line));
    }
    let rest: usize = waits.iter().skip(most).map(|wait| wait.count).sum();
    if rest > 0 {
        text.line(&format!("  . and {rest} more"));
    }
}

/// Lines of the first `most` debts; the others are counted.
pub(crate) fn debt_lines(text: &mut Text, debt: &[Debt], most: usize, opts: &Opts) {
    let most = opts.limit(most);
    for one in debt.iter().take(most) {
        text.line(&paint(
            opts.color,
            Tone::Bad,
            &wrap(&format!("  ! {}", debt_sentence(one, opts)), opts.width, 4),
        ));
    }
    if debt.len() > most {
        text.line(&format!("  ! and {} more", debt.len() - most));
    }
}

/// `X is set aside since T: why`.
pub(crate) fn debt_sentence(debt: &Debt, opts: &Opts) -> String {
    let since = age(debt.since, opts.now).map_or(String::new(), |age| format!(" since {age}"));
    format!("{} is set aside{since}: {}", clean(&debt.subject.to_string()), clean(&debt.reason.to_string()))
}
