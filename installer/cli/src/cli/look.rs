//! `status`, `get`, `explain wait`, `wait-for`, `graph`: commands that look and change nothing.

use std::time::Duration;

use castrum_model::names::{NodeName, Role};
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Plan, Waiting, failures_told, plan};
use tokio::time::{Instant, sleep};

use super::args::{Explain, Format, Get, Global, Graph, GraphFormat, Preflight, Status, WaitFor};
use super::context::{Context, assumed_lock};
use super::fault::{Fault, code};
use super::output::{note, opts, print, print_json};
use super::run::{Preview, has_keyring, preview, site_lacks, warn_without_keyring};
use crate::view::World;
use crate::view::get_view::{Filter, Subject, get_json, get_text};
use crate::view::graph_view::{self, graph_text};
use crate::view::preflight_view::{is_clear, preflight_json, preflight_text};
use crate::view::status_view::{node_json, node_text, status_json, status_text};
use crate::view::wait_gate::{Gate, GateError};
use crate::view::wait_view::{Question, is_about, waits_json, waits_text};

/// A cluster that was looked at once.
struct Looked {
    context: Context,
    preview: Preview,
    plan: Plan,
    lock: Lock,
    /// Whether a run is under way.
    run: bool,
}

impl Looked {
    async fn at(context: Context, lock: Option<Lock>) -> Result<Self, Fault> {
        let mut preview = preview(&context, lock.clone()).await?;
        let lock = assumed_lock(&context, lock);
        // A journal that cannot be read says nothing.
        let events = context.project.last_events().unwrap_or_default();
        let run = context.project.is_under_way(&events);
        preview.observed.failures = failures_told(&events, run);
        let plan = plan(&preview.desired, &preview.observed, preview.clock.now());
        let mut plan = plan.map_err(|error| Fault::of(code::BLUEPRINT, &error))?;
        Waiting::told(&events).note(&mut plan);
        Ok(Self { context, preview, plan, lock, run })
    }

    fn world(&self) -> World<'_> {
        World {
            desired: &self.preview.desired,
            observed: &self.preview.observed,
            plan: &self.plan,
            lock: &self.lock,
            stack: &self.context.stack,
        }
    }
}

fn can_wait(world: &World<'_>, about: &str) -> bool {
    world.desired.nodes.keys().any(|node| node.as_str() == about)
        || world.desired.renderer.names().any(|name| name.as_str() == about)
        || world.plan.blocked.iter().any(|blocked| is_about(about, &blocked.subject, blocked.node.as_ref()))
        || world.plan.steps.iter().any(|step| is_about(about, &step.id, step.action.node().as_ref()))
}

/// `castrum explain wait`.
pub(super) async fn explain_waits(args: &Explain, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    let lock = context.existing_lock()?;
    let looked = Looked::at(context, Some(lock)).await?;
    warn_without_keyring(&looked.context, &looked.preview.observed)?;
    let (world, now, about) = (looked.world(), looked.preview.clock.now(), args.about.as_deref());
    if let Some(about) = about.filter(|about| !can_wait(&world, about)) {
        let fault =
            Fault::new(code::USAGE, format!("`{about}` is no node, no component and nothing that waits"));
        return Err(fault.hint("the blueprint is named with `-f`"));
    }
    let blueprint = args.blueprint.file.display().to_string();
    let question = Question { about, blueprint: &blueprint, run: looked.run };
    match global.output {
        Format::Table => print(&waits_text(&world, question, &opts(global, now))),
        format => print_json(&waits_json(&world, question, now), format),
    }
    Ok(code::DONE)
}

/// `castrum status`.
pub(super) async fn status(args: &Status, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    let lock = context.existing_lock()?;
    let looked = Looked::at(context, Some(lock)).await?;
    warn_without_keyring(&looked.context, &looked.preview.observed)?;
    let (world, now) = (looked.world(), looked.preview.clock.now());
    match (&args.node, global.output) {
        (None, Format::Table) => print(&status_text(&world, &opts(global, now))),
        (None, format) => print_json(&status_json(&world, now), format),
        (Some(name), format) => {
            let node: NodeName = name.parse().map_err(|error| Fault::of(code::USAGE, &error))?;
            let unknown = || Fault::new(code::USAGE, format!("the blueprint declares no node `{node}`"));
            match format {
                Format::Table => print(&node_text(&world, &node, &opts(global, now)).ok_or_else(unknown)?),
                format => print_json(&node_json(&world, &node, now).ok_or_else(unknown)?, format),
            }
        }
    }
    Ok(code::DONE)
}

/// `castrum preflight`.
pub(super) async fn preflight(args: &Preflight, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    let lock = context.lock()?;
    let node = args.node.as_ref().map(|node| node.parse::<NodeName>());
    let node = node.transpose().map_err(|error| Fault::of(code::USAGE, &error))?;
    let looked = Looked::at(context, lock).await?;
    if let Some(node) = node.as_ref().filter(|node| !looked.preview.desired.nodes.contains_key(*node)) {
        let fault = Fault::new(code::USAGE, format!("the blueprint declares no node `{node}`"));
        return Err(fault.hint("the blueprint is named with `-f`"));
    }
    warn_without_keyring(&looked.context, &looked.preview.observed)?;
    let lacks = site_lacks(&looked.preview).await;
    let (world, now, node) = (looked.world(), looked.preview.clock.now(), node.as_ref());
    match global.output {
        Format::Table => print(&preflight_text(&world, &lacks, node, &opts(global, now))),
        format => print_json(&preflight_json(&world, &lacks, node, now), format),
    }
    Ok(if is_clear(&world, &lacks, node) { code::DONE } else { code::PREFLIGHT })
}

/// `castrum get`.
pub(super) async fn get(args: &Get, global: &Global) -> Result<u8, Fault> {
    let usage = |error: &dyn std::error::Error| Fault::of(code::USAGE, error);
    let subject: Subject = args.what.parse().map_err(|error| usage(&error))?;
    let role = args.role.as_deref().map(str::parse::<Role>).transpose().map_err(|error| usage(&error))?;
    let group = args.group.as_deref().map(str::parse).transpose().map_err(|error| usage(&error))?;
    let site = args.site.as_deref().map(str::parse).transpose().map_err(|error| usage(&error))?;
    let filter = Filter { role, group, site };
    let context = Context::load(&args.blueprint.file)?;
    let lock = context.lock()?;
    check_filter(&filter, &context, lock.as_ref())?;
    let looked = Looked::at(context, lock).await?;
    let (world, now) = (looked.world(), looked.preview.clock.now());
    match global.output {
        Format::Table => print(&get_text(subject, &world, &filter, &opts(global, now))),
        format => print_json(&get_json(subject, &world, &filter, now), format),
    }
    Ok(code::DONE)
}

/// Rejects a misspelled group or site, which would otherwise give an empty list.
fn check_filter(filter: &Filter, context: &Context, lock: Option<&Lock>) -> Result<(), Fault> {
    let blueprint = &context.blueprint;
    let unknown = |kind: &str, name: &str| {
        let fault = Fault::new(code::USAGE, format!("the blueprint declares no {kind} `{name}`"));
        Err(fault.hint(format!("use a name from `{kind}s` in the blueprint")))
    };
    if let Some(group) = filter.group.as_ref().filter(|group| !blueprint.groups.contains_key(*group)) {
        return unknown("group", group.as_str());
    }
    match &filter.site {
        Some(site)
            if !blueprint.sites.contains_key(site)
                && lock.is_none_or(|lock| !lock.sites.contains_key(site)) =>
        {
            unknown("site", site.as_str())
        }
        _ => Ok(()),
    }
}

/// `castrum wait-for`.
pub(super) async fn wait_for(args: &WaitFor, global: &Global) -> Result<u8, Fault> {
    let usage = |error: GateError| Fault::of(code::USAGE, &error);
    let gate: Gate = args.gate.parse().map_err(usage)?;
    let context = Context::load(&args.blueprint.file)?;
    let (begun, patience) = (Instant::now(), Duration::from_secs(args.timeout));
    let lock = begun_lock(&context, (begun, patience)).await?;
    let watched = super::run::watch(&context, &lock).await?;
    let (engine, desired) = (&watched.engine, &watched.desired);
    gate.check(desired).map_err(usage)?;
    let left = u64::try_from(patience.saturating_sub(begun.elapsed()).as_millis()).unwrap_or(u64::MAX);
    let (mut told, mut awaited) = (String::new(), "a first look at the cluster".to_owned());
    let is_open = |observed: &Observed, now| {
        let seen = gate.evaluate(desired, observed, now);
        let text = format!("{gate} waits for {}, last saw {}\n", seen.awaited, seen.last_seen);
        if !seen.open && text != told {
            note(&text);
            (told, awaited) = (text, seen.awaited);
        }
        seen.open
    };
    if !engine.watch(desired, engine.clock.now().plus(left), is_open).await {
        let text = format!("`{gate}` is not open after {} s", args.timeout);
        return Err(Fault::new(code::TIMED_OUT, text).hint(format!("it waits for {awaited}")));
    }
    if global.output != Format::Table {
        print_json(
            &serde_json::json!({ "format_version": 1, "gate": args.gate, "open": true }),
            global.output,
        );
    }
    Ok(code::DONE)
}

/// The lock file of a cluster. One that is just being made beside this command is waited for: its lock file comes first, then
/// its keyring.
async fn begun_lock(context: &Context, (begun, patience): (Instant, Duration)) -> Result<Lock, Fault> {
    let mut told = false;
    loop {
        let lock = context.lock()?;
        let is_new = lock.as_ref().is_none_or(|lock| lock.founders.is_empty());
        if !is_new || has_keyring(context)? {
            return lock.map_or_else(|| context.existing_lock(), Ok);
        }
        if begun.elapsed() >= patience {
            let missing = context.existing_lock();
            return missing.map_err(|fault| Fault { code: code::TIMED_OUT, ..fault });
        }
        if !std::mem::replace(&mut told, true) {
            note("waits for the cluster to be made\n");
        }
        sleep(BEGIN).await;
    }
}

/// Whether a cluster is being made is looked at this often.
const BEGIN: Duration = Duration::from_millis(500);

/// `castrum graph`.
pub(super) async fn graph(args: &Graph, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    let lock = assumed_lock(&context, context.lock()?);
    let sites = context.sites(&lock).await?;
    let desired = context.desired(&lock, &sites)?;
    let as_data = (global.output != Format::Table).then_some(GraphFormat::Json);
    let format = match args.format.or(as_data).unwrap_or(GraphFormat::Dot) {
        GraphFormat::Dot => graph_view::GraphFormat::Dot,
        GraphFormat::Mermaid => graph_view::GraphFormat::Mermaid,
        GraphFormat::Svg => graph_view::GraphFormat::Svg,
        GraphFormat::Json => graph_view::GraphFormat::Json,
    };
    let text = graph_text(&desired, &context.stack, format);
    if args.format.is_none() && global.output == Format::Yaml {
        print_json(
            &serde_json::from_str(&text).map_err(|error| Fault::of(code::ERROR, &error))?,
            Format::Yaml,
        );
    } else {
        print(&text);
    }
    Ok(code::DONE)
}
