//! `castrum node`: shell, logs, cordon, drain and replacement of one node.

use std::io::{ErrorKind, IsTerminal as _};
use std::path::Path;

use castrum_engine::ops::{self, AvailabilityOptions, LogQuery};
use castrum_model::availability::Availability;
use castrum_model::names::NodeName;
use castrum_planner::plan::Progress;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_reconcile::Outcome;
use castrum_reconcile::fleet::shell;
use castrum_state::text::clean;
use castrum_transport::ExitStatus;

use super::apply::summarize;
use super::machine;
use super::shared::{load, load_quietly};
use crate::args::{self, Global, Node};
use crate::exit;
use crate::output::{note, note_summary, print, print_data};
use crate::terminal::Terminal;
use crate::view::get::ListKind;
use crate::view::json::Document;
use crate::view::logs::collected_text;

pub async fn run(args: &Node, global: &Global) -> Result<u8, Error> {
    let options = |node: &str, want, reason: &Option<String>| {
        let node = load_quietly(global)?.node_named(node)?;
        let reason = reason.clone();
        Ok::<_, Error>(AvailabilityOptions { node, want, reason, timeout: None, force: false })
    };

    match args {
        Node::List(filter) => super::inspect::get(ListKind::Nodes, filter, global).await,
        Node::Ssh { node, command, .. } => ssh(&load_quietly(global)?, node, command).await,
        Node::Logs { node, component, follow, lines, .. } => {
            logs(node, component.as_deref(), *lines, *follow, global).await
        }
        Node::Console(args) => machine::console(args, global).await,
        Node::Power(args) => machine::power(args, global).await,
        Node::Cordon { cordon: args, dry_run } => {
            let options = options(&args.node, Availability::Cordoned, &args.reason)?;
            set_availability(&options, Terminal::approving(global, (*dry_run).into())).await
        }
        Node::Drain(args) => {
            let options = options(&args.cordon.node, Availability::Drained, &args.cordon.reason)?;
            let options = AvailabilityOptions { timeout: args.timeout, force: args.force, ..options };
            set_availability(&options, Terminal::approving_plan(global, args.approval)).await
        }
        Node::Uncordon { node, dry_run, .. } => {
            let options = options(node, Availability::Active, &None)?;
            set_availability(&options, Terminal::approving(global, (*dry_run).into())).await
        }
        Node::Replace(args) => replace(args, global).await,
    }
}

/// Shows a node's log over SSH, or its collected logs if the node is unreachable.
async fn logs(
    node: &str,
    component: Option<&str>,
    lines: u32,
    follow: bool,
    global: &Global,
) -> Result<u8, Error> {
    let context = load_quietly(global)?;
    let command = ops::log_command(&context.stack, component, lines, follow)?;
    let node = context.node_named(node)?;

    match ops::node_session(&context, &node).await {
        Ok(session) => {
            let command = session.as_root(&command).with_class(ErrorClass::Other)?;
            exit_code(shell::command(&session, &command).await)
        }
        Err(error) if follow => Err(error),
        Err(error) => {
            // The masters may have collected the logs of a node that cannot be reached.
            let query = LogQuery {
                node: Some(node.to_string()),
                component: component.map(str::to_owned),
                lines: lines.max(1),
                ..LogQuery::default()
            };
            let lines = ops::search_logs(&context, &Terminal::new(global), &query).await.unwrap_or_default();
            if lines.is_empty() {
                return Err(error);
            }

            let cause = clean(&error.message);
            note(&format!("warning: {cause}; showing the logs that the masters collected\n"));
            print(&collected_text(&lines));
            Ok(exit::SUCCESS)
        }
    }
}

async fn ssh(context: &Context, node: &str, words: &[String]) -> Result<u8, Error> {
    let session = ops::node_session(context, &context.node_named(node)?).await?;
    if !words.is_empty() {
        // As with `ssh HOST COMMAND...`, the arguments are joined into one line, which `sh` runs.
        return exit_code(shell::command(&session, &words.join(" ")).await);
    }
    if !std::io::stdin().is_terminal() {
        return Err(
            Error::usage("an interactive shell requires a terminal").hint("give a command after `--`")
        );
    }
    let terminal = shell::Terminal::standard().with_class(ErrorClass::Other)?;
    let kind = std::env::var("TERM").ok();
    exit_code(shell::shell(&session, terminal, kind.as_deref()).await)
}

fn exit_code(status: Result<ExitStatus, shell::ShellError>) -> Result<u8, Error> {
    // Treat a broken pipe as success: the reader has exited, as in `castrum node logs NODE | head`.
    if matches!(&status, Err(shell::ShellError::Terminal(error)) if error.kind() == ErrorKind::BrokenPipe) {
        return Ok(exit::SUCCESS);
    }
    match status.with_class(ErrorClass::Other)? {
        ExitStatus::Code(status) => Ok(u8::try_from(status).unwrap_or(ErrorClass::Other.code())),
        ExitStatus::Signal(name) => Err(Error::other(format!("the command was terminated by signal {name}"))),
    }
}

async fn replace(args: &args::Replace, global: &Global) -> Result<u8, Error> {
    let context = load(global)?;
    let node: NodeName = context.node_named(&args.node)?;
    let terminal = Terminal::approving_plan(global, args.approval);
    if !args.cancel {
        let result = ops::replace_node(&context, &terminal, &node).await?;
        return Ok(summarize(context.platform(), &result, global));
    }
    let cancelled = ops::cancel_replacement(&context, &terminal, &node).await?;
    let summary = if cancelled {
        format!("Cancelled the replacement of {node}.\n")
    } else {
        format!("{node} has no pending replacement.\n")
    };
    note_summary(&summary, global);
    print_data(&Document::Cancellation { node: &node, cancelled }, global);
    Ok(exit::SUCCESS)
}

async fn set_availability(options: &AvailabilityOptions, terminal: Terminal<'_>) -> Result<u8, Error> {
    let run = Box::pin(ops::set_availability(&load(terminal.global)?, &terminal, options)).await?;
    note_summary(&availability_text(&terminal.global.file, options, &run.outcome), terminal.global);
    Ok(run.code())
}

/// Describes the result of a cordon, drain or uncordon, with hints on how to resume or undo it.
fn availability_text(file: &Path, options: &AvailabilityOptions, outcome: &Outcome) -> String {
    let node = &options.node;
    let availability = options.want;
    let file = file.display();
    let undo = format!("hint: run `castrum node uncordon {node} -f {file}` to undo this\n");

    let reached = options.is_reached(outcome);
    if reached && availability.is_active() {
        return format!("{node} accepts workloads again\n");
    }
    if reached {
        return format!("{node} is {availability}\n{undo}");
    }

    let blocker = outcome.plan.blocked.iter().find(|blocked| blocked.node.as_ref() == Some(node));
    let reason = match (blocker, outcome.progress) {
        (Some(blocked), _) => {
            format!("waiting for {}; last observed: {}", blocked.waits_for, blocked.last_seen)
        }
        (None, Some(Progress::Converged)) if outcome.observed.nodes.contains_key(node) => {
            "workloads are still running, and Castrum did not wait for them".to_owned()
        }
        (None, _) => "its agent is unreachable".to_owned(),
    };

    let resume = format!(
        "hint: the request is saved in the state; run the same command or `castrum apply {file}` to continue\n"
    );
    let undo = if availability.is_active() { "" } else { &undo };
    format!("{node} is not {availability} yet: {reason}\n{resume}{undo}")
}
