//! `castrum preflight`: one row per node, then each failed check with its hint.

use castrum_engine::ops::SiteFailure;
use castrum_engine::text::clean;
use castrum_model::diagnostic::Severity;
use castrum_model::names::{NodeName, Timestamp};
use castrum_model::preflight::{Lack, Report, Subject};
use castrum_planner::clocks::clocks;
use serde_json::{Value, json};

use super::health::{Agent, NodeFacts, nodes};
use super::style::{Text, Tone, age, counted, paint, safe, wrap};
use super::table::{Table, cell, toned};
use super::{FORMAT_VERSION, Opts, World};

/// Whether nothing is known to keep anything from being laid down, and each node of a cluster that is there was asked.
pub fn is_clear(world: &World<'_>, lacks: &[SiteFailure], about: Option<&NodeName>) -> bool {
    let all = chosen(world, about, Timestamp(0));
    let off = own_clocks(world, about).iter().any(|lack| lack.severity == Severity::Error);
    lacks.is_empty()
        && !off
        && !all.iter().any(|facts| report(world, facts).is_some_and(|report| report.holds))
        && !all.iter().any(|facts| unmeasured(world, facts).is_some())
}

/// Why it is not known what a node lacks, and what would help. `None` if it is known, if there is no cluster yet, and where
/// something runs on the node: it was taken then.
fn unmeasured(world: &World<'_>, facts: &NodeFacts<'_>) -> Option<(String, String)> {
    let observed = world.observed;
    let exists = !observed.blind.is_empty() || observed.resources.values().any(|seen| seen.machine.is_some());
    if !exists || report(world, facts).is_some() || facts.healthy > 0 {
        return None;
    }
    let why = match (facts.power, facts.agent) {
        ("absent", _) => {
            return Some(("it has no machine yet".to_owned(), "`castrum apply` makes it".to_owned()));
        }
        ("on", Agent::Never) => {
            "its agent was never heard: it may not reach the masters (port 7443/tcp)".to_owned()
        }
        ("on", Agent::Silent(_)) => "its agent has been silent".to_owned(),
        ("on", Agent::Heard(_)) => "its agent has not looked at the machine yet".to_owned(),
        ("making", _) => "its machine is being made".to_owned(),
        (power, _) => format!("its machine is {power}"),
    };
    Some((why, format!("`castrum explain wait {}` says what it waits for", facts.name)))
}

fn chosen<'a>(world: &World<'a>, about: Option<&NodeName>, now: Timestamp) -> Vec<NodeFacts<'a>> {
    let mut all = nodes(world, now);
    all.retain(|facts| about.is_none_or(|about| about == facts.name));
    all
}

/// What a node said last of what it is asked for now.
fn report<'a>(world: &World<'_>, facts: &NodeFacts<'a>) -> Option<&'a Report> {
    let asked = world.desired.preflight.get(&facts.node.role)?;
    facts.status?.preflight.as_ref().filter(|report| report.of == asked.of)
}

/// Whose clock is off, as far as it was asked about.
fn own_clocks(world: &World<'_>, about: Option<&NodeName>) -> Vec<Lack> {
    let ignored =
        world.desired.preflight.values().any(|asked| asked.demands.ignored.contains(&Subject::Clock));
    let mut all = clocks(world.observed, ignored);
    all.retain(|lack| about.is_none() || lack.peer.is_none() || lack.peer.as_ref() == about);
    all
}

/// What is said of clocks that are off; of the first `most`.
pub(super) fn clock_lines(text: &mut Text, clocks: &[Lack], most: usize, opts: &Opts) {
    if clocks.is_empty() {
        return;
    }
    let most = opts.limit(most);
    text.heading(opts.color, "Clocks");
    for lack in clocks.iter().take(most) {
        let of = lack.peer.as_ref().map_or_else(String::new, |node| format!("{node}: "));
        let tone = if lack.severity == Severity::Error { Tone::Bad } else { Tone::Warn };
        said_and_remedy(
            text,
            tone,
            &format!("{of}{}: {}", lack.severity.as_str(), lack.said),
            &lack.remedy,
            opts,
        );
    }
    if let Some(more) = clocks.len().checked_sub(most).filter(|more| *more > 0) {
        text.line(&format!("    and {more} more"));
    }
}

fn state(report: Option<&Report>) -> (Tone, &'static str) {
    match report {
        None => (Tone::Dim, "not measured"),
        Some(report) if report.holds => (Tone::Bad, "held back"),
        Some(report) if report.lacks.is_empty() => (Tone::Good, "ok"),
        Some(_) => (Tone::Warn, "lacking"),
    }
}

/// What sites and nodes lack, for people.
pub fn preflight_text(
    world: &World<'_>,
    lacks: &[SiteFailure],
    about: Option<&NodeName>,
    opts: &Opts,
) -> String {
    let all = chosen(world, about, opts.now);
    let mut text = Text::default();
    let held = all.iter().filter(|facts| report(world, facts).is_some_and(|report| report.holds)).count();
    text.line(&format!(
        "Preflight of cluster {}: {held} of {} held back",
        world.desired.name,
        counted(all.len(), "node")
    ));
    if !lacks.is_empty() {
        text.heading(opts.color, "Sites");
        for lack in lacks {
            let said = format!("site {}: {}", lack.site, lack.said);
            said_and_remedy(&mut text, Tone::Bad, &said, lack.remedy.as_deref().unwrap_or_default(), opts);
        }
    }
    clock_lines(&mut text, &own_clocks(world, about), all.len() + 1, opts);
    text.heading(opts.color, "Nodes");
    text.0.push_str(&table(world, &all, opts));
    for facts in &all {
        of_node(&mut text, world, facts, opts);
    }
    text.0
}

/// What one node lacks, or why that is not known.
fn of_node(text: &mut Text, world: &World<'_>, facts: &NodeFacts<'_>, opts: &Opts) {
    let (lacks, unmeasured) =
        (report(world, facts).map_or(&[][..], |report| &report.lacks), unmeasured(world, facts));
    if !lacks.is_empty() || unmeasured.is_some() {
        text.heading(opts.color, facts.name.as_str());
    }
    if let Some((why, remedy)) = &unmeasured {
        said_and_remedy(text, Tone::Bad, &format!("not measured: {why}"), remedy, opts);
    }
    for Lack { subject, severity, said, remedy, .. } in lacks {
        let tone = if *severity == Severity::Error { Tone::Bad } else { Tone::Warn };
        let said = format!("{} ({subject}): {said}", severity.as_str());
        said_and_remedy(text, tone, &said, remedy, opts);
    }
}

fn said_and_remedy(text: &mut Text, tone: Tone, said: &str, remedy: &str, opts: &Opts) {
    text.line(&paint(opts.color, tone, &wrap(&format!("  ! {}", clean(said)), opts.width, 4)));
    if !remedy.is_empty() {
        text.line(&wrap(&format!("    hint: {}", clean(remedy)), opts.width, 10));
    }
}

fn table(world: &World<'_>, all: &[NodeFacts<'_>], opts: &Opts) -> String {
    let mut table = Table::new(&["NODE", "ROLE", "STATE", "MEASURED", "ERRORS", "WARNINGS"]);
    for facts in all {
        let report = report(world, facts);
        let (tone, said) = state(report);
        let errors = report.map_or(0, |report| report.errors().count());
        let lacks = report.map_or(0, |report| report.lacks.len());
        let measured = report.zip(facts.status).zip(facts.agent.at()).map(|((report, status), heard)| {
            // Nodes tell time by their own clocks.
            let ms = status.at.since(report.at) + opts.now.since(heard);
            age(opts.now, opts.now.plus(ms)).map_or_else(String::new, |age| format!("{age} ago"))
        });
        table.row([
            cell(facts.name.as_str()),
            cell(facts.node.role.as_str()),
            toned(tone, said),
            cell(measured.unwrap_or_default()),
            cell(errors.to_string()),
            cell((lacks - errors).to_string()),
        ]);
    }
    if table.is_empty() { "  none is declared\n".to_owned() } else { table.render(opts) }
}

/// What sites and nodes lack, as data.
pub fn preflight_json(
    world: &World<'_>,
    lacks: &[SiteFailure],
    about: Option<&NodeName>,
    now: Timestamp,
) -> Value {
    let all = chosen(world, about, now);
    let node = |facts: &NodeFacts<'_>| {
        let report = report(world, facts);
        json!({
            "name": facts.name,
            "role": facts.node.role,
            "state": state(report).1,
            "held_back": report.is_some_and(|report| report.holds),
            "attempts": report.map(|report| report.attempt),
            "lacks": report.map_or(&[][..], |report| &report.lacks),
            "unmeasured": unmeasured(world, facts).map(|(why, remedy)| json!({ "said": why, "remedy": remedy })),
        })
    };
    let site = |lack: &SiteFailure| json!({ "site": lack.site, "said": lack.said, "remedy": lack.remedy });
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "preflight",
        "cluster": { "id": world.desired.cluster, "name": world.desired.name },
        "clear": is_clear(world, lacks, about),
        "clocks": own_clocks(world, about),
        "sites": lacks.iter().map(site).collect::<Vec<_>>(),
        "nodes": all.iter().map(node).collect::<Vec<_>>(),
    }))
}
