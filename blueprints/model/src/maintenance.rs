//! The maintenance window, outside of which nothing unattended restarts a node or a release.

use croner::Cron;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

use crate::names::Timestamp;

/// A stack rewrites this file every few seconds while its node has the turn to reboot.
pub const REBOOT_TURN_FILE: &str = "/run/castrum/reboot-turn";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceWindow {
    /// When the window opens, as a cron expression in UTC.
    pub schedule: String,
    pub duration_seconds: u32,
}

impl MaintenanceWindow {
    /// When the window last opened, whether or not it is still open at `now`.
    pub fn last_opening(&self, now: Timestamp) -> Option<Timestamp> {
        let time = Offset::UTC.to_datetime(jiff::Timestamp::from_second((now.0 / 1000).cast_signed()).ok()?);
        let opened = self.schedule.parse::<Cron>().ok()?.find_previous_occurrence(&time, true).ok()?;
        Some(Timestamp(Offset::UTC.to_timestamp(opened).ok()?.as_millisecond().try_into().ok()?))
    }

    /// When the window opened; `None` if it is closed at `now`.
    pub fn opened_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.last_opening(now).filter(|opened| now.since(*opened) < u64::from(self.duration_seconds) * 1000)
    }

    pub fn is_open(&self, now: Timestamp) -> bool {
        self.opened_at(now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_is_open_for_its_duration_also_across_midnight() {
        let window = MaintenanceWindow { schedule: "0 23 * * SAT".to_owned(), duration_seconds: 2 * 3600 };
        // 1970-01-03 was a Saturday.
        let opening = Timestamp((2 * 24 + 23) * 3_600_000);

        let offsets = [0, 1, 2 * 3_600_000 - 1, 2 * 3_600_000, 7 * 24 * 3_600_000 - 1];
        let openings = offsets.map(|offset| window.opened_at(opening.plus(offset)));
        assert_eq!(openings, [Some(opening), Some(opening), Some(opening), None, None]);
        assert!(window.is_open(opening) && !window.is_open(opening.plus(2 * 3_600_000)));
    }
}
