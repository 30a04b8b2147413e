//! Replaces the data of replicated stores, such as etcd, with backups. [`data`] restores claims and
//! images, and [`rebuild`] a whole cluster.
//!
//! ```text
//! read the snapshots ──▶ safety checks ──▶ approval ──▶ new epoch ──▶ copy to the default store ──▶ record in the state file ──▶ apply
//! ```
//!
//! Nothing changes before the restore is recorded in the state file. After that, every `apply` continues it.

mod components;
mod data;
mod handover;
mod options;
mod rebuild;
mod survivor;

use castrum_kube_api::requests::StorageQuery;
use castrum_project::context::Context;
use castrum_project::error::Error;

use super::list::BackupList;
use crate::access::volumes::{can_move_volumes, inspect_volumes, reassign_misplaced};
use crate::backup::preconditions::require_data;
use crate::backup::recovery::{fetch_keyring, refuse_outdated_keyring};
use crate::backup::runner::BackupRunner;
use crate::change::execute::ApplyResult;
use crate::change::frontend::Frontend;
use crate::change::operation::Operation;
use components::{choose_named, restore_components};

pub use options::{RestoreOptions, RestoreSelection};
pub use survivor::recover_etcd;

/// The result of [`restore`].
pub enum Restored {
    /// The run that restored components, or the last run of a rebuild.
    Components(Box<ApplyResult>),
    /// The backups of claims and images that were restored, and those of the data that they replaced.
    Data(Box<BackupList>),
}

/// Restores backups, or continues a restore that has begun.
pub async fn restore(
    context: &Context,
    frontend: &dyn Frontend,
    options: &RestoreOptions,
) -> Result<Restored, Error> {
    if options.source.cluster.is_none() && context.record()?.is_none() {
        let path = context.project.lock_path();
        let text =
            format!("the lock file `{}` is missing, so the cluster to restore is unknown", path.display());
        return Err(Error::other(text)
            .hint("check it out from version control; `castrum apply` would create an empty cluster"));
    }

    require_data(context)?;
    let operation = Operation::begin(context, frontend, "backup restore")?;
    if !frontend.is_dry_run() {
        fetch_keyring(context, frontend, &options.source).await?;
    }
    let runner = BackupRunner::open(context, frontend, &options.source).await?;
    let store = runner.store();
    refuse_outdated_keyring(store).await?;

    let backups = match &options.selection {
        RestoreSelection::Backups(names) => choose_named(frontend, store, names).await?,
        RestoreSelection::Release(name) => data::newest_of_release(&operation, &runner, name).await?,
        RestoreSelection::Claim(claim) => data::newest_of_claim(frontend, store, claim).await?,
        RestoreSelection::All { confirm_lost, snapshots } => {
            let run = rebuild::rebuild(&operation, &runner, &options.source, snapshots, *confirm_lost);
            let result = run.await?;
            return Ok(Restored::Components(Box::new(result)));
        }
    };

    let (components, data): (Vec<_>, Vec<_>) =
        backups.into_iter().partition(|backup| backup.component().is_some());
    if components.is_empty() {
        let restored = data::restore_data(&operation, &runner, &data, options).await?;
        return Ok(Restored::Data(Box::new(restored)));
    }
    if let Some(backup) = data.first() {
        let text = format!(
            "`{}` is a backup of {}, and cannot be restored together with a component",
            backup.name,
            backup.subject()
        );
        return Err(Error::usage(text)
            .hint("restore the components first, and then the rest with a second `castrum backup restore`"));
    }
    if options.rename.is_some() {
        return Err(Error::usage("a component cannot be restored under another name").hint("remove `--as`"));
    }

    let result = restore_components(&operation, store, &components, None).await?;
    if can_move_volumes(context.platform()) {
        locate_volumes(context, frontend).await;
        frontend.note(
            "note: the files in claims were not changed; `castrum apply` restores those that are lost\n",
        );
    }
    Ok(Restored::Components(Box::new(result)))
}

/// A volume that has moved since the backup is no longer where the restored objects say.
async fn locate_volumes(context: &Context, frontend: &dyn Frontend) {
    let located = async {
        reassign_misplaced(context, frontend, &inspect_volumes(context, &StorageQuery::default()).await?)
            .await
    };
    if let Err(error) = located.await {
        frontend.warn("cannot check where the volumes are", &error);
        frontend.hint("run `castrum volume repair` once the nodes are ready");
    }
}
