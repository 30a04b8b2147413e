//! Decides which backups are no longer needed. Days, ISO weeks and months are those of UTC.

use std::collections::BTreeSet;

use castrum_model::backup::{Backup, BackupReason, BackupSubject, Retention, Verification};
use castrum_model::names::Timestamp;

use super::counted;
use crate::choice::preferred;
use crate::listing::{has_failed, is_good, resets};
use crate::{DAY_MILLIS, Listing, is_future, utc};

/// How long the backup from before a restore or a change is kept at least.
const UNDO_MILLIS: u64 = 14 * DAY_MILLIS;
/// How long a deleted claim keeps its whole history at least.
const MIN_HISTORY_DAYS: u64 = 90;

/// The backups that `keep` does not retain. A subject never loses its last backup, even if it no longer exists.
pub fn expired(stored: &Listing, keep: Retention, now: Timestamp) -> Vec<Backup> {
    prunable(stored, keep, |_| true, now)
}

/// Like [`expired`], but a claim that has left the schedule keeps only its newest backups once all periods have passed.
pub fn prunable(
    stored: &Listing,
    keep: Retention,
    is_scheduled: impl Fn(&BackupSubject) -> bool,
    now: Timestamp,
) -> Vec<Backup> {
    let periods = [u64::from(keep.daily), u64::from(keep.weekly) * 7, u64::from(keep.monthly) * 31];
    let history_days = periods.into_iter().fold(MIN_HISTORY_DAYS, u64::max);

    let mut expired = Vec::new();
    for (subject, backups) in stored.by_subject() {
        if stored.has_unreadable(&subject) {
            continue;
        }

        let is_retired = matches!(subject, BackupSubject::Claim { .. })
            && backups.iter().all(|backup| now.since(backup.taken_at) / DAY_MILLIS >= history_days)
            && !is_scheduled(&subject);
        let keep = if is_retired { Retention { last: 1, ..Retention::default() } } else { keep };

        let kept: BTreeSet<_> =
            retained(&backups, keep, now).into_iter().map(|backup| &backup.name).collect();
        expired.extend(backups.into_iter().filter(|backup| !kept.contains(&backup.name)).cloned());
    }
    expired
}

/// `all` are the backups of one subject, oldest first. The result may have duplicates.
fn retained<'a>(all: &[&'a Backup], keep: Retention, now: Timestamp) -> Vec<&'a Backup> {
    let mut kept = all.to_vec();
    kept.retain(|backup| {
        let is_for_undo = matches!(backup.reason, BackupReason::BeforeChange | BackupReason::BeforeRestore);
        is_future(backup.taken_at, now) || (is_for_undo && now.since(backup.taken_at) < UNDO_MILLIS)
    });

    // A backup from before a restore outlives its two weeks only if no other can take its place.
    let mut backups = counted(all, now);
    let is_sound = |backup: &&&Backup| backup.is_consistent() && !has_failed(backup);
    let is_restored = |backup: &&&Backup| matches!(backup.verification, Verification::Restored { .. });
    kept.extend(backups.last().or(all.last()).copied());
    kept.extend(backups.iter().rfind(is_sound).or_else(|| all.iter().rfind(is_sound)).copied());
    kept.extend(backups.iter().rfind(is_restored).copied());
    kept.extend(preferred(&backups, now));
    // The last snapshot of a former cluster stays, and so does the next one, by which it is recognized.
    kept.extend(resets(&backups).into_iter().flatten());

    // The counts apply again without the worse backups, so that those never displace a better one.
    kept.extend(by_counts(&backups, keep));
    backups.retain(|backup| !has_failed(backup));
    kept.extend(by_counts(&backups, keep));
    backups.retain(|backup| is_good(backup));
    kept.extend(by_counts(&backups, keep));
    kept
}

fn by_counts<'a>(backups: &[&'a Backup], keep: Retention) -> Vec<&'a Backup> {
    let mut kept: Vec<_> = backups.iter().rev().take(keep.last as usize).copied().collect();
    kept.extend(newest_per_period(backups, keep.daily, |time| time.0 / DAY_MILLIS));
    kept.extend(newest_per_period(backups, keep.weekly, |time| {
        utc(time).iso_week_date().first_of_week().ok()
    }));
    kept.extend(newest_per_period(backups, keep.monthly, |time| utc(time).date().first_of_month()));
    kept
}

/// The newest backup in each of the last `count` periods that have one.
fn newest_per_period<'a, P: PartialEq>(
    backups: &[&'a Backup],
    count: u32,
    period: impl Fn(Timestamp) -> P,
) -> Vec<&'a Backup> {
    let periods = backups.chunk_by(|first, second| period(first.taken_at) == period(second.taken_at));
    periods.rev().take(count as usize).filter_map(|group| group.last().copied()).collect()
}
