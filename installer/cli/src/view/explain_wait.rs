//! `castrum run waits`: the condition, last observation, next check and hint of each blocked item.

use castrum_model::names::{NodeName, ResourcePath, Timestamp};
use castrum_planner::explain::WaitExplanation;
use castrum_planner::plan::{Blocked, Subject, WithText};
use castrum_state::text::clean;
use serde_json::Value;

use super::json::{self, Document};
use super::logs::{log_of, log_sections};
use super::style::{Text, Tone, age, counted, paint};
use super::{ClusterView, Opts};

/// The maximum number of waits shown on a terminal.
const MAX_SHOWN: usize = 20;

/// The options of `castrum run waits`.
#[derive(Debug, Clone, Copy)]
pub struct WaitQuery<'a> {
    /// Only show the waits that [`is_about`] matches with this text.
    pub about: Option<&'a str>,
    /// The blueprint path, used in suggested commands.
    pub blueprint: &'a str,
    /// Whether a run is in progress.
    pub run: bool,
}

/// Whether `about`, the argument of `run waits`, names the subject's node, component or resource, or equals the
/// subject's displayed text.
pub fn is_about(about: &str, subject: &Subject, node: Option<&NodeName>) -> bool {
    let names_resource =
        |path: &ResourcePath| [path.site.as_str(), path.kind.as_str(), &path.name].contains(&about);
    node.or(subject.node().as_ref()).is_some_and(|node| node.as_str() == about)
        || subject.component().is_some_and(|component| component.as_str() == about)
        || subject.resource().is_some_and(names_resource)
        || subject.to_string() == about
}

impl WaitQuery<'_> {
    fn matches(&self, subject: &Subject, node: Option<&NodeName>) -> bool {
        self.about.is_none_or(|about| is_about(about, subject, node))
    }

    /// Counts the planned steps that match the query.
    fn steps(&self, cluster: &ClusterView<'_>) -> usize {
        let steps = cluster.plan.steps.iter();
        steps.filter(|step| self.matches(&step.id.clone().into(), step.action.node().as_ref())).count()
    }

    /// Whether the wait needs `apply`: no run is in progress, and the node cannot end the wait by itself.
    fn needs_apply(&self, blocked: &Blocked) -> bool {
        !self.run && !blocked.condition.is_met_by_node()
    }
}

fn matching_waits<'a>(
    cluster: &ClusterView<'a>,
    query: WaitQuery<'_>,
) -> Vec<(&'a Blocked, WaitExplanation)> {
    let matches = |blocked: &&Blocked| query.matches(&blocked.subject, blocked.node.as_ref());
    let mut waits: Vec<_> = cluster.plan.blocked.iter().filter(matches).collect();
    waits.sort_by_cached_key(|blocked| (blocked.stalled, blocked.since, blocked.subject.to_string()));
    waits.into_iter().map(|blocked| (blocked, blocked.explain(cluster.desired, cluster.observed))).collect()
}

pub fn waits_text(cluster: &ClusterView<'_>, query: WaitQuery<'_>, opts: &Opts) -> String {
    let waits = matching_waits(cluster, query);
    let steps = query.steps(cluster);

    let mut text = Text::new(opts);
    if !waits.is_empty() {
        text.line(&format!("{} of cluster {}", counted(waits.len(), "wait"), cluster.desired.name));
    } else if query.run || steps == 0 {
        let scope = query.about.map_or_default(|about| format!(" for `{}`", clean(about)));
        text.line(&format!("No waits{scope}."));
    }

    for (blocked, explanation) in waits.iter().take(opts.limit(MAX_SHOWN)) {
        wait_details(&mut text, blocked, explanation, query);
    }
    if waits.len() > opts.limit(MAX_SHOWN) {
        let rest = counted(waits.len() - MAX_SHOWN, "more wait");
        text.line(&format!("\nand {rest}; `castrum run waits NODE` shows those of one node"));
    }
    log_sections(&mut text, cluster, waits.iter().map(|(blocked, _)| *blocked));

    if steps > 0 && !query.run {
        let steps = counted(steps, "step");
        let blueprint = clean(query.blueprint);
        let line =
            format!("{steps} left and no run in progress; run `castrum apply {blueprint}` to continue");
        text.wrapped(0, &line);
    }
    text.out
}

fn wait_details(text: &mut Text, blocked: &Blocked, explanation: &WaitExplanation, query: WaitQuery<'_>) {
    let tone = if blocked.stalled { Tone::Bad } else { Tone::Warn };
    text.heading(&clean(&blocked.subject.to_string()));
    let Opts { color, now, .. } = text.opts;
    let mut line = |label: &str, value: &str| text.wrapped(13, &format!("  {label:<11}{value}"));
    line("waits for", &paint(color, tone, &clean(&blocked.waits_for.to_string())));
    line("since", &ago(explanation.since, now));
    let seen_at = explanation.last_seen_at.map_or_default(|at| format!(" ({})", ago(at, now)));
    line("observed", &format!("{}{seen_at}", clean(&blocked.last_seen)));
    line("next check", &next_check(blocked, explanation, query, now));
    if let Some(seconds) = explanation.timeout_seconds {
        let long = age(Timestamp(1), Timestamp(1 + u64::from(seconds) * 1000)).unwrap_or_default();
        line("times out", &format!("when a run has waited for {long}"));
    }
    line("needs", &clean(&explanation.unblocks));
    if let Some(command) = &explanation.command {
        line("see", &clean(&format!("castrum {command} -f {}", query.blueprint)));
    }
}

fn next_check(
    blocked: &Blocked,
    explanation: &WaitExplanation,
    query: WaitQuery<'_>,
    now: Timestamp,
) -> String {
    match explanation.next_check {
        Some(at) => match age(now, at) {
            Some(delay) if at > now => format!("in {delay} at the latest"),
            _ => "now".to_owned(),
        },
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

pub fn waits_json(cluster: &ClusterView<'_>, query: WaitQuery<'_>, now: Timestamp) -> Value {
    let waits = matching_waits(cluster, query).into_iter().map(|(blocked, explanation)| json::Wait {
        subject: WithText::new(&blocked.subject),
        node: blocked.node.as_ref(),
        condition: &blocked.condition,
        waits_for: WithText::new(&blocked.waits_for),
        last_seen: &blocked.last_seen,
        stalled: blocked.stalled,
        needs_apply: query.needs_apply(blocked),
        explanation,
        log: log_of(cluster, blocked),
    });

    let fields = json::Waits {
        cluster: json::Cluster { id: &cluster.desired.cluster, name: &cluster.desired.name },
        now,
        run: query.run,
        steps: query.steps(cluster),
        waits: waits.collect(),
    };
    Document::Waits(fields).to_value()
}
