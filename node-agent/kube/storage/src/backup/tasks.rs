//! Carries out the task of a `BackupJob`. Subjects that already have a result are skipped.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use castrum_kube_api::backups::{JobResult, JobTask, MODE_ANNOTATION, Outcome};
use castrum_model::backup::{Backup, BackupReason, BackupSubject, Verification};
use castrum_model::volumes::ClaimName;
use futures_util::future::{try_join, try_join_all};
use itertools::Itertools as _;

use super::claims::{self, Claim};
use super::cluster::Cluster;
use super::job::Job;
use super::messages::explain;
use super::operations::{Operation, groups};
use super::options::{self, BackupMode};
use super::report::inconsistency;
use super::restore;
use super::verify::test_warning;
use crate::volumes::holds;

pub async fn run(cluster: &Cluster, job: &Job) -> Result<()> {
    let task = &job.spec().task;
    ensure!(
        cluster.config()?.volumes || matches!(task, JobTask::Delete { .. }),
        "backups of volumes are disabled; set `stack.settings.volume-backup.enabled` to true"
    );

    let progress = |text: String| job.progress(text);
    let store;
    let operation =
        |opened| Operation { cluster, store: opened, timeout: job.timeout(), progress: &progress };
    match task {
        JobTask::Create { claims, reason } => {
            store = job.store().await?;
            create(operation(&store), job, claims.as_deref(), *reason).await
        }
        JobTask::Verify { backups } => {
            store = job.store().await?;
            verify(operation(&store), job, backups).await
        }
        JobTask::Delete { backups } => {
            store = job.store().await?;
            delete(operation(&store), job, backups).await
        }
        // Its last stages must finish even if the store is gone.
        JobTask::Restore { items, save_first, .. } => restore::run(cluster, job, items, *save_first).await,
    }
}

async fn create(
    operation: Operation<'_>,
    job: &Job,
    named: Option<&[ClaimName]>,
    reason: BackupReason,
) -> Result<()> {
    let client = &operation.cluster.client;
    operation.store.check_epoch().await?;
    let ended = holds::jobs(client).await?.into_iter().filter(|other| other.status().stage.has_ended());
    let held = ended.flat_map(|other| other.status.unwrap_or_default().held).collect_vec();

    let (mut selected, remarks) = select(claims::list(client).await?, named, &held);
    job.record_all(remarks).await?;

    let results = job.status().results.into_iter();
    let done: BTreeSet<_> = results
        .filter(|result| !matches!(result.outcome, Outcome::Warning { .. }))
        .map(|result| result.subject)
        .collect();
    selected.retain(|claim| !done.contains(&claim.name.to_string()));

    let of_claims = groups(selected).into_iter().map(|group| async move {
        let attempts = operation.back_up_group(&group, reason).await;
        job.record_all(attempts.into_iter().flat_map(|(subject, taken)| results_of(&subject, taken))).await
    });
    let wants_images = named.is_none() && !done.contains(&BackupSubject::Images.to_string());
    let of_images = async { if wants_images { create_images(operation, job, reason).await } else { Ok(()) } };
    try_join(try_join_all(of_claims), of_images).await.map(drop)
}

async fn create_images(operation: Operation<'_>, job: &Job, reason: BackupReason) -> Result<()> {
    let taken = match operation.cluster.own_worker().inventory().await {
        Ok(inventory) if inventory.has_images => operation.back_up_images(reason).await,
        Ok(_) => return Ok(()),
        Err(error) => Err(error),
    };
    job.record_all(results_of(&BackupSubject::Images, taken)).await
}

/// The claims to back up, and the results that are known beforehand.
fn select(all: Vec<Claim>, named: Option<&[ClaimName]>, held: &[ClaimName]) -> (Vec<Claim>, Vec<JobResult>) {
    let missing = named.into_iter().flatten().filter(|name| all.iter().all(|claim| claim.name != **name));
    let not_found =
        || Outcome::Failed { message: "the claim does not exist, or ends with its pod".to_owned() };
    let mut remarks =
        missing.map(|name| JobResult { subject: name.to_string(), outcome: not_found() }).collect_vec();

    let is_named = |claim: &Claim| named.is_some_and(|names| names.contains(&claim.name));
    let wanted =
        claims::connected(all).into_iter().filter(|group| named.is_none() || group.iter().any(is_named));
    let mut selected = Vec::new();
    for claim in wanted.flatten() {
        let subject = claim.name.to_string();
        let mut warn = |message: String| {
            remarks.push(JobResult { subject: subject.clone(), outcome: Outcome::Warning { message } });
        };

        let is_skipped = options::mode(&claim) == BackupMode::Skip;
        if (claim.is_pending() || is_skipped) && !is_named(&claim) {
            continue;
        }

        if claim.is_pending() {
            warn("it has no volume yet, and so no data".to_owned());
        } else if is_skipped {
            warn(format!("the annotation `{MODE_ANNOTATION}: skip` leaves it out"));
        } else if held.contains(&claim.name) && !is_named(&claim) {
            warn("it is left out until its restore is finished or cancelled".to_owned());
        } else {
            if let Some(mistakes) = options::mistakes(&claim) {
                warn(mistakes);
            }
            if claim.is_deleted() {
                warn("the claim was deleted, and its data is lost when its pods stop".to_owned());
            }
            selected.push(claim);
        }
    }
    (selected, remarks)
}

fn results_of(subject: &BackupSubject, taken: Result<Backup>) -> Vec<JobResult> {
    let warning = taken.as_ref().ok().and_then(inconsistency).map(|message| Outcome::Warning { message });
    let outcome = match taken {
        Ok(backup) => Outcome::Created { backup: backup.name },
        Err(error) => failure(&error),
    };

    let outcomes = [outcome].into_iter().chain(warning);
    outcomes.map(|outcome| JobResult { subject: subject.to_string(), outcome }).collect()
}

fn failure(error: &anyhow::Error) -> Outcome {
    Outcome::Failed { message: explain(error) }
}

async fn verify(operation: Operation<'_>, job: &Job, names: &[String]) -> Result<()> {
    // All records are read first, so that a check which covers several of them runs only once.
    let mut backups = Vec::new();
    for name in names {
        let done = Outcome::Tested { backup: name.clone() };
        if job.status().results.iter().all(|result| result.outcome != done) {
            match operation.store.get(name).await {
                Ok(backup) => backups.push(backup),
                Err(error) => job.record(name.clone(), failure(&anyhow::Error::from(error))).await?,
            }
        }
    }

    for backup in backups {
        job.progress(format!("testing `{}`", backup.name));
        let keeps_old_result =
            matches!(backup.verification, Verification::Restored { .. } | Verification::Failed { .. });
        let tested = operation.verify(&backup).await;
        let warning = tested.as_ref().ok().and_then(|tested| test_warning(operation.cluster, tested));
        let outcome = match tested {
            Ok(Backup { name, verification: Verification::NotVerified { cause, .. }, .. })
                if keeps_old_result =>
            {
                Outcome::Failed { message: format!("`{name}` was not verified: {cause}") }
            }
            Ok(tested) => Outcome::Tested { backup: tested.name },
            Err(error) => failure(&error),
        };
        if let Some(message) = warning {
            job.record(backup.subject().to_string(), Outcome::Warning { message }).await?;
        }
        job.record(backup.subject().to_string(), outcome).await?;
    }
    Ok(())
}

/// A backup that no longer exists counts as deleted, because an earlier leader may have done that.
async fn delete(operation: Operation<'_>, job: &Job, names: &[String]) -> Result<()> {
    let mut chosen = operation.store.list().await?.backups;
    chosen.retain(|backup| names.contains(&backup.name));

    for name in names.iter().filter(|name| chosen.iter().all(|backup| backup.name != **name)) {
        let done = Outcome::Deleted { backup: name.clone() };
        if job.status().results.iter().all(|result| result.outcome != done) {
            let deleted = operation.store.delete_by_name(name).await;
            deleted.with_context(|| format!("failed to delete `{name}`"))?;
            job.record(name.clone(), done).await?;
        }
    }

    let subjects: BTreeSet<_> = chosen.iter().map(Backup::subject).collect();
    for subject in subjects {
        let own = chosen.iter().filter(|backup| backup.subject() == subject);
        let outcomes = match operation.delete(&subject, |_| chosen.clone()).await {
            Ok(()) => own.map(|backup| Outcome::Deleted { backup: backup.name.clone() }).collect_vec(),
            Err(error) => vec![failure(&error)],
        };
        let results = outcomes.into_iter().map(|outcome| JobResult { subject: subject.to_string(), outcome });
        job.record_all(results).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_claim_brings_those_of_its_pod_and_a_missing_one_fails() {
        let all =
            [("data", "p", "freeze"), ("wal", "p", "stop"), ("cache", "p", "skip"), ("other", "q", "freeze")];
        let all = all.map(|(name, pod, mode)| {
            claims::example(
                &format!("metadata: {{name: {name}, annotations: {{{MODE_ANNOTATION}: {mode}}}}}\nstatus: {{phase: Bound}}"),
                &format!("- {{metadata: {{uid: {pod}}}, spec: {{nodeName: a}}}}"),
            )
        });
        let named =
            ["data", "gone"].map(|name| ClaimName { namespace: "shop".to_owned(), name: name.to_owned() });

        let (selected, remarks) = select(all.into(), Some(&named), &[]);

        assert_eq!(selected.iter().map(|claim| &claim.name.name).join(" "), "data wal");
        let remarks = remarks
            .iter()
            .map(|result| (result.subject.as_str(), matches!(result.outcome, Outcome::Failed { .. })));
        assert_eq!(remarks.collect_vec(), [("shop/gone", true), ("shop/wal", false)]);
    }
}
