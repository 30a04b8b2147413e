//! The summary at the end of a run: cluster health, duration, failures with hints, and next commands.

use castrum_model::names::{ClusterName, NodeName};
use castrum_planner::event::{Event, EventKind};
use castrum_planner::plan::{FailureArea, FailureReason, Plan, PlanFailure, StepReason};

use super::blocked::{failure_sentence, wait_lines};
use super::health::{NodeSummary, nodes};
use super::logs::log_sections;
use super::names::ranges;
use super::status::{components_table, nodes_table};
use super::style::{Text, Tone, counted, paint, shell_word, wrap};
use super::timeline::{Detail, bars, critical_lines, headline, timeline};
use super::{ClusterView, Opts};

/// The inputs of the end-of-run summary.
#[derive(Debug, Clone, Copy)]
pub struct RunSummary<'a> {
    /// The last observed state of the cluster.
    pub world: ClusterView<'a>,
    /// The run's events.
    pub events: &'a [Event],
    /// The blueprint path as the user typed it.
    pub blueprint: &'a str,
    /// The exit code.
    pub code: u8,
}

/// The blueprint path that commands use by default.
const DEFAULT_BLUEPRINT: &str = "cluster.yaml";
/// The maximum number of failures shown with their hints.
const MAX_SHOWN: usize = 8;

/// Renders the summary at the end of an `apply`.
pub fn finish_text(finish: &RunSummary<'_>, opts: &Opts) -> String {
    let world = &finish.world;
    let all = nodes(world, opts.now);
    let mut text = Text::default();
    text.heading(opts.color, "Nodes");
    text.0.push_str(&nodes_table(&all, opts));
    text.heading(opts.color, "Components");
    text.0.push_str(&components_table(world, &all, opts));
    if let Some(timeline) = timeline(finish.events, Some(world.stack)) {
        text.heading(opts.color, "Timeline");
        text.line(&headline(&timeline, opts));
        text.0.push_str(&bars(&timeline, Detail::Nodes, opts));
        text.line("");
        text.0.push_str(&critical_lines(&timeline, opts));
    }
    failure_section(&mut text, &world.plan.failures, Some(finish.blueprint), opts);
    batch_rollback_line(&mut text, finish.events, opts);
    let waiting: Vec<_> = world.plan.blocked.iter().filter(|blocked| !blocked.stalled).cloned().collect();
    if !waiting.is_empty() {
        text.heading(opts.color, "Still waiting");
        wait_lines(&mut text, &waiting, MAX_SHOWN, opts);
    }
    log_sections(&mut text, world, &world.plan.blocked, opts);
    text.heading(opts.color, "Next steps");
    let next = next(finish, &all);
    let longest = next.iter().map(|(command, _)| command.len()).max().unwrap_or(0);
    for (command, purpose) in next {
        text.line(&format!("  {command:<longest$}  {purpose}"));
    }
    verdict(&mut text, world, finish.code, opts);
    text.0
}

fn verdict(text: &mut Text, world: &ClusterView<'_>, code: u8, opts: &Opts) {
    let tone = if code == 0 { Tone::Good } else { Tone::Bad };
    let ended =
        format!("Cluster {} ({}): {}.", world.desired.name, world.desired.cluster, exit_meaning(code));
    let ended = if code == 0 { ended } else { format!("{ended} Exit code {code}.") };
    text.line("");
    text.line(&paint(opts.color, tone, &wrap(&ended, opts.width, 2)));
}

fn failure_section(text: &mut Text, failures: &[PlanFailure], blueprint: Option<&str>, opts: &Opts) {
    if failures.is_empty() {
        return;
    }
    text.heading(opts.color, "Marked as failed");
    for one in failures.iter().take(opts.limit(MAX_SHOWN)) {
        let line = wrap(&format!("  ! {}", failure_sentence(one, opts)), opts.width, 4);
        text.line(&paint(opts.color, Tone::Bad, &line));
        text.line(&wrap(&format!("    hint: {}", hint(one, blueprint)), opts.width, 10));
    }
    if failures.len() > opts.limit(MAX_SHOWN) {
        text.line(&format!("  ! and {} more", failures.len() - MAX_SHOWN));
    }
}

/// Lists the healthy nodes that were rolled back with their batch.
fn batch_rollback_line(text: &mut Text, events: &[Event], opts: &Opts) {
    let rolled_back = events.iter().filter_map(|event| match &event.kind {
        EventKind::StepStarted { id, reason: StepReason::BatchRollback { .. } } => id.node(),
        _ => None,
    });
    let rolled_back: Vec<NodeName> = rolled_back.collect();
    if !rolled_back.is_empty() {
        let line = format!(
            "  also rolled back, as part of the same batch: {}",
            ranges(rolled_back.iter().map(NodeName::as_str), opts.limit(MAX_SHOWN))
        );
        text.line(&wrap(&line, opts.width, 4));
    }
}

/// Returns the suggested fix for a failure.
fn hint(failure: &PlanFailure, blueprint: Option<&str>) -> String {
    let option = blueprint.map_or(String::new(), option);
    let Some(node) = failure.subject.node() else {
        return match failure.area {
            FailureArea::Infrastructure => {
                "fix the provider error above, then run the same command again".to_owned()
            }
            FailureArea::Safety => {
                "fix the resource at the provider or in the blueprint, then run the same command again"
                    .to_owned()
            }
            FailureArea::Preflight | FailureArea::Boot | FailureArea::Health | FailureArea::Platform => {
                "fix the error above, then run the same command again".to_owned()
            }
        };
    };
    if blueprint.is_none() {
        return format!("fix the provider error for {node}, then run `destroy` again");
    }
    if failure.reason == FailureReason::MachinePaused {
        return format!("resume the machine of {node}, then apply again");
    }
    match failure.area {
        FailureArea::Safety => format!("fix {node} at the provider or in the blueprint, then apply again"),
        FailureArea::Preflight => {
            format!("list the failed checks with `castrum preflight {node}{option}`, fix them, then apply again")
        }
        FailureArea::Infrastructure => format!("fix the provider error for {node}, then apply again"),
        FailureArea::Health if matches!(failure.reason, FailureReason::RolledBack { .. }) => format!(
            "{node} is healthy on its previous release; fix the change, or retry it with `castrum apply --retry`"
        ),
        FailureArea::Health => format!(
            "the rollout waits for this node: investigate with `castrum node ssh {node}{option}`, then apply again"
        ),
        FailureArea::Boot => format!("investigate with `castrum node ssh {node}{option}`, then apply again"),
        FailureArea::Platform if matches!(failure.reason, FailureReason::AgentRolledBack { .. }) => {
            "the node keeps its previous agent; put a working `castrum-agent` next to `castrum`, then apply again"
                .to_owned()
        }
        FailureArea::Platform => {
            let component =
                failure.subject.component().map(|component| format!(" {component}"));
            format!(
                "read `castrum node logs {node}{}{option}`; then apply again",
                component.unwrap_or_default()
            )
        }
    }
}

/// Formats the blueprint path as a `-f` option, or as nothing if it is the default.
fn option(blueprint: &str) -> String {
    if blueprint == DEFAULT_BLUEPRINT { String::new() } else { format!(" -f {}", shell_word(blueprint)) }
}

/// Formats the blueprint path as a positional argument, or as nothing if it is the default.
fn argument(blueprint: &str) -> String {
    if blueprint == DEFAULT_BLUEPRINT { String::new() } else { format!(" {}", shell_word(blueprint)) }
}

fn next(finish: &RunSummary<'_>, all: &[NodeSummary<'_>]) -> Vec<(String, &'static str)> {
    let (argument, option) = (argument(finish.blueprint), option(finish.blueprint));
    let mut next = Vec::new();
    let unhealthy = all.iter().find(|facts| !facts.is_healthy());
    if finish.code != 0 {
        if let Some(facts) = unhealthy {
            next.push((
                format!("castrum status{argument} --node {}", facts.name),
                "show the checks of an unhealthy node",
            ));
            next.push((format!("castrum node logs {}{option}", facts.name), "show its logs"));
        }
        next.push((format!("castrum apply{argument}"), "resume; completed steps are not repeated"));
    }
    next.push((format!("castrum status{argument}"), "show the cluster's status"));
    if finish.code == 0 {
        if let Some(facts) = all.first() {
            next.push((format!("castrum node ssh {}{option}", facts.name), "log in to a node"));
        }
        next.push((format!("castrum get checks{option}"), "list all health checks"));
        next.push((format!("castrum timeline{argument} --svg boot.svg"), "draw the timeline as SVG"));
    }
    next.push((format!("castrum destroy{argument}"), "delete the cluster"));
    next
}

/// Renders the summary at the end of a `destroy`.
pub fn destroyed_text(plan: &Plan, cluster: &ClusterName, code: u8, opts: &Opts) -> String {
    let mut text = Text::default();
    failure_section(&mut text, &plan.failures, None, opts);
    if !plan.blocked.is_empty() {
        text.heading(opts.color, "Not removed yet");
        wait_lines(&mut text, &plan.blocked, MAX_SHOWN, opts);
    }
    if !text.0.is_empty() {
        text.line("");
    }
    let left = plan.steps.len() + plan.failures.len() + plan.blocked.len();
    let (tone, word) = if code == 0 {
        (Tone::Good, format!("Cluster {cluster}: all resources are deleted."))
    } else {
        let left = if left > 0 { format!("; {} left", counted(left, "item")) } else { String::new() };
        (Tone::Bad, format!("Cluster {cluster}: {}{left}. Exit code {code}.", exit_meaning(code)))
    };
    text.line(&paint(opts.color, tone, &wrap(&word, opts.width, 2)));
    text.0
}

/// What an exit code means. A code's meaning is never reused.
pub fn exit_meaning(code: u8) -> &'static str {
    match code {
        0 => "done, and everything is healthy",
        1 => "the command failed",
        2 => "the command succeeded and found differences",
        10 => "the blueprint is not valid",
        11 => "blocked by a preflight check, a permission or a quota",
        12 => "another command holds the lock",
        13 => "the plan is stale, or the cluster has changed",
        20 => "failed to create the infrastructure",
        21 => "machines did not boot or join",
        22 => "the platform did not come up",
        23 => "a health check did not pass",
        24 => "refused by a safety check",
        30 => "running, but some work has failed or is unconfirmed",
        40 => "timed out",
        64 => "the command line is not valid",
        130 => "interrupted",
        _ => "an unknown code",
    }
}
