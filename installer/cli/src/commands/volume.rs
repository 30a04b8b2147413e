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
use crate::view::volume::{trash_table, volumes_table};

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
        Volume::Undelete { claim, new_name, dry_run } => {
            let terminal = Terminal::approving(global, (*dry_run).into());
            Box::pin(ops::undelete_volume(&context, &terminal, claim, new_name.as_deref())).await?;
            true
        }
    };

    print_result(changed, global);
    Ok(exit::SUCCESS)
}

async fn list(context: &Context, global: &Global) -> Result<u8, Error> {
    let list = ops::list_volumes(context).await?;
    let document = Document::Volumes { items: &list.volumes, trash: &list.trash };
    print_document(&document, global, |opts| volumes_table(&list.volumes, opts) + &trash_table(&list, opts));
    Ok(exit::SUCCESS)
}
