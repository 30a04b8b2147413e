//! `castrum status`: nodes, components, failures and blocked work.

mod node;

use std::fmt::Write as _;

use castrum_model::names::{ComponentName, Timestamp};
use castrum_model::status::CertificateUse;
use castrum_model::trust::{Expiry, Validity};
use castrum_planner::plan::Progress;
use serde_json::{Value, json};

use super::blocked::{failure_lines, group_waits, wait_lines};
use super::health::{AgentReachability, ComponentCounts, NodeSummary, component_counts, nodes, version};
use super::logs::{log_sections, logs};
use super::names::ranges;
use super::style::{Text, Tone, age, counted, duration, paint, safe, wrap};
use super::table::{Cell, Table, cell, toned};
use super::{ClusterView, FORMAT_VERSION, Opts};

pub(super) use node::{all_checks, description};
pub use node::{node_json, node_text};

/// The maximum number of node rows. In a larger cluster, the healthy nodes of a group share one row.
const MAX_NODE_ROWS: usize = 40;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// The maximum number of wait groups and failures shown.
const MAX_SHOWN: usize = 12;

/// Renders the cluster status as text.
pub fn status_text(world: &ClusterView<'_>, opts: &Opts) -> String {
    let all = nodes(world, opts.now);
    let mut text = Text::default();
    text.line(&headline(world, &all, opts));
    text.heading(opts.color, "Nodes");
    text.0.push_str(&nodes_table(&all, opts));
    text.heading(opts.color, "Components");
    text.0.push_str(&components_table(world, &all, opts));
    certificates(&mut text, &all, opts);
    problem_sections(&mut text, world, opts);
    text.0
}

/// Writes the sections for unobserved sites, failures and waits.
pub(super) fn problem_sections(text: &mut Text, world: &ClusterView<'_>, opts: &Opts) {
    if !world.observed.unobserved.is_empty() {
        text.heading(opts.color, "Not observed");
        for unobserved in world.observed.unobserved.iter().take(opts.limit(MAX_SHOWN)) {
            let scope = unobserved.kind.map_or_else(String::new, |kind| format!(", every {kind}"));
            let reason = castrum_engine::text::clean(&unobserved.reason);
            text.line(&wrap(&format!("  ? site {}{scope}: {reason}", unobserved.site), opts.width, 4));
        }
    }
    if !world.plan.failures.is_empty() {
        text.heading(opts.color, "Marked as failed");
        failure_lines(text, &world.plan.failures, MAX_SHOWN, opts);
    }
    if !world.plan.blocked.is_empty() {
        text.heading(opts.color, "Waiting");
        wait_lines(text, &world.plan.blocked, MAX_SHOWN, opts);
    }
    log_sections(text, world, &world.plan.blocked, opts);
}

fn headline(world: &ClusterView<'_>, all: &[NodeSummary<'_>], opts: &Opts) -> String {
    let healthy = all.iter().filter(|facts| facts.is_healthy()).count();
    let (tone, progress) = match world.plan.progress() {
        Progress::Converged => (Tone::Good, "up to date"),
        Progress::Partial => (Tone::Bad, "partially applied, with failures"),
        Progress::Pending => (Tone::Warn, "changes pending"),
    };
    let nodes = format!("{healthy} of {} healthy", counted(all.len(), "node"));
    let observed_ago =
        age(world.observed.taken_at, opts.now).map_or(String::new(), |age| format!("; observed {age} ago"));
    let steps = match world.plan.steps.len() {
        0 => String::new(),
        count => format!("; {} pending", counted(count, "step")),
    };
    let progress = paint(opts.color, tone, progress);
    format!(
        "Cluster {} ({}): {progress}; {nodes}{steps}{observed_ago}",
        world.desired.name, world.desired.cluster
    )
}

/// The table of nodes.
pub(super) fn nodes_table(all: &[NodeSummary<'_>], opts: &Opts) -> String {
    let heads = ["NODE", "ROLE", "SITE/ADDRESS", "MACHINE", "AGENT", "GEN", "CERT", "HEALTHY", "PROBLEM"];
    let spare = ["SITE/ADDRESS", "ROLE", "GEN", "CERT", "MACHINE", "AGENT"];
    let mut table = Table::new(&heads).optional_columns(&spare);
    if all.is_empty() {
        return "  none is declared\n".to_owned();
    }
    if all.len() <= opts.limit(MAX_NODE_ROWS) {
        for facts in all {
            table.row(row(facts, opts));
        }
        return table.render(opts);
    }
    let (healthy, unhealthy): (Vec<_>, Vec<_>) =
        all.iter().partition(|facts| facts.is_healthy() && facts.availability_text().is_none());
    for group in healthy.chunk_by(|a, b| a.node.group == b.node.group) {
        table.row(healthy_group_row(group));
    }
    for facts in unhealthy.iter().take(MAX_NODE_ROWS) {
        table.row(row(facts, opts));
    }
    let mut text = table.render(opts);
    if unhealthy.len() > MAX_NODE_ROWS {
        let _ = writeln!(
            text,
            "and {} more that are not healthy; `castrum get nodes` lists all",
            unhealthy.len() - MAX_NODE_ROWS
        );
    }
    text
}

fn row(facts: &NodeSummary<'_>, opts: &Opts) -> Vec<Cell> {
    let site = &facts.node.machine.site;
    let location = match facts.address() {
        Some(address) => format!("{site}/{address}"),
        None => site.to_string(),
    };
    let power = if matches!(facts.power, "on") { Tone::Plain } else { Tone::Warn };
    let tone = if facts.is_healthy() { Tone::Good } else { Tone::Warn };
    let problem = match &facts.problem {
        None => match facts.availability_text() {
            None => cell("-"),
            Some(text) => toned(Tone::Warn, text),
        },
        Some(problem) => toned(if problem.is_error { Tone::Bad } else { Tone::Warn }, &problem.text),
    };
    vec![
        cell(facts.name.as_str()),
        cell(facts.node.role.as_str()),
        cell(location),
        toned(power, facts.power),
        agent_cell(facts.agent, opts),
        cell(generation(facts)),
        certificate_cell(facts, opts.now),
        toned(tone, format!("{}/{}", facts.healthy, facts.components.len())),
        problem,
    ]
}

/// Formats the node's current generation, and the published one if it is newer.
pub(super) fn generation(facts: &NodeSummary<'_>) -> String {
    let current = facts.status.map(|status| status.generation);
    match (current, facts.published) {
        (Some(current), Some(published)) if published > current => format!("{current}>{published}"),
        (Some(current), _) => current.to_string(),
        (None, Some(published)) => format!("->{published}"),
        (None, None) => String::new(),
    }
}

/// Shows the remaining validity of the certificate that expires first.
fn certificate_cell(facts: &NodeSummary<'_>, now: Timestamp) -> Cell {
    match facts.first_to_expire() {
        Some((_, validity)) => toned(expiry_tone(validity, now), remaining_validity(validity, now)),
        None => cell(""),
    }
}

pub(super) fn expiry_tone(validity: Validity, now: Timestamp) -> Tone {
    match validity.expiry(now) {
        Expiry::Valid => Tone::Plain,
        Expiry::ExpiringSoon => Tone::Warn,
        Expiry::Expired => Tone::Bad,
    }
}

/// Formats the remaining validity, such as `90d`, `1d 3h` or `expired`.
pub(super) fn remaining_validity(validity: Validity, now: Timestamp) -> String {
    let ms = validity.until.since(now);
    match (validity.expiry(now), ms / DAY_MS) {
        (Expiry::Expired, _) => "expired".to_owned(),
        (_, 0 | 1) => duration(ms),
        (_, days) => format!("{days}d"),
    }
}

/// Writes a section for certificates that expire soon or have expired.
fn certificates(text: &mut Text, all: &[NodeSummary<'_>], opts: &Opts) {
    let soon = |facts: &&NodeSummary<'_>| {
        facts.first_to_expire().is_some_and(|(_, validity)| validity.expiry(opts.now) != Expiry::Valid)
    };
    let soon: Vec<_> = all.iter().filter(soon).collect();
    if soon.is_empty() {
        return;
    }
    text.heading(opts.color, "Certificates");
    for facts in soon.iter().take(opts.limit(MAX_SHOWN)) {
        let Some((usage, validity)) = facts.first_to_expire() else { continue };
        let how = match validity.expiry(opts.now) {
            Expiry::Expired => "has expired".to_owned(),
            Expiry::ExpiringSoon | Expiry::Valid => {
                format!("expires in {}", remaining_validity(validity, opts.now))
            }
        };
        let line = format!("  ! {}: the certificate for {} {how}", facts.name, usage.as_str());
        text.line(&paint(opts.color, expiry_tone(validity, opts.now), &wrap(&line, opts.width, 4)));
    }
    if soon.len() > opts.limit(MAX_SHOWN) {
        text.line(&format!("  ! and on {}", counted(soon.len() - MAX_SHOWN, "more node")));
    }
    let authority = soon.iter().filter_map(|facts| facts.first_to_expire());
    // After a keyring recovery, components keep using certificates from the lost keyring.
    let until =
        |facts: &NodeSummary<'_>, usage| facts.certificates.get(&usage).map(|validity| validity.until);
    let uses_lost_keyring = |facts: &NodeSummary<'_>| {
        let both = until(facts, CertificateUse::Components).zip(until(facts, CertificateUse::Agent));
        both.is_some_and(|(components, agent)| components < agent)
    };
    let hint = if soon.iter().any(|facts| uses_lost_keyring(facts)) {
        "  run `castrum keys rotate` to replace the certificates from the lost keyring"
    } else if authority.into_iter().any(|(usage, _)| usage == CertificateUse::Authority) {
        "  run `castrum keys rotate` to replace the expiring CA"
    } else {
        "  run `castrum apply` to renew node certificates, including expired ones"
    };
    text.line(&wrap(hint, opts.width, 2));
}

fn agent_cell(agent: AgentReachability, opts: &Opts) -> Cell {
    let tone = if matches!(agent, AgentReachability::Reachable(_)) { Tone::Plain } else { Tone::Warn };
    match agent.at().and_then(|at| age(at, opts.now)) {
        Some(age) => toned(tone, format!("{} {age}", agent.word())),
        None => toned(tone, agent.word()),
    }
}

fn healthy_group_row(group: &[&NodeSummary<'_>]) -> Vec<Cell> {
    let first = group[0];
    vec![
        cell(ranges(group.iter().map(|facts| facts.name.as_str()), 2)),
        cell(first.node.role.as_str()),
        cell(first.node.machine.site.as_str()),
        cell("on"),
        cell("reachable"),
        cell(""),
        cell(""),
        toned(Tone::Good, format!("{0}/{0} each", first.components.len())),
        cell(format!("{} healthy", counted(group.len(), "node"))),
    ]
}

/// The table of components.
pub(super) fn components_table(world: &ClusterView<'_>, all: &[NodeSummary<'_>], opts: &Opts) -> String {
    let all_counts = component_counts(all);
    let heads = ["COMPONENT", "CATEGORY", "WAVE", "HEALTHY", "VERSION", "OTHER NODES"];
    let mut table = Table::new(&heads).optional_columns(&["CATEGORY", "VERSION", "WAVE"]);
    for name in in_order(world) {
        let none = ComponentCounts::default();
        let counts = all_counts.get(name).unwrap_or(&none);
        let tone = if counts.healthy == counts.total { Tone::Good } else { Tone::Warn };
        table.row([
            cell(name.as_str()),
            cell(category(world, name)),
            cell(wave(world, name).to_string()),
            toned(tone, format!("{}/{}", counts.healthy, counts.total)),
            cell(version(name, world.stack, world.lock).unwrap_or_default()),
            cell(counts.unhealthy_summary()),
        ]);
    }
    if table.is_empty() { "  the stack has none\n".to_owned() } else { table.render(opts) }
}

/// The components in boot order.
pub(super) fn in_order<'a>(world: &ClusterView<'a>) -> Vec<&'a ComponentName> {
    let mut names: Vec<_> = world.stack.components.keys().collect();
    names.sort_by_key(|name| (wave(world, name), *name));
    names
}

pub(super) fn wave(world: &ClusterView<'_>, name: &ComponentName) -> u32 {
    world.stack.waves.get(name).copied().unwrap_or(0)
}

/// Returns the name of a component's category.
pub(super) fn category(world: &ClusterView<'_>, name: &ComponentName) -> String {
    let category = world.stack.components.get(name).map(|component| component.category);
    let written = category.and_then(|category| serde_json::to_value(category).ok());
    written.as_ref().and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// Returns the cluster status as JSON.
pub fn status_json(world: &ClusterView<'_>, now: Timestamp) -> Value {
    let all = nodes(world, now);
    let waits: Vec<Value> = group_waits(&world.plan.blocked, usize::MAX)
        .into_iter()
        .map(|wait| {
            json!({
                "subject": wait.subject, "waits_for": wait.waits_for, "since": wait.since,
                "last_seen": wait.last_seen, "count": wait.count, "stalled": wait.stalled,
            })
        })
        .collect();
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "status",
        "cluster": { "id": world.desired.cluster, "name": world.desired.name },
        "progress": world.plan.progress(),
        "now": now,
        "taken_at": world.observed.taken_at,
        "nodes": all.iter().map(|facts| node_fields(facts, now)).collect::<Vec<_>>(),
        "components": components_json(world, &all),
        "steps": world.plan.steps.len(),
        "failures": world.plan.failures,
        "waits": waits,
        "logs": logs(world, &world.plan.blocked),
        "unobserved": world.observed.unobserved,
    }))
}

/// Returns one node's row as JSON.
pub(super) fn node_fields(facts: &NodeSummary<'_>, now: Timestamp) -> Value {
    let at = facts.agent.at();
    json!({
        "name": facts.name,
        "role": facts.node.role,
        "group": facts.node.group,
        "site": facts.node.machine.site,
        "address": facts.address(),
        "machine": facts.power,
        "agent": { "state": facts.agent.word(), "heartbeat_at": at, "age_ms": at.map(|at| now.since(at)) },
        "generation": facts.status.map(|status| status.generation),
        "published": facts.published,
        "components": { "healthy": facts.healthy, "total": facts.components.len() },
        "healthy": facts.is_healthy(),
        "certificates": certificates_json(facts, now),
        "availability": facts.availability_json(),
        "problem": facts.problem.as_ref().map(|problem| &problem.text),
    })
}

fn certificates_json(facts: &NodeSummary<'_>, now: Timestamp) -> Value {
    let fields = facts.certificates.iter().map(|(usage, validity)| {
        let expiry = match validity.expiry(now) {
            Expiry::Valid => "valid",
            Expiry::ExpiringSoon => "expiring",
            Expiry::Expired => "expired",
        };
        (
            usage.as_str().to_owned(),
            json!({ "from": validity.from, "until": validity.until, "expiry": expiry }),
        )
    });
    Value::Object(fields.collect())
}

/// Returns the component rows as JSON.
pub(super) fn components_json(world: &ClusterView<'_>, all: &[NodeSummary<'_>]) -> Vec<Value> {
    let all_counts = component_counts(all);
    let fields = |name: &&ComponentName| {
        let none = ComponentCounts::default();
        let counts = all_counts.get(name).unwrap_or(&none);
        let phases: serde_json::Map<String, Value> =
            counts.others.iter().map(|(phase, count)| (phase.as_str().to_owned(), json!(count))).collect();
        json!({
            "name": name,
            "category": category(world, name),
            "wave": wave(world, name),
            "version": version(name, world.stack, world.lock),
            "nodes": { "total": counts.total, "healthy": counts.healthy, "missing": counts.missing, "others": phases },
        })
    };
    in_order(world).iter().map(fields).collect()
}
