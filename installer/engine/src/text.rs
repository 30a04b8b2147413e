//! Describes changes, failures and backups in messages.

use castrum_config::stack::{ChangeClass, Reversibility};
use castrum_model::backup::{Backup, BackupReason, Verification};
use castrum_model::names::{Digest, SiteName, Timestamp};
use castrum_model::units::bytes;
use castrum_planner::change::Difference;
use castrum_planner::record::Attribute;
use castrum_planner::safety::Violation;
use castrum_state::text::clean;

use crate::finding::QuorumShortfall;

const HOUR_MILLIS: u64 = 3_600_000;
pub(crate) const DAY_MILLIS: u64 = 24 * HOUR_MILLIS;

/// Names the class of a change, plus its reversibility unless the change is reversible or forbidden.
pub fn change_class(class: ChangeClass, undo: Reversibility) -> String {
    match (class, undo) {
        (ChangeClass::Forbidden, _) | (_, Reversibility::Reversible) => class.to_string(),
        _ => format!("{class}, {undo}"),
    }
}

/// Describes a difference in one line, for example `setting quotaBytes, 1 -> 2 (restart): REASON`.
pub fn difference_sentence(difference: &Difference) -> String {
    let values = match (&difference.from, &difference.to) {
        // Digests tell a reader nothing.
        (Some(from), Some(to))
            if matches!(difference.attribute, Attribute::Input(_))
                && [from, to].iter().any(|value| value.parse::<Digest>().is_ok()) =>
        {
            String::new()
        }
        (Some(from), Some(to)) => format!(", {} -> {}", clean(from), clean(to)),
        _ => String::new(),
    };
    let class = change_class(difference.class, difference.reversibility);
    format!("{}{values} ({class}): {}", clean(&difference.attribute.to_string()), clean(&difference.reason))
}

/// Describes a violated availability rule in one line, prefixed with the planning round that violates it, if known.
pub fn violation_sentence(violation: &Violation) -> String {
    let round = violation.round.map_or_default(|round| format!("round {round}: "));
    format!("{round}{}", clean(&violation.to_string()))
}

/// Names the likely cause if no master in the cloud `site` answers.
pub fn silent_masters_sentence(site: &SiteName) -> String {
    format!(
        "no master answers; check that `sites.{site}.settings.admin` has the address from which you connect, \
         and run `castrum apply` after changing it"
    )
}

/// Describes the effect of stopping a master, for a warning or a refusal.
pub fn quorum_loss_sentence(shortfall: &QuorumShortfall) -> String {
    let QuorumShortfall { store, node, left, needed, total } = shortfall;
    format!(
        "without {node}, `{store}` loses its quorum: {left} of {total} members remain, and it needs {needed}"
    )
}

/// The name of a backup, with the age, the size and any flaw.
pub fn backup_summary(backup: &Backup, now: Timestamp) -> String {
    let age = match now.since(backup.taken_at) {
        millis if millis < 2 * HOUR_MILLIS => format!("{} min", millis / 60_000),
        millis if millis < 2 * DAY_MILLIS => format!("{} hours", millis / HOUR_MILLIS),
        millis => format!("{} days", millis / DAY_MILLIS),
    };
    let caveat = backup_flaw(backup).map_or_default(|text| format!(", {text}"));
    format!("{} ({age} old, {}{caveat})", backup.name, bytes(backup.bytes()))
}

/// Why the backup is not the first choice.
pub fn backup_flaw(backup: &Backup) -> Option<&'static str> {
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
