//! `castrum explain wait`: the condition, last observation, next check and hint of each blocked item.

use castrum_engine::text::clean;
use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::explain::WaitExplanation;
use castrum_planner::plan::{Blocked, Subject, WithText};
use serde_json::{Value, json};

use super::logs::{log_of, log_sections};
use super::style::{Text, Tone, age, counted, paint, safe, wrap};
use super::{ClusterView, FORMAT_VERSION, Opts};

/// The maximum number of waits shown on a terminal.
const MAX_SHOWN: usize = 20;

/// The options of `castrum explain wait`.
#[derive(Debug, Clone, Copy)]
pub struct WaitQuery<'a> {
    /// Only show waits of this node, component or subject.
    pub about: Option<&'a str>,
    /// The blueprint path, used in suggested commands.
    pub blueprint: &'a str,
    /// Whether a run is in progress.
    pub run: bool,
}

/// Whether the argument of `explain wait` selects a subject: by its node, component or resource, or by its full name as displayed.
pub fn is_about(about: &str, subject: &Subject, node: Option<&NodeName>) -> bool {
    node.or(subject.node().as_ref()).is_some_and(|node| node.as_str() == about)
        || subject.component().is_some_and(|component| component.as_str() == about)
        || subject
            .resource()
            .is_some_and(|path| [path.site.as_str(), path.kind.as_str(), &path.name].contains(&about))
        || subject.to_string() == about
}

impl WaitQuery<'_> {
    fn matches(&self, subject: &Subject, node: Option<&NodeName>) -> bool {
        self.about.is_none_or(|about| is_about(about, subject, node))
    }

    /// Counts the planned steps that match the query.
    fn steps(&self, world: &ClusterView<'_>) -> usize {
        let steps = world.plan.steps.iter();
        steps.filter(|step| self.matches(&step.id.clone().into(), step.action.node().as_ref())).count()
    }

    /// Whether the wait can only progress once the user runs `apply`.
    fn needs_apply(&self, blocked: &Blocked) -> bool {
        !self.run && !blocked.condition.is_met_by_node()
    }
}

fn matching_waits<'a>(world: &ClusterView<'a>, query: WaitQuery<'_>) -> Vec<(&'a Blocked, WaitExplanation)> {
    let matches = |blocked: &&Blocked| query.matches(&blocked.subject, blocked.node.as_ref());
    let mut waits: Vec<_> = world.plan.blocked.iter().filter(matches).collect();
    waits.sort_by_cached_key(|blocked| (blocked.stalled, blocked.since, blocked.subject.to_string()));
    waits.into_iter().map(|blocked| (blocked, blocked.explain(world.desired, world.observed))).collect()
}

/// Renders the details of each wait as text.
pub fn waits_text(world: &ClusterView<'_>, query: WaitQuery<'_>, opts: &Opts) -> String {
    let (waits, steps) = (matching_waits(world, query), query.steps(world));
    let mut text = Text::default();
    if !waits.is_empty() {
        text.line(&format!("{} of cluster {}", counted(waits.len(), "wait"), world.desired.name));
    } else if query.run || steps == 0 {
        let scope = query.about.map_or_else(String::new, |about| format!(" for `{}`", clean(about)));
        text.line(&format!("No waits{scope}."));
    }
    for (blocked, outlook) in waits.iter().take(opts.limit(MAX_SHOWN)) {
        wait_details(&mut text, blocked, outlook, query, opts);
    }
    if waits.len() > opts.limit(MAX_SHOWN) {
        let rest = counted(waits.len() - MAX_SHOWN, "more wait");
        text.line(&format!("\nand {rest}; `castrum explain wait NODE` shows those of one node"));
    }
    log_sections(&mut text, world, waits.iter().map(|(blocked, _)| *blocked), opts);
    if steps > 0 && !query.run {
        let (steps, blueprint) = (counted(steps, "step"), clean(query.blueprint));
        let line =
            format!("{steps} left and no run in progress; run `castrum apply {blueprint}` to continue");
        text.line(&wrap(&line, opts.width, 0));
    }
    text.0
}

fn wait_details(
    text: &mut Text,
    blocked: &Blocked,
    outlook: &WaitExplanation,
    query: WaitQuery<'_>,
    opts: &Opts,
) {
    let tone = if blocked.stalled { Tone::Bad } else { Tone::Warn };
    text.heading(opts.color, &clean(&blocked.subject.to_string()));
    let mut line = |head: &str, body: &str| {
        text.line(&wrap(&format!("  {head:<11}{body}"), opts.width, 13));
    };
    line("waits for", &paint(opts.color, tone, &clean(&blocked.waits_for.to_string())));
    line("since", &ago(outlook.since, opts.now));
    let seen_at = outlook.last_seen_at.map_or_else(String::new, |at| format!(" ({})", ago(at, opts.now)));
    line("observed", &format!("{}{seen_at}", clean(&blocked.last_seen)));
    line("next check", &next(blocked, outlook, query, opts.now));
    if let Some(seconds) = outlook.timeout_seconds {
        let long = age(Timestamp(1), Timestamp(1 + u64::from(seconds) * 1000)).unwrap_or_default();
        line("times out", &format!("when a run has waited for {long}"));
    }
    line("unblocks", &clean(&outlook.unblocks));
    if let Some(command) = &outlook.command {
        line("see", &clean(&format!("castrum {command} -f {}", query.blueprint)));
    }
}

fn next(blocked: &Blocked, outlook: &WaitExplanation, query: WaitQuery<'_>, now: Timestamp) -> String {
    match outlook.next_check {
        Some(at) => format!("{} at the latest", ahead(at, now)),
        None if query.needs_apply(blocked) => {
            "none: no run is in progress; run `castrum apply` to continue".to_owned()
        }
        None if !query.run => "by the node, which continues automatically".to_owned(),
        None if blocked.stalled => "none in this run: marked as failed".to_owned(),
        None => "none needed: the run is notified of the change".to_owned(),
    }
}

fn ago(at: Timestamp, now: Timestamp) -> String {
    age(at, now).map_or_else(|| "not known".to_owned(), |age| format!("{age} ago"))
}

fn ahead(at: Timestamp, now: Timestamp) -> String {
    if at <= now {
        return "now".to_owned();
    }
    age(now, at).map_or_else(|| "now".to_owned(), |age| format!("in {age}"))
}

/// Returns the details of each wait as JSON.
pub fn waits_json(world: &ClusterView<'_>, query: WaitQuery<'_>, now: Timestamp) -> Value {
    let waits: Vec<Value> = matching_waits(world, query)
        .into_iter()
        .map(|(blocked, outlook)| {
            json!({
                "subject": WithText::new(&blocked.subject), "node": blocked.node, "condition": blocked.condition,
                "waits_for": WithText::new(&blocked.waits_for), "since": outlook.since,
                "last_seen": blocked.last_seen, "last_seen_at": outlook.last_seen_at,
                "next_check": outlook.next_check, "timeout_seconds": outlook.timeout_seconds,
                "stalled": blocked.stalled, "needs_apply": query.needs_apply(blocked),
                "unblocks": outlook.unblocks, "command": outlook.command, "log": log_of(world, blocked),
            })
        })
        .collect();
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "waits",
        "cluster": { "id": world.desired.cluster, "name": world.desired.name },
        "now": now,
        "run": query.run,
        "steps": query.steps(world),
        "waits": waits,
    }))
}
