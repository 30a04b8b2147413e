//! `castrum explain wait`: the condition, last observation, next check and hint of each blocked item.

use castrum_engine::text::clean;
use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::explain::Outlook;
use castrum_planner::plan::{Blocked, Subject, WithText};
use serde_json::{Value, json};

use super::logs::{log_of, log_sections};
use super::style::{Text, Tone, age, counted, paint, safe, wrap};
use super::{FORMAT_VERSION, Opts, World};

/// How many are shown to people at once.
const MOST: usize = 20;

/// What is asked about waits.
#[derive(Debug, Clone, Copy)]
pub struct Question<'a> {
    /// Only those of this node, component or subject.
    pub about: Option<&'a str>,
    /// The blueprint, for commands that show more.
    pub blueprint: &'a str,
    /// Whether a run is under way, which does what can be done.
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

impl Question<'_> {
    fn fits(&self, subject: &Subject, node: Option<&NodeName>) -> bool {
        self.about.is_none_or(|about| is_about(about, subject, node))
    }

    /// How many steps are to be taken.
    fn steps(&self, world: &World<'_>) -> usize {
        let steps = world.plan.steps.iter();
        steps.filter(|step| self.fits(&step.id.clone().into(), step.action.node().as_ref())).count()
    }

    /// Whether only an `apply` goes on with a wait.
    fn needs_apply(&self, blocked: &Blocked) -> bool {
        !self.run && !blocked.gate.is_of_node()
    }
}

fn chosen<'a>(world: &World<'a>, question: Question<'_>) -> Vec<(&'a Blocked, Outlook)> {
    let fits = |blocked: &&Blocked| question.fits(&blocked.subject, blocked.node.as_ref());
    let mut waits: Vec<_> = world.plan.blocked.iter().filter(fits).collect();
    waits.sort_by_cached_key(|blocked| (blocked.by_debt, blocked.since, blocked.subject.to_string()));
    waits.into_iter().map(|blocked| (blocked, blocked.outlook(world.desired, world.observed))).collect()
}

/// Each wait in full, for people.
pub fn waits_text(world: &World<'_>, question: Question<'_>, opts: &Opts) -> String {
    let (waits, steps) = (chosen(world, question), question.steps(world));
    let mut text = Text::default();
    if !waits.is_empty() {
        text.line(&format!("{} of cluster {}", counted(waits.len(), "wait"), world.desired.name));
    } else if question.run || steps == 0 {
        let of = question.about.map_or_else(String::new, |about| format!(" of `{}`", clean(about)));
        text.line(&format!("Nothing{of} waits."));
    }
    for (blocked, outlook) in waits.iter().take(opts.limit(MOST)) {
        one(&mut text, blocked, outlook, question, opts);
    }
    if waits.len() > opts.limit(MOST) {
        let rest = counted(waits.len() - MOST, "more wait");
        text.line(&format!("\nand {rest}; `castrum explain wait NODE` shows those of one node"));
    }
    log_sections(&mut text, world, waits.iter().map(|(blocked, _)| *blocked), opts);
    if steps > 0 && !question.run {
        let (steps, blueprint) = (counted(steps, "step"), clean(question.blueprint));
        let line =
            format!("{steps} left to take, and no run is going on: `castrum apply {blueprint}` goes on");
        text.line(&wrap(&line, opts.width, 0));
    }
    text.0
}

fn one(text: &mut Text, blocked: &Blocked, outlook: &Outlook, question: Question<'_>, opts: &Opts) {
    let tone = if blocked.by_debt { Tone::Bad } else { Tone::Warn };
    text.heading(opts.color, &clean(&blocked.subject.to_string()));
    let mut line = |head: &str, body: &str| {
        text.line(&wrap(&format!("  {head:<11}{body}"), opts.width, 13));
    };
    line("waits for", &paint(opts.color, tone, &clean(&blocked.waits_for.to_string())));
    line("since", &ago(outlook.since, opts.now));
    let seen_at = outlook.last_seen_at.map_or_else(String::new, |at| format!(" ({})", ago(at, opts.now)));
    line("last saw", &format!("{}{seen_at}", clean(&blocked.last_seen)));
    line("next check", &next(blocked, outlook, question, opts.now));
    if let Some(seconds) = outlook.patience_seconds {
        let long = age(Timestamp(1), Timestamp(1 + u64::from(seconds) * 1000)).unwrap_or_default();
        line("set aside", &format!("when a run has waited for {long}"));
    }
    line("unblocks", &clean(&outlook.unblocks));
    if let Some(command) = &outlook.command {
        line("see", &clean(&format!("castrum {command} -f {}", question.blueprint)));
    }
}

fn next(blocked: &Blocked, outlook: &Outlook, question: Question<'_>, now: Timestamp) -> String {
    match outlook.next_check {
        Some(at) => format!("{} at the latest", ahead(at, now)),
        None if question.needs_apply(blocked) => {
            "none: no run is going on, and `castrum apply` goes on with it".to_owned()
        }
        None if !question.run => "by the node itself, which goes on then".to_owned(),
        None if blocked.by_debt => "none in this run: it is set aside".to_owned(),
        None => "none is needed: it is told when it happens".to_owned(),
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

/// Each wait in full, as data.
pub fn waits_json(world: &World<'_>, question: Question<'_>, now: Timestamp) -> Value {
    let waits: Vec<Value> = chosen(world, question)
        .into_iter()
        .map(|(blocked, outlook)| {
            json!({
                "subject": WithText::new(&blocked.subject), "node": blocked.node, "gate": blocked.gate,
                "waits_for": WithText::new(&blocked.waits_for), "since": outlook.since,
                "last_seen": blocked.last_seen, "last_seen_at": outlook.last_seen_at,
                "next_check": outlook.next_check, "patience_seconds": outlook.patience_seconds,
                "by_debt": blocked.by_debt, "needs_apply": question.needs_apply(blocked),
                "unblocks": outlook.unblocks, "command": outlook.command, "log": log_of(world, blocked),
            })
        })
        .collect();
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "waits",
        "cluster": { "id": world.desired.cluster, "name": world.desired.name },
        "now": now,
        "run": question.run,
        "steps": question.steps(world),
        "waits": waits,
    }))
}
