//! Tests a backup by restoring it, and by running its owner's check on the restored files.

mod declaration;
mod pod;
mod pull_secrets;
mod scratch;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use castrum_backup::{Listing, Store, now};
use castrum_kube_api::backups::CHECK_ANNOTATION;
use castrum_model::backup::{Backup, DataCheck, Verification};
use castrum_model::units;
use kube::ResourceExt as _;

use super::claims;
use super::client::{Damaged, FileLocation, ResticAction};
use super::cluster::Cluster;
use super::messages::{clean, explain};
use super::stored_files::StoredFiles;
pub use declaration::declared_check;
use pod::{CheckPod, Verdict};
pub use scratch::clean_up;

/// A check may write, for example to replay a log. It gets this much space, and a tenth of the restored size.
const SPARE_BYTES: u64 = 64 << 20;
const NOT_CHECKED: &str = "the files were restored, but not checked";

struct Test<'a> {
    cluster: &'a Cluster,
    store: &'a Store,
    backup: &'a Backup,
    /// How long a volume or a pod may take to start.
    timeout: Duration,
    progress: &'a dyn Fn(String),
    /// The output of a failed check.
    output: OnceCell<String>,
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
) -> Result<Vec<Backup>> {
    let test = Test { cluster, store, backup, timeout, progress, output: OnceCell::new() };
    let can_check = cluster.config()?.network_policy && scratch::has_local_volumes(cluster).await?;
    let mut covered = vec![backup];
    let mut warning = None;
    let result = match check_of(cluster, backup).await {
        Ok(Some(check)) if can_check => {
            let mounted = mounted_backups(&listing.backups, backup, &check);
            let result = test.restore_and_check(&check, &mounted).await;
            warning = test.output.get().map(|text| format!("the check printed: {text}"));
            // Only the verdict of a check says something about the other backups.
            if result.is_ok() {
                covered.extend(test.others_with_check(&check, &mounted).await);
            }
            result
        }
        Ok(Some(_)) => {
            warning = Some(
                "its check is skipped, because checks need local volumes and the built-in NetworkPolicies"
                    .to_owned(),
            );
            test.restore_only().await
        }
        Ok(None) => test.restore_only().await,
        Err(error) => test.restore_only().await.and(Err(error.context(NOT_CHECKED))),
    };
    // The controller repeats this regularly.
    if let Err(error) = clean_up(cluster).await {
        tracing::warn!("{}", explain(&error));
    }

    let verification = match result {
        Ok(verification) => verification,
        Err(error) if error.is::<Damaged>() => {
            // Without the marker, the test must be repeated.
            let repository = StoredFiles::new(store, backup.clone())?.repository;
            repository.mark_damaged().await?;
            Verification::Failed { at: now(), cause: explain(&error) }
        }
        Err(error) => Verification::NotVerified { at: now(), cause: explain(&error) },
    };

    let mut records = Vec::new();
    for tested in covered {
        if let Some(text) = &warning {
            tracing::warn!("{}: {text}", tested.name);
            cluster.test_warnings.borrow_mut().insert(tested.subject(), (verification.clone(), text.clone()));
        }
        records.push(store.record_test(tested, verification.clone()).await?);
    }
    Ok(records)
}

/// The warning from the test that has given `tested` its result. The schedule or another job may have run that test.
pub fn test_warning(cluster: &Cluster, tested: &Backup) -> Option<String> {
    let (result, text) = cluster.test_warnings.borrow().get(&tested.subject()).cloned()?;
    (result == tested.verification).then_some(text)
}

/// Fails if a check is declared, but cannot run.
async fn check_of(cluster: &Cluster, backup: &Backup) -> Result<Option<DataCheck>> {
    let Some(recorded) = backup.claim() else { return Ok(None) };
    let claim = claims::get(&cluster.client, &recorded.claim).await?;
    let (check, annotations) = match &claim {
        Some(claim) if claim.uid() == recorded.uid => {
            (declaration::updated_check(claim, recorded.check.clone())?, claim.object.annotations())
        }
        _ => (recorded.check.clone(), &recorded.annotations),
    };

    ensure!(
        check.is_some() || !annotations.contains_key(CHECK_ANNOTATION),
        "the check needs the image of a pod that has mounted the claim; start one, or keep the pod of a finished Job"
    );
    Ok(check)
}

/// The backups that the check of `backup` mounts, by the claim's name. All have its namespace and its instant.
fn mounted_backups<'a>(
    stored: &'a [Backup],
    backup: &'a Backup,
    check: &DataCheck,
) -> BTreeMap<&'a str, &'a Backup> {
    let same_instant = stored.iter().filter(|other| other.taken_at == backup.taken_at);
    let mounted = same_instant.chain([backup]).filter_map(|other| {
        let claim = &other.claim()?.claim;
        let is_mounted = claim.namespace == backup.claim()?.claim.namespace
            && check.mounts.iter().any(|mount| mount.claim == claim.name);
        is_mounted.then_some((claim.name.as_str(), other))
    });
    mounted.collect()
}

impl Test<'_> {
    async fn others_with_check<'b>(
        &self,
        check: &DataCheck,
        mounted: &BTreeMap<&str, &'b Backup>,
    ) -> Vec<&'b Backup> {
        let mut others = Vec::new();
        for other in mounted.values().copied().filter(|other| other.name != self.backup.name) {
            if check_of(self.cluster, other).await.is_ok_and(|own| own.as_ref() == Some(check)) {
                others.push(other);
            }
        }
        others
    }

    async fn restore_only(&self) -> Result<Verification> {
        let files = StoredFiles::new(self.store, self.backup.clone())?;
        let worker = match self.backup.claim() {
            Some(_) => scratch::choose_host(self.cluster, self.backup, self.backup.bytes()).await?.worker,
            None => self.cluster.own_worker(),
        };
        let step = format!("restoring `{}` on {}", self.backup.name, worker.node);
        let report = |count: u64| (self.progress)(format!("{step}: {}", units::bytes(count)));

        let start = Instant::now();
        worker.run_restic(&files.repository, ResticAction::TestRestore(files.snapshot), &report).await?;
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
        let host = scratch::choose_host(cluster, self.backup, needed).await?;

        let start = Instant::now();
        let mut volumes = BTreeMap::new();
        for (claim, backup) in mounted {
            volumes.insert((*claim).to_owned(), self.restore_to_scratch(&host, backup).await?);
        }
        let restore_millis = millis_since(start);

        (self.progress)(format!("checking `{}` on {}", self.backup.name, host.worker.node));
        let namespace = &self.backup.claim().context("the backup has no claim")?.claim.namespace;
        let copied = pull_secrets::copy(&cluster.client, namespace, &check.pull_secrets).await;
        let pod = CheckPod {
            check,
            node: &host.node,
            volumes: &volumes,
            pull_secrets: &copied.context(NOT_CHECKED)?,
            bytes,
            start_timeout: self.timeout,
        };
        let verdict = pod.run(cluster, &host.worker, &self.output).await.context(NOT_CHECKED)?;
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
        let volume = scratch::create(self.cluster, &host.node, backup.bytes(), self.timeout).await?;

        let location = FileLocation::LocalVolume(volume.name.clone());
        if let Err(error) = files.download(&host.worker, &location, &volume.claim, self.progress).await {
            // As plain text, the damage of another backup does not count against this one.
            ensure!(backup.name == self.backup.name, "{}", explain(&error));
            return Err(error);
        }
        host.worker.activate(&volume.name, &volume.claim).await?;
        Ok(volume)
    }
}

fn millis_since(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX)
}
