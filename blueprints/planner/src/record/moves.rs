//! Numbers the nodes of a group that moves to another site.
//!
//! The new nodes continue the numbering of the old ones, so both sets can run at once. The planner then adds the new nodes and
//! removes the old ones, as it does for a renamed group.

use castrum_config::blueprint::Blueprint;
use castrum_model::names::{GroupName, Role, SiteName};

use super::sites::{MovedGroup, PinnedSites};
use super::{ClusterRecord, LockedSite, Pins, highest_ordinal};

/// The number that precedes the first ordinal of `group` in `site`.
pub(crate) fn ordinal_offset(pinned: &PinnedSites, site: &SiteName, group: &GroupName) -> u32 {
    pinned.get(site).and_then(|site| site.moved_groups.get(group)).map_or(0, |moved| moved.offset)
}

/// The highest ordinal that `group` has left behind in a site other than `site`, or 0.
pub(super) fn highest_ordinal_elsewhere(pinned: &PinnedSites, site: &SiteName, group: &GroupName) -> u32 {
    let others = pinned.iter().filter(|(name, _)| *name != site);
    let left = others.filter_map(|(_, other)| other.moved_groups.get(group));
    left.map(|moved| moved.offset + moved.count).max().unwrap_or(0)
}

impl ClusterRecord {
    /// Records the groups whose `site` differs from the applied one. Returns whether there are any.
    pub fn begin_site_moves(&mut self, blueprint: &Blueprint) -> bool {
        let sites = &mut self.pins.sites;
        let mut has_moves = false;
        for (name, group) in &blueprint.groups {
            let Some(applied) = self.state.applied_machines().get(name) else { continue };
            if applied.site == group.site {
                continue;
            }

            let Some(old_site) = sites.get_mut(&applied.site) else { continue };
            has_moves = true;

            let left = MovedGroup { role: applied.role.unwrap_or(group.role), offset: 0, count: 0 };
            old_site.moved_groups.entry(name.clone()).or_insert(left).count = applied.count;

            // A group that returns to a site before it has left keeps its nodes there.
            let offset =
                highest_ordinal_elsewhere(sites, &group.site, name).max(highest_ordinal(sites, name));
            let declared = &blueprint.sites[&group.site];
            let new_site = sites.entry(group.site.clone()).or_insert_with(|| LockedSite {
                provider: declared.provider.clone(),
                settings: declared.settings.clone(),
                ..LockedSite::default()
            });
            let arrived = MovedGroup { role: group.role, offset, count: 0 };
            new_site.moved_groups.entry(name.clone()).or_insert(arrived);
        }
        has_moves
    }
}

impl Pins {
    /// The groups that may still have nodes in a site which they have left, each with that site and its role there.
    pub fn departing_groups<'a>(
        &'a self,
        blueprint: &'a Blueprint,
    ) -> impl Iterator<Item = (&'a SiteName, &'a GroupName, Role)> {
        let all = self.sites.iter().flat_map(|(name, site)| {
            site.moved_groups.iter().map(move |(group, moved)| (name, group, moved.role))
        });
        all.filter(|(site, group, _)| blueprint.groups.get(*group).is_none_or(|group| group.site != **site))
    }
}
