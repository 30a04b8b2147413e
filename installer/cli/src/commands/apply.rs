//! `castrum plan`, `apply` and `scale`.

use castrum_engine::ops::{self, ApplyOptions, ApplyResult, Context, Error, Resize, SavedPlan};

use super::{block_on, load};
use crate::args::{self, Format, Global};
use crate::exit;
use crate::output::{note, note_opts, opts, print, print_json};
use crate::terminal::Terminal;
use crate::view::ClusterView;
use crate::view::approval::blocked_removals_text;
use crate::view::changes::Changes;
use crate::view::plan::{plan_json, plan_text};
use crate::view::run_summary::{RunSummary, finish_text};

/// `castrum plan`.
pub async fn plan(args: &args::Plan, global: &Global) -> Result<u8, Error> {
    let context = load(&args.blueprint.file)?;
    let plan = ops::plan(&context, &Terminal::new(global), args.retry).await?;
    let changes = Changes { components: &plan.changes, machines: &plan.machines };
    match global.output {
        Format::Table => print(&plan_text(
            &plan.forecast,
            changes,
            &plan.disruption,
            &plan.observed,
            &opts(global, plan.now),
        )),
        format => print_json(&plan_json(&plan.forecast, changes, &plan.disruption, &plan.observed), format),
    }
    note(&blocked_removals_text(&plan.blocked_removals));
    plan.check()?;
    if let Some(path) = &args.out {
        SavedPlan::write(&context, &plan, args.retry, path)?;
        note(&format!("saved the plan to `{0}`; run `castrum apply {0}` to apply it\n", path.display()));
    }
    Ok(if args.detailed_exitcode && plan.has_differences() { exit::DIFFERENCES } else { exit::SUCCESS })
}

/// Runs `castrum apply` on a blueprint or a saved plan.
pub fn apply(args: &args::Apply, global: &Global) -> Result<u8, Error> {
    let saved = SavedPlan::read(&args.file)?;
    let blueprint = saved.as_ref().map_or(&args.file, |saved| &saved.blueprint).clone();
    block_on(&blueprint, async {
        let context = load(&blueprint)?;
        let options = ApplyOptions { retry: args.retry, saved };
        let result = ops::apply(&context, &Terminal::approving(global, args.yes), options).await?;
        Ok(summarize(&context, &result, global))
    })
}

/// `castrum scale`.
pub async fn scale(args: &args::Scale, global: &Global) -> Result<u8, Error> {
    let resize = Resize::new(&Context::load(&args.blueprint.file)?, &args.groups.iter().cloned().collect())?;
    note(&resize.context.warnings);
    let result = ops::scale(&resize, &Terminal::approving(global, args.yes)).await?;
    Ok(summarize(&resize.context, &result, global))
}

/// Prints the summary of an applied change and returns the exit code.
pub fn summarize(context: &Context, result: &ApplyResult, global: &Global) -> u8 {
    let ApplyResult { run, desired, lock, events } = result;
    if global.output == Format::Table {
        let world = ClusterView {
            desired,
            observed: &run.outcome.observed,
            plan: &run.outcome.plan,
            lock,
            stack: &context.stack,
        };
        let blueprint = context.project.blueprint_path().display().to_string();
        let finish = RunSummary { world, events, blueprint: &blueprint, code: run.code() };
        note(&finish_text(&finish, &note_opts(global, run.ended_at)));
    }
    run.code()
}
