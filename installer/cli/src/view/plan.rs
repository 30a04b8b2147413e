//! `castrum plan`: the steps of each round, blocked work and a summary.
//!
//! Similar steps share one line, so the output does not grow with the number of nodes.

use std::collections::{BTreeMap, BTreeSet};

use castrum_engine::text::clean;
use castrum_model::availability::{Availability, DecommissionStep};
use castrum_model::keys::RotationStage;
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, NodeName};
use castrum_model::resource::ResourceSpec;
use castrum_planner::clocks::check_clock_skew;
use castrum_planner::observed::{Observed, ObservedNode};
use castrum_planner::plan::{Action, EnsureStep, Forecast, Plan, Progress, Step, StepReason, WithText};
use castrum_planner::safety::DisruptionReport;
use serde_json::{Value, json};

use super::blocked::{failure_lines, wait_lines};
use super::changes::{Changes, change_lines};
use super::disruption::{disruption_json, disruption_lines};
use super::names::ranges;
use super::preflight::clock_lines;
use super::style::{Text, Tone, bytes, counted, paint, safe, wrap};
use super::{FORMAT_VERSION, Opts};

/// The maximum number of wait groups and failures shown per round.
const MAX_SHOWN: usize = 8;

/// Renders the previewed rounds, the changes and the disruption report as text.
pub fn plan_text(
    forecast: &Forecast,
    changes: Changes<'_>,
    disruption: &DisruptionReport,
    observed: &Observed,
    opts: &Opts,
) -> String {
    let mut text = Text::default();
    let mut nodes = NodeTracker::new(observed);
    let mut totals = Totals::default();
    let with_steps = forecast.rounds.iter().filter(|round| !round.steps.is_empty());
    for (at, round) in with_steps.enumerate() {
        text.heading(opts.color, &format!("Round {}", at + 1));
        for line in lines(round, &mut nodes, &mut totals) {
            line.write(&mut text, opts);
        }
        if at == 0 {
            wait_lines(&mut text, &round.blocked, MAX_SHOWN, opts);
        }
    }
    change_lines(&mut text, changes, opts);
    disruption_lines(&mut text, disruption, opts);
    unobserved_lines(&mut text, observed, opts);
    clock_lines(&mut text, &check_clock_skew(observed, false), MAX_SHOWN, opts);
    left_over(&mut text, forecast, opts);
    if !text.0.is_empty() {
        text.line("");
    }
    text.line(&wrap(&totals.summary(forecast), opts.width, 0));
    text.0
}

/// Writes the failures and waits that remain after the last round.
fn left_over(text: &mut Text, forecast: &Forecast, opts: &Opts) {
    let Some(last) = forecast.rounds.last() else { return };
    if !last.failures.is_empty() {
        text.heading(opts.color, "Marked as failed");
        failure_lines(text, &last.failures, MAX_SHOWN, opts);
    }
    if last.steps.is_empty() && !last.blocked.is_empty() {
        text.heading(opts.color, "Still waiting after that");
        wait_lines(text, &last.blocked, MAX_SHOWN, opts);
    }
}

fn unobserved_lines(text: &mut Text, observed: &Observed, opts: &Opts) {
    if observed.unobserved.is_empty() {
        return;
    }
    text.heading(opts.color, "Not observed, so left unchanged");
    for unobserved in observed.unobserved.iter().take(opts.limit(MAX_SHOWN)) {
        let scope =
            unobserved.kind.map_or_else(|| "all resources".to_owned(), |kind| format!("every {kind}"));
        let line = format!("  ? site {}, {scope}: {}", unobserved.site, clean(&unobserved.reason));
        text.line(&paint(opts.color, Tone::Bad, &wrap(&line, opts.width, 4)));
    }
}

/// Tracks each node's started components, agent version and availability across the previewed rounds.
struct NodeTracker {
    components: BTreeMap<NodeName, BTreeSet<ComponentName>>,
    agents: BTreeMap<NodeName, Digest>,
    availability: BTreeMap<NodeName, Availability>,
}

impl NodeTracker {
    fn new(observed: &Observed) -> Self {
        let started = observed.nodes.iter().map(|(name, node)| {
            let running = node.heartbeat.iter().flat_map(|heartbeat| heartbeat.status.components.keys());
            (name.clone(), node.enabled.iter().chain(running).cloned().collect())
        });
        let agent = |(name, node): (&NodeName, &ObservedNode)| {
            Some((name.clone(), node.heartbeat.as_ref()?.status.agent.clone()?))
        };
        let available = |(name, node): (&NodeName, &ObservedNode)| {
            Some((name.clone(), node.heartbeat.as_ref()?.status.availability.as_ref()?.desired))
        };
        Self {
            components: started.collect(),
            agents: observed.nodes.iter().filter_map(agent).collect(),
            availability: observed.nodes.iter().filter_map(available).collect(),
        }
    }

    /// Returns the node's current agent digest if the manifest specifies a different one.
    fn agent_before(&self, manifest: &Manifest) -> Option<&Digest> {
        self.agents.get(&manifest.node).filter(|agent| **agent != manifest.agent.digest)
    }
}

/// One output line, which covers all similar steps.
struct Line {
    sign: char,
    kind: LineKind,
    subjects: Vec<String>,
    reason: String,
}

/// The action of a line's steps, independent of the nodes or resources they affect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum LineKind {
    Resource(String),
    Machine(String),
    Enroll,
    Readmit,
    Upload(String),
    Bootstrap(String),
    Members(String),
    EndRestore,
    RestoreAgain,
    Renew,
    RotateKeys(RotationStage),
    EndReplacement,
    Start(Vec<ComponentName>),
    Agent(String),
    Change,
    Available(Availability),
    Decommission(DecommissionStep),
}

#[derive(Default)]
struct Totals {
    created: usize,
    changed: usize,
    removed: usize,
    joined: BTreeSet<NodeName>,
    readmitted: BTreeSet<NodeName>,
    started: usize,
    reconfigured: BTreeSet<NodeName>,
    bytes: u64,
}

fn lines(round: &Plan, nodes: &mut NodeTracker, totals: &mut Totals) -> Vec<Line> {
    let mut order: Vec<Line> = Vec::new();
    let mut indexes: BTreeMap<(char, LineKind, String), usize> = BTreeMap::new();
    for step in &round.steps {
        let (sign, kind, subject) = describe(step, nodes, totals);
        // Omit the reason if the line already states it: started components or a new agent.
        let reason = match &kind {
            LineKind::Start(_) => String::new(),
            LineKind::Agent(_) if step.reason == StepReason::AgentChanged => String::new(),
            _ => clean(&step.reason.describe(step.action.node().as_ref())),
        };
        let key = (sign, kind, reason);
        if let Some(at) = indexes.get(&key) {
            order[*at].subjects.push(subject);
            continue;
        }
        indexes.insert(key.clone(), order.len());
        order.push(Line { sign, kind: key.1, subjects: vec![subject], reason: key.2 });
    }
    order
}

fn describe(step: &Step, nodes: &mut NodeTracker, totals: &mut Totals) -> (char, LineKind, String) {
    match &step.action {
        Action::Ensure(ensure) => {
            let count = if ensure.create { &mut totals.created } else { &mut totals.changed };
            *count += 1;
            let (summary, subject) = resource(ensure);
            (if ensure.create { '+' } else { '~' }, summary, subject)
        }
        Action::Remove { path } => {
            totals.removed += 1;
            let location = format!("{} in {}", path.kind, path.site);
            ('-', LineKind::Resource(location), clean(&path.name))
        }
        Action::Enroll { node, .. } => {
            totals.joined.insert(node.clone());
            ('+', LineKind::Enroll, node.to_string())
        }
        Action::Reenroll { node, .. } => {
            totals.readmitted.insert(node.clone());
            ('~', LineKind::Readmit, node.to_string())
        }
        Action::Upload { node, blobs } => {
            let size: u64 = blobs.iter().map(|blob| blob.size).sum();
            totals.bytes += size;
            let load = format!("{}, {}", counted(blobs.len(), "bundle"), bytes(size));
            ('+', LineKind::Upload(load), node.to_string())
        }
        Action::SetMembers { component, member_list } => {
            let summary = member_list.change.as_ref().map_or_else(
                || counted(member_list.members.len(), "member"),
                |change| format!("{} {}", change.kind.as_str(), change.node),
            );
            ('~', LineKind::Members(summary), component.to_string())
        }
        Action::SetBootstrapNode { component, node, .. } => {
            ('~', LineKind::Bootstrap(component.to_string()), node.to_string())
        }
        Action::EndRestore { component, .. } => ('~', LineKind::EndRestore, component.to_string()),
        Action::RestartRestore { component, .. } => ('~', LineKind::RestoreAgain, component.to_string()),
        Action::Renew { node, .. } => ('~', LineKind::Renew, node.to_string()),
        Action::AdvanceKeyRotation { from } => ('~', LineKind::RotateKeys(*from), "the keys".to_owned()),
        Action::EndReplacement { node } => ('~', LineKind::EndReplacement, node.to_string()),
        Action::Decommission { node, stage: DecommissionStep::Cancel } => {
            ('~', LineKind::Decommission(DecommissionStep::Cancel), node.to_string())
        }
        Action::Decommission { node, stage: leave } => {
            ('-', LineKind::Decommission(*leave), node.to_string())
        }
        Action::Publish { manifest, .. } => {
            let other_agent = nodes
                .agent_before(manifest)
                .map(|before| format!("{} -> {}", before.short(), manifest.agent.digest.short()));
            nodes.agents.insert(manifest.node.clone(), manifest.agent.digest.clone());
            let running = nodes.components.entry(manifest.node.clone()).or_default();
            let names = manifest.components.iter().map(|component| component.name.clone());
            let new: Vec<ComponentName> = names.filter(|name| running.insert(name.clone())).collect();
            totals.started += new.len();
            let want = manifest.availability;
            let before = nodes.availability.insert(manifest.node.clone(), want).unwrap_or_default();
            if let Some(change) = other_agent {
                totals.reconfigured.insert(manifest.node.clone());
                return ('~', LineKind::Agent(change), manifest.node.to_string());
            }
            if new.is_empty() && want != before {
                return ('~', LineKind::Available(want), manifest.node.to_string());
            }
            if new.is_empty() {
                totals.reconfigured.insert(manifest.node.clone());
                return ('~', LineKind::Change, manifest.node.to_string());
            }
            ('+', LineKind::Start(new), manifest.node.to_string())
        }
    }
}

fn resource(ensure: &EnsureStep) -> (LineKind, String) {
    let (path, name) = (&ensure.path, clean(&ensure.path.name));
    match &ensure.spec {
        ResourceSpec::Machine(spec) if spec.existing.is_some() => {
            (LineKind::Machine(format!("in {} ({}, existing host)", path.site, spec.role)), name)
        }
        ResourceSpec::Machine(spec) => {
            let size = spec.size;
            let memory = bytes(size.memory_mib.saturating_mul(1 << 20));
            let disks = if spec.disks.is_empty() {
                String::new()
            } else {
                format!(" and {}", counted(spec.disks.len(), "additional disk"))
            };
            let has = format!(
                "in {} ({}, {}, {memory} memory, {} GiB disk{disks})",
                path.site,
                spec.role,
                counted(size.cpus as usize, "cpu"),
                size.disk_gib
            );
            (LineKind::Machine(has), name)
        }
        _ => (LineKind::Resource(format!("{} in {}", path.kind, path.site)), name),
    }
}

impl Line {
    fn sentence(&self, opts: &Opts) -> String {
        let count = self.subjects.len();
        let names = ranges(self.subjects.iter().map(String::as_str), opts.limit(6));
        let many = |one: &str| if count == 1 { one.to_owned() } else { counted(count, one) };
        match &self.kind {
            LineKind::Resource(location) if count == 1 => format!("{location}: {names}"),
            LineKind::Resource(location) => format!("{count} x {location}: {names}"),
            LineKind::Machine(location) => format!("{} {names} {location}", many("machine")),
            LineKind::Enroll => format!("agent on {names}{}", plural(count)),
            LineKind::Readmit => format!("new keys on {names}{}", plural(count)),
            LineKind::Upload(load) => format!("upload to {names}: {load}"),
            LineKind::Bootstrap(component) => format!("bootstrap {component} on {names}"),
            LineKind::Members(summary) => format!("members of {names}: {summary}"),
            LineKind::EndRestore => format!("end the restore of {names}"),
            LineKind::RestoreAgain => format!("restart the restore of {names} on another bootstrap node"),
            LineKind::Renew => format!("renew the certificate of {names}{}", plural(count)),
            LineKind::RotateKeys(RotationStage::Overlap) => "switch signing to the new keys".to_owned(),
            LineKind::RotateKeys(RotationStage::Steady | RotationStage::Reissue) => {
                "stop trusting the old keys".to_owned()
            }
            LineKind::Start(components) => {
                let components: Vec<_> = components.iter().map(ComponentName::as_str).collect();
                format!("start {} on {names}{}", components.join(", "), plural(count))
            }
            LineKind::Agent(change) => format!("agent of {names}{}: {change}", plural(count)),
            LineKind::EndReplacement => format!("re-create {names}"),
            LineKind::Decommission(DecommissionStep::Cancel) => format!("uncordon {names}"),
            LineKind::Decommission(DecommissionStep::Cordon) => format!("cordon {names}"),
            LineKind::Decommission(DecommissionStep::Drain) => {
                format!("drain and decommission {names}{}", plural(count))
            }
            LineKind::Decommission(DecommissionStep::Force) => {
                format!("decommission {names}{} without draining", plural(count))
            }
            LineKind::Available(want) => format!("set {names} to {want}"),
            LineKind::Change => format!("reconfigure {names}{}", plural(count)),
        }
    }

    fn write(&self, text: &mut Text, opts: &Opts) {
        let tone = match self.sign {
            '+' => Tone::Good,
            '-' => Tone::Bad,
            _ => Tone::Warn,
        };
        let reason = if self.reason.is_empty() { String::new() } else { format!(" -- {}", self.reason) };
        let line = wrap(&format!("  {} {}{reason}", self.sign, self.sentence(opts)), opts.width, 4);
        text.line(&paint(opts.color, tone, &line));
    }
}

fn plural(count: usize) -> String {
    if count > 1 { format!(" ({count} nodes)") } else { String::new() }
}

impl Totals {
    fn summary(&self, forecast: &Forecast) -> String {
        let rounds = forecast.rounds.iter().filter(|round| !round.steps.is_empty()).count();
        let end = match forecast.progress {
            Progress::Converged => "Afterwards the cluster matches the blueprint.",
            Progress::Partial => "Afterwards some failures remain.",
            Progress::Pending => "Afterwards some work is still waiting.",
        };
        if rounds == 0 {
            return match forecast.progress {
                Progress::Converged => "Nothing to do: the cluster matches the blueprint.".to_owned(),
                Progress::Partial => "No step is possible now: some work is marked as failed.".to_owned(),
                Progress::Pending => "No step is possible now: some work is waiting.".to_owned(),
            };
        }
        let mut parts = vec![format!(
            "{} to create, {} to change, {} to remove",
            counted(self.created, "resource"),
            self.changed,
            self.removed
        )];
        let mut add = |count: usize, text: String| {
            if count > 0 {
                parts.push(text);
            }
        };
        add(self.joined.len(), format!("{} to join over SSH", counted(self.joined.len(), "node")));
        add(self.readmitted.len(), format!("{} to get new keys", counted(self.readmitted.len(), "node")));
        add(self.started, format!("{} to start", counted(self.started, "component")));
        add(self.reconfigured.len(), format!("{} to change", counted(self.reconfigured.len(), "node")));
        add(usize::from(self.bytes > 0), format!("{} to upload", bytes(self.bytes)));
        format!("Plan: {}; {}. {end}", parts.join("; "), counted(rounds, "round"))
    }
}

/// Returns the previewed rounds as JSON. Manifests are identified by node and generation, without their
/// contents.
pub fn plan_json(
    forecast: &Forecast,
    changes: Changes<'_>,
    disruption: &DisruptionReport,
    observed: &Observed,
) -> Value {
    let mut nodes = NodeTracker::new(observed);
    let mut totals = Totals::default();
    let rounds: Vec<Value> =
        forecast.rounds.iter().map(|round| round_json(round, &mut nodes, &mut totals)).collect();
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "plan",
        "progress": forecast.progress,
        "rounds": rounds,
        "changes": changes.components,
        "machines": changes.machines,
        "disruption": disruption_json(disruption),
        "unobserved": observed.unobserved,
        "clocks": check_clock_skew(observed, false),
        "summary": {
            "create": totals.created,
            "change": totals.changed,
            "remove": totals.removed,
            "join": totals.joined.len(),
            "start": totals.started,
            "reconfigure": totals.reconfigured.len(),
            "upload_bytes": totals.bytes,
        },
    }))
}

fn round_json(round: &Plan, nodes: &mut NodeTracker, totals: &mut Totals) -> Value {
    let steps: Vec<Value> = round.steps.iter().map(|step| step_json(step, nodes, totals)).collect();
    json!({ "steps": steps, "blocked": round.blocked, "failures": round.failures })
}

fn step_json(step: &Step, nodes: &mut NodeTracker, totals: &mut Totals) -> Value {
    let before = match &step.action {
        Action::Publish { manifest, .. } => nodes.agent_before(manifest).cloned(),
        _ => None,
    };
    let (sign, kind, _) = describe(step, nodes, totals);
    let change = match sign {
        '+' => "add",
        '-' => "remove",
        _ => "change",
    };
    let detail = match (&step.action, kind) {
        (Action::Ensure(EnsureStep { path, spec, .. }), _) => json!({ "resource": path, "spec": spec }),
        (Action::Remove { path }, _) => json!({ "resource": path }),
        (Action::Enroll { address, .. } | Action::Reenroll { address, .. }, _) => {
            json!({ "address": address })
        }
        (Action::Upload { blobs, .. }, _) => json!({ "blobs": blobs }),
        (Action::SetBootstrapNode { component, .. }, _) => json!({ "component": component }),
        (Action::Renew { address, .. }, _) => json!({ "address": address }),
        (Action::AdvanceKeyRotation { from }, _) => json!({ "from": from }),
        (Action::SetMembers { component, member_list }, _) => {
            json!({ "component": component, "member_list": member_list })
        }
        (Action::EndRestore { component, id } | Action::RestartRestore { component, id }, _) => {
            json!({ "component": component, "restore": id })
        }
        (Action::EndReplacement { .. }, _) => json!({}),
        (Action::Decommission { node, stage: leave }, _) => json!({ "node": node, "stage": leave }),
        (Action::Publish { manifest, content }, LineKind::Start(new)) => {
            json!({ "generation": manifest.generation, "content": content, "starts": new })
        }
        (Action::Publish { manifest, content }, _) => {
            let mut detail = json!({ "generation": manifest.generation, "content": content, "starts": [] });
            if let Some(before) = before {
                detail["agent"] = json!({ "before": before, "after": manifest.agent.digest });
            }
            detail
        }
    };
    let node = step.action.node();
    json!({ "id": WithText::new(&step.id), "change": change, "reason": WithText::new(&step.reason), "node": node, "area": step.action.area(), "detail": detail })
}
