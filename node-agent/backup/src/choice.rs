//! Chooses the backups to restore.

use castrum_model::backup::{Backup, BackupSubject, LastRestore, Verification};
use castrum_model::names::Timestamp;

use crate::listing::{has_failed, is_good, is_regular};
use crate::{DAY_MILLIS, Listing, Result, is_future, now, revision};

/// Only the user may give up more of a claim's history than this for a better backup.
const MAX_SETBACK_MILLIS: u64 = 2 * DAY_MILLIS;

/// A subject to restore.
pub struct Wanted<'a> {
    pub subject: BackupSubject,
    /// If set, the data that this restore has replaced does not come back.
    pub last_restore: Option<&'a LastRestore>,
}

impl From<BackupSubject> for Wanted<'_> {
    fn from(subject: BackupSubject) -> Self {
        Self { subject, last_restore: None }
    }
}

/// The answer for one subject.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Choice<'a> {
    /// `None` if the subject has no backup.
    Best(Option<&'a Backup>),
    /// The user must choose, because the best backup of a claim is much older than its newest.
    Setback { best: &'a Backup, newest: &'a Backup },
    /// The last restore has replaced the data of `best`. Its `source` takes that place, if it still exists.
    Superseded { best: Option<&'a Backup>, source: Option<&'a Backup> },
}

impl<'a> Choice<'a> {
    /// The backup that may be restored without asking the user.
    pub fn backup(self) -> Option<&'a Backup> {
        match self {
            Self::Best(backup) | Self::Superseded { source: backup, .. } => backup,
            Self::Setback { .. } => None,
        }
    }

    /// The best backup by quality and age, even if it must not be restored.
    pub fn best(self) -> Option<&'a Backup> {
        match self {
            Self::Best(best) | Self::Superseded { best, .. } => best,
            Self::Setback { best, .. } => Some(best),
        }
    }
}

/// Chooses for each of `wanted`, in that order, the newest backup that is fit for a restore, or else the newest of all. A
/// backup from before a restore is never the best. A subject fails alone if an unreadable backup of it may be newer.
pub fn choose<'a>(listing: &'a Listing, wanted: &[Wanted<'_>], now: Timestamp) -> Vec<Result<Choice<'a>>> {
    let alone = |Wanted { subject, .. }: &Wanted<'_>| -> Result<Option<&'a Backup>> {
        let best = preferred(&listing.of(subject), now);
        listing.refuse_newer_unreadable(subject, best)?;
        Ok(best)
    };
    let separately: Vec<_> = wanted.iter().map(alone).collect();
    let all: Vec<&Backup> = separately.iter().flatten().flatten().copied().collect();

    let choices = wanted.iter().zip(separately).map(|(wanted, best)| {
        let best = best?.map(|backup| at_common_instant(listing, backup, &all));
        if let Some(best) = best
            && let Some(newest) = much_newer(listing, best, now)
        {
            return Ok(Choice::Setback { best, newest });
        }
        if let Some(restore) = wanted.last_restore
            && restore.supersedes(best)
        {
            let source = listing.backups.iter().find(|backup| restore.is_from(backup));
            return Ok(Choice::Superseded { best, source });
        }
        Ok(Choice::Best(best))
    });
    choices.collect()
}

impl Listing {
    /// The [best](Choice::best) backup of one subject at the present time.
    pub fn newest_of(&self, subject: &BackupSubject) -> Result<Option<&Backup>> {
        choose(self, &[subject.clone().into()], now()).remove(0).map(Choice::best)
    }

    /// The result of [`Self::newest_of`], if that backup has a higher revision than `snapshot`.
    pub fn ahead_of(&self, snapshot: &Backup) -> Result<Option<&Backup>> {
        Ok(self.newest_of(&snapshot.subject())?.filter(|backup| revision(backup) > revision(snapshot)))
    }
}

/// The best among the backups of a subject, apart from all other subjects.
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

/// The claims of a pod are cloned together. If one of them must go back to an older backup, so do the others.
fn at_common_instant<'a>(listing: &'a Listing, backup: &'a Backup, all: &[&Backup]) -> &'a Backup {
    let namespace = |backup: &Backup| backup.claim().map(|content| content.claim.namespace.clone());
    let own @ Some(_) = namespace(backup) else { return backup };
    let is_flawless = |other: &Backup| is_regular(other) && !has_failed(other) && other.is_consistent();
    let is_shared = |candidate: &Backup| {
        all.iter().any(|other| other.taken_at == candidate.taken_at && namespace(other) == own)
    };

    listing
        .of(&backup.subject())
        .into_iter()
        .find(|other| is_flawless(other) && is_shared(other))
        .unwrap_or(backup)
}

fn much_newer<'a>(listing: &'a Listing, best: &Backup, now: Timestamp) -> Option<&'a Backup> {
    best.claim()?;
    let newest = listing.passed_over(best).into_iter().rfind(|other| other.taken_at <= now)?;
    (newest.taken_at.since(best.taken_at) > MAX_SETBACK_MILLIS).then_some(newest)
}

#[cfg(test)]
mod tests {
    use castrum_model::backup::{BackupContent, BackupReason, ComponentSnapshot};
    use castrum_model::names::Digest;

    use super::*;
    use crate::Unreadable;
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

    /// The choices on day 10 for the subjects of the backups at `indexes`.
    fn choices<'a>(stored: &'a Listing, indexes: &[usize]) -> Vec<Option<Choice<'a>>> {
        let wanted: Vec<Wanted<'_>> =
            indexes.iter().map(|&index| stored.backups[index].subject().into()).collect();
        choose(stored, &wanted, day(10)).into_iter().map(Result::ok).collect()
    }

    #[test]
    fn claims_of_one_namespace_go_back_to_a_common_instant() {
        let stored = listing([
            backup("a/data", day(0)),
            backup("a/wal", day(0)),
            backup("b/data", day(0)),
            backup("a/data", day(1)),
            failed(backup("a/wal", day(1))),
            backup("b/data", day(1)),
        ]);
        let best = |index: usize| Some(Choice::Best(Some(&stored.backups[index])));

        assert_eq!(choices(&stored, &[0, 1, 2]), [best(0), best(1), best(5)]);
        assert_eq!(choices(&stored, &[0]), [best(3)]);
    }

    #[test]
    fn setback_of_more_than_two_days_needs_the_user() {
        let with_live_copy = |number| listing([backup("a/db", day(0)), live(backup("a/db", day(number)))]);

        let stored = with_live_copy(3);
        let setback = Choice::Setback { best: &stored.backups[0], newest: &stored.backups[1] };
        assert_eq!(choices(&stored, &[0]), [Some(setback)]);
        assert_eq!(setback.backup(), None);

        // Day 11 is in the future.
        for stored in [with_live_copy(2), with_live_copy(11)] {
            assert_eq!(choices(&stored, &[0]), [Some(Choice::Best(Some(&stored.backups[0])))]);
        }
    }

    #[test]
    fn data_that_a_restore_has_replaced_does_not_come_back() {
        let stored = listing([backup("a/db", day(0)), backup("a/db", day(2))]);
        let [older, newer] = [&stored.backups[0], &stored.backups[1]];
        let after_restore = |source: &str, number| {
            let restore = LastRestore {
                uid: "1".to_owned(),
                at: day(number),
                backup: source.to_owned(),
                from_cluster: None,
            };
            let wanted = Wanted { subject: older.subject(), last_restore: Some(&restore) };
            choose(&stored, &[wanted], day(10)).remove(0).unwrap()
        };

        assert_eq!(after_restore(&older.name, 1), Choice::Best(Some(newer)));
        assert_eq!(
            after_restore(&older.name, 3),
            Choice::Superseded { best: Some(newer), source: Some(older) }
        );
        assert_eq!(after_restore("pruned", 3).backup(), None);
    }

    #[test]
    fn unreadable_backup_fails_only_its_own_subject() {
        let mut stored = listing([backup("a/db", day(0)), backup("a/web", day(0))]);
        stored.unreadable.push(Unreadable { name: backup("a/db", day(1)).name, cause: String::new() });

        assert_eq!(choices(&stored, &[0, 1]), [None, Some(Choice::Best(Some(&stored.backups[1])))]);
    }
}
