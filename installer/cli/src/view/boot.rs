//! Boot diagnostics: the stages of a node's boot and, if it stopped, the end of its console and a hint.

use castrum_model::boot_log::BootDiagnosis;
use castrum_model::names::NodeName;
use castrum_planner::event::{Event, EventKind};
use castrum_state::text::{clean, utc};

use super::Opts;
use super::style::{Text, Tone, duration};
use super::table::{Table, cell, toned};

/// Renders a boot as a section that follows other text.
pub fn boot_text(node: &NodeName, boot: &BootDiagnosis, opts: &Opts) -> String {
    let mut text = Text::new(opts);
    boot_section(&mut text, node, boot);
    format!("\n{}", text.out)
}

/// Adds a section for each failed boot of a run. A terminal shows at most `limit` of them.
pub(crate) fn failed_boot_sections(text: &mut Text, events: &[Event], limit: usize) {
    let boots = events.iter().filter_map(|event| match &event.kind {
        EventKind::BootFailed { node, boot } => Some((node, boot)),
        _ => None,
    });
    let limit = text.opts.limit(limit);
    for (node, boot) in boots.clone().take(limit) {
        boot_section(text, node, boot);
    }
    if let Some((node, _)) = boots.clone().nth(limit) {
        let rest = boots.count() - limit;
        text.separate();
        text.wrapped(2, &format!("{rest} more did not boot; see `castrum status --node {node}`"));
    }
}

fn boot_section(text: &mut Text, node: &NodeName, boot: &BootDiagnosis) {
    let stopped = boot.stopped_at.map_or_default(|stage| format!(": stopped at stage `{stage}`"));
    text.heading(&format!("Boot of {node}{stopped}"));
    let began = boot.stages.iter().find_map(|stage| stage.at).unwrap_or_default();
    let mut table = Table::new(&["STAGE", "REACHED", "ELAPSED"]);
    for entry in &boot.stages {
        let (reached, elapsed) = match entry.at {
            Some(at) => (cell(utc(at)), format!("+{}", duration(at.since(began)))),
            None if boot.stopped_at == Some(entry.stage) => (toned(Tone::Bad, "not reached"), String::new()),
            None => (cell(""), String::new()),
        };
        table.row([cell(entry.stage.to_string()), reached, cell(elapsed)]);
    }
    text.out.push_str(&table.render(&text.opts));
    let Some(hint) = &boot.hint else { return };
    if !boot.console.is_empty() {
        text.line("  last console lines:");
    }
    for line in &boot.console {
        text.line(&format!("  | {}", clean(line)));
    }
    text.wrapped(8, &format!("  hint: {}", clean(hint)));
}
