//! Takes the backups of all volumes and of the images.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use castrum_config::stack::KubernetesComponent;
use castrum_kube_api::requests::{FileLocation, ResticAction, StorageQuery};
use castrum_model::names::{Digest, NodeName};
use castrum_model::restic::ResticSnapshot;
use castrum_model::units::bytes;
use castrum_planner::backup::{BackedUpVolume, Backup, BackupSubject, FileBackup, SnapshotSummary};
use castrum_planner::software::{ObservedRelease, Volume};
use castrum_provider::Clock as _;
use castrum_software::Installer as _;
use castrum_software::kubernetes::Kubernetes;
use castrum_software::kubernetes::claim_access::{
    self, BackupMode, Claim, MODE_ANNOTATION, Mount, StopOptions,
};
use castrum_state::backup::{BackupStore, BackupWriter, RepositoryFile, backup_name};
use castrum_state::clock::SystemClock;
use castrum_state::keyring::{Keyring, KeyringFile};
use itertools::Itertools;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use super::{check, open_repository, supports_file_backups};
use crate::access::kube_calls::ListImages;
use crate::access::kubernetes::{has_software, kubernetes};
use crate::access::master_command::call_any_master;
use crate::access::volumes::{inspect_volumes, ready_timeout, refuse_moving_volumes, stop_timeout};
use crate::backup::restic::{Restic, UnlockedRepository};
use crate::error::{Error, ErrorClass};
use crate::notifier::Notifier;
use crate::project::context::Context;

/// Leaves room for the time in a backup's name.
const MAX_STEM_CHARS: usize = 70;
const BUDGET_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// No key rotation changes this password, because the repository outlives it.
pub(super) fn password(keyring: &Keyring, claim: Option<&Volume>) -> Zeroizing<String> {
    let subject = claim.map_or_else(|| "images".to_owned(), Volume::to_string);
    keyring.seeds().password(&format!("restic repository of {subject}")).into()
}

/// Backs up the images, and every volume that no hook covers. One failure does not stop the others.
pub(crate) async fn back_up_files(
    context: &Context,
    notifier: &dyn Notifier,
    store: &BackupStore,
    verify: bool,
    skipped: &BTreeSet<BackupSubject>,
) -> Result<Vec<Result<Backup, Error>>, Error> {
    if !supports_file_backups(context) {
        return Ok(Vec::new());
    }
    let record = context.existing_record()?;
    let cluster = kubernetes(context).await?;
    let keyring_file = context.project.keyring(&record.pins.cluster_id)?;
    let run = Run {
        context,
        notifier,
        store,
        verify,
        restic: Restic::new(context, notifier).await?,
        keyring: keyring_file.open()?,
        keyring_file,
        releases: if has_software(&record) { cluster.observe().await? } else { Vec::new() },
        cluster,
    };

    let mut results = Vec::new();
    if !skipped.contains(&BackupSubject::Images) {
        results.extend(Box::pin(run.back_up_images()).await.transpose());
    }
    let mut claims = claim_access::list(&run.cluster.client).await?;
    claims.retain(|claim| claim.is_bound() && !skipped.contains(&BackupSubject::Claim(claim.name.clone())));
    let mut stopped_together: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut has_live_backups = false;
    for claim in &claims {
        let result = match (run.mode(claim), claim.user()) {
            (Err(error), _) => Err(error),
            (Ok(BackupMode::Skip), _) => continue,
            (Ok(BackupMode::Stop), Some(pod)) => {
                stopped_together.entry((&claim.name.namespace, pod)).or_default().push(claim);
                continue;
            }
            (Ok(_), user) => {
                has_live_backups |= user.is_some();
                Box::pin(run.back_up_live(claim)).await
            }
        };
        results.push(result.map_err(|error| failed(&[claim], error)));
    }
    let mut unready_namespaces = BTreeSet::new();
    for ((namespace, _), claims) in &stopped_together {
        if unready_namespaces.contains(namespace) {
            results
                .push(Err(failed(claims, Error::refused("another pod of the namespace is not ready again"))));
            continue;
        }

        match Box::pin(run.back_up_stopped(claims)).await {
            Ok(backups) => results.extend(backups.into_iter().map(Ok)),
            Err(error) => results.push(Err(failed(claims, error))),
        }
        // The next pod may be another replica of the same service.
        if !claims[0].await_pods(&run.cluster.client, ready_timeout(&context.blueprint)).await? {
            let text = format!(
                "the pod of {} is not ready again after its backup, so no other pod of its namespace was stopped",
                claims[0].name
            );
            results.push(Err(Error::new(ErrorClass::Software, text).hint("check it with `castrum kubectl`")));
            unready_namespaces.insert(*namespace);
        }
    }

    if has_live_backups {
        notifier.note(&format!(
            "note: a live backup reads the files at different times, so a database may not start from it\n\
             hint: the annotation `{MODE_ANNOTATION}: stop` on a pod or its claim stops the pod for its backup\n"
        ));
    }
    Ok(results)
}

fn failed(claims: &[&Claim], error: Error) -> Error {
    let names = claims.iter().map(|claim| &claim.name).join(", ");
    error
        .context(format!("failed to back up {names}"))
        .hint(format!("the annotation `{MODE_ANNOTATION}: skip` leaves a claim out of backups"))
}

struct Run<'a> {
    context: &'a Context,
    notifier: &'a dyn Notifier,
    store: &'a BackupStore,
    verify: bool,
    restic: Restic<'a>,
    cluster: Kubernetes,
    keyring_file: KeyringFile,
    keyring: Keyring,
    releases: Vec<ObservedRelease>,
}

/// A backup for which no backup file exists yet.
struct Draft {
    repository: UnlockedRepository,
    mount: Mount,
    snapshot: Option<ResticSnapshot>,
    added_bytes: u64,
}

impl Run<'_> {
    fn release_of(&self, claim: &Claim) -> Option<&ObservedRelease> {
        self.releases.iter().find(|release| release.is_managed() && release.volumes.contains(&claim.name))
    }

    fn mode(&self, claim: &Claim) -> Result<BackupMode, Error> {
        let mode = claim.backup_mode()?;
        let has_hook = self.release_of(claim).is_some_and(|release| {
            release.has_backup_hooks && self.context.blueprint.software.contains_key(release.name.as_str())
        });
        if mode == BackupMode::Skip || (has_hook && mode == BackupMode::Live) {
            return Ok(BackupMode::Skip);
        }
        if let Some(obstacle) = claim.obstacle() {
            self.notifier.note(&format!("warning: {} is not backed up, because {obstacle}\n", claim.name));
            return Ok(BackupMode::Skip);
        }
        if claim.is_deleted() {
            self.notifier.note(&format!(
                "warning: the claim {} was deleted, and its data is lost when its pods stop\n",
                claim.name
            ));
            return Ok(BackupMode::Live);
        }
        Ok(mode)
    }

    /// `None` if no image was pushed.
    async fn back_up_images(&self) -> Result<Option<Backup>, Error> {
        if !self.context.stack.runs(KubernetesComponent::Registry) {
            return Ok(None);
        }
        let backup = async {
            if call_any_master(self.context, &ListImages).await?.is_empty() {
                return Ok(None);
            }
            let mut draft = self
                .begin(None, Mount { node: self.restic.master().await?, location: FileLocation::Images })
                .await?;
            self.take_snapshot(&mut draft, false).await?;
            self.finish(draft, None).await.map(Some)
        };
        backup.await.map_err(|error| error.context("failed to back up the images"))
    }

    async fn back_up_live(&self, claim: &Claim) -> Result<Backup, Error> {
        let client = &self.cluster.client;
        let snapshot = async {
            let mut draft = self.begin_claim(claim).await?;
            self.take_snapshot(&mut draft, false).await?;
            Ok::<_, Error>(draft)
        };
        let draft = snapshot.await;
        claim_access::delete_helpers(client).await?;

        let is_unused = claim.user().is_none()
            && claim_access::get(client, &claim.name).await?.is_some_and(|current| current.user().is_none());
        self.finish(draft?, Some(self.describe(claim, is_unused))).await
    }

    /// Uploads the files while the pods still run, so that they are down only while the node reads the files again.
    async fn back_up_stopped(&self, claims: &[&Claim]) -> Result<Vec<Backup>, Error> {
        let mut drafts = Vec::new();
        for claim in claims {
            claim.check_stoppable()?;
            let mut draft = self.begin_claim(claim).await?;
            self.take_snapshot(&mut draft, false).await?;
            drafts.push(draft);
        }

        Box::pin(self.await_disruption_budgets(claims[0])).await?;
        self.notifier.note(&format!("{}: stopping its pods\n", claims[0].name));
        let take_snapshots = async {
            for draft in &mut drafts {
                self.take_snapshot(draft, true).await?;
            }
            Ok::<_, Error>(())
        };
        let options = StopOptions { evict: true, timeout: stop_timeout(&self.context.blueprint) };
        claim_access::with_pods_stopped(&self.cluster.client, claims, options, Box::pin(take_snapshots))
            .await??;

        let mut backups = Vec::new();
        for (claim, draft) in claims.iter().zip(drafts) {
            backups.push(self.finish(draft, Some(self.describe(claim, true))).await?);
        }
        Ok(backups)
    }

    /// Waits until all pods of the claim may stop together. Otherwise the first would stay down while another cannot stop.
    async fn await_disruption_budgets(&self, claim: &Claim) -> Result<(), Error> {
        let name = claim.name.to_string();
        let deadline = Instant::now() + stop_timeout(&self.context.blueprint);
        loop {
            let groups = inspect_volumes(self.context, &StorageQuery::default()).await?.groups;
            let own = groups
                .into_iter()
                .find(|group| group.volumes.iter().any(|volume| volume.claim.as_ref() == Some(&name)));
            let Some(budget) = own.and_then(|group| group.blocking_budget) else { return Ok(()) };

            if Instant::now() > deadline {
                return Err(Error::refused(format!("the PodDisruptionBudget {budget} does not let its pods stop"))
                    .hint("wait until the workload is healthy, add a replica with its own claim, or relax the budget"));
            }
            self.notifier.note(&format!("{name}: waiting for the PodDisruptionBudget {budget}\n"));
            sleep(BUDGET_POLL_INTERVAL).await;
        }
    }

    fn describe(&self, claim: &Claim, was_stopped: bool) -> BackedUpVolume {
        claim.describe(self.release_of(claim), was_stopped)
    }

    async fn begin_claim(&self, claim: &Claim) -> Result<Draft, Error> {
        let client = &self.cluster.client;
        refuse_moving_volumes(client, claim).await?;
        self.begin(
            Some(&claim.name),
            claim.mount(client, None, ready_timeout(&self.context.blueprint)).await?,
        )
        .await
    }

    /// Creates the repository if it does not exist.
    async fn begin(&self, claim: Option<&Volume>, mount: Mount) -> Result<Draft, Error> {
        let cluster = self.keyring.cluster();
        let repository =
            open_repository(self.context, self.store, cluster, claim, password(&self.keyring, claim))?;
        self.notifier.note(&format!("{}: taking a backup on {}\n", repository.label, mount.node));
        if repository.files.size(&RepositoryFile::Config).await?.is_none() {
            // An interrupted run may have left a key, and restic then refuses to create the repository.
            if repository.files.list("data").await?.is_empty() {
                for digest in repository.files.list("keys").await?.into_keys() {
                    repository.files.remove(&RepositoryFile::Hashed { directory: "keys", digest }).await?;
                }
            }
            self.restic.run(&self.restic.master().await?, &repository, ResticAction::Init).await?;
        }
        Ok(Draft { repository, mount, snapshot: None, added_bytes: 0 })
    }

    async fn take_snapshot(&self, draft: &mut Draft, is_stopped: bool) -> Result<(), Error> {
        let action = ResticAction::BackUp { source: draft.mount.location.clone(), is_stopped };
        let outcome = self.restic.run(&draft.mount.node, &draft.repository, action).await?;
        draft.snapshot = outcome.snapshot;
        draft.added_bytes += outcome.added_bytes;
        Ok(())
    }

    /// Checks the repository, and stores the backup file.
    async fn finish(&self, draft: Draft, volume: Option<BackedUpVolume>) -> Result<Backup, Error> {
        let Draft { repository, mount, snapshot, added_bytes } = draft;
        let stored = repository.files.list("snapshots").await?;
        let Some(snapshot) = snapshot.filter(|snapshot| stored.contains_key(&snapshot.id)) else {
            return Err(Error::other(format!("{} has not stored the snapshot that it reported", mount.node)));
        };
        if self.verify {
            check(&self.restic, &repository, false).await?;
        }
        self.notifier.note(&format!(
            "{}: {} backed up, of which {} are new\n",
            repository.label,
            bytes(snapshot.bytes),
            bytes(added_bytes)
        ));

        let backup = self.metadata(&repository, mount.node, FileBackup { volume, snapshot, added_bytes });
        let file = self.store.create_temp_file()?;
        let mut writer = BackupWriter::new(&self.keyring_file, &backup, file.path(), file.as_file())?;
        writer.write(repository.password.as_bytes())?;
        writer.finish()?;
        self.store.commit(file, &backup)?;
        Ok(backup)
    }

    fn metadata(&self, repository: &UnlockedRepository, node: NodeName, files: FileBackup) -> Backup {
        let now = SystemClock.now();
        Backup {
            name: backup_name(&name_stem(&repository.label), now),
            cluster: self.keyring.cluster().clone(),
            cluster_name: self.context.blueprint.name.clone(),
            component: self.restic.component.clone(),
            chart: None,
            version: String::new(),
            node,
            members: Vec::new(),
            taken_at: now,
            size: repository.password.len() as u64,
            sha256: Digest::of(repository.password.as_bytes()),
            content: SnapshotSummary::new(),
            verified: self.verify,
            seed: None,
            files: Some(files),
        }
    }
}

/// Turns `NAMESPACE/CLAIM` into the start of a backup's name. A shortened one gets a digest, so that it stays distinct.
fn name_stem(label: &str) -> String {
    let stem = label.replace('/', "--").replace('.', "-");
    if stem.len() <= MAX_STEM_CHARS && !label.contains('.') && !label.contains("--") {
        return stem;
    }
    let start: String = stem.chars().take(MAX_STEM_CHARS).collect();
    format!("{start}-{}", &Digest::of(label.as_bytes()).short()[..6])
}

#[cfg(test)]
mod tests {
    use castrum_model::names::Timestamp;
    use castrum_planner::backup::is_backup_name;

    use super::*;

    #[test]
    fn every_claim_gets_its_own_valid_backup_name() {
        let long = format!("shop/{}", "a".repeat(250));
        let labels =
            ["a-b/c", "a/b-c", "a/b.c", "a--b/c", "a/b--c", &format!("{long}-0"), &format!("{long}-1")];
        let names: BTreeSet<_> =
            labels.iter().map(|label| backup_name(&name_stem(label), Timestamp(0))).collect();
        assert!(names.len() == labels.len() && names.iter().all(|name| is_backup_name(name)), "{names:?}");
    }
}
