//! The backups in a store, and the choice of those to restore.

use std::collections::BTreeMap;

use castrum_model::backup::{Backup, BackupReason, BackupSubject, Consistency, Verification};
use castrum_model::names::Timestamp;

use crate::error::KEY_MISSING;
use crate::{Error, Result, is_future, names, now};

/// How many revisions a healthy member may be behind another.
const MAX_REVISION_LAG: u64 = 100;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Listing {
    /// Oldest first.
    pub backups: Vec<Backup>,
    pub unreadable: Vec<Unreadable>,
}

/// A backup whose record exists, but cannot be used. Its data is unknown, not absent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreadable {
    pub name: String,
    pub cause: String,
}

impl Unreadable {
    /// The name does not tell a claim from an earlier one of the same name.
    pub fn may_belong_to(&self, subject: &BackupSubject) -> bool {
        names::parse(&self.name).is_none_or(|(stem, _)| stem == names::stem(subject))
    }

    /// Whether the record is intact, and another keyring may read it.
    pub fn needs_other_key(&self) -> bool {
        self.cause == KEY_MISSING
    }

    fn may_follow(&self, backup: &Backup) -> bool {
        // A name has only whole seconds.
        names::parse(&self.name).is_none_or(|(_, time)| time.plus(1000) > backup.taken_at)
    }

    fn error(&self) -> Error {
        Error::NewestUnknown { name: self.name.clone(), cause: self.cause.clone() }
    }
}

impl Listing {
    /// The backups of one subject, oldest first.
    pub fn of(&self, subject: &BackupSubject) -> Vec<&Backup> {
        self.backups.iter().filter(|backup| backup.subject() == *subject).collect()
    }

    /// Whether an unreadable backup may need the subject's data. Nothing of the subject may then be pruned.
    pub fn has_unreadable(&self, subject: &BackupSubject) -> bool {
        self.unreadable.iter().any(|entry| entry.may_belong_to(subject))
    }

    /// The backup of `subject` to restore: the newest that is fit for it, or else the newest of all. Never one that
    /// was taken before a restore. Fails if an unreadable backup may be newer.
    pub fn newest_of(&self, subject: &BackupSubject) -> Result<Option<&Backup>> {
        let chosen = preferred(&self.of(subject), now());
        for entry in &self.unreadable {
            if entry.may_belong_to(subject) && chosen.is_none_or(|backup| entry.may_follow(backup)) {
                return Err(entry.error());
            }
        }
        Ok(chosen)
    }

    /// The result of [`Self::newest_of`], if that backup has a higher revision than `snapshot`.
    pub fn ahead_of(&self, snapshot: &Backup) -> Result<Option<&Backup>> {
        Ok(self.newest_of(&snapshot.subject())?.filter(|backup| revision(backup) > revision(snapshot)))
    }

    /// The later backups of the same subject, to which `chosen` was preferred. Callers name them to the user.
    pub fn passed_over(&self, chosen: &Backup) -> Vec<&Backup> {
        let mut backups = self.of(&chosen.subject());
        backups.retain(|backup| backup.taken_at > chosen.taken_at && is_regular(backup));
        backups
    }

    /// The last snapshot of `subject` before each time that its data was replaced, as by a new, empty cluster.
    pub fn before_resets(&self, subject: &BackupSubject) -> Vec<&Backup> {
        resets(&self.of(subject)).into_iter().map(|[before, _]| before).collect()
    }

    /// The backups of each subject, oldest first.
    pub fn by_subject(&self) -> BTreeMap<BackupSubject, Vec<&Backup>> {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for backup in &self.backups {
            groups.entry(backup.subject()).or_default().push(backup);
        }
        groups
    }
}

/// The one to restore among the backups of a subject.
pub(crate) fn preferred<'a>(backups: &[&'a Backup], now: Timestamp) -> Option<&'a Backup> {
    backups.iter().copied().filter(|backup| is_regular(backup)).max_by_key(|backup| {
        let is_checked = matches!(backup.verification, Verification::Restored { checked: true, .. });
        (
            is_good(backup) || is_checked,
            !has_failed(backup),
            !is_future(backup.taken_at, now),
            backup.taken_at,
        )
    })
}

/// The consecutive snapshots of a component between which its revision has fallen.
pub(crate) fn resets<'a>(backups: &[&'a Backup]) -> Vec<[&'a Backup; 2]> {
    let has_fallen = |pair: &[&Backup; 2]| {
        let revisions = revision(pair[0]).zip(revision(pair[1]));
        revisions.is_some_and(|(before, after)| before.saturating_sub(after) > MAX_REVISION_LAG)
    };
    backups.windows(2).map(|pair| [pair[0], pair[1]]).filter(has_fallen).collect()
}

/// The revision that a component has reported for its snapshot.
pub fn revision(backup: &Backup) -> Option<u64> {
    backup.component()?.summary.get("revision")?.as_u64()
}

/// False for a copy of the data that a restore has replaced.
pub(crate) fn is_regular(backup: &Backup) -> bool {
    backup.reason != BackupReason::BeforeRestore
}

pub(crate) fn has_failed(backup: &Backup) -> bool {
    matches!(backup.verification, Verification::Failed { .. })
}

/// Whether the backup was taken as its owner has asked, and has failed no test.
pub(crate) fn is_good(backup: &Backup) -> bool {
    let is_fallback =
        backup.claim().is_some_and(|claim| matches!(claim.consistency, Consistency::Live { cause: Some(_) }));
    !is_fallback && !has_failed(backup)
}

#[cfg(test)]
mod tests {
    use castrum_model::backup::{BackupContent, ComponentSnapshot};
    use castrum_model::names::Digest;

    use super::*;
    use crate::testing::{backup, day, failed, listing, live, restored};

    #[test]
    fn earlier_backup_is_ahead_of_a_snapshot_with_a_lower_revision() {
        let snapshot = |taken_at, revision: u64| Backup {
            content: BackupContent::Component(ComponentSnapshot {
                component: "etcd".parse().unwrap(),
                version: String::new(),
                bytes: 0,
                sha256: Digest::of(b""),
                summary: [("revision".to_owned(), revision.into())].into(),
            }),
            ..backup("a/db", taken_at)
        };
        // The first backup is of a cluster that has since started over.
        let stored = listing([snapshot(day(0), 900), snapshot(day(1), 50)]);

        assert_eq!(stored.ahead_of(&snapshot(day(2), 49)).unwrap(), Some(&stored.backups[1]));
        assert_eq!(stored.ahead_of(&snapshot(day(2), 50)).unwrap(), None);
    }

    #[test]
    fn doubtful_backups_are_passed_over_and_named() {
        let mut stored = listing([
            backup("a/db", day(0)),
            live(backup("a/db", day(1))),
            failed(backup("a/db", day(2))),
            Backup { reason: BackupReason::BeforeRestore, ..backup("a/db", day(3)) },
            backup("a/db", day(99_000)),
        ]);
        let subject = stored.backups[0].subject();
        assert_eq!(stored.newest_of(&subject).unwrap(), Some(&stored.backups[0]));
        assert_eq!(stored.passed_over(&stored.backups[0]).len(), 3);

        stored.backups[1] = restored(stored.backups[1].clone());
        assert_eq!(stored.newest_of(&subject).unwrap(), Some(&stored.backups[1]));
    }

    #[test]
    fn unreadable_backup_blocks_only_a_choice_that_it_may_change() {
        let mut stored = listing([backup("a/db", day(1))]);
        let subject = stored.backups[0].subject();

        for (claim, number, expected) in [("a/db", 0, true), ("a/db", 2, false), ("a/web", 2, true)] {
            stored.unreadable =
                vec![Unreadable { name: backup(claim, day(number)).name, cause: String::new() }];
            assert_eq!(stored.newest_of(&subject).is_ok(), expected);
        }
    }
}
