//! Backups of volumes and of the pushed images. See docs/decisions/0030-volume-backups.md.
//!
//! Restic stores the files. An ordinary backup file names the snapshot and holds the repository's password, so that listing,
//! retention and encryption work as for every other backup.

mod create;
mod restore;

use std::collections::BTreeSet;
use std::sync::Arc;

use castrum_config::stack::CommandKind;
use castrum_kube_api::requests::ResticAction;
use castrum_model::names::ClusterId;
use castrum_model::restic::ResticSnapshot;
use castrum_planner::backup::{Backup, BackupSubject};
use castrum_planner::software::Volume;
use castrum_state::backup::{BackupReader, BackupStore, Repository, RepositoryFile, unlocks};
use zeroize::Zeroizing;

use super::restic::{Restic, UnlockedRepository};
use crate::error::Error;
use crate::notifier::Notifier;
use crate::project::context::Context;
use crate::project::stack_features::implementing_component;

pub(crate) use create::back_up_files;
pub(crate) use restore::{ClaimRestore, VolumeRestorer};

pub(crate) fn supports_file_backups(context: &Context) -> bool {
    implementing_component(&context.stack, CommandKind::RunRestic).is_ok()
}

/// A backup of files whose metadata is authenticated.
pub(crate) struct StoredFiles {
    repository: UnlockedRepository,
    snapshot: ResticSnapshot,
    name: String,
}

impl StoredFiles {
    /// Decrypts the backup `name`, and fails if its snapshot is missing.
    pub(crate) async fn open(context: &Context, store: &BackupStore, name: &str) -> Result<Self, Error> {
        let (path, file) = store.open(name)?;
        let mut password = Zeroizing::new(String::new());
        let reader = BackupReader::new(&unlocks(&store.metadata(name)?.cluster)?, &path, file)?;
        let backup = reader.read_all(|bytes| password.push_str(&String::from_utf8_lossy(bytes)))?;
        let Some(files) = &backup.files else {
            return Err(Error::usage(format!("`{name}` is not the backup of a volume or of the images")));
        };

        let claim = backup.volume().map(|volume| &volume.claim);
        let repository = open_repository(context, store, &backup.cluster, claim, password)?;
        if repository.files.size(&RepositoryFile::snapshot(&files.snapshot.id)).await?.is_none() {
            return Err(Error::refused(format!(
                "the snapshot of `{name}` is missing in `{}`",
                repository.files.location()
            ))
            .hint("if you have copied the backups, also copy the directory `restic`"));
        }
        Ok(Self { repository, snapshot: files.snapshot.clone(), name: name.to_owned() })
    }

    /// Reads and authenticates all data in the repository.
    pub(crate) async fn verify(&self, context: &Context, notifier: &dyn Notifier) -> Result<(), Error> {
        self.verify_with(&Restic::new(context, notifier).await?, notifier).await
    }

    async fn verify_with(&self, restic: &Restic<'_>, notifier: &dyn Notifier) -> Result<(), Error> {
        notifier.note(&format!("{}: verifying {}\n", self.repository.label, self.name));
        check(restic, &self.repository, true).await
    }
}

fn open_repository(
    context: &Context,
    store: &BackupStore,
    cluster: &ClusterId,
    claim: Option<&Volume>,
    password: Zeroizing<String>,
) -> Result<UnlockedRepository, Error> {
    let files = Arc::new(Repository::open(store, context.blueprint.state.as_ref(), cluster, claim)?);
    Ok(UnlockedRepository {
        files,
        password,
        label: claim.map_or_else(|| "images".to_owned(), Volume::to_string),
    })
}

async fn check(restic: &Restic<'_>, repository: &UnlockedRepository, all_data: bool) -> Result<(), Error> {
    let checked = restic.run(&restic.master().await?, repository, ResticAction::Check { all_data }).await;
    checked.map(drop).map_err(|error| {
        let location = repository.files.location();
        error.context(format!("the repository `{location}` did not pass its check")).hint(
            "if it is damaged, move it away, so that the next backup starts a new one; `restic repair` can save some of it",
        )
    })
}

/// Frees the space of the snapshots that no backup in `kept` names. `kept` must have all backups of this cluster in `store`.
pub(crate) async fn prune_files(
    context: &Context,
    notifier: &dyn Notifier,
    store: &BackupStore,
    kept: &[Backup],
) -> Result<(), Error> {
    let needed: BTreeSet<_> =
        kept.iter().filter_map(|backup| Some(&backup.files.as_ref()?.snapshot.id)).collect();
    if needed.is_empty() {
        return Ok(());
    }
    let restic = Restic::new(context, notifier).await?;
    let cluster = &restic.access.desired.cluster;
    let keyring = context.project.keyring(cluster)?.open()?;

    let subjects: BTreeSet<_> = kept.iter().map(Backup::subject).collect();
    // A node can spoil the repository of its own volume, which must not keep the others from shrinking.
    let mut outcome = Ok(());
    for subject in &subjects {
        let claim = match subject {
            BackupSubject::Claim(claim) => Some(claim),
            BackupSubject::Images => None,
            _ => continue,
        };
        let repository = open_repository(context, store, cluster, claim, create::password(&keyring, claim))?;
        let mut surplus = repository.files.list("snapshots").await?;
        surplus.retain(|id, _| !needed.contains(id));
        if surplus.is_empty() {
            continue;
        }

        for id in surplus.keys() {
            repository.files.remove(&RepositoryFile::snapshot(id)).await?;
        }
        let pruned = restic.run(&restic.master().await?, &repository, ResticAction::Prune).await;
        outcome = outcome.and(pruned.map(drop).map_err(|error| {
            error.context(format!("failed to free the space of the old backups of {subject}"))
        }));
    }
    outcome
}
