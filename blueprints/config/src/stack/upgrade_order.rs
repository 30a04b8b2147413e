//! Validates `upgradeAfter`.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Role};

use super::Component;

/// Both sides must run on masters, because the planner reads the deployed bundles from the masters' manifests.
pub(super) fn check(
    name: &ComponentName,
    all: &BTreeMap<ComponentName, Component>,
    report: &mut impl FnMut(&str),
) {
    let component = &all[name];
    if !component.upgrade_after.is_empty() && !component.roles.contains(&Role::Master) {
        report("has `upgradeAfter`, but does not run on masters");
    }

    for listed in &component.upgrade_after {
        match all.get(listed) {
            None => {
                report(&format!("`upgradeAfter` names `{listed}`, which is not a component of this stack"));
            }
            Some(other) if !other.roles.iter().eq([&Role::Master]) => {
                report(&format!("`upgradeAfter` names `{listed}`, which must run on masters only"));
            }
            Some(_) => {}
        }
    }

    let mut earlier = BTreeSet::new();
    let mut pending: Vec<_> = component.upgrade_after.iter().collect();
    while let Some(next) = pending.pop() {
        if earlier.insert(next) {
            pending.extend(all.get(next).into_iter().flat_map(|other| &other.upgrade_after));
        }
    }
    if earlier.contains(name) {
        report("`upgradeAfter` has a cycle, so the component could never be upgraded");
    }
}
