//! `castrum node power` and `castrum node console`, which reach a node's machine through its provider.

use castrum_engine::ops::{self, NodeConsole, PowerAction, PowerChange, PowerOptions};
use castrum_model::names::NodeName;
use castrum_project::error::Error;
use castrum_provider::{BootDevice, PowerState};

use super::shared::{load_quietly, parse};
use crate::args::{self, Format, Global, Power, PowerStart, PowerStop};
use crate::exit;
use crate::output::{note, note_summary, print, print_data, print_line, write_error};
use crate::terminal::Terminal;
use crate::view::json::Document;

pub async fn power(args: &Power, global: &Global) -> Result<u8, Error> {
    let (node, action, stop, start) = match args {
        Power::On { node, start, dry_run } => {
            let stop = PowerStop { approval: (*dry_run).into(), ..PowerStop::default() };
            (node, PowerAction::On, stop, *start)
        }
        Power::Off { node, stop } => (node, PowerAction::Off, *stop, PowerStart::default()),
        Power::Cycle { node, stop, start } => (node, PowerAction::Cycle, *stop, *start),
    };
    let options = PowerOptions {
        node: parse(node)?,
        action,
        force: stop.force,
        boot_device: start.boot_device.map(|device| match device {
            args::BootDevice::Disk => BootDevice::Disk,
            args::BootDevice::Network => BootDevice::Network,
            args::BootDevice::Cd => BootDevice::Cd,
        }),
        allow_quorum_loss: stop.allow_quorum_loss,
    };

    let context = load_quietly(global)?;
    let change = ops::set_power(&context, &Terminal::approving(global, stop.approval), &options).await?;

    note_summary(&power_text(&options, &change), global);
    let PowerChange { before, after } = change;
    print_data(&Document::Power { node: &options.node, action, before, power: after }, global);
    Ok(exit::SUCCESS)
}

fn power_text(options: &PowerOptions, change: &PowerChange) -> String {
    let node = &options.node;
    match options.action {
        PowerAction::Off => format!("{node} is off\nnote: the next `castrum apply` powers it on again\n"),
        PowerAction::On if change.before == PowerState::On && options.boot_device.is_some() => {
            format!("{node} is already on; the boot device applies to its next boot\n")
        }
        PowerAction::On if change.before == PowerState::On => format!("{node} is already on\n"),
        PowerAction::On | PowerAction::Cycle => {
            format!(
                "{node} is starting\nhint: `castrum wait-for node/{node}/healthy` waits until it is healthy\n"
            )
        }
    }
}

pub async fn console(args: &args::Console, global: &Global) -> Result<u8, Error> {
    let node: NodeName = parse(&args.node)?;
    let mut console = NodeConsole::open(&load_quietly(global)?, &node, args.follow).await?;
    let log = &console.log;
    let lines = &log.console[log.console.len().saturating_sub(args.lines)..];
    if global.output != Format::Table && !args.follow {
        print_data(&Document::Console { node: &node, stages: &log.stages, lines }, global);
        return Ok(exit::SUCCESS);
    }
    if log.console.is_empty() {
        note(&format!("the provider has no console output of {node}\n"));
    }
    print_console(&node, lines, global.output);
    // A write error means that the reader has exited, as in `castrum node console NODE --follow | head`.
    while args.follow && write_error().is_none() {
        print_console(&node, console.next_lines().await?, global.output);
    }
    Ok(exit::SUCCESS)
}

fn print_console(node: &NodeName, lines: &[String], format: Format) {
    for line in lines {
        if format == Format::Table {
            print(&format!("{line}\n"));
        } else {
            print_line(&Document::ConsoleLine { node, line }, format);
        }
    }
}
