//! `castrum node`: shell, logs, cordon, drain and replacement of one node.

use std::io::IsTerminal as _;
use std::path::Path;

use castrum_engine::fleet::shell;
use castrum_engine::ops::{self, AvailabilityOptions, Context, Error, ErrorClass};
use castrum_engine::reconcile::Outcome;
use castrum_model::availability::Availability;
use castrum_model::names::NodeName;
use castrum_planner::plan::Progress;
use castrum_transport::ExitStatus;
use serde_json::json;

use super::apply::summarize;
use super::{load, parse};
use crate::args::{self, Format, Global, Node};
use crate::exit;
use crate::output::{note, print_json};
use crate::terminal::Terminal;

/// Runs a `node` subcommand.
pub async fn run(args: &Node, global: &Global) -> Result<u8, Error> {
    let file = args.file();
    let wanted = |node: &str, want, reason: Option<&String>| {
        Ok::<_, Error>(AvailabilityOptions {
            node: parse(node)?,
            want,
            reason: reason.cloned(),
            timeout: None,
            force: false,
        })
    };
    match args {
        Node::Ssh { node, command, .. } => ssh(&Context::load(file)?, node, command).await,
        Node::Logs { node, component, follow, lines, .. } => {
            let context = Context::load(file)?;
            let line = ops::log_command(&context, component.as_deref(), *lines, *follow)?;
            ssh(&context, node, &[line]).await
        }
        Node::Cordon(args) => {
            let wanted = wanted(&args.node, Availability::Cordoned, args.reason.as_ref())?;
            set_availability(file, &wanted, Terminal::new(global)).await
        }
        Node::Drain(args) => {
            let wanted = wanted(&args.aside.node, Availability::Drained, args.aside.reason.as_ref())?;
            let wanted = AvailabilityOptions { timeout: args.timeout, force: args.force, ..wanted };
            set_availability(file, &wanted, Terminal::approving(global, args.yes)).await
        }
        Node::Uncordon { node, .. } => {
            set_availability(file, &wanted(node, Availability::Active, None)?, Terminal::new(global)).await
        }
        Node::Replace(args) => replace(args, global).await,
    }
}

async fn ssh(context: &Context, node: &str, words: &[String]) -> Result<u8, Error> {
    let session = ops::node_session(context, &parse(node)?).await?;
    if !words.is_empty() {
        // As with `ssh HOST COMMAND...`, the words are one line for the node's shell.
        return exit_code(shell::command(&session, &words.join(" ")).await);
    }
    if !std::io::stdin().is_terminal() {
        return Err(Error::new(ErrorClass::Usage, "there is no terminal for a shell")
            .hint("give a command after `--`"));
    }
    let terminal = shell::Terminal::standard().map_err(|error| Error::of(ErrorClass::Other, &error))?;
    let kind = std::env::var("TERM").ok();
    exit_code(shell::shell(&session, terminal, kind.as_deref()).await)
}

fn exit_code(status: Result<ExitStatus, shell::ShellError>) -> Result<u8, Error> {
    // The reader of our output has exited, as in `castrum node logs NODE | head`.
    if matches!(&status, Err(shell::ShellError::Terminal(error)) if error.kind() == std::io::ErrorKind::BrokenPipe)
    {
        return Ok(exit::SUCCESS);
    }
    match status.map_err(|error| Error::of(ErrorClass::Other, &error))? {
        ExitStatus::Code(status) => Ok(u8::try_from(status).unwrap_or(ErrorClass::Other.code())),
        ExitStatus::Signal(name) => {
            Err(Error::new(ErrorClass::Other, format!("the command was ended by signal {name}")))
        }
    }
}

async fn replace(args: &args::Replace, global: &Global) -> Result<u8, Error> {
    let context = load(&args.blueprint.file)?;
    let node: NodeName = parse(&args.node)?;
    let terminal = Terminal::approving(global, args.yes);
    if !args.cancel {
        return Ok(summarize(&context, &ops::replace_node(&context, &terminal, &node).await?, global));
    }
    let pinned = ops::cancel_replacement(&context, &terminal, &node).await?;
    match global.output {
        Format::Table if pinned => note(&format!("{node} keeps its machine.\n")),
        Format::Table => note(&format!("No replacement of {node} is pinned.\n")),
        format => print_json(&json!({ "format_version": 1, "node": node, "cancelled": pinned }), format),
    }
    Ok(exit::SUCCESS)
}

async fn set_availability(
    file: &Path,
    wanted: &AvailabilityOptions,
    terminal: Terminal<'_>,
) -> Result<u8, Error> {
    let run = ops::set_availability(&load(file)?, &terminal, wanted).await?;
    if terminal.global.output == Format::Table {
        note(&availability_text(file, wanted, &run.outcome));
    }
    Ok(run.code())
}

/// How it ended, and how it is undone or gone on with.
fn availability_text(file: &Path, wanted: &AvailabilityOptions, outcome: &Outcome) -> String {
    let (node, want, file) = (&wanted.node, wanted.want, file.display());
    let undo = format!("hint: `castrum node uncordon {node} -f {file}` undoes it\n");
    let reached = wanted.is_reached(outcome);
    if reached && want.is_active() {
        return format!("{node} takes workload again\n");
    }
    if reached {
        return format!("{node} is {want}\n{undo}");
    }
    let waits = outcome.plan.blocked.iter().find(|blocked| blocked.node.as_ref() == Some(node));
    let why = match (waits, outcome.progress) {
        (Some(blocked), _) => format!("it waits for {}; last seen: {}", blocked.waits_for, blocked.last_seen),
        (None, Some(Progress::Converged)) if outcome.observed.nodes.contains_key(node) => {
            "workload is left, and was not waited for".to_owned()
        }
        (None, _) => "its agent is not heard".to_owned(),
    };
    let go_on = format!(
        "hint: it is pinned as wanted: the same command goes on with it, and so does `castrum apply {file}`\n"
    );
    format!("{node} is not {want} yet: {why}\n{go_on}{}", if want.is_active() { "" } else { &undo })
}
