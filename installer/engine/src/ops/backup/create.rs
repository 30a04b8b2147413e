//! Takes, lists and verifies backups of the cluster's replicated stores, such as etcd, and of its releases, volumes and images.

use std::path::Path;

use castrum_planner::backup::BackupSubject;
use castrum_state::backup::BackupStore;

use crate::backup::cluster::{
    BackupList, BackupOptions, back_up_cluster, backup_context, newest, require_data,
};
use crate::backup::files::StoredFiles;
use crate::backup::releases::verify_release;
use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, Frontend};
use crate::change::operation::Operation;
use crate::error::Error;
use crate::project::context::Context;

/// Backs up all data of the cluster, then prunes to `options.keep` backups each. Cancel-safe.
pub async fn take_backups(
    context: &Context,
    frontend: &dyn Frontend,
    options: BackupOptions<'_>,
) -> Result<BackupList, Error> {
    let record = require_data(context)?;
    let _operation = Operation::begin(context, frontend, "backup")?;
    let store = BackupStore::for_project(&context.project, options.directory).name();
    let pruning = options
        .keep
        .map(|keep| format!(", and deletes all but the newest {keep} of each component, release and volume"));
    approve(
        frontend,
        Confirmation::Implied(&format!(
            "This stores new backups in `{store}`{}.",
            pruning.unwrap_or_default()
        )),
    )?;
    back_up_cluster(context, frontend, record, options).await
}

/// Lists the backups in `directory`, or those stored with the project's state.
pub fn list_backups(context: &Context, directory: Option<&Path>) -> Result<BackupList, Error> {
    let store = BackupStore::for_project(&context.project, directory);
    Ok(BackupList { backups: store.list()?, store: store.name() })
}

/// Test-restores the named backups (default: the newest of each subject), until one fails.
pub async fn verify_backups(
    context: &Context,
    frontend: &dyn Frontend,
    directory: Option<&Path>,
    names: &[String],
) -> Result<BackupList, Error> {
    let record = require_data(context)?;
    let store = BackupStore::for_project(&context.project, directory);
    let names = if names.is_empty() {
        newest(context, &record, &store)?.into_iter().map(|backup| backup.name).collect()
    } else {
        names.to_vec()
    };
    if names.is_empty() {
        let text = format!("there is no backup of this cluster in `{}`", store.name());
        return Err(Error::other(text).hint("create one with `castrum backup create`"));
    }

    let cluster = backup_context(context, frontend, record, &store).await?;
    let mut verified = Vec::new();
    for name in names {
        let backup = store.metadata(&name)?;
        match backup.subject() {
            BackupSubject::Component(_) => drop(cluster.verify(&name).await?),
            BackupSubject::Release(_) => verify_release(context, frontend, &store, &backup).await?,
            BackupSubject::Claim(_) | BackupSubject::Images => {
                Box::pin(StoredFiles::open(context, &store, &name).await?.verify(context, frontend)).await?;
            }
        }
        verified.push(backup);
    }
    Ok(BackupList::new(&store, verified))
}
