//! `castrum preflight`: one row per node, then each failed check with its hint.

use castrum_engine::ops::SiteFailure;
use castrum_engine::text::clean;
use castrum_model::diagnostic::Severity;
use castrum_model::names::{NodeName, Timestamp};
use castrum_model::preflight::{PreflightCategory, PreflightFailure, PreflightReport};
use castrum_planner::clocks::check_clock_skew;
use serde_json::{Value, json};

use super::health::{AgentReachability, NodeSummary, nodes};
use super::style::{Text, Tone, age, counted, paint, safe, wrap};
use super::table::{Table, cell, toned};
use super::{ClusterView, FORMAT_VERSION, Opts};

/// Whether preflight passes: no failure blocks installation, and every node of an existing cluster was
/// measured.
pub fn is_clear(world: &ClusterView<'_>, failures: &[SiteFailure], about: Option<&NodeName>) -> bool {
    let all = selected_nodes(world, about, Timestamp(0));
    let has_clock_error =
        clock_failures(world, about).iter().any(|failure| failure.severity == Severity::Error);
    failures.is_empty()
        && !has_clock_error
        && !all.iter().any(|facts| report(world, facts).is_some_and(|report| report.blocks_install))
        && !all.iter().any(|facts| unmeasured(world, facts).is_some())
}

/// Returns why a node has no preflight report, and a hint. Returns `None` if it has one, if the cluster does
/// not exist yet, or if the node already runs a healthy component.
fn unmeasured(world: &ClusterView<'_>, facts: &NodeSummary<'_>) -> Option<(String, String)> {
    let observed = world.observed;
    let exists =
        !observed.unobserved.is_empty() || observed.resources.values().any(|seen| seen.machine.is_some());
    if !exists || report(world, facts).is_some() || facts.healthy > 0 {
        return None;
    }
    let why = match (facts.power, facts.agent) {
        ("absent", _) => {
            return Some((
                "it has no machine yet".to_owned(),
                "`castrum apply` creates the machine".to_owned(),
            ));
        }
        ("on", AgentReachability::Never) => {
            "its agent has never reported and may be unable to reach the masters (port 7443/tcp)".to_owned()
        }
        ("on", AgentReachability::Unreachable(_)) => "its agent is unreachable".to_owned(),
        ("on", AgentReachability::Reachable(_)) => "its agent has not measured the machine yet".to_owned(),
        ("creating", _) => "its machine is being created".to_owned(),
        (power, _) => format!("its machine is {power}"),
    };
    Some((why, format!("run `castrum explain wait {}` for details", facts.name)))
}

fn selected_nodes<'a>(
    world: &ClusterView<'a>,
    about: Option<&NodeName>,
    now: Timestamp,
) -> Vec<NodeSummary<'a>> {
    let mut all = nodes(world, now);
    all.retain(|facts| about.is_none_or(|about| about == facts.name));
    all
}

/// Returns the node's latest preflight report if it is for the current requirements.
fn report<'a>(world: &ClusterView<'_>, facts: &NodeSummary<'a>) -> Option<&'a PreflightReport> {
    let request = world.desired.preflight.get(&facts.node.role)?;
    facts.status?.preflight.as_ref().filter(|report| report.requirements_digest == request.digest)
}

/// Returns the clock skew failures that concern the selected nodes.
fn clock_failures(world: &ClusterView<'_>, about: Option<&NodeName>) -> Vec<PreflightFailure> {
    let ignored = world
        .desired
        .preflight
        .values()
        .any(|request| request.requirements.ignored.contains(&PreflightCategory::Clock));
    let mut all = check_clock_skew(world.observed, ignored);
    all.retain(|failure| about.is_none() || failure.peer.is_none() || failure.peer.as_ref() == about);
    all
}

/// Writes a section with the first `limit` clock skew failures.
pub(super) fn clock_lines(text: &mut Text, clocks: &[PreflightFailure], limit: usize, opts: &Opts) {
    if clocks.is_empty() {
        return;
    }
    let limit = opts.limit(limit);
    text.heading(opts.color, "Clocks");
    for failure in clocks.iter().take(limit) {
        let prefix = failure.peer.as_ref().map_or_else(String::new, |node| format!("{node}: "));
        let tone = if failure.severity == Severity::Error { Tone::Bad } else { Tone::Warn };
        message_with_hint(
            text,
            tone,
            &format!("{prefix}{}: {}", failure.severity.as_str(), failure.message),
            &failure.hint,
            opts,
        );
    }
    if let Some(more) = clocks.len().checked_sub(limit).filter(|more| *more > 0) {
        text.line(&format!("    and {more} more"));
    }
}

fn state(report: Option<&PreflightReport>) -> (Tone, &'static str) {
    match report {
        None => (Tone::Dim, "not measured"),
        Some(report) if report.blocks_install => (Tone::Bad, "blocked"),
        Some(report) if report.failures.is_empty() => (Tone::Good, "ok"),
        Some(_) => (Tone::Warn, "warnings"),
    }
}

/// Renders the preflight results of sites and nodes as text.
pub fn preflight_text(
    world: &ClusterView<'_>,
    failures: &[SiteFailure],
    about: Option<&NodeName>,
    opts: &Opts,
) -> String {
    let all = selected_nodes(world, about, opts.now);
    let mut text = Text::default();
    let blocked =
        all.iter().filter(|facts| report(world, facts).is_some_and(|report| report.blocks_install)).count();
    text.line(&format!(
        "Preflight of cluster {}: {blocked} of {} blocked",
        world.desired.name,
        counted(all.len(), "node")
    ));
    if !failures.is_empty() {
        text.heading(opts.color, "Sites");
        for failure in failures {
            let message = format!("site {}: {}", failure.site, failure.message);
            message_with_hint(
                &mut text,
                Tone::Bad,
                &message,
                failure.hint.as_deref().unwrap_or_default(),
                opts,
            );
        }
    }
    clock_lines(&mut text, &clock_failures(world, about), all.len() + 1, opts);
    text.heading(opts.color, "Nodes");
    text.0.push_str(&table(world, &all, opts));
    for facts in &all {
        node_section(&mut text, world, facts, opts);
    }
    text.0
}

/// Writes one node's preflight failures, or the reason why it was not measured.
fn node_section(text: &mut Text, world: &ClusterView<'_>, facts: &NodeSummary<'_>, opts: &Opts) {
    let (failures, unmeasured) =
        (report(world, facts).map_or(&[][..], |report| &report.failures), unmeasured(world, facts));
    if !failures.is_empty() || unmeasured.is_some() {
        text.heading(opts.color, facts.name.as_str());
    }
    if let Some((why, hint)) = &unmeasured {
        message_with_hint(text, Tone::Bad, &format!("not measured: {why}"), hint, opts);
    }
    for PreflightFailure { category: subject, severity, message, hint, .. } in failures {
        let tone = if *severity == Severity::Error { Tone::Bad } else { Tone::Warn };
        let message = format!("{} ({subject}): {message}", severity.as_str());
        message_with_hint(text, tone, &message, hint, opts);
    }
}

fn message_with_hint(text: &mut Text, tone: Tone, message: &str, hint: &str, opts: &Opts) {
    text.line(&paint(opts.color, tone, &wrap(&format!("  ! {}", clean(message)), opts.width, 4)));
    if !hint.is_empty() {
        text.line(&wrap(&format!("    hint: {}", clean(hint)), opts.width, 10));
    }
}

fn table(world: &ClusterView<'_>, all: &[NodeSummary<'_>], opts: &Opts) -> String {
    let mut table = Table::new(&["NODE", "ROLE", "STATE", "MEASURED", "ERRORS", "WARNINGS"]);
    for facts in all {
        let report = report(world, facts);
        let (tone, message) = state(report);
        let errors = report.map_or(0, |report| report.errors().count());
        let failures = report.map_or(0, |report| report.failures.len());
        let measured =
            report.zip(facts.status).zip(facts.agent.at()).map(|((report, status), received_at)| {
                // The timestamps in a report come from the node's own clock.
                let ms = status.at.since(report.at) + opts.now.since(received_at);
                age(opts.now, opts.now.plus(ms)).map_or_else(String::new, |age| format!("{age} ago"))
            });
        table.row([
            cell(facts.name.as_str()),
            cell(facts.node.role.as_str()),
            toned(tone, message),
            cell(measured.unwrap_or_default()),
            cell(errors.to_string()),
            cell((failures - errors).to_string()),
        ]);
    }
    if table.is_empty() { "  none is declared\n".to_owned() } else { table.render(opts) }
}

/// Returns the preflight results of sites and nodes as JSON.
pub fn preflight_json(
    world: &ClusterView<'_>,
    failures: &[SiteFailure],
    about: Option<&NodeName>,
    now: Timestamp,
) -> Value {
    let all = selected_nodes(world, about, now);
    let node = |facts: &NodeSummary<'_>| {
        let report = report(world, facts);
        json!({
            "name": facts.name,
            "role": facts.node.role,
            "state": state(report).1,
            "blocked": report.is_some_and(|report| report.blocks_install),
            "attempts": report.map(|report| report.attempt),
            "failures": report.map_or(&[][..], |report| &report.failures),
            "unmeasured": unmeasured(world, facts).map(|(why, hint)| json!({ "message": why, "hint": hint })),
        })
    };
    let site = |failure: &SiteFailure| json!({ "site": failure.site, "message": failure.message, "hint": failure.hint });
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "preflight",
        "cluster": { "id": world.desired.cluster, "name": world.desired.name },
        "clear": is_clear(world, failures, about),
        "clocks": clock_failures(world, about),
        "sites": failures.iter().map(site).collect::<Vec<_>>(),
        "nodes": all.iter().map(node).collect::<Vec<_>>(),
    }))
}
