//! Upgrades and rolls back the package pins. An upgrade keeps the previous pins, so one rollback is possible.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest};

use crate::lock::{LockedComponent, Pins};

/// Why pins cannot be taken back.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackError {
    /// Nothing is kept from before.
    #[error("nothing was upgraded that could be taken back")]
    Nothing,
    /// The component was not part of the last upgrade.
    #[error("the last upgrade did not change `{component}`")]
    NotUpgraded {
        /// The component.
        component: ComponentName,
    },
    /// The stack asks for something else by now.
    #[error("the stack declares other files of `{component}` than before the upgrade")]
    OtherSource {
        /// The component.
        component: ComponentName,
    },
}

/// Pins what was resolved anew, and keeps what that replaces as [`Pins::previous_components`]. Returns the components that have other
/// packages than before; if there are none, nothing is kept anew.
pub fn upgraded(
    pins: &mut Pins,
    resolved: BTreeMap<ComponentName, LockedComponent>,
) -> BTreeSet<ComponentName> {
    let mut before = BTreeMap::new();
    for (name, new) in resolved {
        let Some(held) = pins.components.get_mut(&name) else { continue };
        if held.packages == new.packages {
            (held.source, held.release) = (new.source, new.release);
            continue;
        }
        before.insert(name, std::mem::replace(held, new));
    }
    let moved: BTreeSet<ComponentName> = before.keys().cloned().collect();
    if !moved.is_empty() {
        pins.previous_components = before;
    }
    moved
}

/// Pins again what was pinned before the last upgrade, of `chosen` or, if that is empty, of everything. `sources` are the
/// digests of what the stack asks for now.
pub fn taken_back(
    pins: &mut Pins,
    chosen: &BTreeSet<ComponentName>,
    sources: &BTreeMap<ComponentName, Digest>,
) -> Result<(), BackError> {
    let missing = chosen.iter().find(|name| !pins.previous_components.contains_key(*name));
    if pins.previous_components.is_empty() {
        return Err(BackError::Nothing);
    }
    if let Some(component) = missing {
        return Err(BackError::NotUpgraded { component: component.clone() });
    }
    let wanted = |name: &ComponentName| chosen.is_empty() || chosen.contains(name);
    let (back, kept): (BTreeMap<_, _>, _) =
        std::mem::take(&mut pins.previous_components).into_iter().partition(|(name, _)| wanted(name));
    let other = back.iter().find(|(name, before)| before.source.as_ref() != sources.get(*name));
    if let Some((component, _)) = other {
        return Err(BackError::OtherSource { component: component.clone() });
    }
    pins.previous_components = kept;
    pins.components.extend(back);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use castrum_model::package::LockedPackage;

    fn name(text: &str) -> ComponentName {
        text.parse().expect("a name")
    }

    fn pinned(version: &str, release: Option<&str>) -> LockedComponent {
        let (package, architecture) = ("p".to_owned(), "amd64".to_owned());
        let (sha256, version) = (Digest::of(version.as_bytes()), version.to_owned());
        let packages = vec![LockedPackage { name: package, version, architecture, sha256, size: 1 }];
        let (source, release) = (Some(Digest::of(b"source")), release.map(str::to_owned));
        LockedComponent { source, release, packages, bundle: None }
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
    fn there_is_one_way_back_and_it_leads_to_what_was_pinned() {
        let mut pins = pins();
        let first = pins.clone();
        let newer = [(name("a"), pinned("2", Some("trixie"))), (name("b"), pinned("2", None))];
        assert_eq!(upgraded(&mut pins, newer.clone().into()), [name("a"), name("b")].into());
        assert_eq!(pins.previous_components, first.components);
        let same = pins.clone();
        assert!(
            upgraded(&mut pins, newer.into()).is_empty() && pins == same,
            "nothing newer keeps the way back"
        );
        taken_back(&mut pins, &[name("a")].into(), &sources()).expect("one of both");
        assert_eq!(pins.components[&name("a")], first.components[&name("a")]);
        assert_eq!(pins.previous_components.keys().collect::<Vec<_>>(), [&name("b")]);
        taken_back(&mut pins, &BTreeSet::new(), &sources()).expect("the rest");
        assert_eq!(pins, first);
        assert_eq!(taken_back(&mut pins, &BTreeSet::new(), &sources()), Err(BackError::Nothing));
    }

    #[test]
    fn the_same_packages_of_another_release_are_no_upgrade() {
        let mut pins = pins();
        assert!(upgraded(&mut pins, [(name("a"), pinned("1", Some("trixie")))].into()).is_empty());
        assert_eq!(pins.components[&name("a")].release.as_deref(), Some("trixie"));
        assert!(pins.previous_components.is_empty());
    }

    #[test]
    fn what_cannot_be_taken_back_is_said_and_nothing_is_changed_for_it() {
        let mut pins = pins();
        upgraded(&mut pins, [(name("a"), pinned("2", None))].into());
        let error = taken_back(&mut pins, &[name("b")].into(), &sources()).expect_err("b is as it was");
        assert_eq!(error, BackError::NotUpgraded { component: name("b") });
        let other = [(name("a"), Digest::of(b"other"))].into();
        let error = taken_back(&mut pins, &BTreeSet::new(), &other).expect_err("another stack");
        assert_eq!(error, BackError::OtherSource { component: name("a") });
        assert_eq!(pins.components[&name("a")], pinned("2", None));
    }
}
