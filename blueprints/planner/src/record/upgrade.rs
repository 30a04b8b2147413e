//! Upgrades and rolls back the package pins. An upgrade keeps the previous pins, so one rollback is possible.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest};
use castrum_model::package::LockedPackage;

use crate::record::{LockedComponent, Pins};

/// Why the pins cannot be rolled back.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PinRollbackError {
    #[error("there is no upgrade to roll back")]
    NoUpgrade,
    #[error("the last upgrade did not change `{component}`")]
    NotUpgraded { component: ComponentName },
    #[error("the stack's source for `{component}` has changed since the upgrade")]
    SourceChanged { component: ComponentName },
}

/// Pins newly resolved packages, and saves the replaced pins in [`Pins::previous_components`]. Returns the
/// components whose packages changed. If there are none, the previous pins are left as they are.
pub fn upgrade_pins(
    pins: &mut Pins,
    resolved: BTreeMap<ComponentName, LockedComponent>,
) -> BTreeSet<ComponentName> {
    let mut before = BTreeMap::new();
    for (name, new) in resolved {
        let Some(current) = pins.components.get_mut(&name) else { continue };

        // A file that has moved within the archive is still the same package.
        let identity = |package: &LockedPackage| LockedPackage { path: None, size: 0, ..package.clone() };
        if current.packages.iter().map(identity).eq(new.packages.iter().map(identity)) {
            for (package, moved) in current.packages.iter_mut().zip(new.packages) {
                package.path = moved.path;
            }
            if current.source != new.source {
                current.bundle = None;
            }
            current.source = new.source;
            current.release = new.release;
            continue;
        }

        before.insert(name, std::mem::replace(current, new));
    }

    let upgraded: BTreeSet<ComponentName> = before.keys().cloned().collect();
    if !upgraded.is_empty() {
        pins.previous_components = before;
    }
    upgraded
}

/// Restores the pins from before the last upgrade for the `chosen` components, or for all if `chosen` is
/// empty. `sources` are the digests of the stack's current source declarations. On error, `pins` is unchanged.
pub fn roll_back_pins(
    pins: &mut Pins,
    chosen: &BTreeSet<ComponentName>,
    sources: &BTreeMap<ComponentName, Digest>,
) -> Result<(), PinRollbackError> {
    if pins.previous_components.is_empty() {
        return Err(PinRollbackError::NoUpgrade);
    }
    if let Some(component) = chosen.iter().find(|name| !pins.previous_components.contains_key(*name)) {
        return Err(PinRollbackError::NotUpgraded { component: component.clone() });
    }

    let is_chosen = |name: &ComponentName| chosen.is_empty() || chosen.contains(name);
    let mut previous = pins.previous_components.iter().filter(|(name, _)| is_chosen(name));
    if let Some((component, _)) = previous.find(|(name, old)| old.source.as_ref() != sources.get(*name)) {
        return Err(PinRollbackError::SourceChanged { component: component.clone() });
    }

    let (restored, remaining): (BTreeMap<_, _>, _) =
        std::mem::take(&mut pins.previous_components).into_iter().partition(|(name, _)| is_chosen(name));
    pins.previous_components = remaining;
    pins.components.extend(restored);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> ComponentName {
        text.parse().expect("a name")
    }

    fn pinned(version: &str, release: Option<&str>) -> LockedComponent {
        let package = "p".to_owned();
        let architecture = "amd64".to_owned();
        let sha256 = Digest::of(version.as_bytes());
        let version = version.to_owned();
        let packages =
            vec![LockedPackage { name: package, version, architecture, sha256, size: 1, path: None }];
        let source = Some(Digest::of(b"source"));
        let release = release.map(str::to_owned);
        LockedComponent { source, release, packages, ..LockedComponent::default() }
    }

    fn pins() -> Pins {
        let mut pins = Pins::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name"));
        pins.components = [(name("a"), pinned("1", None)), (name("b"), pinned("1", None))].into();
        pins
    }

    fn sources() -> BTreeMap<ComponentName, Digest> {
        ["a", "b"].map(|component| (name(component), Digest::of(b"source"))).into()
    }

    #[test]
    fn one_rollback_restores_the_previous_pins() {
        let mut pins = pins();
        let first = pins.clone();
        let newer = [(name("a"), pinned("2", Some("trixie"))), (name("b"), pinned("2", None))];
        assert_eq!(upgrade_pins(&mut pins, newer.clone().into()), [name("a"), name("b")].into());
        assert_eq!(pins.previous_components, first.components);
        let same = pins.clone();
        assert!(
            upgrade_pins(&mut pins, newer.into()).is_empty() && pins == same,
            "an upgrade without changes keeps the rollback target"
        );
        roll_back_pins(&mut pins, &[name("a")].into(), &sources()).expect("one of both");
        assert_eq!(pins.components[&name("a")], first.components[&name("a")]);
        assert_eq!(pins.previous_components.keys().collect::<Vec<_>>(), [&name("b")]);
        roll_back_pins(&mut pins, &BTreeSet::new(), &sources()).expect("the rest");
        assert_eq!(pins, first);
        assert_eq!(roll_back_pins(&mut pins, &BTreeSet::new(), &sources()), Err(PinRollbackError::NoUpgrade));
    }

    #[test]
    fn identical_packages_from_another_debian_release_do_not_count_as_an_upgrade() {
        let mut pins = pins();
        assert!(upgrade_pins(&mut pins, [(name("a"), pinned("1", Some("trixie")))].into()).is_empty());
        assert_eq!(pins.components[&name("a")].release.as_deref(), Some("trixie"));
        assert!(pins.previous_components.is_empty());
    }

    #[test]
    fn impossible_rollback_is_an_error_and_keeps_the_current_pins() {
        let mut pins = pins();
        upgrade_pins(&mut pins, [(name("a"), pinned("2", None))].into());
        let upgraded = pins.clone();
        let error =
            roll_back_pins(&mut pins, &[name("b")].into(), &sources()).expect_err("b was not upgraded");
        assert_eq!(error, PinRollbackError::NotUpgraded { component: name("b") });
        let other = [(name("a"), Digest::of(b"other"))].into();
        let error = roll_back_pins(&mut pins, &BTreeSet::new(), &other).expect_err("another stack");
        assert_eq!(error, PinRollbackError::SourceChanged { component: name("a") });
        assert_eq!(pins.components[&name("a")], pinned("2", None));
        assert_eq!(pins, upgraded, "a failed rollback keeps the rollback target");
    }
}
