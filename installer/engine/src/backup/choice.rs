//! Turns the store's choice of backups into findings, and refuses a name that may mean several claims or clusters.

use castrum_backup::choice::{Choice, Wanted, choose};
use castrum_backup::{Listing, now};
use castrum_model::backup::{Backup, BackupReason, BackupSubject, Consistency, Verification};
use castrum_model::volumes::ClaimName;
use castrum_project::error::Error;
use itertools::Itertools;

use crate::finding::PlanFinding;
use crate::text::{DAY_MILLIS, backup_summary};

/// How long a deleted claim or cluster may still be the one that its name means.
const NAMESAKE_MILLIS: u64 = 30 * DAY_MILLIS;

/// Chooses the newest good backup of each subject that has one. Fails if an unreadable entry may be newer, or if the user
/// must name a backup.
pub(crate) fn choose_newest(
    listing: &Listing,
    subjects: Vec<BackupSubject>,
) -> Result<(Vec<Backup>, Vec<PlanFinding>), Error> {
    let wanted = subjects.iter().cloned().map(Wanted::from).collect_vec();
    let choices: Vec<_> = choose(listing, &wanted, now()).into_iter().collect::<Result<_, _>>()?;
    let causes = choices.iter().copied().filter_map(describe_setback).collect_vec();
    if !causes.is_empty() {
        return Err(Error { causes, ..Error::refused("cannot choose the backup to restore") });
    }

    let backups = choices.iter().filter_map(|choice| choice.backup().cloned()).collect();
    Ok((backups, choice_findings(listing, &subjects.into_iter().zip(choices).collect_vec())))
}

/// The backups that `choices` pass over, and the defects of those that they name.
pub(crate) fn choice_findings(
    listing: &Listing,
    choices: &[(BackupSubject, Choice<'_>)],
) -> Vec<PlanFinding> {
    let mut findings = Vec::new();
    let mut named: Vec<&Backup> = Vec::new();
    for (subject, choice) in choices {
        findings.extend(passed_over(listing, subject, choice.best()));
        findings.extend(namesake(listing, subject));
        if let Choice::Superseded { best, .. } = *choice {
            named.extend(best);
        }
        named.extend(choice.backup());
    }
    findings.extend(named.into_iter().filter_map(defect));
    findings
}

/// Like [`choose_newest`]. Also fails if several claims have recently had one name.
pub(crate) fn choose_by_name(
    listing: &Listing,
    claims: &[ClaimName],
) -> Result<(Vec<Backup>, Vec<PlanFinding>), Error> {
    for name in claims {
        refuse_recent_namesakes(listing, name)?;
    }

    let subject = |name: &ClaimName| {
        let of_name = listing.backups.iter().filter(|backup| claim_of(backup) == Some(name));
        let last =
            of_name.max_by_key(|backup| (backup.reason != BackupReason::BeforeRestore, backup.taken_at));
        last.map_or_else(|| BackupSubject::Claim { claim: name.clone(), uid: String::new() }, Backup::subject)
    };
    choose_newest(listing, claims.iter().map(subject).collect())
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

/// `None` unless the user must choose.
pub(crate) fn describe_setback(choice: Choice<'_>) -> Option<String> {
    let Choice::Setback { best, newest } = choice else { return None };
    let [best, newest] = [best, newest].map(|backup| backup_summary(backup, now()));
    Some(format!("{best} is safer, but much older than {newest}; choose with `castrum backup restore NAME`"))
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
    use crate::text::backup_flaw;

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
        let (chosen, findings) = choose_by_name(&listing, &claims.collect_vec()).unwrap();
        (chosen.iter().map(|backup| &backup.name).join(" "), findings)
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
        let subjects = vec![backups[0].subject(), backups[1].subject()];

        let refusal = choose_newest(&Listing { backups, unreadable: Vec::new() }, subjects).err().unwrap();
        assert!(
            matches!(&refusal.causes[..], [cause] if cause.starts_with("data-1 ")),
            "{:?}",
            refusal.causes
        );
    }

    #[test]
    fn repeating_a_restore_does_not_bring_back_the_replaced_data() {
        let saved = Backup { reason: BackupReason::BeforeRestore, ..backup("data", "new", 2) };
        assert_eq!(choose(vec![backup("data", "old", 1), saved], &["data", "unknown"]).0, "data-1");
    }
}
