//! `castrum plan`: the steps, blocked work and a summary.
//!
//! Similar steps share one line, so the output does not grow with the number of nodes.

use std::collections::{BTreeMap, BTreeSet};

use castrum_engine::ops::{BaseRevision, PlanReport};
use castrum_model::availability::{Availability, DecommissionStep};
use castrum_model::keys::RotationStage;
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, NodeName};
use castrum_model::resource::ResourceSpec;
use castrum_planner::clocks::check_clock_skew;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, EnsureStep, Forecast, Plan, Progress, Step, StepReason, WithText};
use castrum_state::text::clean;
use serde_json::Value;

use super::Opts;
use super::blocked::{failure_section, wait_lines, wait_section};
use super::changes::{change_sections, changes_json};
use super::data_loss::data_loss_lines;
use super::events::is_routine;
use super::json::{self, Document};
use super::names::ranges;
use super::preflight::clock_lines;
use super::style::{Text, Tone, bytes, comma_list, counted};
use super::volume::move_lines;

/// The maximum number of items that a terminal shows in each section of waits, failures or warnings.
const MAX_SHOWN: usize = 8;

/// Renders the previewed steps, the changes and the disruption report as text.
pub fn plan_text(plan: &PlanReport, opts: &Opts) -> String {
    let PlanReport { forecast, observed, .. } = plan;
    let mut text = Text::new(opts);
    let mut tracker = Tracker::new(forecast, observed);
    if opts.verbose {
        round_sections(&mut text, forecast, &mut tracker);
    } else {
        layer_sections(&mut text, forecast, &mut tracker);
    }

    move_lines(&mut text, &plan.volume_moves);
    change_sections(&mut text, plan);
    unobserved_lines(&mut text, observed);
    clock_lines(&mut text, &check_clock_skew(observed, false), MAX_SHOWN);

    if let Some(last) = forecast.rounds.last() {
        failure_section(&mut text, &last.failures, MAX_SHOWN, |_| None);
        if last.steps.is_empty() {
            wait_section(&mut text, "Still waiting after that", &last.blocked, MAX_SHOWN);
        }
    }

    if let Some(base) = &plan.base {
        base_lines(&mut text, base);
    }

    text.separate();
    let is_converged = forecast.progress == Progress::Converged && !plan.has_steps();
    if !is_converged || (plan.software.is_empty() && plan.data_loss.claims.is_empty()) {
        text.wrapped(0, &tracker.totals.summary(plan, opts));
    }
    if let Some(summary) = super::software::plan_summary(&plan.software) {
        text.wrapped(0, &format!("Software: {summary}."));
    }
    let heading = if plan.base.is_some() { "POSSIBLE DATA LOSS" } else { "DATA LOSS" };
    data_loss_lines(&mut text, &plan.data_loss, heading);
    text.out
}

fn rounds_with_steps(forecast: &Forecast) -> impl Iterator<Item = &Plan> {
    forecast.rounds.iter().filter(|round| !round.steps.is_empty())
}

fn round_sections(text: &mut Text, forecast: &Forecast, tracker: &mut Tracker) {
    for (at, round) in rounds_with_steps(forecast).enumerate() {
        text.heading(&format!("Round {}", at + 1));
        for line in lines(&round.steps, tracker) {
            line.with_classes(forecast).write(text);
        }
        if at == 0 {
            wait_lines(text, &round.blocked, MAX_SHOWN);
        }
    }
}

/// Groups the steps of all rounds by what they change, and leaves out those that only serve another step.
fn layer_sections(text: &mut Text, forecast: &Forecast, tracker: &mut Tracker) {
    let mut infrastructure = Vec::new();
    let mut platform = Vec::new();
    let mut started: BTreeMap<String, BTreeSet<ComponentName>> = BTreeMap::new();
    for mut line in lines(forecast.steps(), tracker) {
        match &line.kind {
            LineKind::Start(components) if line.warning.is_none() => {
                for node in line.subjects {
                    started.entry(node).or_default().extend(components.iter().cloned());
                }
            }
            LineKind::Resource(_) | LineKind::Machine(_) => {
                if line.sign == '+' {
                    line.reason.clear();
                }
                infrastructure.push(line);
            }
            _ if line.is_routine && line.warning.is_none() => {}
            _ => platform.push(line.with_classes(forecast)),
        }
    }

    let mut by_components: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (node, components) in started {
        by_components.entry(components).or_default().push(node);
    }
    for (components, subjects) in by_components {
        let kind = LineKind::Start(components.into_iter().collect());
        let line =
            Line { sign: '+', kind, subjects, reason: String::new(), warning: None, is_routine: false };
        platform.push(line.with_classes(forecast));
    }

    let is_rolling = rounds_with_steps(forecast).count() > 1
        && platform.iter().any(|line| line.sign != '+' && line.subjects.len() > 1);
    for (heading, lines) in [("Infrastructure", infrastructure), ("Platform", platform)] {
        text.heading_if_any(heading, &lines);
        for line in lines {
            line.write(text);
        }
    }
    if is_rolling {
        text.styled(
            Tone::Dim,
            2,
            "  These steps run in several rounds; `-v` shows which nodes change together.",
        );
    }
}

fn base_lines(text: &mut Text, base: &BaseRevision) {
    let revision = format!("`{}` ({:.12})", clean(&base.revision), base.commit);
    text.separate();
    if base.has_blueprint {
        text.wrapped(
            0,
            &format!("This preview assumes that {revision} is applied and healthy. It cannot be applied."),
        );
    } else {
        text.wrapped(0, &format!("This preview assumes a new cluster, because {revision} lacks the blueprint. It cannot be applied."));
    }

    text.heading("Not checked");
    for subject in &base.unchecked {
        text.wrapped(4, &format!("  ? {}", clean(subject)));
    }
}

fn unobserved_lines(text: &mut Text, observed: &Observed) {
    text.heading_if_any("Not observed, so left unchanged", &observed.unobserved);
    for unobserved in observed.unobserved.iter().take(text.opts.limit(MAX_SHOWN)) {
        let scope =
            unobserved.kind.map_or_else(|| "all resources".to_owned(), |kind| format!("every {kind}"));
        let line = format!("  ? site {}, {scope}: {}", unobserved.site, clean(&unobserved.reason));
        text.styled(Tone::Bad, 4, &line);
    }
}

/// Tracks each node's started components, node agent binary and availability across the previewed rounds, and
/// counts the steps.
#[derive(Default)]
struct Tracker {
    /// The nodes that each previewed node stands for.
    classes: BTreeMap<NodeName, Vec<NodeName>>,
    components: BTreeMap<NodeName, BTreeSet<ComponentName>>,
    agents: BTreeMap<NodeName, Digest>,
    availability: BTreeMap<NodeName, Availability>,
    totals: Totals,
}

impl Tracker {
    fn new(forecast: &Forecast, observed: &Observed) -> Self {
        let mut tracker = Self { classes: forecast.classes.clone(), ..Self::default() };
        if forecast.steps().next().is_none() {
            return tracker;
        }

        for (name, node) in &observed.nodes {
            let status = node.heartbeat.as_ref().map(|heartbeat| &heartbeat.status);
            let running = status.iter().flat_map(|status| status.components.keys());
            tracker.components.insert(name.clone(), node.enabled.iter().chain(running).cloned().collect());
            let Some(status) = status else { continue };
            tracker.agents.extend(status.agent.iter().map(|agent| (name.clone(), agent.clone())));
            tracker
                .availability
                .extend(status.availability.iter().map(|state| (name.clone(), state.desired)));
        }
        tracker
    }

    /// The digest of the current node agent binary if `manifest` replaces it, else `None`.
    fn agent_before(&self, manifest: &Manifest) -> Option<&Digest> {
        self.agents.get(&manifest.node).filter(|agent| **agent != manifest.agent.digest)
    }

    /// Records a planned manifest. Returns the sign (`+` or `~`) and kind of its most significant change.
    fn publish(&mut self, manifest: &Manifest) -> (char, LineKind) {
        let node = &manifest.node;
        let agent = &manifest.agent.digest;
        let availability = manifest.availability;
        let agent_change =
            self.agent_before(manifest).map(|before| format!("{} -> {}", before.short(), agent.short()));
        self.agents.insert(node.clone(), agent.clone());
        let running = self.components.entry(node.clone()).or_default();
        let names = manifest.components.iter().map(|component| component.name.clone());
        let started: Vec<ComponentName> = names.filter(|name| running.insert(name.clone())).collect();
        let represented = self.classes.get(node).map_or(&[][..], Vec::as_slice);
        self.totals.started += started.len() * (1 + represented.len());
        let previous = self.availability.insert(node.clone(), availability).unwrap_or_default();
        let kind = match agent_change {
            Some(change) => LineKind::Agent(change),
            None if !started.is_empty() => return ('+', LineKind::Start(started)),
            None if availability != previous => return ('~', LineKind::Available(availability)),
            None => LineKind::Change,
        };
        self.totals.reconfigured.extend(represented.iter().chain([node]).cloned());
        ('~', kind)
    }
}

/// One output line, which covers all similar steps.
struct Line {
    sign: char,
    kind: LineKind,
    subjects: Vec<String>,
    reason: String,
    warning: Option<String>,
    is_routine: bool,
}

/// The action of a line's steps, independent of the nodes or resources they affect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum LineKind {
    Resource(String),
    Machine(String),
    Enroll,
    Readmit,
    Upload(String),
    Members(String),
    Peers,
    EndRestore,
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

fn lines<'a>(steps: impl IntoIterator<Item = &'a Step>, tracker: &mut Tracker) -> Vec<Line> {
    let mut order: Vec<Line> = Vec::new();
    let mut indexes: BTreeMap<_, usize> = BTreeMap::new();
    for step in steps {
        let (sign, kind, subject) = describe(step, tracker);
        // Omit the reason if the line states it: started components, a new node agent, or a cordon or drain.
        let reason = match &kind {
            LineKind::Start(_) => String::new(),
            LineKind::Available(_) if matches!(step.reason, StepReason::Availability { .. }) => String::new(),
            LineKind::Agent(_) if step.reason == StepReason::AgentChanged => String::new(),
            _ => clean(&step.reason.to_string()),
        };

        let key = (sign, kind.clone(), reason.clone(), &step.warning);
        let at = *indexes.entry(key).or_insert(order.len());
        if at == order.len() {
            let warning = step.warning.as_deref().map(clean);
            let is_routine = is_routine(&step.reason);
            order.push(Line { sign, kind, subjects: Vec::new(), reason, warning, is_routine });
        }
        order[at].subjects.push(subject);
    }
    order
}

/// Returns the step's sign (`+`, `-` or `~`), its kind and the name of its node, component or resource. Also records
/// the step in `tracker`.
fn describe(step: &Step, tracker: &mut Tracker) -> (char, LineKind, String) {
    let totals = &mut tracker.totals;
    match &step.action {
        Action::Ensure(ensure) => {
            let count = if ensure.create { &mut totals.created } else { &mut totals.changed };
            *count += 1;
            (if ensure.create { '+' } else { '~' }, resource_kind(ensure), clean(&ensure.path.name))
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
            // The size of a bundle is unknown until the first `apply` has built it.
            let known_size = if size == 0 { String::new() } else { format!(", {}", bytes(size)) };
            let load = counted(blobs.len(), "bundle") + &known_size;
            ('+', LineKind::Upload(load), node.to_string())
        }
        Action::SetMembers { component, member_list } => {
            let summary = member_list.change.as_ref().map_or_else(
                || counted(member_list.members.len(), "member"),
                |change| format!("{} {}", change.kind, change.node),
            );
            ('~', LineKind::Members(summary), component.to_string())
        }
        Action::SetPeers { .. } => {
            let what = match step.reason {
                StepReason::TunnelTested => "move all traffic between nodes into WireGuard",
                _ => "WireGuard peers",
            };
            ('~', LineKind::Peers, what.to_owned())
        }
        Action::EndRestore { component, .. } => ('~', LineKind::EndRestore, component.to_string()),
        Action::Renew { node, .. } => ('~', LineKind::Renew, node.to_string()),
        Action::AdvanceKeyRotation { from } => ('~', LineKind::RotateKeys(*from), "the keys".to_owned()),
        Action::EndReplacement { node } => ('~', LineKind::EndReplacement, node.to_string()),
        Action::Decommission { node, stage } => {
            let sign = if *stage == DecommissionStep::Cancel { '~' } else { '-' };
            (sign, LineKind::Decommission(*stage), node.to_string())
        }
        Action::Publish { manifest, .. } => {
            // The same manifest may also start a component, and its line then names only that.
            if matches!(step.reason, StepReason::ComponentsChanged | StepReason::KeysChangedWithRestart) {
                tracker.totals.reconfigured.insert(manifest.node.clone());
            }
            let (sign, kind) = tracker.publish(manifest);
            (sign, kind, manifest.node.to_string())
        }
    }
}

fn resource_kind(ensure: &EnsureStep) -> LineKind {
    let site = &ensure.path.site;
    let ResourceSpec::Machine(spec) = &ensure.spec else {
        return LineKind::Resource(format!("{} in {site}", ensure.path.kind));
    };
    let role = spec.role;
    let size = spec.size;
    if spec.existing.is_some() {
        return LineKind::Machine(format!("in {site} ({role}, existing host)"));
    }
    if spec.host.is_some() {
        return LineKind::Machine(format!("in {site} ({role}, inventory host)"));
    }
    let cpus = counted(size.cpus as usize, "cpu");
    let memory = bytes(size.memory_mib.saturating_mul(1 << 20));
    let disks = match spec.disks.len() {
        0 => String::new(),
        count => format!(" and {}", counted(count, "additional disk")),
    };
    let disk = size.disk_gib;
    LineKind::Machine(format!("in {site} ({role}, {cpus}, {memory} memory, {disk} GiB disk{disks})"))
}

impl Line {
    /// Adds the nodes that the subjects of a line about manifests stand for.
    fn with_classes(mut self, forecast: &Forecast) -> Self {
        if matches!(
            self.kind,
            LineKind::Start(_) | LineKind::Agent(_) | LineKind::Change | LineKind::Available(_)
        ) {
            let represented = self.subjects.iter().filter_map(|node| forecast.classes.get(node.as_str()));
            let represented: Vec<_> = represented.flatten().map(NodeName::to_string).collect();
            self.subjects.extend(represented);
        }
        self
    }

    fn sentence(&self, opts: &Opts) -> String {
        let subjects: BTreeSet<_> = self.subjects.iter().collect();
        let count = subjects.len();
        let names = ranges(subjects, opts.limit(6));
        let nodes = if count > 1 { format!("{names} ({count} nodes)") } else { names.clone() };

        match &self.kind {
            LineKind::Resource(location) if count == 1 => format!("{location}: {names}"),
            LineKind::Resource(location) => format!("{count} x {location}: {names}"),
            LineKind::Machine(location) if count == 1 => format!("machine {names} {location}"),
            LineKind::Machine(location) => format!("{count} machines {names} {location}"),
            LineKind::Enroll => format!("node agent on {nodes}"),
            LineKind::Readmit => format!("new keys on {nodes}"),
            LineKind::Upload(load) => format!("upload to {names}: {load}"),
            LineKind::Members(summary) => format!("members of {names}: {summary}"),
            LineKind::Peers => names,
            LineKind::EndRestore => format!("end the restore of {names}"),
            LineKind::Renew => format!("renew the certificate of {nodes}"),
            LineKind::RotateKeys(RotationStage::Overlap) => "switch signing to the new keys".to_owned(),
            LineKind::RotateKeys(_) => "stop trusting the old keys".to_owned(),
            LineKind::Start(components) if components.len() > MAX_SHOWN && !opts.verbose => {
                format!("start {} components on {nodes}", components.len())
            }
            LineKind::Start(components) => format!("start {} on {nodes}", comma_list(components)),
            LineKind::Agent(change) => format!("agent of {nodes}: {change}"),
            LineKind::EndReplacement => format!("re-create {names}"),
            LineKind::Decommission(stage) => match stage {
                DecommissionStep::Cancel => format!("uncordon {names}"),
                DecommissionStep::Cordon => format!("cordon {names}"),
                DecommissionStep::Drain => format!("drain and decommission {nodes}"),
                DecommissionStep::Force => format!("decommission {nodes} without draining"),
            },
            LineKind::Available(Availability::Active) => format!("uncordon {names}"),
            LineKind::Available(Availability::Cordoned) => format!("cordon {names}"),
            LineKind::Available(Availability::Drained) => format!("drain {names}"),
            LineKind::Change => format!("reconfigure {nodes}"),
        }
    }

    fn write(&self, text: &mut Text) {
        let tone = match self.sign {
            '+' => Tone::Good,
            '-' => Tone::Bad,
            _ => Tone::Warn,
        };
        let reason = if self.reason.is_empty() { String::new() } else { format!(" -- {}", self.reason) };
        text.styled(tone, 4, &format!("  {} {}{reason}", self.sign, self.sentence(&text.opts)));
        if let Some(warning) = &self.warning {
            text.styled(Tone::Bad, 6, &format!("    warning: {warning}"));
        }
    }
}

impl Totals {
    fn summary(&self, plan: &PlanReport, opts: &Opts) -> String {
        let forecast = &plan.forecast;
        let rounds = rounds_with_steps(forecast).count();
        let end = match forecast.progress {
            Progress::Converged if !plan.software.skipped.is_empty() => "some releases remain skipped",
            Progress::Converged if rounds == 0 && plan.base.is_some() => {
                "the edits change nothing in the cluster"
            }
            Progress::Converged => "the cluster matches the blueprint",
            Progress::Partial if rounds == 0 => "some work is marked as failed",
            Progress::Partial => "some failures remain",
            Progress::Pending if rounds == 0 => "some work is waiting",
            Progress::Pending => "some work is still waiting",
        };

        if rounds == 0 && plan.changes_administrators {
            return format!("Plan: encrypt the keyring to other administrators. Afterwards {end}.");
        }
        if rounds == 0 && plan.changes_watch_policy() {
            return format!("Plan: change the policy of `watch`. Afterwards {end}.");
        }
        if rounds == 0 {
            let converged = forecast.progress == Progress::Converged;
            let verdict = if converged { "Nothing to do" } else { "No step is possible now" };
            return format!("{verdict}: {end}.");
        }

        let created = counted(self.created, "resource");
        let mut parts =
            vec![format!("{created} to create, {} to change, {} to remove", self.changed, self.removed)];
        let counts = [
            (self.joined.len(), "node", "join over SSH"),
            (self.readmitted.len(), "node", "get new keys"),
            (self.started, "component", "start"),
            (self.reconfigured.len(), "node", "change"),
        ];
        let counts = counts.into_iter().filter(|(count, ..)| *count > 0);
        parts.extend(counts.map(|(count, noun, verb)| format!("{} to {verb}", counted(count, noun))));
        parts.extend((self.bytes > 0).then(|| format!("{} to upload", bytes(self.bytes))));
        if opts.verbose {
            parts.push(counted(rounds, "round"));
        }

        if plan.check().is_err() {
            return format!("Plan: {}. This plan cannot be applied.", parts.join("; "));
        }
        if forecast.is_truncated() {
            return format!(
                "Incomplete plan: {}. These numbers and the disruption warnings cover only the first {}, and `apply` \
                 continues after them. For a complete plan, change fewer groups at once, or set `rollout.maxUnavailable` to a percentage.",
                parts.join("; "),
                counted(rounds, "round")
            );
        }
        format!("Plan: {}. Afterwards {end}.", parts.join("; "))
    }
}

/// Returns the previewed rounds as JSON. Manifests are identified by node and generation, without their
/// contents. `blueprint_diff` is the command's edit of the blueprint.
pub fn plan_json(plan: &PlanReport, blueprint_diff: Option<&str>) -> Value {
    let forecast = &plan.forecast.clone().expanded();
    let observed = &plan.observed;
    let mut tracker = Tracker::new(forecast, observed);
    let rounds = forecast.rounds.iter().map(|round| json::Round {
        steps: round.steps.iter().map(|step| step_json(step, &mut tracker)).collect(),
        blocked: &round.blocked,
        failures: &round.failures,
    });
    let rounds = rounds.collect();

    let totals = tracker.totals;
    let fields = json::Plan {
        progress: forecast.progress,
        complete: !forecast.is_truncated(),
        rounds,
        volume_moves: &plan.volume_moves,
        data_loss: &plan.data_loss,
        unobserved: &observed.unobserved,
        clocks: check_clock_skew(observed, false),
        summary: json::PlanSummary {
            create: totals.created,
            change: totals.changed,
            remove: totals.removed,
            join: totals.joined.len(),
            start: totals.started,
            reconfigure: totals.reconfigured.len(),
            upload_bytes: totals.bytes,
        },
        changes: changes_json(plan),
        blueprint_diff: blueprint_diff.map(|diff| diff.lines().collect()),
        base: plan.base.as_ref(),
    };
    Document::Plan(fields).to_value()
}

fn step_json<'a>(step: &'a Step, tracker: &mut Tracker) -> json::Step<'a> {
    let before = match &step.action {
        Action::Publish { manifest, .. } => tracker.agent_before(manifest).cloned(),
        _ => None,
    };
    let (sign, kind, _) = describe(step, tracker);
    let change = match sign {
        '+' => "add",
        '-' => "remove",
        _ => "change",
    };

    let detail = match &step.action {
        Action::Ensure(EnsureStep { path, spec, .. }) => json::StepDetail::Ensure { resource: path, spec },
        Action::Remove { path } => json::StepDetail::Remove { resource: path },
        Action::Enroll { address, .. } | Action::Reenroll { address, .. } | Action::Renew { address, .. } => {
            json::StepDetail::Connect { address: *address }
        }
        Action::Upload { blobs, .. } => json::StepDetail::Upload { blobs },
        Action::AdvanceKeyRotation { from } => json::StepDetail::RotateKeys { from: *from },
        Action::SetMembers { component, member_list } => {
            json::StepDetail::SetMembers { component, member_list }
        }
        Action::SetPeers { list, .. } => {
            json::StepDetail::SetPeers { nodes: list.nodes.len(), active: list.is_active }
        }
        Action::EndRestore { component, id } => json::StepDetail::EndRestore { component, restore: id },
        Action::EndReplacement { node } => json::StepDetail::EndReplacement { node },
        Action::Decommission { node, stage } => json::StepDetail::Decommission { node, stage: *stage },
        Action::Publish { manifest, content } => json::StepDetail::Publish {
            generation: manifest.generation,
            content,
            starts: if let LineKind::Start(started) = kind { started } else { Vec::new() },
            agent: before.map(|before| json::AgentChange { before, after: &manifest.agent.digest }),
        },
    };

    json::Step {
        id: WithText::new(&step.id),
        change,
        reason: WithText::new(&step.reason),
        node: step.action.node(),
        area: step.action.area(),
        detail,
        warning: step.warning.as_deref(),
    }
}
