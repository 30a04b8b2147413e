//! The blueprint's `watch` section.

use std::collections::BTreeMap;

use castrum_model::names::Timestamp;
use castrum_model::settings::Settings;
use croner::Cron;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::blueprint::{Site, StateBackendConfig};

/// The component that runs `castrum watch` on the masters.
pub const COMPONENT: &str = "watch";
/// The variable in which the masters get the key that opens the keyring.
pub const KEYRING_IDENTITY_VARIABLE: &str = "CASTRUM_KEYRING_IDENTITY";
/// The variable with the path of the key for all existing hosts. It takes precedence over the blueprint's `key`.
pub const SSH_KEY_VARIABLE: &str = "CASTRUM_SSH_KEY";
/// The providers whose executables the masters can get. Each is a setting of [`COMPONENT`].
pub const CLOUD_PROVIDERS: [&str; 4] = ["aws", "azure", "gcp", "openstack"];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchPolicy {
    /// Counted from the pass that found the node down.
    pub reboot_after_seconds: u32,
    /// Counted from the reboot.
    pub replace_after_seconds: u32,
    pub max_replacements_per_day: u32,
    pub max_unhealthy_percent: u64,
    /// `restoreVolumes.maxBackupAge`. `None` permits no restore.
    pub max_backup_age_seconds: Option<u64>,
    pub os_updates: Option<MaintenanceWindow>,
    pub on_masters: Option<OnMasters>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceWindow {
    /// When the window opens, as a cron expression in UTC.
    pub schedule: String,
    pub duration_seconds: u32,
}

impl MaintenanceWindow {
    /// When the window opened; `None` if it is closed at `now`.
    pub fn opened_at(&self, now: Timestamp) -> Option<Timestamp> {
        let time = Offset::UTC.to_datetime(jiff::Timestamp::from_second((now.0 / 1000).cast_signed()).ok()?);
        let opened = self.schedule.parse::<Cron>().ok()?.find_previous_occurrence(&time, true).ok()?;
        let opened = Timestamp(Offset::UTC.to_timestamp(opened).ok()?.as_millisecond().try_into().ok()?);
        (now.since(opened) < u64::from(self.duration_seconds) * 1000).then_some(opened)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnMasters {
    /// The reference to each secret, `env:NAME` or `file:PATH`, by the name of its variable on the masters.
    pub credentials: BTreeMap<String, String>,
}

impl OnMasters {
    /// The settings of [`COMPONENT`].
    pub(crate) fn settings<'a>(
        &self,
        state: &StateBackendConfig,
        sites: impl Iterator<Item = &'a Site>,
    ) -> Settings {
        let mut secrets = self.credentials.clone();
        secrets.insert(KEYRING_IDENTITY_VARIABLE.to_owned(), format!("env:{KEYRING_IDENTITY_VARIABLE}"));
        let (files, variables): (Vec<_>, Vec<_>) =
            secrets.keys().partition(|name| secrets[*name].starts_with("file:"));

        let mut arguments = vec![format!("--state={state}")];
        arguments.extend(state.endpoint.iter().map(|url| format!("--endpoint={url}")));
        arguments.extend(state.region.iter().map(|name| format!("--region={name}")));

        let mut settings = Settings::from([
            ("arguments".to_owned(), json!(arguments)),
            ("files".to_owned(), json!(files)),
            ("variables".to_owned(), json!(variables)),
            ("secrets".to_owned(), json!(secrets)),
        ]);
        let clouds = sites.filter(|site| CLOUD_PROVIDERS.contains(&site.provider.as_str()));
        settings.extend(clouds.map(|site| (site.provider.clone(), Value::Bool(true))));
        settings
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
        let is_open = offsets.map(|offset| window.opened_at(opening.plus(offset)) == Some(opening));
        assert_eq!(is_open, [true, true, true, false, false]);
    }
}
