//! The detailed status of one node: its machine, its node agent and every health check.

use castrum_engine::ops::Diagnosis;
use castrum_model::boot_log::BootDiagnosis;
use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_model::status::{CertificateUse, CheckResult, UNIT_CHECK, Verdict};
use castrum_model::trust::Validity;
use castrum_planner::plan::{Blocked, PlanFailure};
use castrum_state::text::clean;
use serde_json::Value;

use super::{generation, node_fields, remaining_validity};
use crate::view::blocked::{failure_section, wait_section};
use crate::view::health::{NodeSummary, nodes, phase_tone};
use crate::view::json::{self, Document};
use crate::view::logs::log_sections;
use crate::view::style::{Text, Tone, age, comma_list, counted, paint};
use crate::view::table::{Cell, Table, cell, toned};
use crate::view::{ClusterView, Opts};

/// Renders the details of one node as text. Returns `None` if the node is not declared.
pub fn node_text(cluster: &ClusterView<'_>, name: &NodeName, opts: &Opts) -> Option<String> {
    let node = nodes(cluster, opts.now).into_iter().find(|node| node.name == name)?;
    let mut text = Text::new(opts);
    let (tone, health) = if node.is_healthy() { (Tone::Good, "healthy") } else { (Tone::Bad, "not healthy") };
    let health = paint(opts.color, tone, health);
    let healthy = node.healthy;
    let total = node.components.len();
    text.line(&format!("Node {name}: {health}, {healthy} of {total} components healthy"));
    for (key, value) in properties(&node, opts) {
        if !value.is_empty() {
            text.wrapped(15, &format!("  {key:<12} {}", clean(&value)));
        }
    }
    text.section("Components", &components(&node, opts));
    text.section("Checks", &checks(cluster, &node, opts));
    let (failures, waits) = failures_and_waits(cluster, name);
    failure_section(&mut text, &failures, 20, |_| None);
    wait_section(&mut text, "Waiting", &waits, 20);
    log_sections(&mut text, cluster, &waits);
    Some(text.out)
}

fn failures_and_waits(cluster: &ClusterView<'_>, name: &NodeName) -> (Vec<PlanFailure>, Vec<Blocked>) {
    let failures =
        cluster.plan.failures.iter().filter(|failure| failure.subject.node().as_ref() == Some(name));
    let waits = cluster.plan.blocked.iter().filter(|blocked| blocked.node.as_ref() == Some(name));
    (failures.cloned().collect(), waits.cloned().collect())
}

fn properties(node: &NodeSummary<'_>, opts: &Opts) -> Vec<(&'static str, String)> {
    let ago = |at, separator| age(at, opts.now).map_or_default(|age| format!("{separator}{age} ago"));
    let created = node.machine.map_or_default(|machine| format!(", created{}", ago(machine.created_at, " ")));
    let machine = format!("{} ({}){created}", node.health.machine, node.desired.machine);
    let agent = node.health.agent.as_str().to_owned() + &node.heartbeat_at.map_or_default(|at| ago(at, ", "));
    let version = node.status.map_or_default(|status| format!(", version {}", status.agent_version));
    let labels = node.desired.labels.iter().map(|(key, value)| format!("{key}={value}"));
    let blobs = node.status.map_or_default(|status| counted(status.blobs.len(), "blob"));
    let certificate = |(usage, validity): (&CertificateUse, &Validity)| {
        format!("{} {}", usage.as_str(), remaining_validity(*validity, opts.now))
    };

    vec![
        ("role", format!("{} of group {}", node.desired.role, node.desired.group)),
        ("address", node.address().map_or_default(|address| address.to_string())),
        ("machine", machine),
        ("agent", agent + &version),
        ("workload", availability(node, opts)),
        ("generation", generation(node)),
        ("certificates", comma_list(node.certificates.iter().map(certificate))),
        ("artifacts", blobs),
        ("labels", comma_list(labels)),
        ("problem", node.problem.as_ref().map_or_default(|problem| problem.text.clone())),
    ]
}

/// Describes the node's cordon or drain state, with its age and reason.
fn availability(node: &NodeSummary<'_>, opts: &Opts) -> String {
    let Some(text) = node.availability_text() else { return String::new() };
    let Some(pinned) = node.pinned else { return text };
    let since = age(pinned.since, opts.now).map_or_default(|age| format!(" (requested {age} ago)"));
    let reason = pinned.reason.as_ref().map_or_default(|reason| format!(": {reason}"));
    format!("{text}{since}{reason}")
}

fn components(node: &NodeSummary<'_>, opts: &Opts) -> String {
    let mut table = Table::new(&["COMPONENT", "PHASE", "SINCE", "RESTARTS", "NOTE"]);
    for name in all_components(node) {
        let Some(status) = node.component(name) else {
            let phase =
                toned(Tone::Dim, if node.is_status_unknown() { "unknown" } else { "not installed yet" });
            table.row([cell(name.as_str()), phase, cell(""), cell(""), cell("")]);
            continue;
        };
        table.row([
            cell(name.as_str()),
            toned(phase_tone(status.phase, Tone::Warn), status.phase.to_string()),
            age_cell(node, status.since, opts),
            cell(status.restarts.to_string()),
            cell(status.note.as_deref().unwrap_or_default()),
        ]);
    }
    table.render_or("  the node runs no components", opts)
}

/// Returns the node's desired components in boot order, followed by any others that it reports.
fn all_components<'a>(node: &'a NodeSummary<'_>) -> Vec<&'a ComponentName> {
    let reported = node.status.into_iter().flat_map(|status| status.components.keys());
    node.components.iter().chain(reported.filter(|name| !node.components.contains(name))).collect()
}

fn age_cell(node: &NodeSummary<'_>, at: Timestamp, opts: &Opts) -> Cell {
    cell(node.age_text(at, opts.now).unwrap_or_default())
}

fn checks(cluster: &ClusterView<'_>, node: &NodeSummary<'_>, opts: &Opts) -> String {
    let mut table = Table::new(&["CHECK", "VERDICT", "SINCE", "LAST RUN", "OUTPUT", "DESCRIPTION"]);
    for (component, check, result) in all_checks(node) {
        let tone = match result.verdict {
            Verdict::Ok => Tone::Good,
            Verdict::Warning => Tone::Warn,
            Verdict::Critical | Verdict::Unknown => Tone::Bad,
        };
        table.row([
            cell(format!("{component}/{check}")),
            toned(tone, result.verdict.to_string()),
            age_cell(node, result.since, opts),
            age_cell(node, result.at, opts),
            cell(&result.output),
            cell(description(cluster, component, check)),
        ]);
    }
    table.render_or("  none was reported", opts)
}

pub(crate) fn all_checks<'a>(
    node: &NodeSummary<'a>,
) -> impl Iterator<Item = (&'a ComponentName, &'a String, &'a CheckResult)> + use<'a> {
    let components = node.status.into_iter().flat_map(|status| &status.components);
    components.flat_map(|(name, component)| {
        component.checks.iter().map(move |(check, result)| (name, check, result))
    })
}

/// Returns a check's description from the stack.
pub(crate) fn description<'a>(cluster: &ClusterView<'a>, component: &ComponentName, check: &str) -> &'a str {
    if check == UNIT_CHECK {
        return "Its unit is active.";
    }
    let checks = cluster.stack.components.get(component).map(|component| &component.checks);
    let found = checks.and_then(|checks| checks.iter().find(|template| template.name == check));
    found.map_or("", |template| template.description.as_str())
}

/// Returns the details of one node as JSON, or `None` if the node is not declared.
pub fn node_json(
    cluster: &ClusterView<'_>,
    name: &NodeName,
    diagnoses: &[Diagnosis],
    boot: Option<&BootDiagnosis>,
    now: Timestamp,
) -> Option<Value> {
    let node = nodes(cluster, now).into_iter().find(|node| node.name == name)?;
    let (failures, waits) = failures_and_waits(cluster, name);
    let value = json::NodeDetails {
        node: node_fields(&node, now),
        labels: &node.desired.labels,
        resource: cluster.observed.resources.get(&node.desired.machine),
        status: node.status,
        failures,
        waits,
        diagnoses,
        boot,
    };
    Some(Document::Node(value).to_value())
}
