//! `castrum backup` and `castrum etcd`.

use castrum_engine::ops::{
    self, BackupList, BackupOptions, BackupSource, RestoreOptions, RestoreSelection, Restored,
};
use castrum_project::error::Error;

use super::apply::summarize;
use super::shared::{load, load_quietly};
use crate::args::{self, Approval, Format, Global};
use crate::exit;
use crate::output::{note, opts, print, print_json, print_lines, print_result};
use crate::terminal::Terminal;
use crate::view::backup::{backups_json, backups_text, causes_text};
use crate::view::style::{comma_list, json_line};

pub async fn backup(args: &args::Backup, global: &Global) -> Result<u8, Error> {
    match args {
        args::Backup::Create(args) => create(args, global).await,
        args::Backup::List(args) => list(args, global).await,
        args::Backup::Verify(args) => verify(args, global).await,
        args::Backup::Restore(args) => restore(args, global).await,
        args::Backup::Delete(args) => delete(args, global).await,
        args::Backup::Cancel(args) => cancel(args, global).await,
    }
}

pub async fn etcd(args: &args::Etcd, global: &Global) -> Result<u8, Error> {
    let args::Etcd::Recover { confirm_lost, approval } = args;
    let context = load(global)?;
    let terminal = Terminal::approving(global, *approval);

    let confirmed = confirm_lost.iter().cloned().collect();
    let result = Box::pin(ops::recover_etcd(&context, &terminal, &confirmed)).await?;
    Ok(summarize(context.platform(), &result, global))
}

async fn create(args: &args::BackupCreate, global: &Global) -> Result<u8, Error> {
    let options = BackupOptions {
        releases: args.releases.clone(),
        claims: args.claims.clone(),
        components: args.components.clone(),
        directory: args.to.clone(),
        keep: args.keep,
    };
    let terminal = terminal(global, args.dry_run.into());
    let created = Box::pin(ops::take_backups(&load(global)?, &terminal, &options)).await?;

    show(&created, !created.backups.is_empty(), global);
    exit_code(created)
}

async fn list(args: &args::BackupSource, global: &Global) -> Result<u8, Error> {
    let list = Box::pin(ops::list_backups(&load_quietly(global)?, &source(args))).await?;

    show(&list, true, global);
    note(&causes_text(&list));
    if list.backups.is_empty() && args.from_node.is_none() {
        note("hint: list a master's own snapshots of etcd with `--from-node NODE`\n");
    }
    if !list.other_clusters.is_empty() {
        note(&format!(
            "note: the store has backups of other clusters: {}\nhint: list them with `--from-cluster ID`\n",
            comma_list(&list.other_clusters)
        ));
    }
    exit_code(list)
}

async fn verify(args: &args::BackupVerify, global: &Global) -> Result<u8, Error> {
    let source = BackupSource { directory: args.from.clone(), ..BackupSource::default() };
    let terminal = terminal(global, Approval::default());
    let tested = Box::pin(ops::verify_backups(&load(global)?, &terminal, &source, &args.names)).await?;

    show(&tested, !tested.backups.is_empty(), global);
    exit_code(tested)
}

async fn restore(args: &args::Restore, global: &Global) -> Result<u8, Error> {
    let context = load(global)?;
    let selection = match (&args.release, &args.claim) {
        _ if args.all => {
            RestoreSelection::All { confirm_lost: args.confirm_lost, snapshots: args.snapshots.clone() }
        }
        (Some(release), _) => RestoreSelection::Release(release.clone()),
        (None, Some(claim)) => RestoreSelection::Claim(claim.clone()),
        (None, None) => RestoreSelection::Backups(args.backups.clone()),
    };
    let options = RestoreOptions {
        selection,
        rename: args.rename.clone(),
        source: source(&args.source),
        save_first: !args.allow_data_loss,
    };
    let terminal =
        Terminal { allow_data_loss: args.allow_data_loss, ..Terminal::approving(global, args.approval) };

    match Box::pin(ops::restore(&context, &terminal, &options)).await? {
        Restored::Components(result) => Ok(summarize(context.platform(), &result, global)),
        Restored::Data(restored) => {
            // Print a single line, because the restore of a component prints one event per line.
            if global.output != Format::Table {
                print_lines(&json_line(&backups_json(&restored)), global.output);
            }
            exit_code(*restored)
        }
    }
}

async fn delete(args: &args::BackupDelete, global: &Global) -> Result<u8, Error> {
    let source = BackupSource { directory: args.from.clone(), ..BackupSource::default() };
    let terminal = Terminal { allow_data_loss: args.allow_data_loss, ..terminal(global, args.approval) };
    let deleted = Box::pin(ops::delete_backups(&load(global)?, &terminal, &source, &args.names)).await?;

    show(&deleted, false, global);
    exit_code(deleted)
}

async fn cancel(args: &args::BackupCancel, global: &Global) -> Result<u8, Error> {
    let terminal = Terminal::approving(global, args.approval);
    let changed = Box::pin(ops::cancel_backup_jobs(&load(global)?, &terminal, args.job.as_deref())).await?;
    print_result(changed, global);
    Ok(exit::SUCCESS)
}

fn terminal(global: &Global, approval: Approval) -> Terminal<'_> {
    let interrupt_message = "\nstopping: unfinished work is discarded\n";
    Terminal { interrupt_message, ..Terminal::approving(global, approval) }
}

fn source(args: &args::BackupSource) -> BackupSource {
    BackupSource {
        directory: args.directory.clone(),
        node: args.from_node.clone(),
        cluster: args.from_cluster.clone(),
    }
}

fn show(list: &BackupList, has_table: bool, global: &Global) {
    if global.output != Format::Table {
        print_json(&backups_json(list), global.output);
    } else if has_table {
        print(&backups_text(list, &opts(global, castrum_provider::now())));
    }
}

fn exit_code(list: BackupList) -> Result<u8, Error> {
    list.failure.map_or(Ok(exit::SUCCESS), Err)
}
