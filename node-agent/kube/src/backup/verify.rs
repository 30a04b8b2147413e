//! Tests a backup by restoring it, and by running its owner's check on the restored files.

mod declaration;
mod pod;
mod scratch;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use castrum_backup::{Listing, Store, now};
use castrum_model::backup::{Backup, DataCheck, Verification};
use castrum_model::units;

use super::client::{Damaged, FileLocation};
use super::restore::StoredFiles;
use super::{Cluster, clean, explain};
pub use declaration::declared_check;
use pod::{CheckPod, Verdict};
pub use scratch::clean_up;

/// A check may write, for example to replay a log. It gets this much space, and a tenth of the restored size.
const SPARE_BYTES: u64 = 64 << 20;

struct Test<'a> {
    cluster: &'a Cluster,
    store: &'a Store,
    backup: &'a Backup,
    /// How long a volume or a pod may take to start.
    timeout: Duration,
    progress: &'a dyn Fn(String),
    output: &'a OnceCell<String>,
}

/// Tests the backup of a claim or of the images, and stores the result. Returns its record, followed by those of the
/// other backups that the same check has covered. Only one test may run at a time.
pub async fn run(
    cluster: &Cluster,
    store: &Store,
    listing: &Listing,
    backup: &Backup,
    timeout: Duration,
    progress: &dyn Fn(String),
    output: &OnceCell<String>,
) -> Result<Vec<Backup>> {
    let test = Test { cluster, store, backup, timeout, progress, output };
    let can_check = cluster.config()?.network_policy && scratch::has_local_volumes(cluster).await?;
    let mounted = if can_check { mounted_backups(&listing.backups, backup) } else { BTreeMap::new() };
    let result = match check_of(backup).filter(|_| can_check) {
        Some(check) => Box::pin(test.restore_and_check(check, &mounted)).await,
        None => Box::pin(test.restore_only()).await,
    };
    if let Some(text) = output.get() {
        tracing::warn!("the check of {} printed: {text}", backup.name);
    }
    // The controller repeats this regularly.
    if let Err(error) = Box::pin(clean_up(cluster)).await {
        tracing::warn!("{}", explain(&error));
    }

    // Only the verdict of a check says something about the other backups.
    let mut covered = vec![backup];
    if result.is_ok() {
        let others = mounted.values().copied().filter(|other| other.name != backup.name);
        covered.extend(others.filter(|other| check_of(other) == check_of(backup)));
    }
    let verification = match result {
        Ok(verification) => verification,
        Err(error) if error.is::<Damaged>() => {
            // Without the marker, the test must be repeated.
            let repository = StoredFiles::new(store, backup.clone())?.repository;
            Box::pin(repository.mark_damaged()).await?;
            Verification::Failed { at: now(), cause: explain(&error) }
        }
        Err(error) => Verification::NotVerified { at: now(), cause: explain(&error) },
    };

    let mut records = Vec::new();
    for tested in covered {
        records.push(Box::pin(store.record_test(tested, verification.clone())).await?);
    }
    Ok(records)
}

fn check_of(backup: &Backup) -> Option<&DataCheck> {
    backup.claim()?.check.as_ref()
}

/// The backups that the check of `backup` mounts, by the claim's name. All have its namespace and its instant.
fn mounted_backups<'a>(stored: &'a [Backup], backup: &'a Backup) -> BTreeMap<&'a str, &'a Backup> {
    let same_instant = stored.iter().filter(|other| other.taken_at == backup.taken_at);
    let mounted = same_instant.chain([backup]).filter_map(|other| {
        let claim = &other.claim()?.claim;
        let is_mounted = claim.namespace == backup.claim()?.claim.namespace
            && check_of(backup)?.mounts.iter().any(|mount| mount.claim == claim.name);
        is_mounted.then_some((claim.name.as_str(), other))
    });
    mounted.collect()
}

impl Test<'_> {
    async fn restore_only(&self) -> Result<Verification> {
        let files = StoredFiles::new(self.store, self.backup.clone())?;
        let worker = match self.backup.claim() {
            Some(_) => {
                Box::pin(scratch::choose_host(self.cluster, self.backup, self.backup.bytes())).await?.worker
            }
            None => self.cluster.own_worker(),
        };
        let step = format!("restoring `{}` on {}", self.backup.name, worker.node);
        let report = |count: u64| (self.progress)(format!("{step}: {}", units::bytes(count)));

        let start = Instant::now();
        Box::pin(worker.test_restore(&files.repository, &files.snapshot, &report)).await?;
        Ok(Verification::Restored { at: now(), restore_millis: millis_since(start), checked: false })
    }

    async fn restore_and_check(
        &self,
        check: &DataCheck,
        mounted: &BTreeMap<&str, &Backup>,
    ) -> Result<Verification> {
        let cluster = self.cluster;
        pod::require_isolation(cluster).await?;
        let bytes = mounted.values().map(|backup| backup.bytes()).fold(0, u64::saturating_add);
        let needed = bytes.saturating_add(bytes / 10 + SPARE_BYTES);
        let host = Box::pin(scratch::choose_host(cluster, self.backup, needed)).await?;

        let start = Instant::now();
        let mut volumes = BTreeMap::new();
        for (claim, backup) in mounted {
            volumes.insert((*claim).to_owned(), Box::pin(self.restore_to_scratch(&host, backup)).await?);
        }
        let restore_millis = millis_since(start);

        (self.progress)(format!("checking `{}` on {}", self.backup.name, host.worker.node));
        let pod = CheckPod { check, node: &host.node, volumes: &volumes, bytes, start_timeout: self.timeout };
        let verdict = Box::pin(pod.run(cluster, &host.worker, self.output))
            .await
            .context("the files were restored, but not checked")?;
        let Verdict::Rejected(cause) = verdict else {
            return Ok(Verification::Restored { at: now(), restore_millis, checked: true });
        };

        let missing = check.mounts.iter().find(|mount| !volumes.contains_key(&mount.claim));
        if let Some(mount) = missing {
            bail!("the claim {} has no backup of the same instant, and without it {cause}", mount.claim);
        }
        Ok(Verification::Failed { at: now(), cause: clean(&cause) })
    }

    /// Takes the same steps on the node as a real restore.
    async fn restore_to_scratch(&self, host: &scratch::Host, backup: &Backup) -> Result<scratch::Volume> {
        let files = StoredFiles::new(self.store, backup.clone())?;
        let volume =
            Box::pin(scratch::create(self.cluster, &host.node, backup.bytes(), self.timeout)).await?;

        let location = FileLocation::LocalVolume(volume.name.clone());
        if let Err(error) = files.download(&host.worker, &location, &volume.claim, self.progress).await {
            // As plain text, the damage of another backup does not count against this one.
            ensure!(backup.name == self.backup.name, "{}", explain(&error));
            return Err(error);
        }
        Box::pin(host.worker.activate(&volume.name, &volume.claim)).await?;
        Ok(volume)
    }
}

fn millis_since(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX)
}
