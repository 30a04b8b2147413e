//! The detailed status of one node: its machine, its agent and every health check.

use castrum_engine::text::clean;
use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_model::status::{CheckResult, Phase, UNIT_CHECK, Verdict};
use castrum_planner::plan::{Blocked, PlanFailure};
use serde_json::{Value, json};

use super::{generation, node_fields, remaining_validity};
use crate::view::blocked::{failure_lines, wait_lines};
use crate::view::health::{NodeSummary, node};
use crate::view::logs::log_sections;
use crate::view::style::{Text, Tone, age, counted, paint, safe, wrap};
use crate::view::table::{Table, cell, toned};
use crate::view::{ClusterView, FORMAT_VERSION, Opts};

/// Renders the details of one node as text. Returns `None` if the node is not declared.
pub fn node_text(world: &ClusterView<'_>, name: &NodeName, opts: &Opts) -> Option<String> {
    let facts = node(world, name, opts.now)?;
    let mut text = Text::default();
    let (tone, health) =
        if facts.is_healthy() { (Tone::Good, "healthy") } else { (Tone::Bad, "not healthy") };
    text.line(&format!(
        "Node {name}: {}, {} of {} components healthy",
        paint(opts.color, tone, health),
        facts.healthy,
        facts.components.len()
    ));
    for (key, value) in head(&facts, opts) {
        if !value.is_empty() {
            text.line(&wrap(&format!("  {key:<12} {}", clean(&value)), opts.width, 15));
        }
    }
    text.heading(opts.color, "Components");
    text.0.push_str(&components(&facts, opts));
    text.heading(opts.color, "Checks");
    text.0.push_str(&checks(world, &facts, opts));
    let (failures, waits) = failures_and_waits(world, name);
    if !failures.is_empty() {
        text.heading(opts.color, "Marked as failed");
        failure_lines(&mut text, &failures, 20, opts);
    }
    if !waits.is_empty() {
        text.heading(opts.color, "Waiting");
        wait_lines(&mut text, &waits, 20, opts);
    }
    log_sections(&mut text, world, &waits, opts);
    Some(text.0)
}

fn failures_and_waits(world: &ClusterView<'_>, name: &NodeName) -> (Vec<PlanFailure>, Vec<Blocked>) {
    let failures =
        world.plan.failures.iter().filter(|failures| failures.subject.node().as_ref() == Some(name));
    let waits = world.plan.blocked.iter().filter(|blocked| blocked.node.as_ref() == Some(name));
    (failures.cloned().collect(), waits.cloned().collect())
}

fn head(facts: &NodeSummary<'_>, opts: &Opts) -> Vec<(&'static str, String)> {
    let when = |at| age(at, opts.now).map_or(String::new(), |age| format!(", {age} ago"));
    let machine = match facts.machine {
        Some(machine) => {
            format!(
                "{} ({}), created{}",
                facts.power,
                facts.node.machine,
                when(machine.created_at).trim_start_matches(',')
            )
        }
        None => format!("{} ({})", facts.power, facts.node.machine),
    };
    let agent = format!("{}{}", facts.agent.word(), facts.agent.at().map_or(String::new(), when));
    let version = facts.status.map_or(String::new(), |status| format!(", version {}", status.agent_version));
    let labels = facts.node.labels.iter().map(|(key, value)| format!("{key}={value}"));
    let blobs = facts.status.map_or(String::new(), |status| counted(status.blobs.len(), "blob"));
    vec![
        ("role", format!("{} of group {}", facts.node.role, facts.node.group)),
        ("address", facts.address_text()),
        ("machine", machine),
        ("agent", agent + &version),
        ("workload", availability(facts, opts)),
        ("generation", generation(facts)),
        ("certificates", certificates(facts, opts.now)),
        ("artifacts", blobs),
        ("labels", labels.collect::<Vec<_>>().join(", ")),
        ("problem", facts.problem.as_ref().map_or(String::new(), |problem| problem.text.clone())),
    ]
}

fn certificates(facts: &NodeSummary<'_>, now: Timestamp) -> String {
    let entries = facts
        .certificates
        .iter()
        .map(|(usage, validity)| format!("{} {}", usage.as_str(), remaining_validity(*validity, now)));
    entries.collect::<Vec<_>>().join(", ")
}

/// Describes the node's cordon or drain state, with its age and reason.
fn availability(facts: &NodeSummary<'_>, opts: &Opts) -> String {
    let Some(text) = facts.availability_text() else { return String::new() };
    let Some(pinned) = facts.pinned else { return text };
    let since = age(pinned.since, opts.now).map_or(String::new(), |age| format!(" since {age}"));
    let reason = pinned.reason.as_ref().map_or(String::new(), |reason| format!(": {reason}"));
    format!("{text}{since}{reason}")
}

fn components(facts: &NodeSummary<'_>, opts: &Opts) -> String {
    let mut table = Table::new(&["COMPONENT", "PHASE", "SINCE", "RESTARTS", "NOTE"]);
    for name in all_components(facts) {
        let Some(status) = facts.component(name) else {
            table.row([
                cell(name.as_str()),
                toned(Tone::Dim, "not installed yet"),
                cell(""),
                cell(""),
                cell(""),
            ]);
            continue;
        };
        let tone = match status.phase {
            Phase::Healthy => Tone::Good,
            Phase::Failing => Tone::Bad,
            _ => Tone::Warn,
        };
        table.row([
            cell(name.as_str()),
            toned(tone, status.phase.as_str()),
            cell(since(status.since, facts, opts)),
            cell(status.restarts.to_string()),
            cell(status.note.as_deref().unwrap_or_default()),
        ]);
    }
    if table.is_empty() { "  the node runs no components\n".to_owned() } else { table.render(opts) }
}

/// Returns the node's desired components in boot order, followed by any others that it reports.
fn all_components<'a>(facts: &'a NodeSummary<'_>) -> Vec<&'a ComponentName> {
    let reported = facts.status.into_iter().flat_map(|status| status.components.keys());
    facts.components.iter().chain(reported.filter(|name| !facts.components.contains(name))).collect()
}

/// Formats the age of a timestamp from the node's clock. It uses that clock up to the last heartbeat, and the
/// local clock from then on.
fn since(at: Timestamp, facts: &NodeSummary<'_>, opts: &Opts) -> String {
    let (Some(status), Some(received_at)) = (facts.status, facts.agent.at()) else { return String::new() };
    let ms = status.at.since(at) + opts.now.since(received_at);
    age(opts.now, opts.now.plus(ms)).unwrap_or_default()
}

fn checks(world: &ClusterView<'_>, facts: &NodeSummary<'_>, opts: &Opts) -> String {
    let mut table = Table::new(&["CHECK", "VERDICT", "SINCE", "LAST RUN", "OUTPUT", "DESCRIPTION"]);
    for (component, check, result) in all_checks(facts) {
        let tone = match result.verdict {
            Verdict::Ok => Tone::Good,
            Verdict::Warning => Tone::Warn,
            Verdict::Critical | Verdict::Unknown => Tone::Bad,
        };
        table.row([
            cell(format!("{component}/{check}")),
            toned(tone, result.verdict.as_str()),
            cell(since(result.since, facts, opts)),
            cell(since(result.at, facts, opts)),
            cell(&result.output),
            cell(description(world, component, check)),
        ]);
    }
    if table.is_empty() { "  none was reported\n".to_owned() } else { table.render(opts) }
}

pub(crate) fn all_checks<'a>(
    facts: &'a NodeSummary<'_>,
) -> impl Iterator<Item = (&'a ComponentName, &'a String, &'a CheckResult)> {
    let components = facts.status.into_iter().flat_map(|status| &status.components);
    components.flat_map(|(name, component)| {
        component.checks.iter().map(move |(check, result)| (name, check, result))
    })
}

/// Returns a check's description from the stack.
pub(crate) fn description<'a>(world: &ClusterView<'a>, component: &ComponentName, check: &str) -> &'a str {
    if check == UNIT_CHECK {
        return "Its unit is active.";
    }
    let checks = world.stack.components.get(component).map(|component| &component.checks);
    let found = checks.and_then(|checks| checks.iter().find(|template| template.name == check));
    found.map_or("", |template| template.description.as_str())
}

/// Returns the details of one node as JSON, or `None` if the node is not declared.
pub fn node_json(world: &ClusterView<'_>, name: &NodeName, now: Timestamp) -> Option<Value> {
    let facts = node(world, name, now)?;
    let (failures, waits) = failures_and_waits(world, name);
    let mut value = node_fields(&facts, now);
    let fields = value.as_object_mut()?;
    fields.insert("format_version".to_owned(), json!(FORMAT_VERSION));
    fields.insert("kind".to_owned(), json!("node"));
    fields.insert("labels".to_owned(), json!(facts.node.labels));
    fields.insert("resource".to_owned(), json!(world.observed.resources.get(&facts.node.machine)));
    fields.insert("status".to_owned(), json!(facts.status));
    fields.insert("failures".to_owned(), json!(failures));
    fields.insert("waits".to_owned(), json!(waits));
    Some(safe(value))
}
