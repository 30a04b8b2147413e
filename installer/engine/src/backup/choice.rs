//! Chooses the backups to restore, and names those that it passes over.

use std::collections::BTreeMap;

use castrum_backup::{Listing, now};
use castrum_model::backup::{Backup, BackupReason, BackupSubject, Consistency, Verification};
use castrum_model::volumes::ClaimName;
use castrum_project::error::Error;
use itertools::Itertools;

use crate::finding::PlanFinding;
use crate::text::{DAY_MILLIS, backup_flaw, backup_summary};

/// Only the user may give up more of a claim's history than this for a better backup.
const MAX_SETBACK_MILLIS: u64 = 2 * DAY_MILLIS;
/// How long a deleted claim or cluster may still be the one that its name means.
const NAMESAKE_MILLIS: u64 = 30 * DAY_MILLIS;

pub(crate) struct Choice {
    /// At most one for each subject.
    pub(crate) backups: Vec<Backup>,
    pub(crate) findings: Vec<PlanFinding>,
    /// The claims whose backup the user must name, each with a text that names the candidates.
    pub(crate) undecided: BTreeMap<BackupSubject, String>,
}

/// Chooses the newest good backup of each subject that has one. Fails if an unreadable entry may be newer.
pub(crate) fn choose_newest(listing: &Listing, subjects: &[BackupSubject]) -> Result<Choice, Error> {
    let mut newest: Vec<&Backup> = Vec::new();
    for subject in subjects {
        newest.extend(listing.newest_of(subject)?);
    }
    let mut backups: Vec<_> =
        newest.iter().map(|backup| at_common_instant(listing, backup, &newest).clone()).collect();

    let mut findings = Vec::new();
    for subject in subjects {
        let chosen = backups.iter().find(|backup| backup.subject() == *subject);
        findings.extend(passed_over(listing, subject, chosen));
        findings.extend(namesake(listing, subject));
    }

    let undecided: BTreeMap<_, _> = backups
        .iter()
        .filter_map(|backup| Some((backup.subject(), describe_setback(listing, backup)?)))
        .collect();
    backups.retain(|backup| !undecided.contains_key(&backup.subject()));
    findings.extend(backups.iter().filter_map(defect));
    Ok(Choice { backups, findings, undecided })
}

/// Like [`choose_newest`]. Fails if the user must name a backup, as when several claims have recently had one name.
pub(crate) fn choose_by_name(listing: &Listing, claims: &[ClaimName]) -> Result<Choice, Error> {
    for name in claims {
        refuse_recent_namesakes(listing, name)?;
    }

    let subject = |name: &ClaimName| {
        let of_name = listing.backups.iter().filter(|backup| claim_of(backup) == Some(name));
        let last =
            of_name.max_by_key(|backup| (backup.reason != BackupReason::BeforeRestore, backup.taken_at));
        last.map_or_else(|| BackupSubject::Claim { claim: name.clone(), uid: String::new() }, Backup::subject)
    };
    let choice = choose_newest(listing, &claims.iter().map(subject).collect_vec())?;
    if choice.undecided.is_empty() {
        return Ok(choice);
    }
    let causes = choice.undecided.into_values().collect();
    Err(Error { causes, ..Error::refused("cannot choose the backup to restore") })
}

fn refuse_recent_namesakes(listing: &Listing, name: &ClaimName) -> Result<(), Error> {
    let regular = listing.backups.iter().rev().filter(|backup| backup.reason != BackupReason::BeforeRestore);
    let of_name = regular.filter(|backup| claim_of(backup) == Some(name));
    let newest = of_name.unique_by(|backup| backup.claim().map(|content| content.uid.clone())).collect_vec();
    if newest.get(1).is_none_or(|earlier| now().since(earlier.taken_at) > NAMESAKE_MILLIS) {
        return Ok(());
    }

    let candidates = newest.into_iter().map(|backup| backup_summary(backup, now())).join(", ");
    let text = format!("several claims have had the name {name}; their newest backups are {candidates}");
    Err(Error::refused(text).hint("choose with `castrum backup restore NAME`; the latest claim may be empty"))
}

/// The last backup of another claim that has recently had the name of `subject`.
pub(crate) fn recent_namesake<'a>(listing: &'a Listing, subject: &BackupSubject) -> Option<&'a Backup> {
    last_of_namesakes(listing, subject).filter(|backup| now().since(backup.taken_at) <= NAMESAKE_MILLIS)
}

fn last_of_namesakes<'a>(listing: &'a Listing, subject: &BackupSubject) -> Option<&'a Backup> {
    let BackupSubject::Claim { claim, .. } = subject else { return None };
    let is_namesake = |other: &&Backup| claim_of(other) == Some(claim) && other.subject() != *subject;
    let namesakes = listing.backups.iter().filter(is_namesake);
    namesakes.max_by_key(|backup| (backup.reason != BackupReason::BeforeRestore, backup.taken_at))
}

/// Fails if the revision of `component` has recently dropped, as after `destroy` and `apply`.
pub(crate) fn refuse_recent_reset(listing: &Listing, component: &BackupSubject) -> Result<(), Error> {
    let Some(former) = listing.before_resets(component).pop() else { return Ok(()) };
    let later = listing.passed_over(former);
    let Some((first, newest)) = later.first().zip(later.last()) else { return Ok(()) };
    if now().since(first.taken_at) > NAMESAKE_MILLIS {
        return Ok(());
    }

    let text = format!(
        "{} may be of a new, empty cluster; the last snapshot of the former one is {}",
        backup_summary(newest, now()),
        backup_summary(former, now())
    );
    Err(Error::refused(text).hint("choose with `--snapshot NAME`"))
}

/// `None` unless the claim has a backup that is much newer than `chosen`.
fn describe_setback(listing: &Listing, chosen: &Backup) -> Option<String> {
    chosen.claim()?;
    let newest = listing.passed_over(chosen).into_iter().rfind(|other| other.taken_at <= now())?;
    (newest.taken_at.since(chosen.taken_at) > MAX_SETBACK_MILLIS).then(|| {
        format!(
            "{} is safer, but much older than {}; choose with `castrum backup restore NAME`",
            backup_summary(chosen, now()),
            backup_summary(newest, now())
        )
    })
}

/// The newest backup of a claim that gets an empty volume because it is annotated `skip`.
pub(crate) fn skipped_claim(listing: &Listing, subject: &BackupSubject) -> Option<PlanFinding> {
    let newest =
        listing.of(subject).into_iter().rfind(|backup| backup.reason != BackupReason::BeforeRestore)?;
    Some(PlanFinding::SkippedClaim { backup: Box::new(newest.clone()), now: now() })
}

/// `None` unless the backup may not restore correct data.
pub(crate) fn defect(backup: &Backup) -> Option<PlanFinding> {
    let name = backup.name.clone();
    match (&backup.verification, backup.claim().map(|claim| &claim.consistency)) {
        (Verification::Failed { cause, .. }, _) => {
            Some(PlanFinding::FailedBackup { name, cause: cause.clone() })
        }
        (_, Some(Consistency::Live { cause: Some(cause) })) => {
            Some(PlanFinding::LiveBackup { name, cause: cause.clone() })
        }
        _ => None,
    }
}

fn claim_of(backup: &Backup) -> Option<&ClaimName> {
    backup.claim().map(|content| &content.claim)
}

/// The claims of a pod are cloned together. If one of them must go back to an older backup, so do the others.
fn at_common_instant<'a>(listing: &'a Listing, backup: &'a Backup, newest: &[&Backup]) -> &'a Backup {
    let Some(claim) = claim_of(backup) else { return backup };
    let is_shared = |candidate: &&Backup| {
        let mut simultaneous = newest.iter().filter(|other| other.taken_at == candidate.taken_at);
        simultaneous.any(|other| claim_of(other).is_some_and(|name| name.namespace == claim.namespace))
    };

    let mut good = listing.of(&backup.subject()).into_iter().filter(|other| backup_flaw(other).is_none());
    good.find(is_shared).unwrap_or(backup)
}

fn passed_over(listing: &Listing, subject: &BackupSubject, chosen: Option<&Backup>) -> Option<PlanFinding> {
    let is_newer = |other: &&Backup| chosen.is_none_or(|chosen| other.taken_at > chosen.taken_at);
    let newer = listing.of(subject).into_iter().rev().filter(is_newer).cloned().collect_vec();
    (!newer.is_empty()).then(|| PlanFinding::PassedOverBackups { subject: subject.clone(), newer })
}

/// A claim that was deleted and created again is often empty, so its predecessor may have the wanted data.
fn namesake(listing: &Listing, subject: &BackupSubject) -> Option<PlanFinding> {
    let last = last_of_namesakes(listing, subject)?;
    Some(PlanFinding::NamesakeClaim { subject: subject.clone(), last_backup: last.name.clone() })
}

#[cfg(test)]
mod tests {
    use castrum_model::names::{Digest, Timestamp};
    use serde_json::json;

    use super::*;

    fn backup(claim: &str, uid: &str, at: u64) -> Backup {
        let content = json!({
            "kind": "claim", "claim": { "namespace": "shop", "name": claim }, "uid": uid,
            "files": { "id": Digest::of(b""), "files": 1, "bytes": 1, "added_bytes": 1 },
            "consistency": { "method": "snapshot" }, "size": "1Gi", "access_modes": [], "labels": {}, "annotations": {},
        });
        Backup {
            name: format!("{claim}-{at}"),
            cluster: "0123456789ab".parse().unwrap(),
            taken_at: Timestamp(at),
            node: "agents-1".parse().unwrap(),
            reason: BackupReason::Schedule,
            key: String::new(),
            content: serde_json::from_value(content).unwrap(),
            verification: Verification::Readable,
        }
    }

    /// The names of the chosen backups, and the findings.
    fn choose(backups: Vec<Backup>, claims: &[&str]) -> (String, Vec<PlanFinding>) {
        let claims =
            claims.iter().map(|&name| ClaimName { namespace: "shop".to_owned(), name: name.to_owned() });
        let listing = Listing { backups, unreadable: Vec::new() };
        let choice = choose_by_name(&listing, &claims.collect_vec()).unwrap();
        (choice.backups.iter().map(|backup| &backup.name).join(" "), choice.findings)
    }

    #[test]
    fn claims_of_a_pod_go_back_together_and_the_newer_backups_are_named() {
        let failed = Verification::Failed { at: Timestamp(9), cause: "damaged".to_owned() };
        let backups = vec![
            backup("data", "a", 1),
            backup("wal", "b", 1),
            backup("uploads", "c", 2),
            backup("data", "a", 3),
            Backup { verification: failed, ..backup("wal", "b", 3) },
            backup("uploads", "c", 4),
        ];

        let (chosen, findings) = choose(backups, &["data", "wal", "uploads"]);
        assert_eq!(chosen, "data-1 wal-1 uploads-4");

        let passed_over = findings.iter().flat_map(|finding| match finding {
            PlanFinding::PassedOverBackups { newer, .. } => newer.as_slice(),
            _ => &[],
        });
        let flaws = passed_over.map(|backup| (backup.name.as_str(), backup_flaw(backup))).collect_vec();
        assert_eq!(flaws, [("data-3", None), ("wal-3", Some("failed its test"))]);
    }

    #[test]
    fn the_last_backup_of_a_deleted_claim_of_the_same_name_is_named() {
        let (chosen, findings) = choose(vec![backup("data", "old", 1), backup("data", "new", 2)], &["data"]);
        assert_eq!(chosen, "data-2");
        assert!(
            matches!(&findings[..], [PlanFinding::NamesakeClaim { last_backup, .. }] if last_backup == "data-1")
        );
    }

    #[test]
    fn recently_recreated_claim_needs_a_name() {
        let backups = vec![backup("data", "old", now().0 - 3 * DAY_MILLIS), backup("data", "new", now().0)];
        let name = claim_of(&backups[0]).unwrap().clone();

        let refusal = choose_by_name(&Listing { backups, unreadable: Vec::new() }, &[name]).err().unwrap();
        assert!(refusal.message.contains("3 days old"), "{}", refusal.message);
    }

    #[test]
    fn recently_recreated_cluster_needs_a_name() {
        let snapshot = |revision: u64, days: u64| {
            let content = json!({
                "kind": "component", "component": "etcd", "version": "3", "bytes": 1,
                "sha256": Digest::of(b""), "summary": { "revision": revision },
            });
            let content = serde_json::from_value(content).unwrap();
            Backup { content, ..backup("etcd", "", now().0 - days * DAY_MILLIS) }
        };
        let is_refused = |later: Backup| {
            let subject = later.subject();
            let listing = Listing { backups: vec![snapshot(9000, 90), later], unreadable: Vec::new() };
            refuse_recent_reset(&listing, &subject).is_err()
        };

        assert!(is_refused(snapshot(500, 1)));
        assert!(!is_refused(snapshot(500, 40)));
        assert!(!is_refused(snapshot(9500, 1)));
    }

    #[test]
    fn much_older_common_instant_is_not_chosen() {
        let backups =
            vec![backup("data", "a", 1), backup("wal", "b", 1), backup("data", "a", 3 * DAY_MILLIS)];
        let subjects = [backups[0].subject(), backups[1].subject()];

        let choice = choose_newest(&Listing { backups, unreadable: Vec::new() }, &subjects).unwrap();
        assert_eq!(choice.backups, [backup("wal", "b", 1)]);
        assert!(choice.undecided[&subjects[0]].starts_with("data-1 "));
    }

    #[test]
    fn repeating_a_restore_does_not_bring_back_the_replaced_data() {
        let saved = Backup { reason: BackupReason::BeforeRestore, ..backup("data", "new", 2) };
        assert_eq!(choose(vec![backup("data", "old", 1), saved], &["data", "unknown"]).0, "data-1");
    }
}
