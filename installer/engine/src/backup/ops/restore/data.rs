//! Restores claims and images in a running cluster.

use std::collections::BTreeSet;
use std::slice;

use castrum_backup::Store;
use castrum_kube_api::backups::RestoreItem;
use castrum_kube_api::pods;
use castrum_model::backup::{Backup, BackupReason, ClaimBackup};
use castrum_model::volumes::ClaimName;
use castrum_planner::software::ObservedRelease;
use castrum_project::error::{Error, ErrorClass};
use castrum_provider::poll::Poller;
use castrum_software::kubernetes::claim_access::{self, long_running_pods};
use itertools::Itertools;
use kube::Client;

use super::options::{RestoreOptions, RestoreSelection};
use crate::access::health::API_POLL_INTERVAL;
use crate::access::kubernetes::kubernetes;
use crate::access::volumes::ready_timeout;
use crate::backup::choice::choose_by_name;
use crate::backup::ops::list::{BackupList, installed_releases};
use crate::backup::preconditions::require_volume_backups;
use crate::backup::runner::{BackupRunner, Selection};
use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, DataRestore, Frontend};
use crate::change::operation::Operation;

pub(super) async fn newest_of_claim(
    frontend: &dyn Frontend,
    store: &Store,
    claim: &ClaimName,
) -> Result<Vec<Backup>, Error> {
    let (backups, findings) = choose_by_name(&store.list().await?, slice::from_ref(claim))?;
    frontend.show(&findings);
    if backups.is_empty() {
        return Err(no_backup(store, &format!("the claim {claim}")));
    }
    Ok(backups)
}

/// The newest backups of the claims that the release has now, or else of those that their records attribute to it.
pub(super) async fn newest_of_release(
    operation: &Operation<'_>,
    runner: &BackupRunner<'_>,
    name: &str,
) -> Result<Vec<Backup>, Error> {
    let Operation { context, frontend, .. } = *operation;
    require_volume_backups(context)?;
    let listing = runner.store().list().await?;
    let recorded = listing.backups.iter().filter_map(Backup::claim).filter(|stored| belongs_to(stored, name));
    let mut claims: BTreeSet<_> = recorded.map(|stored| stored.claim.clone()).collect();

    // Any tenant can give its own claims the labels of a release.
    if let Some(release) = installed_releases(context).await?.into_iter().find(|release| release.name == name)
    {
        if release.volumes.is_empty() {
            claims.retain(|claim| claim.namespace == release.namespace);
        } else {
            claims = release.volumes.into_iter().collect();
        }
    } else if !claims.iter().map(|claim| &claim.namespace).all_equal() {
        let text = format!("several namespaces had a release `{name}`: {}", claims.iter().join(", "));
        return Err(Error::refused(text).hint("restore each claim with `--claim`"));
    }

    let (backups, findings) = choose_by_name(&listing, &claims.iter().cloned().collect_vec())?;
    frontend.show(&findings);
    if backups.is_empty() {
        return Err(no_backup(runner.store(), &format!("the release `{name}`")));
    }

    for claim in claims {
        if backups.iter().filter_map(Backup::claim).all(|stored| stored.claim != claim) {
            frontend.note(&format!("warning: {claim} has no backup, so it stays as it is\n"));
        }
    }
    Ok(backups)
}

/// Helm annotates the claims of a chart. Those of a `StatefulSet` have only its selector's labels.
fn belongs_to(stored: &ClaimBackup, release: &str) -> bool {
    let owner = stored.annotations.get("meta.helm.sh/release-name");
    owner.or_else(|| stored.labels.get("app.kubernetes.io/instance")).is_some_and(|owner| owner == release)
}

fn no_backup(store: &Store, subject: &str) -> Error {
    Error::usage(format!("there is no backup of {subject} in `{}`", store.location()))
        .hint("`castrum backup list` shows the backups")
}

/// After a confirmation, lets the controller restore `backups`, and waits for the pods of the claims.
pub(super) async fn restore_data(
    operation: &Operation<'_>,
    runner: &BackupRunner<'_>,
    backups: &[Backup],
    options: &RestoreOptions,
) -> Result<BackupList, Error> {
    let Operation { context, frontend, .. } = *operation;
    require_volume_backups(context)?;
    if !matches!(options.selection, RestoreSelection::Backups(_)) {
        refuse_superseded(operation, backups).await?;
    }

    let releases = if options.rename.is_some() { installed_releases(context).await? } else { Vec::new() };
    let mut restores = Vec::new();
    for backup in backups {
        restores.push(DataRestore { backup, target: target_of(backup, backups.len(), options, &releases)? });
    }

    let name = context.existing_record()?.pins.cluster_name;
    let save_first = options.save_first;
    approve(frontend, Confirmation::RestoreData { cluster: &name, restores: &restores, save_first })?;

    let cluster = kubernetes(context).await?;
    let mut wanted_pods = Vec::new();
    for claim in restores.iter().filter_map(|restore| restore.target.as_ref()) {
        wanted_pods.push((claim, count_pods(&cluster.client, claim).await?.wanted));
    }

    let work = async {
        let mut outcomes = runner.restore(restores.iter().map(item).collect(), save_first).await;
        if !outcomes.backups.is_empty() {
            let names = outcomes.backups.iter().map(|backup| &backup.name).join(" ");
            let from = options.source.directory_flag();
            frontend.note(&format!(
                "note: the previous data was saved; `castrum backup restore {names}{from}` brings it back\n"
            ));
        }
        if !outcomes.failures.is_empty() {
            return Ok(BackupList::new(runner.store(), outcomes, "the restore failed"));
        }

        outcomes.backups = [backups, outcomes.backups.as_slice()].concat();
        outcomes.failures.extend(await_pods(operation, &wanted_pods).await.err());
        Ok(BackupList::new(runner.store(), outcomes, "the data was restored, but its pods are not ready"))
    };
    let list = runner.until_cancelled(&frontend.cancellation(), work).await?;

    if list.failure.is_none()
        && let Err(error) = back_up_restored(operation, &restores).await
    {
        frontend.warn("the restored data has no new backup yet", &error);
        frontend.hint("run `castrum backup create`");
    }
    Ok(list)
}

/// Only a backup's name may bring back the data that an earlier restore has replaced.
async fn refuse_superseded(operation: &Operation<'_>, backups: &[Backup]) -> Result<(), Error> {
    let cluster = kubernetes(operation.context).await?;
    for claim in claim_access::list(&cluster.client).await? {
        if let Some(restore) = claim.last_restore()
            && let Some(backup) = backups.iter().find(|backup| backup.subject() == claim.subject())
            && restore.supersedes(Some(backup))
        {
            let text = format!(
                "{} was restored from {} after its newest good backup, {}",
                claim.name, restore.backup, backup.name
            );
            return Err(Error::refused(text).hint("choose with `castrum backup restore NAME`"));
        }
    }
    Ok(())
}

/// Makes the restored data the newest in the default store, because a rebuild may use an etcd from before the restore.
async fn back_up_restored(operation: &Operation<'_>, restores: &[DataRestore<'_>]) -> Result<(), Error> {
    let Operation { context, frontend, .. } = *operation;
    let runner = BackupRunner::open_default(context, frontend).await?;
    let listing = runner.store().list().await?;
    let cluster = kubernetes(context).await?;

    let mut claims = claim_access::list(&cluster.client).await?;
    claims.retain(|claim| {
        let is_target = restores.iter().any(|restore| restore.target.as_ref() == Some(&claim.name));
        is_target && !claim.is_skipped()
    });
    claims.retain(|claim| {
        let newest = listing.newest_of(&claim.subject()).ok().flatten();
        claim.last_restore().is_some_and(|restore| restore.supersedes(newest))
    });
    if claims.is_empty() {
        return Ok(());
    }

    frontend.note(&format!("backing up the restored data to `{}`\n", runner.store().location()));
    let selection = Selection::Claims(claims.into_iter().map(|claim| claim.name).collect());
    let work = runner.create(selection, BackupReason::Request);
    let outcomes = runner.until_cancelled(&frontend.cancellation(), work).await?;
    outcomes.into_result("the backup failed").map(drop)
}

fn item(restore: &DataRestore<'_>) -> RestoreItem {
    let backup = restore.backup.name.clone();
    match restore.target.clone() {
        Some(target) => RestoreItem::Claim { backup, target },
        None => RestoreItem::Images { backup },
    }
}

struct PodCount {
    ready: usize,
    /// Like `ready`, but at least one if the claim has any pod.
    wanted: usize,
}

async fn count_pods(client: &Client, claim: &ClaimName) -> Result<PodCount, Error> {
    let all = long_running_pods(client, claim).await?;
    let ready = all.iter().filter(|pod| pods::is_ready(pod)).count();
    Ok(PodCount { ready, wanted: ready.max(usize::from(!all.is_empty())) })
}

/// Waits until each claim has the given number of ready pods.
async fn await_pods(operation: &Operation<'_>, claims: &[(&ClaimName, usize)]) -> Result<(), Error> {
    let cluster = kubernetes(operation.context).await?;
    let timeout = ready_timeout(&operation.context.blueprint);
    let poller = Poller::new(API_POLL_INTERVAL, timeout);

    for &(claim, wanted_before) in claims {
        if wanted_before > 0 {
            operation.frontend.note(&format!("{claim}: waiting for its pods\n"));
        }
        loop {
            let PodCount { ready, wanted } = count_pods(&cluster.client, claim).await?;
            let wanted = wanted.max(wanted_before);
            if ready >= wanted {
                break;
            }
            if !poller.wait().await {
                let text =
                    format!("{ready} of {wanted} pods of {claim} are ready after {} s", timeout.as_secs());
                return Err(Error::new(ErrorClass::Software, text)
                    .hint("see `castrum status` and the pods' logs; if they reject the data, restore another backup"));
            }
        }
    }
    Ok(())
}

/// The claim that `backup` replaces, or `None` for the images. It is one of `count` backups.
fn target_of(
    backup: &Backup,
    count: usize,
    options: &RestoreOptions,
    releases: &[ObservedRelease],
) -> Result<Option<ClaimName>, Error> {
    let Some(name) = &options.rename else { return Ok(backup.claim().map(|stored| stored.claim.clone())) };
    let Some(stored) = backup.claim() else {
        return Err(Error::usage("the images cannot be restored under another name").hint("remove `--as`"));
    };
    let claim = &stored.claim;

    let RestoreSelection::Release(origin) = &options.selection else {
        if count > 1 {
            return Err(Error::usage("`--as` names one claim, but there are several backups")
                .hint("restore them one by one, or select them with `--release`"));
        }
        let (namespace, name) = name.split_once('/').unwrap_or((claim.namespace.as_str(), name));
        return Ok(Some(ClaimName { namespace: namespace.to_owned(), name: name.to_owned() }));
    };

    let Some(release) = releases.iter().find(|release| release.name == *name) else {
        return Err(Error::refused(format!("`{name}` is not installed"))
            .hint(format!("declare `software.{name}` with the same chart, and run `castrum apply` first")));
    };
    // The records do not name the chart, so it is known only while the release is installed in this cluster.
    if options.source.cluster.is_none()
        && let Some(other) =
            releases.iter().find(|other| other.name == *origin && other.chart != release.chart)
    {
        let text =
            format!("`{origin}` runs the chart `{}`, but `{name}` runs `{}`", other.chart, release.chart);
        return Err(Error::refused(text).hint("name a release of the same chart"));
    }

    corresponding_claim(claim, count, origin, name, &release.volumes).map(Some).ok_or_else(|| {
        Error::refused(format!("cannot tell which claim of `{name}` corresponds to {claim}")).hint(format!(
            "restore each claim alone, as in `castrum backup restore {} --as CLAIM`",
            backup.name
        ))
    })
}

/// The one of `candidates` that has the role in the release `to` that `claim`, as one of `count`, has in the release `from`.
fn corresponding_claim(
    claim: &ClaimName,
    count: usize,
    from: &str,
    to: &str,
    candidates: &[ClaimName],
) -> Option<ClaimName> {
    if let ([only], 1) = (candidates, count) {
        return Some(only.clone());
    }
    // Charts put the release's name into those of their claims.
    let is_renamed = |candidate: &&ClaimName| {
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
        let claim = |name: &str| ClaimName { namespace: "shop".to_owned(), name: name.to_owned() };
        let copies = ["data-copy-0", "data-copy-1"].map(claim);
        let find =
            |name, count, candidates| corresponding_claim(&claim(name), count, "data", "copy", candidates);

        assert_eq!(find("data-data-1", 2, &copies), Some(claim("data-copy-1")));
        assert_eq!(find("data-data-2", 3, &copies), None);
        assert_eq!(find("other", 1, &copies[..1]), Some(claim("data-copy-0")));
        assert_eq!(find("other", 2, &copies[..1]), None);
    }
}
