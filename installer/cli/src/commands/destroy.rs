//! `castrum destroy`.

use castrum_engine::ops::{self, Context, Error};

use crate::args::{self, Format, Global};
use crate::exit;
use crate::output::{note, note_opts};
use crate::terminal::Terminal;
use crate::view::run_summary::destroyed_text;

/// Deletes the cluster.
pub async fn run(args: &args::Destroy, global: &Global) -> Result<u8, Error> {
    let context = Context::load(&args.blueprint.file)?;
    let Some(run) = ops::destroy(&context, &Terminal::approving(global, args.yes)).await? else {
        note("nothing to destroy: no cluster was created from this blueprint\n");
        return Ok(exit::SUCCESS);
    };
    if global.output == Format::Table {
        let opts = note_opts(global, run.ended_at);
        note(&destroyed_text(&run.outcome.plan, &context.blueprint.name, run.code(), &opts));
    }
    Ok(run.code())
}
