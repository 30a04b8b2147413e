//! `castrum backup`.

use castrum_engine::ops::{
    self, BackupList, BackupOptions, Error, ErrorClass, RestoreOptions, RestoreSelection, Restored,
};
use castrum_provider::Clock as _;
use castrum_state::clock::SystemClock;

use super::apply::summarize;
use super::{load, load_quietly};
use crate::args::{self, Format, Global};
use crate::exit;
use crate::interrupt::interruptible;
use crate::output::{note, opts, print, print_json, print_lines};
use crate::terminal::Terminal;
use crate::view::backup::{backups_json, backups_text};
use crate::view::style::json_line;

pub async fn backup(args: &args::Backup, global: &Global) -> Result<u8, Error> {
    match args {
        args::Backup::Restore(args) => restore(args, global).await,
        args::Backup::Create(args) => run_interruptible(Box::pin(create(args, global))).await,
        args::Backup::List(args) => {
            show(&ops::list_backups(&load_quietly(global)?, args.from.as_deref())?, global);
            Ok(exit::SUCCESS)
        }
        args::Backup::Verify(args) => run_interruptible(Box::pin(verify(args, global))).await,
    }
}

/// Abandons `work` at the first Ctrl-C, which leaves no partial backup.
async fn run_interruptible(work: impl Future<Output = Result<(), Error>>) -> Result<u8, Error> {
    let cancel = interruptible("\nstopping: incomplete backups are discarded\n");
    tokio::select! {
        result = work => result.map(|()| exit::SUCCESS),
        () = cancel.wait() => Ok(ErrorClass::Interrupted.code()),
    }
}

async fn create(args: &args::BackupCreate, global: &Global) -> Result<(), Error> {
    let options = BackupOptions {
        directory: args.to.as_deref(),
        keep: args.keep,
        verify: !args.no_verify,
        skip_younger_than: None,
    };
    let backups =
        ops::take_backups(&load(global)?, &Terminal::approving(global, args.dry_run.into()), options).await?;
    show(&backups, global);
    Ok(())
}

async fn verify(args: &args::BackupVerify, global: &Global) -> Result<(), Error> {
    let context = load(global)?;
    let verified =
        ops::verify_backups(&context, &Terminal::new(global), args.from.as_deref(), &args.names).await?;
    match global.output {
        Format::Table => note("backups verified\n"),
        _ => show(&verified, global),
    }
    Ok(())
}

fn show(list: &BackupList, global: &Global) {
    match global.output {
        Format::Table => print(&backups_text(&list.backups, &list.store, &opts(global, SystemClock.now()))),
        format => print_json(&backups_json(&list.backups, &list.store), format),
    }
}

async fn restore(args: &args::Restore, global: &Global) -> Result<u8, Error> {
    let context = load(global)?;
    let selection = match &args.release {
        _ if args.all => RestoreSelection::All { confirm_lost: args.confirm_lost },
        Some(release) => RestoreSelection::Release(release.clone()),
        None => RestoreSelection::Backups(args.backups.clone()),
    };
    let options = RestoreOptions {
        selection,
        rename: args.rename.clone(),
        from: args.from.clone(),
        from_cluster: args.from_cluster.clone(),
    };
    match Box::pin(ops::restore(&context, &Terminal::approving_plan(global, args.approval), &options)).await?
    {
        Restored::Components(result) => return Ok(summarize(context.platform(), &result, global)),
        Restored::Data(_) if global.output == Format::Table => {}
        // Print a single line, because the restore of a component prints one event per line.
        Restored::Data(restored) => {
            print_lines(&json_line(&backups_json(&restored.backups, &restored.store)), global.output);
        }
    }
    Ok(exit::SUCCESS)
}
