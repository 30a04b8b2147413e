//! The backups in a store.

use std::collections::BTreeMap;

use castrum_model::backup::{Backup, BackupReason, BackupSubject, Consistency, Verification};

use crate::error::KEY_MISSING;
use crate::{Error, Result, names};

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

    /// Fails if an unreadable backup of `subject` may be newer than `chosen`.
    pub(crate) fn refuse_newer_unreadable(
        &self,
        subject: &BackupSubject,
        chosen: Option<&Backup>,
    ) -> Result<()> {
        for entry in &self.unreadable {
            if entry.may_belong_to(subject) && chosen.is_none_or(|backup| entry.may_follow(backup)) {
                return Err(Error::NewestUnknown { name: entry.name.clone(), cause: entry.cause.clone() });
            }
        }
        Ok(())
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

/// The consecutive snapshots of a component between which its revision has fallen.
pub(crate) fn resets<'a>(backups: &[&'a Backup]) -> Vec<[&'a Backup; 2]> {
    let has_fallen = |pair: &[&Backup; 2]| {
        let revisions = revision(pair[0]).zip(revision(pair[1]));
        revisions.is_some_and(|(before, after)| before.saturating_sub(after) > MAX_REVISION_LAG)
    };
    backups.array_windows().copied().filter(has_fallen).collect()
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
