//! Chooses the backups to restore, and names those that it passes over.

use castrum_backup::Listing;
use castrum_model::backup::{Backup, BackupReason, BackupSubject, Consistency, Verification};
use castrum_model::volumes::ClaimName;
use castrum_state::text::clean;
use itertools::Itertools;

use crate::error::Error;

pub(crate) struct Choice {
    /// At most one for each subject.
    pub(crate) backups: Vec<Backup>,
    /// Whole lines for the user.
    pub(crate) notes: Vec<String>,
}

/// Chooses the newest good backup of each subject that has one. Fails if an unreadable entry may be newer.
pub(crate) fn choose_newest(listing: &Listing, subjects: &[BackupSubject]) -> Result<Choice, Error> {
    let mut newest: Vec<&Backup> = Vec::new();
    for subject in subjects {
        newest.extend(listing.newest_of(subject)?);
    }
    let backups: Vec<_> =
        newest.iter().map(|backup| at_common_instant(listing, backup, &newest).clone()).collect();

    let mut notes = Vec::new();
    for subject in subjects {
        let chosen = backups.iter().find(|backup| backup.subject() == *subject);
        notes.extend(passed_over_warning(listing, subject, chosen));
        notes.extend(namesake_note(listing, subject));
    }
    Ok(Choice { backups, notes })
}

/// Like [`choose_newest`]. Of several claims that had the same name, takes the one that was backed up last.
pub(crate) fn choose_by_name(listing: &Listing, claims: &[ClaimName]) -> Result<Choice, Error> {
    let subject = |name: &ClaimName| {
        let of_name = listing.backups.iter().filter(|backup| claim_of(backup) == Some(name));
        let last =
            of_name.max_by_key(|backup| (backup.reason != BackupReason::BeforeRestore, backup.taken_at));
        last.map_or_else(|| BackupSubject::Claim { claim: name.clone(), uid: String::new() }, Backup::subject)
    };
    choose_newest(listing, &claims.iter().map(subject).collect_vec())
}

/// A line about a backup that may not restore correct data. Empty for any other.
pub(crate) fn defect_warning(backup: &Backup) -> String {
    let defect = match (&backup.verification, backup.claim().map(|claim| &claim.consistency)) {
        (Verification::Failed { cause, .. }, _) => format!("has failed its test: {cause}"),
        (_, Some(Consistency::Live { cause: Some(cause) })) => {
            format!("is a `live` copy, whose files may not fit together: {cause}")
        }
        _ => return String::new(),
    };
    format!("warning: `{}` {}\n", backup.name, clean(&defect))
}

fn claim_of(backup: &Backup) -> Option<&ClaimName> {
    backup.claim().map(|content| &content.claim)
}

/// Why the backup is not the first choice.
fn flaw(backup: &Backup) -> Option<&'static str> {
    if matches!(backup.verification, Verification::Failed { .. }) {
        Some("failed its test")
    } else if backup.reason == BackupReason::BeforeRestore {
        Some("saved before a restore")
    } else if backup.is_consistent() {
        None
    } else {
        Some("a `live` copy")
    }
}

/// The claims of a pod are cloned together. If one of them must go back to an older backup, so do the others.
fn at_common_instant<'a>(listing: &'a Listing, backup: &'a Backup, newest: &[&Backup]) -> &'a Backup {
    let Some(claim) = claim_of(backup) else { return backup };
    let is_shared = |candidate: &&Backup| {
        let mut simultaneous = newest.iter().filter(|other| other.taken_at == candidate.taken_at);
        simultaneous.any(|other| claim_of(other).is_some_and(|name| name.namespace == claim.namespace))
    };

    let mut good = listing.of(&backup.subject()).into_iter().filter(|other| flaw(other).is_none());
    good.find(is_shared).unwrap_or(backup)
}

fn passed_over_warning(
    listing: &Listing,
    subject: &BackupSubject,
    chosen: Option<&Backup>,
) -> Option<String> {
    let is_newer = |other: &&Backup| {
        other.subject() == *subject && chosen.is_none_or(|chosen| other.taken_at > chosen.taken_at)
    };
    let describe = |other: &Backup| {
        let reason = flaw(other)
            .unwrap_or("another claim of its pod has no good backup of that time, or its date is wrong");
        format!("{} ({reason})", other.name)
    };

    let newer = listing.backups.iter().rev().filter(is_newer).map(describe).join(", ");
    (!newer.is_empty())
        .then(|| format!("warning: these newer backups of {subject} are restored only by name: {newer}\n"))
}

/// A claim that was deleted and created again is often empty, so its predecessor may have the wanted data.
fn namesake_note(listing: &Listing, subject: &BackupSubject) -> Option<String> {
    let BackupSubject::Claim { claim, .. } = subject else { return None };
    let is_namesake = |other: &&Backup| claim_of(other) == Some(claim) && other.subject() != *subject;
    let last = listing.backups.iter().rfind(is_namesake)?;
    Some(format!("note: another claim has had the name {claim}; its last backup is {}\n", last.name))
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

    /// The names of the chosen backups, and the notes.
    fn choose(backups: Vec<Backup>, claims: &[&str]) -> (String, String) {
        let claims =
            claims.iter().map(|&name| ClaimName { namespace: "shop".to_owned(), name: name.to_owned() });
        let listing = Listing { backups, unreadable: Vec::new() };
        let choice = choose_by_name(&listing, &claims.collect_vec()).unwrap();
        (choice.backups.iter().map(|backup| &backup.name).join(" "), choice.notes.concat())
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

        let (chosen, notes) = choose(backups, &["data", "wal", "uploads"]);
        assert_eq!(chosen, "data-1 wal-1 uploads-4");
        assert!(
            notes.contains("data-3 (another claim") && notes.contains("wal-3 (failed its test)"),
            "{notes}"
        );
    }

    #[test]
    fn the_last_backup_of_a_deleted_claim_of_the_same_name_is_named() {
        let (chosen, notes) = choose(vec![backup("data", "old", 1), backup("data", "new", 2)], &["data"]);
        assert_eq!(chosen, "data-2");
        assert!(notes.contains("its last backup is data-1"), "{notes}");
    }

    #[test]
    fn repeating_a_restore_does_not_bring_back_the_replaced_data() {
        let saved = Backup { reason: BackupReason::BeforeRestore, ..backup("data", "new", 2) };
        assert_eq!(choose(vec![backup("data", "old", 1), saved], &["data", "unknown"]).0, "data-1");
    }
}
