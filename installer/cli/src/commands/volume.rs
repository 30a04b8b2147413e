//! `castrum volume`.

use castrum_engine::ops;
use castrum_project::context::Context;
use castrum_project::error::Error;

use super::shared::{load_quietly, parse};
use crate::args::{Global, Volume};
use crate::exit;
use crate::output::{print_document, print_result};
use crate::terminal::Terminal;
use crate::view::json::Document;
use crate::view::volume::volumes_table;

pub async fn run(args: &Volume, global: &Global) -> Result<u8, Error> {
    let context = load_quietly(global)?;
    let changed = match args {
        Volume::List => return list(&context, global).await,
        Volume::Move { claim, to, approval } => {
            let target = to.as_deref().map(parse).transpose()?;
            let terminal = Terminal::approving(global, *approval);
            Box::pin(ops::move_volume(&context, &terminal, claim, target.as_ref())).await?
        }
        Volume::Cancel { claim, dry_run } => {
            let terminal = Terminal::approving(global, (*dry_run).into());
            Box::pin(ops::cancel_move(&context, &terminal, claim)).await?
        }
        Volume::Repair(approval) => {
            ops::repair_volumes(&context, &Terminal::approving(global, *approval)).await?
        }
    };

    print_result(changed, global);
    Ok(exit::SUCCESS)
}

async fn list(context: &Context, global: &Global) -> Result<u8, Error> {
    let volumes = ops::list_volumes(context).await?;
    print_document(&Document::Volumes { items: &volumes }, global, |opts| volumes_table(&volumes, opts));
    Ok(exit::SUCCESS)
}
