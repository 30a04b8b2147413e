//! Read-only commands: `castrum status`, `preflight`, `get`, `graph`, `explain wait` and `wait-for`.

use std::time::Duration;

use castrum_engine::ops::{self, Context, Error, ErrorClass, Inspection, Watcher};
use castrum_model::names::NodeName;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;

use super::parse;
use crate::args::{self, Format, Global, GraphFormat};
use crate::exit;
use crate::output::{note, opts, print, print_json};
use crate::terminal::Terminal;
use crate::view::ClusterView;
use crate::view::condition::WaitCondition;
use crate::view::explain_wait::{WaitQuery, is_about, waits_json, waits_text};
use crate::view::get::{Filter, ListKind, get_json, get_text};
use crate::view::graph::{self, graph_text};
use crate::view::preflight::{is_clear, preflight_json, preflight_text};
use crate::view::status::{node_json, node_text, status_json, status_text};

/// `castrum status`.
pub async fn status(args: &args::Status, global: &Global) -> Result<u8, Error> {
    let context = Context::load(&args.blueprint.file)?;
    let lock = context.existing_lock()?;
    let cluster = ops::inspect(&context, &Terminal::new(global), Some(lock)).await?;
    ops::warn_without_keyring(&context, &Terminal::new(global), &cluster.preview.observed)?;
    let (world, now) = (world(&context, &cluster), cluster.preview.clock.now());
    match (&args.node, global.output) {
        (None, Format::Table) => print(&status_text(&world, &opts(global, now))),
        (None, format) => print_json(&status_json(&world, now), format),
        (Some(name), format) => {
            let node: NodeName = parse(name)?;
            let unknown =
                || Error::new(ErrorClass::Usage, format!("the blueprint declares no node `{node}`"));
            match format {
                Format::Table => print(&node_text(&world, &node, &opts(global, now)).ok_or_else(unknown)?),
                format => print_json(&node_json(&world, &node, now).ok_or_else(unknown)?, format),
            }
        }
    }
    Ok(exit::SUCCESS)
}

/// `castrum preflight`.
pub async fn preflight(args: &args::Preflight, global: &Global) -> Result<u8, Error> {
    let context = Context::load(&args.blueprint.file)?;
    let lock = context.lock()?;
    let node: Option<NodeName> = args.node.as_deref().map(parse).transpose()?;
    let cluster = ops::inspect(&context, &Terminal::new(global), lock).await?;
    if let Some(node) = node.as_ref().filter(|node| !cluster.preview.desired.nodes.contains_key(*node)) {
        let error = Error::new(ErrorClass::Usage, format!("the blueprint declares no node `{node}`"));
        return Err(error.hint("use `-f` to specify the blueprint file"));
    }
    ops::warn_without_keyring(&context, &Terminal::new(global), &cluster.preview.observed)?;
    let failures = cluster.preview.site_preflight().await;
    let (world, now, node) = (world(&context, &cluster), cluster.preview.clock.now(), node.as_ref());
    match global.output {
        Format::Table => print(&preflight_text(&world, &failures, node, &opts(global, now))),
        format => print_json(&preflight_json(&world, &failures, node, now), format),
    }
    Ok(if is_clear(&world, &failures, node) { exit::SUCCESS } else { ErrorClass::Preflight.code() })
}

/// `castrum get`.
pub async fn get(args: &args::Get, global: &Global) -> Result<u8, Error> {
    let kind: ListKind = parse(&args.kind)?;
    let role = args.role.as_deref().map(parse).transpose()?;
    let group = args.group.as_deref().map(parse).transpose()?;
    let site = args.site.as_deref().map(parse).transpose()?;
    let filter = Filter { role, group, site };
    let context = Context::load(&args.blueprint.file)?;
    let lock = context.lock()?;
    check_filter(&filter, &context, lock.as_ref())?;
    let cluster = ops::inspect(&context, &Terminal::new(global), lock).await?;
    let (world, now) = (world(&context, &cluster), cluster.preview.clock.now());
    match global.output {
        Format::Table => print(&get_text(kind, &world, &filter, &opts(global, now))),
        format => print_json(&get_json(kind, &world, &filter, now), format),
    }
    Ok(exit::SUCCESS)
}

/// Rejects a misspelled group or site, which would otherwise give an empty list.
fn check_filter(filter: &Filter, context: &Context, lock: Option<&Lock>) -> Result<(), Error> {
    let blueprint = &context.blueprint;
    let unknown = |kind: &str, name: &str| {
        let error = Error::new(ErrorClass::Usage, format!("the blueprint declares no {kind} `{name}`"));
        Err(error.hint(format!("use a name from `{kind}s` in the blueprint")))
    };
    if let Some(group) = filter.group.as_ref().filter(|group| !blueprint.groups.contains_key(*group)) {
        return unknown("group", group.as_str());
    }
    match &filter.site {
        Some(site)
            if !blueprint.sites.contains_key(site)
                && lock.is_none_or(|lock| !lock.pins.sites.contains_key(site)) =>
        {
            unknown("site", site.as_str())
        }
        _ => Ok(()),
    }
}

/// `castrum graph`.
pub async fn graph(args: &args::Graph, global: &Global) -> Result<u8, Error> {
    let context = Context::load(&args.blueprint.file)?;
    let (_, desired) = context.resolve(context.lock()?).await?;
    let as_data = (global.output != Format::Table).then_some(GraphFormat::Json);
    let format = match args.format.or(as_data).unwrap_or(GraphFormat::Dot) {
        GraphFormat::Dot => graph::GraphFormat::Dot,
        GraphFormat::Mermaid => graph::GraphFormat::Mermaid,
        GraphFormat::Svg => graph::GraphFormat::Svg,
        GraphFormat::Json => graph::GraphFormat::Json,
    };
    let text = graph_text(&desired, &context.stack, format);
    if args.format.is_none() && global.output == Format::Yaml {
        print_json(
            &serde_json::from_str(&text).map_err(|error| Error::from_error(ErrorClass::Other, &error))?,
            Format::Yaml,
        );
    } else {
        print(&text);
    }
    Ok(exit::SUCCESS)
}

/// `castrum explain wait`.
pub async fn explain_waits(args: &args::Explain, global: &Global) -> Result<u8, Error> {
    let context = Context::load(&args.blueprint.file)?;
    let lock = context.existing_lock()?;
    let cluster = ops::inspect(&context, &Terminal::new(global), Some(lock)).await?;
    ops::warn_without_keyring(&context, &Terminal::new(global), &cluster.preview.observed)?;
    let (world, now, subject) =
        (world(&context, &cluster), cluster.preview.clock.now(), args.subject.as_deref());
    if let Some(subject) = subject.filter(|subject| !is_known_subject(&world, subject)) {
        let error = Error::new(
            ErrorClass::Usage,
            format!("`{subject}` is not a node, a component or a blocked step"),
        );
        return Err(error.hint("use `-f` to specify the blueprint file"));
    }
    let blueprint = args.blueprint.file.display().to_string();
    let question = WaitQuery { about: subject, blueprint: &blueprint, run: cluster.is_running };
    match global.output {
        Format::Table => print(&waits_text(&world, question, &opts(global, now))),
        format => print_json(&waits_json(&world, question, now), format),
    }
    Ok(exit::SUCCESS)
}

fn is_known_subject(world: &ClusterView<'_>, subject: &str) -> bool {
    world.desired.nodes.keys().any(|node| node.as_str() == subject)
        || world.desired.renderer.names().any(|name| name.as_str() == subject)
        || world.plan.blocked.iter().any(|blocked| is_about(subject, &blocked.subject, blocked.node.as_ref()))
        || world
            .plan
            .steps
            .iter()
            .any(|step| is_about(subject, &step.id.clone().into(), step.action.node().as_ref()))
}

/// `castrum wait-for`.
pub async fn wait_for(args: &args::WaitFor, global: &Global) -> Result<u8, Error> {
    let condition: WaitCondition = parse(&args.condition)?;
    let context = Context::load(&args.blueprint.file)?;
    let watcher = Watcher::open(&context, &Terminal::new(global), Duration::from_secs(args.timeout)).await?;
    let desired = &watcher.desired;
    condition.check(desired).map_err(|error| Error::from_error(ErrorClass::Usage, &error))?;
    let (mut last_message, mut awaited) = (String::new(), "the first observation of the cluster".to_owned());
    let is_met = |observed: &Observed, now| {
        let evaluation = condition.evaluate(desired, observed, now);
        let text = format!(
            "{condition}: waiting for {}; last observed: {}\n",
            evaluation.awaited, evaluation.last_seen
        );
        if !evaluation.met && text != last_message {
            note(&text);
            (last_message, awaited) = (text, evaluation.awaited);
        }
        evaluation.met
    };
    if !watcher.until(is_met).await {
        let text = format!("condition `{condition}` was not met within {} s", args.timeout);
        return Err(Error::new(ErrorClass::TimedOut, text).hint(format!("still waiting for {awaited}")));
    }
    if global.output != Format::Table {
        print_json(
            &serde_json::json!({ "format_version": 1, "condition": args.condition, "met": true }),
            global.output,
        );
    }
    Ok(exit::SUCCESS)
}

fn world<'a>(context: &'a Context, cluster: &'a Inspection) -> ClusterView<'a> {
    let Inspection { preview, plan, lock, .. } = cluster;
    ClusterView { desired: &preview.desired, observed: &preview.observed, plan, lock, stack: &context.stack }
}
