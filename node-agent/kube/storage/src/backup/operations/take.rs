//! Takes the backups of claims and of the images. The caller keeps other users away from their repositories.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use castrum_backup::{Listing, Repository, Store, now};
use castrum_kube_api::backups::MODE_ANNOTATION;
use castrum_kube_api::pods;
use castrum_model::backup::{
    Backup, BackupContent, BackupReason, BackupSubject, ClaimBackup, Consistency, DataCheck, ResticSnapshot,
    Verification,
};
use castrum_model::names::{NodeName, Timestamp};
use castrum_model::units::bytes;
use itertools::Itertools as _;
use kube::ResourceExt as _;

use super::Operation;
use super::capture::Capture;
use crate::backup::claims::Claim;
use crate::backup::client::{Damaged, FileLocation, Source};
use crate::backup::verify;

/// Tenants write labels and annotations, and every listing reads all records.
const MAX_LABEL_BYTES: usize = 4 << 10;
const MAX_ANNOTATION_BYTES: usize = 18 << 10;

/// The outcome for each subject.
pub type Attempts = Vec<(BackupSubject, Result<Backup>)>;

/// Backs up `claims` at one instant. An error of one claim does not stop the others.
pub async fn back_up_claims(
    operation: Operation<'_>,
    claims: &[Claim],
    reason: BackupReason,
) -> Result<Attempts> {
    let mut attempts = upload_claims(operation, claims, reason).await?;
    if attempts.iter().any(|(_, taken)| has_found_damage(taken)) {
        attempts = upload_claims(operation, claims, reason).await?;
    }

    // The records of one instant appear together.
    let confirmed = attempts.iter().filter_map(|(_, taken)| taken.as_ref().ok().cloned()).collect_vec();
    operation.store.commit_all(&confirmed).await?;
    Ok(attempts)
}

/// The next attempt then starts a new repository.
fn has_found_damage(taken: &Result<Backup>) -> bool {
    taken.as_ref().is_err_and(anyhow::Error::is::<Damaged>)
}

async fn upload_claims(operation: Operation<'_>, claims: &[Claim], reason: BackupReason) -> Result<Attempts> {
    let stored = operation.store.list().await?;
    let mut attempts = Attempts::new();
    let mut readable = Vec::new();
    let mut repositories = Vec::new();
    for claim in claims {
        match prepare(operation, claim, &stored).await {
            Ok(repository) => {
                readable.push(claim);
                repositories.push(repository);
            }
            Err(error) => attempts.push((claim.subject(), Err(error))),
        }
    }
    if readable.is_empty() {
        return Ok(attempts);
    }

    let mut capture = Capture::new(operation.cluster, &readable, operation.timeout).await?;
    let mut drafts = Vec::new();
    for (index, (claim, repository)) in readable.iter().zip(&repositories).enumerate() {
        let node = capture.node(index);
        let report = |count: u64| {
            (operation.progress)(format!("backing up {} on {node}: {}", claim.name, bytes(count)));
        };
        let uploaded = capture.upload(index, repository, &report).await;
        match uploaded {
            Ok((files, consistency)) => {
                let content = BackupContent::Claim(Box::new(describe(claim, files, consistency, &stored)));
                drafts.push(draft(operation.store, content, capture.taken_at, node, reason));
            }
            Err(error) => attempts.push((claim.subject(), Err(error))),
        }
    }
    drop(capture);

    for backup in drafts {
        attempts.push((backup.subject(), confirm(operation, backup).await));
    }
    Ok(attempts)
}

pub async fn back_up_images(operation: Operation<'_>, reason: BackupReason) -> Result<Backup> {
    let mut taken = upload_images(operation, reason).await;
    if has_found_damage(&taken) {
        taken = upload_images(operation, reason).await;
    }

    let backup = taken?;
    operation.store.commit(&backup).await?;
    Ok(backup)
}

async fn upload_images(operation: Operation<'_>, reason: BackupReason) -> Result<Backup> {
    let stored = operation.store.list().await?;
    let repository = open_repository(operation, &BackupSubject::Images, &stored).await?;

    let worker = operation.cluster.own_worker();
    let taken_at = now();
    let report = |count: u64| (operation.progress)(format!("backing up the images: {}", bytes(count)));
    let files = worker.back_up(Source::Live(FileLocation::Images), &repository, &report).await?;

    let backup = draft(operation.store, BackupContent::Images(files), taken_at, worker.node, reason);
    confirm(operation, backup).await
}

/// Fails if the claim's files are out of reach.
async fn prepare(operation: Operation<'_>, claim: &Claim, stored: &Listing) -> Result<Repository> {
    if let Some((volume, node)) = claim.local_volume() {
        let inventory = operation.cluster.worker(&node).await?.inventory().await?;
        ensure!(
            inventory.volumes.contains(volume),
            "{node} lacks its volume; if that is lost, `castrum apply` restores its newest backup; \
             if it has none, delete the claim and its pods"
        );
    }

    open_repository(operation, &claim.subject(), stored).await
}

/// Creates the repository if it does not exist.
async fn open_repository(
    operation: Operation<'_>,
    subject: &BackupSubject,
    stored: &Listing,
) -> Result<Repository> {
    let store = operation.store;
    (operation.progress)(format!("backing up {subject}"));
    store.check_epoch().await?;

    let repository = store.writable_repository(subject, stored).await?;
    operation.cluster.own_worker().init(&repository).await?;
    Ok(repository)
}

/// A record without a name.
fn draft(
    store: &Store,
    content: BackupContent,
    taken_at: Timestamp,
    node: NodeName,
    reason: BackupReason,
) -> Backup {
    Backup {
        name: String::new(),
        cluster: store.cluster().clone(),
        taken_at,
        node,
        reason,
        key: store.keys().active_id(),
        content,
        verification: Verification::Readable,
    }
}

/// Checks on this master what a node has stored, and names the record.
async fn confirm(operation: Operation<'_>, draft: Backup) -> Result<Backup> {
    let subject = draft.subject();
    let files = draft.files().context("the backup has no files")?;
    let repository = operation.store.repository(&subject, &draft.key, files.generation)?;
    let is_stored = repository.has_snapshot(&files.id).await?;
    ensure!(is_stored, "{} has not stored the snapshot that it reported", draft.node);

    (operation.progress)(format!("checking the backup of {subject}"));
    let checked = operation.cluster.own_worker().check_sample(&repository).await;
    checked.with_context(|| format!("failed to check the repository `{}`", repository.location()))?;

    Ok(Backup { name: operation.store.unused_name(&subject, draft.taken_at).await?, ..draft })
}

fn describe(claim: &Claim, files: ResticSnapshot, consistency: Consistency, stored: &Listing) -> ClaimBackup {
    let spec = claim.object.spec.clone().unwrap_or_default();
    let size = spec.resources.and_then(|resources| resources.requests?.remove("storage"));
    let mut annotations = claim.object.annotations().clone();
    annotations.retain(|key, _| key.starts_with(MODE_ANNOTATION) || key.contains("helm.sh/"));

    let previous = stored.of(&claim.subject()).pop().and_then(|backup| backup.claim()?.check.clone());
    ClaimBackup {
        claim: claim.name.clone(),
        uid: claim.uid().to_owned(),
        files,
        consistency,
        size: size.unwrap_or_default().0,
        access_modes: spec.access_modes.into_iter().flatten().unique().collect(),
        storage_class: spec.storage_class_name,
        labels: bounded(claim.object.labels(), MAX_LABEL_BYTES),
        annotations: bounded(&annotations, MAX_ANNOTATION_BYTES),
        check: current_check(claim, previous),
    }
}

/// Only a running pod shows that the owner has removed a check.
fn current_check(claim: &Claim, previous: Option<DataCheck>) -> Option<DataCheck> {
    let declared = verify::declared_check(claim).ok().flatten();
    if claim.pods.iter().any(|pod| pods::is_running(pod)) { declared } else { declared.or(previous) }
}

/// The entries that fit into `budget` bytes. Those that name the claim's release come first.
fn bounded(entries: &BTreeMap<String, String>, mut budget: usize) -> BTreeMap<String, String> {
    let names_release = |key: &str| key.starts_with("app.kubernetes.io/") || key.starts_with("meta.helm.sh/");

    let mut kept = BTreeMap::new();
    for (key, value) in entries.iter().sorted_by_key(|(key, _)| !names_release(key)) {
        if let Some(rest) = budget.checked_sub(serde_json::json!([key, value]).to_string().len()) {
            budget = rest;
            kept.insert(key.clone(), value.clone());
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;
    use crate::backup::claims;

    #[test]
    fn flood_of_labels_does_not_displace_the_release() {
        let mut labels: BTreeMap<_, _> =
            (0..5000).map(|index| (format!("a{index}"), String::new())).collect();
        labels.insert("app.kubernetes.io/instance".to_owned(), "db".to_owned());

        let kept = bounded(&labels, MAX_LABEL_BYTES);
        assert_eq!(kept["app.kubernetes.io/instance"], "db");
        assert!(serde_json::to_vec(&kept).unwrap().len() <= MAX_LABEL_BYTES);
    }

    #[test]
    fn check_outlives_its_pod_but_not_its_annotation() {
        let previous: DataCheck = from_yaml(
            "{command: [check], image: db, has_user_namespace: false, supplemental_groups: [], limits: {}, mounts: []}",
        );
        let is_kept = |pods| current_check(&claims::example("{}", pods), Some(previous.clone())).is_some();

        assert!(is_kept("[]") && is_kept("- status: {phase: Pending}"));
        assert!(!is_kept("- status: {phase: Running}"));
    }
}
