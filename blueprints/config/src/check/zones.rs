//! Checks how the masters are spread over zones.

use std::collections::BTreeMap;

use castrum_model::diagnostic::quote;
use castrum_model::names::Role;

use super::Validator;
use crate::blueprint::CommonSettings;
use crate::document::path::{Step, steps};
use crate::document::raw::FieldValue;

impl Validator<'_> {
    /// Warns if one zone has a majority of the `total` masters.
    pub(super) fn master_zones(&mut self, total: u64) {
        let mut by_zone = BTreeMap::new();
        for group in &self.raw.groups {
            if group.role != Some(Role::Master) || group.machines != FieldValue::Absent {
                continue;
            }
            let Some((site, count)) = self.site(group).zip(self.count(group)) else { continue };
            let site_zones = CommonSettings::read(&site.settings).zones;
            let (zones, path): (_, &[Step<'_>]) = if group.zones.is_empty() {
                (&site_zones, steps!["sites", site.name.as_str(), "settings", "zones"])
            } else {
                (&group.zones, steps!["groups", group.name.as_str(), "zones"])
            };

            for zone in zones.iter().cycle().take(count as usize) {
                let masters: &mut u64 = by_zone.entry((&site.name, zone.clone())).or_default();
                *masters += 1;
                if *masters > total / 2 {
                    let message = format!(
                        "zone {} has a majority of the masters, so its outage would lose the quorum",
                        quote(zone)
                    );
                    self.warn(path, &message, "spread the masters over three zones");
                    return;
                }
            }
        }
    }
}
