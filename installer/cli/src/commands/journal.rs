//! `castrum run list`, `events` and `timeline`.

use castrum_engine::ops::{self, JournalWatch};
use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::event::{Event, EventKind};
use castrum_project::error::Error;
use castrum_project::files::{check_replaceable, write_file};
use castrum_state::store::runs;

use super::shared::{load_quietly, parse};
use crate::args::{self, Format, Global};
use crate::exit;
use crate::output::{self, note, opts, print, print_document, print_lines, print_view};
use crate::terminal::Terminal;
use crate::view::events::{EventFilter, RunInfo, events_ndjson, events_text, journal_entry, runs_table};
use crate::view::json::{Document, timeline_json};
use crate::view::timeline::{timeline, timeline_svg, timeline_text};

pub fn list(global: &Global) -> Result<u8, Error> {
    let terminal = Terminal::new(global);
    let project = ops::journal_project(&global.file, &global.inputs, &terminal)?;
    let all = runs(ops::read_events(&project, &terminal)?);
    let items: Vec<_> = all.iter().map(|run| RunInfo::new(run, project.is_run_in_progress(run))).collect();
    print_document(&Document::Runs { items: &items }, global, |opts| runs_table(&items, opts));
    Ok(exit::SUCCESS)
}

pub async fn events(args: &args::Events, global: &Global) -> Result<u8, Error> {
    let terminal = Terminal::new(global);
    let project = ops::journal_project(&global.file, &global.inputs, &terminal)?;

    let node: Option<NodeName> = args.node.as_deref().map(parse).transpose()?;
    let mut filter = EventFilter { node, ..EventFilter::default() };
    let mut events = ops::read_events(&project, &terminal)?;
    if !args.all {
        filter.run = events.last().map(|event| event.run.clone());
    }
    show(&events, &filter, global);
    if !args.follow {
        return Ok(exit::SUCCESS);
    }

    // Also follow runs that start later.
    filter.run = None;
    let changed = JournalWatch::new(&project)?;
    loop {
        changed.wait().await;
        let newer = ops::read_events(&project, &terminal)?;
        let new_events = newer.get(events.len()..).unwrap_or_default();
        let started = newer.iter().rfind(|event| matches!(event.kind, EventKind::RunStarted { .. }));
        let started = started.map_or(Timestamp(0), |event| event.at);

        match global.output {
            Format::Table => {
                let shown = new_events.iter().filter(|event| filter.matches(event));
                for line in shown.filter_map(|event| journal_entry(event, started, &opts(global, event.at))) {
                    print(&format!("{line}\n"));
                }
            }
            format => print_lines(&events_ndjson(new_events, &filter), format),
        }

        if output::write_error().is_some() {
            return Ok(exit::SUCCESS);
        }
        events = newer;
    }
}

fn show(events: &[Event], filter: &EventFilter, global: &Global) {
    match global.output {
        Format::Table if events.is_empty() => note("there are no events yet\n"),
        Format::Table => print(&events_text(events, filter, &opts(global, castrum_provider::now()))),
        format => print_lines(&events_ndjson(events, filter), format),
    }
}

pub fn show_timeline(args: &args::Timeline, global: &Global) -> Result<u8, Error> {
    let context = load_quietly(global)?;
    let run = ops::find_run(ops::read_events(&context.project, &Terminal::new(global))?, args.run.as_deref());
    let timeline = run.and_then(|run| timeline(&run, Some(&context.stack))).ok_or_else(|| {
        Error::other("there is no such run in the journal").hint("`castrum run list` lists the runs")
    })?;
    if let Some(path) = &args.svg {
        check_replaceable(path, "an SVG image", |start| start.starts_with("<svg"))?;
        write_file(path, timeline_svg(&timeline).as_bytes(), 0o644)?;
    }
    let now = castrum_provider::now();
    print_view(global, now, |opts| timeline_text(&timeline, opts), || timeline_json(&timeline));
    Ok(exit::SUCCESS)
}
