//! `castrum state`: commands that repair a project's state.

use castrum_engine::ops;
use castrum_project::error::Error;
use castrum_state::store::describe_lease;

use super::shared::{load, load_quietly};
use crate::args::{self, Global};
use crate::exit;
use crate::output::{note, note_opts, note_summary, print_result};
use crate::terminal::Terminal;
use crate::view::recover::recovered_text;

pub async fn recover(args: &args::Recover, global: &Global) -> Result<u8, Error> {
    let context = load(global)?;
    let terminal =
        Terminal { accept_host_keys: args.accept_host_keys, ..Terminal::approving(global, args.approval) };
    let Some(run) = Box::pin(ops::recover(&context, &terminal)).await? else { return Ok(exit::SUCCESS) };
    let blueprint = global.file.display().to_string();
    let opts = note_opts(global, run.ended_at);
    note_summary(&recovered_text(&run.outcome.plan, &blueprint, run.failure.is_none(), &opts), global);
    Ok(run.code())
}

pub fn forget(args: &args::Forget, global: &Global) -> Result<u8, Error> {
    ops::forget(&load_quietly(global)?, &Terminal::approving(global, args.approval), &args.name)?;
    note(&format!("`{}` is no longer tracked.\n", args.name));
    print_result(true, global);
    Ok(exit::SUCCESS)
}

pub fn unlock(args: &args::Unlock, global: &Global) -> Result<u8, Error> {
    let terminal = Terminal::approving(global, args.dry_run.into());
    let lease = ops::unlock(&load_quietly(global)?.project, &terminal, &args.id)?;
    note(&format!("broke the lease of {}\n", describe_lease(&lease)));
    print_result(true, global);
    Ok(exit::SUCCESS)
}
