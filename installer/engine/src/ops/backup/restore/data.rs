//! Restores releases, volumes and images in a running cluster.

use std::path::{Path, PathBuf};

use castrum_model::names::ClusterId;
use castrum_planner::backup::{Backup, BackupSubject, RestoreRefusal};
use castrum_planner::lock::StateChange;
use castrum_planner::software::Volume;
use castrum_state::backup::BackupStore;

use super::{LocatedBackup, RestoreOptions, RestoreSelection};
use crate::access::volumes::lost_among;
use crate::backup::cluster::newest_of_cluster;
use crate::backup::files::{ClaimRestore, StoredFiles, VolumeRestorer};
use crate::backup::releases::{Releases, RunningRelease, charts};
use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, DataRestore};
use crate::change::operation::Operation;
use crate::error::{Error, ErrorClass};
use crate::project::context::Context;

/// The name of the newest backup from the release's hook, or else those of the newest backups of its claims.
pub(super) fn newest_of_release(
    context: &Context,
    store: &BackupStore,
    release: &str,
) -> Result<Vec<PathBuf>, Error> {
    let mut backups = newest_of_cluster(&context.existing_record()?, store)?;
    let subject = BackupSubject::Release(release.to_owned());
    if backups.iter().any(|backup| backup.subject() == subject) {
        backups.retain(|backup| backup.subject() == subject);
    } else {
        backups.retain(|backup| {
            backup.volume().is_some_and(|volume| volume.release.as_deref() == Some(release))
        });
    }
    if backups.is_empty() {
        return Err(Error::usage(format!(
            "there is no backup of the release `{release}` in `{}`",
            store.name()
        ))
        .hint("`castrum backup list` shows the backups"));
    }
    Ok(backups.into_iter().map(|backup| backup.name.into()).collect())
}

/// After a confirmation, replaces data with authenticated backups. `from` is another cluster whose backups are accepted.
pub(super) async fn restore_data(
    operation: &Operation<'_>,
    found: Vec<LocatedBackup>,
    options: &RestoreOptions,
    from: Option<&ClusterId>,
) -> Result<Vec<Backup>, Error> {
    let Operation { context, frontend, .. } = *operation;
    let pins = context.existing_record()?.pins;
    let backups: Vec<_> = found.iter().map(|found| found.backup.clone()).collect();
    if let Some(foreign) =
        backups.iter().find(|backup| backup.cluster != pins.cluster_id && from != Some(&backup.cluster))
    {
        return Err(RestoreRefusal::OtherCluster {
            found: foreign.cluster.clone(),
            expected: pins.cluster_id,
        }
        .into());
    }

    let releases = Releases::connect(context, frontend).await?;
    let mut planned = Vec::new();
    for backup in &backups {
        planned.push(DataRestore { backup, target: target_of(backup, backups.len(), options, &releases)? });
    }

    let mut images = None;
    let mut claims = Vec::new();
    let mut hooks = Vec::new();
    for (found, DataRestore { backup, target }) in found.into_iter().zip(&planned) {
        let store =
            found.external.clone().unwrap_or_else(|| BackupStore::for_project(&context.project, None));
        match (target, backup.volume()) {
            (BackupSubject::Release(name), _) => {
                hooks.push((name, Box::pin(check_release(context, &releases, backup, name)).await?, found));
            }
            (BackupSubject::Claim(target), Some(origin)) => {
                let files = StoredFiles::open(context, &store, &backup.name).await?;
                claims.push(ClaimRestore { files, origin: origin.clone(), target: target.clone() });
            }
            _ => images = Some(StoredFiles::open(context, &store, &backup.name).await?),
        }
    }
    let mut restorer = None;
    if images.is_some() || !claims.is_empty() {
        let connected = restorer.insert(Box::pin(VolumeRestorer::connect(context, frontend)).await?);
        for claim in &claims {
            connected.check(&claim.target).await?;
        }
    }

    approve(frontend, Confirmation::RestoreData { cluster: &pins.cluster_name, restores: &planned })?;
    if let Some(restorer) = &restorer {
        if let Some(images) = &images {
            restorer.restore_images(images).await?;
        }
        Box::pin(restorer.restore(&claims)).await?;
    }
    for (name, target, found) in hooks {
        match target {
            HookTarget::Running(release) => run_restore_hook(operation, name, &release, found).await?,
            HookTarget::Lost(claims) => {
                let hint = format!(
                    "`{name}` may now run without its data; restore `{}` into it again",
                    found.backup.name
                );
                let restored =
                    Box::pin(restore_lost_release(operation, &releases, name, &claims, found)).await;
                restored.map_err(|error| error.hint(hint))?;
            }
        }
    }
    Ok(backups)
}

/// A release into which a hook can restore a backup.
enum HookTarget<'a> {
    Running(RunningRelease<'a>),
    /// Its pod cannot start until these claims have empty volumes.
    Lost(Vec<Volume>),
}

async fn check_release<'a>(
    context: &Context,
    releases: &'a Releases<'_>,
    backup: &Backup,
    name: &str,
) -> Result<HookTarget<'a>, Error> {
    let error = match releases.target_of(backup, name, &charts(context).await?).await {
        Ok(running) => return Ok(HookTarget::Running(running)),
        Err(error) => error,
    };
    let Some(release) = releases.installed(name).filter(|_| error.class == ErrorClass::Software) else {
        return Err(error);
    };

    let lost = lost_among(context, &release.volumes).await?;
    if lost.is_empty() {
        return Err(
            error.hint("if its node is dead, first run `castrum node replace NODE --allow-data-loss`")
        );
    }
    Ok(HookTarget::Lost(lost))
}

async fn restore_lost_release(
    operation: &Operation<'_>,
    releases: &Releases<'_>,
    name: &str,
    claims: &[Volume],
    found: LocatedBackup,
) -> Result<(), Error> {
    let Operation { context, frontend, .. } = *operation;
    let restorer = VolumeRestorer::connect(context, frontend).await?;
    for claim in claims {
        frontend.note(&format!("{claim}: creating an empty volume\n"));
        restorer.create_empty(claim).await?;
    }

    let release = releases.await_target(&found.backup, name, &charts(context).await?).await?;
    run_restore_hook(operation, name, &release, found).await
}

pub(super) async fn run_restore_hook(
    operation: &Operation<'_>,
    name: &str,
    release: &RunningRelease<'_>,
    found: LocatedBackup,
) -> Result<(), Error> {
    let Operation { context, frontend, .. } = *operation;
    let LocatedBackup { backup, file, .. } = found;
    frontend.note(&format!("{name}: restoring {} on {}\n", backup.name, release.node));
    release.hooks.restore(&backup, Path::new(&backup.name), file).await?;
    frontend.note(&format!("{name}: restored\n"));

    if context.existing_record()?.state.rebuild().is_some() {
        let change = StateChange::SetReleaseEmpty { release: name.to_owned(), is_empty: false };
        context.project.update_state(|record| record.state.apply(change))?;
    }
    Ok(())
}

/// The data that `backup` replaces. It is one of `count` backups.
fn target_of(
    backup: &Backup,
    count: usize,
    options: &RestoreOptions,
    releases: &Releases<'_>,
) -> Result<BackupSubject, Error> {
    let Some(name) = &options.rename else { return Ok(backup.subject()) };
    match (backup.subject(), &options.selection) {
        (BackupSubject::Claim(claim), RestoreSelection::Release(origin)) => {
            let Some(release) = releases.installed(name) else {
                return Err(Error::refused(format!("`{name}` is not installed")).hint(format!(
                    "declare `software.{name}` with the same chart, and run `castrum apply` first"
                )));
            };

            let chart = backup.volume().and_then(|volume| volume.chart.as_deref()).unwrap_or_default();
            if release.chart != chart {
                let text =
                    format!("`{origin}` ran the chart `{chart}`, but `{name}` runs `{}`", release.chart);
                return Err(Error::refused(text).hint("name a release of the same chart"));
            }

            corresponding_claim(&claim, count, origin, name, &release.volumes)
                .map(BackupSubject::Claim)
                .ok_or_else(|| {
                    Error::refused(format!("cannot tell which claim of `{name}` corresponds to {claim}"))
                        .hint(format!(
                            "restore each claim alone, as in `castrum backup restore {} --as CLAIM`",
                            backup.name
                        ))
                })
        }
        _ if count > 1 => {
            Err(Error::usage("`--as` names one release or claim, but there are several backups")
                .hint("restore them one by one, or select them with `--release`"))
        }
        (BackupSubject::Release(_), _) => Ok(BackupSubject::Release(name.clone())),
        (BackupSubject::Claim(claim), _) => {
            let (namespace, name) = name.split_once('/').unwrap_or((claim.namespace.as_str(), name));
            Ok(BackupSubject::Claim(Volume { namespace: namespace.to_owned(), name: name.to_owned() }))
        }
        (other, _) => {
            Err(Error::usage(format!("{other} cannot be restored under another name")).hint("remove `--as`"))
        }
    }
}

/// The one of `candidates` that has the role in the release `to` that `claim`, as one of `count`, has in the release `from`.
fn corresponding_claim(
    claim: &Volume,
    count: usize,
    from: &str,
    to: &str,
    candidates: &[Volume],
) -> Option<Volume> {
    if let ([only], 1) = (candidates, count) {
        return Some(only.clone());
    }
    // Charts put the release's name into those of their claims.
    let is_renamed = |candidate: &&Volume| {
        claim.name.match_indices(from).any(|(start, _)| {
            candidate.name == format!("{}{to}{}", &claim.name[..start], &claim.name[start + from.len()..])
        })
    };
    candidates.iter().find(is_renamed).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_of_another_release_are_found_by_its_name() {
        let claim = |name: &str| Volume { namespace: "shop".to_owned(), name: name.to_owned() };
        let copies = ["data-copy-0", "data-copy-1"].map(claim);
        let find =
            |name, count, candidates| corresponding_claim(&claim(name), count, "data", "copy", candidates);

        assert_eq!(find("data-data-1", 2, &copies), Some(claim("data-copy-1")));
        assert_eq!(find("data-data-2", 3, &copies), None);
        assert_eq!(find("other", 1, &copies[..1]), Some(claim("data-copy-0")));
        assert_eq!(find("other", 2, &copies[..1]), None);
    }
}
