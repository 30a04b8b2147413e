//! The operations that the schedule and the jobs share. Each takes its locks, and fails if it stops making progress.

mod capture;
mod take;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use castrum_backup::{Listing, Store};
use castrum_kube_api::backups::MODE_ANNOTATION;
use castrum_model::backup::{Backup, BackupReason, BackupSubject};
use castrum_model::units::bytes;
use itertools::Itertools as _;

use super::claims::{self, Claim};
use super::client::ResticAction;
use super::cluster::Cluster;
use super::locks::Lock;
use super::messages::explain;
use super::options::{self, BackupMode};
use super::waiting::retry;
use super::watchdog::Watchdog;
use super::{components, verify};
use crate::volumes::{holds, move_objects};
use take::Attempts;

#[derive(Clone, Copy)]
pub struct Operation<'a> {
    pub cluster: &'a Cluster,
    pub store: &'a Store,
    /// How long a pod may take to start.
    pub timeout: Duration,
    pub progress: &'a dyn Fn(String),
}

/// Splits claims into the groups that are backed up at one instant. Claims that need no clone, or cannot have one, do
/// not tie the others together.
pub fn groups(claims: Vec<Claim>) -> Vec<Vec<Claim>> {
    let (unreadable, readable): (Vec<_>, Vec<_>) =
        claims.into_iter().partition(|claim| claim.obstacle_or_loss().is_some());
    let (live, frozen): (Vec<_>, Vec<_>) =
        readable.into_iter().partition(|claim| options::mode(claim) == BackupMode::Live);
    [frozen, live, unreadable].into_iter().flat_map(claims::connected).collect()
}

impl Operation<'_> {
    /// Returns one attempt for each claim.
    pub async fn back_up_group(self, group: &[Claim], reason: BackupReason) -> Attempts {
        let attempts = self.try_group(group, reason).await;
        attempts.unwrap_or_else(|error| {
            group.iter().map(|claim| (claim.subject(), Err(anyhow!(explain(&error))))).collect()
        })
    }

    async fn try_group(self, group: &[Claim], reason: BackupReason) -> Result<Attempts> {
        let _locks = self.cluster.locks.acquire(group.iter().flat_map(upload_locks)).await;
        retry(self.timeout, async || self.require_no_move(group).await).await?;

        let mut current = Vec::new();
        let mut pods = BTreeMap::new();
        let mut attempts = Attempts::new();
        for claim in group {
            match self.read_again(claim).await {
                Ok(claim) => current.push(claim.share_pods(&mut pods)),
                Err(error) => attempts.push((claim.subject(), Err(error))),
            }
        }

        attempts.extend(self.back_up_locked(&current, reason).await?);
        Ok(attempts)
    }

    /// Backs up `claims` at one instant, regardless of `skip` and of holds. The caller has their locks, and has
    /// checked [`Claim::obstacle`].
    pub async fn back_up_locked(self, claims: &[Claim], reason: BackupReason) -> Result<Attempts> {
        let watchdog = Watchdog::new(&self.store.list().await?, claims.iter().map(Claim::subject));
        let progress = watchdog.observe(self.progress);
        let work = take::back_up_claims(Operation { progress: &progress, ..self }, claims, reason);
        watchdog.guard(work).await
    }

    async fn require_no_move(self, group: &[Claim]) -> Result<()> {
        let volumes = group.iter().filter_map(Claim::local_volume).map(|(volume, _)| volume).collect_vec();
        if volumes.is_empty() {
            return Ok(());
        }

        for other in move_objects::unfinished(&self.cluster.client).await? {
            if volumes.iter().any(|volume| other.is_moving(volume)) {
                (self.progress)(format!("waiting for the VolumeMove {}", other.name()));
                bail!("its volume is being moved; wait for the VolumeMove {}", other.name());
            }
        }
        Ok(())
    }

    /// The claim may have changed during the wait for its lock.
    async fn read_again(self, claim: &Claim) -> Result<Claim> {
        let client = &self.cluster.client;
        let is_held = holds::held_claims(client).await?.contains(&claim.name);
        ensure!(!is_held, "its restore is not finished; see `castrum status`");

        let current = claims::get(client, &claim.name).await?;
        let current = current.filter(|found| found.uid() == claim.uid()).context("the claim was deleted")?;
        // Only a permanent obstacle gets this hint, because a skipped claim returns empty after a loss.
        if let Some(obstacle) = current.obstacle_or_loss() {
            let hint = format!("the annotation `{MODE_ANNOTATION}: skip` leaves a claim out of backups");
            bail!("its files cannot be read, because {obstacle}; {hint}");
        }
        Ok(current)
    }

    pub async fn back_up_images(self, reason: BackupReason) -> Result<Backup> {
        let _lock = self.cluster.locks.acquire([Lock::subject(&BackupSubject::Images)]).await;

        let watchdog = Watchdog::new(&self.store.list().await?, [BackupSubject::Images]);
        let progress = watchdog.observe(self.progress);
        let work = take::back_up_images(Operation { progress: &progress, ..self }, reason);
        watchdog.guard(work).await
    }

    /// Restores `backup` as a test, unless it has got another result since it was read. Returns it with the result.
    pub async fn verify(self, backup: &Backup) -> Result<Backup> {
        let Self { cluster, store, timeout, .. } = self;
        let namespace = |of: &Backup| of.claim().map(|content| content.claim.namespace.clone());
        // The namespaces take turns, because another gets the lock during the listing below.
        let _place = cluster.locks.acquire([Lock::VerificationQueue(namespace(backup))]).await;

        // A check can mount the other backups of the same instant.
        let listed = store.list().await?.backups.into_iter();
        let subjects = listed
            .filter(|other| other.taken_at == backup.taken_at && namespace(other) == namespace(backup))
            .map(|other| other.subject())
            .collect_vec();
        let _locks =
            cluster.locks.acquire(subjects.iter().map(Lock::subject).chain([Lock::Verification])).await;

        let current = store.get(&backup.name).await?;
        if current.verification != backup.verification {
            return Ok(current);
        }

        let listing = store.list().await?;
        let watchdog = Watchdog::new(&listing, subjects);
        if let Some(snapshot) = backup.component() {
            let work = components::verify(cluster, store, &snapshot.component, backup);
            return watchdog.guard(work).await;
        }

        let progress = watchdog.observe(self.progress);
        let work = verify::run(cluster, store, &listing, backup, timeout, &progress);
        let tested = watchdog.guard(work).await.inspect_err(|_| cluster.temporary.collect_soon())?;
        tested.into_iter().next().context("the test has no result")
    }

    /// Deletes the backups of `subject` that `choose` selects from a fresh listing, and frees their space.
    pub async fn delete(
        self,
        subject: &BackupSubject,
        choose: impl Fn(&Listing) -> Vec<Backup>,
    ) -> Result<()> {
        let Self { cluster, store, .. } = self;
        let _subject = cluster.locks.acquire([Lock::subject(subject), Lock::Pruning]).await;
        let listing = store.list().await?;
        // A restore into another claim locks only the backup that it reads. It never waits while it has a lock.
        let names = listing.of(subject).into_iter().map(|backup| Lock::Backup(backup.name.clone()));
        let _backups = cluster.locks.acquire(names).await;

        let mut repositories = BTreeSet::new();
        for backup in choose(&listing).into_iter().filter(|backup| backup.subject() == *subject) {
            store.delete(&backup).await?;
            tracing::info!("deleted the backup {}", backup.name);
            if let Some(files) = backup.files() {
                repositories.insert((backup.key.clone(), files.generation));
            }
        }

        for (key, generation) in repositories {
            let freed = self.free_space(subject, &key, generation).await;
            freed.context("failed to free the space of the deleted backups")?;
        }
        Ok(())
    }

    async fn free_space(self, subject: &BackupSubject, key: &str, generation: u32) -> Result<()> {
        (self.progress)(format!("freeing the space of {subject}"));
        let listing = self.store.list().await?;
        ensure!(
            !listing.has_unreadable(subject),
            "an unreadable backup may need the data; see `castrum backup list`"
        );

        let remaining = listing.of(subject).into_iter().filter(|backup| backup.key == key);
        let snapshots = remaining.filter_map(Backup::files).filter(|files| files.generation == generation);
        let kept: BTreeSet<_> = snapshots.map(|files| files.id.clone()).collect();
        let repository = self.store.repository(subject, key, generation)?;
        if kept.is_empty() {
            repository.remove_all().await?;
        } else if !repository.is_damaged().await? && repository.forget_others(&kept).await? {
            let watchdog = Watchdog::new(&listing, [subject.clone()]);
            let progress = watchdog.observe(self.progress);
            let report = |count: u64| progress(format!("freeing the space of {subject}: {}", bytes(count)));
            let master = self.cluster.own_worker();
            watchdog.guard(master.run_restic(&repository, ResticAction::Prune, &report)).await?;
        }
        Ok(())
    }
}

fn upload_locks(claim: &Claim) -> Vec<Lock> {
    let namespace = &claim.name.namespace;
    let mut locks = vec![Lock::subject(&claim.name), Lock::Upload, Lock::Namespace(namespace.clone())];

    let of_pod = || claim.scheduled_pods().next()?.1.split('.').next()?.parse().ok();
    if let Some(node) = claim.local_volume().map(|(_, node)| node).or_else(of_pod) {
        locks.extend([Lock::NamespaceOnNode(namespace.clone(), node.clone()), Lock::Node(node)]);
    }
    locks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_claim_does_not_tie_replicas_together() {
        let (first, second) =
            ("{metadata: {uid: p}, spec: {nodeName: a}}", "{metadata: {uid: q}, spec: {nodeName: b}}");
        let count = |mode: &str| {
            let shared = format!("metadata: {{annotations: {{{MODE_ANNOTATION}: {mode}}}}}");
            let claims = vec![
                claims::example("{}", &format!("[{first}]")),
                claims::example("{}", &format!("[{second}]")),
                claims::example(&shared, &format!("[{first}, {second}]")),
            ];
            groups(claims).len()
        };

        assert_eq!((count("freeze"), count("live")), (1, 3));
    }
}
