//! `castrum volume`.

use castrum_engine::ops::{self, Context, Error};
use castrum_provider::Clock as _;
use castrum_state::clock::SystemClock;

use super::{load_quietly, parse};
use crate::args::{Format, Global, Volume};
use crate::exit;
use crate::output::{opts, print, print_json, print_result};
use crate::terminal::Terminal;
use crate::view::json::{Document, List};
use crate::view::volume::volumes_table;

pub async fn run(args: &Volume, global: &Global) -> Result<u8, Error> {
    let context = load_quietly(global)?;
    let changed = match args {
        Volume::List => return list(&context, global).await,
        Volume::Move { claim, to, approval } => {
            let target = to.as_deref().map(parse).transpose()?;
            Box::pin(ops::move_volume(
                &context,
                &Terminal::approving(global, *approval),
                claim,
                target.as_ref(),
            ))
            .await?
        }
        Volume::Cancel { claim, dry_run } => {
            Box::pin(ops::cancel_move(&context, &Terminal::approving(global, (*dry_run).into()), claim))
                .await?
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
    match global.output {
        Format::Table => print(&volumes_table(&volumes, &opts(global, SystemClock.now()))),
        format => print_json(&Document::Volumes(List { items: volumes.iter().collect() }).to_value(), format),
    }
    Ok(exit::SUCCESS)
}
