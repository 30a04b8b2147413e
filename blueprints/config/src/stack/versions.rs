//! Rules for a component's version upgrades and downgrades.
//!
//! Debian versions have the form `[epoch:]upstream[-revision]`. Distances count only the major and minor upstream
//! numbers, because data formats usually change with those.

use semver::Version;
use serde::{Deserialize, Serialize};

use super::{ChangeClass, Component, Reversibility};

/// The version changes that a stack allows for a component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct VersionRule {
    /// The package whose version is compared.
    pub package: String,
    /// The largest allowed upgrade.
    pub forward: VersionDistance,
    /// The largest allowed downgrade. An upgrade that exceeds it is irreversible.
    pub back: VersionDistance,
    /// For some minor versions, the oldest patch release that can be upgraded to the next minor version.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upgrade_from: Vec<String>,
    /// The flag that makes the program behave like an older `MAJOR.MINOR`. Until a minor upgrade of the stack is committed, the
    /// config file `emulation.env` sets `EMULATION_FLAG` to this flag with the old version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub emulation_flag: Option<String>,
    /// A one-sentence explanation for users.
    pub reason: String,
}

/// The distance between two versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VersionDistance {
    /// The same major and minor version.
    Patch,
    /// An adjacent minor version of the same major version.
    Minor,
    /// An adjacent major version.
    Major,
    /// Any distance.
    Any,
}

/// The classification of a change from one version to another.
#[derive(Debug, PartialEq, Eq)]
pub struct VersionStep {
    pub class: ChangeClass,
    pub reversibility: Reversibility,
    pub reason: String,
    /// What to do instead, if the step is forbidden.
    pub hint: Option<String>,
}

impl Component {
    /// See [`VersionRule::emulation_flag`].
    pub fn emulation_flag(&self) -> Option<&str> {
        self.changes.versions.as_ref()?.emulation_flag.as_deref()
    }

    /// The config that makes the program behave like the `emulated` version, if there is one and the program can.
    pub fn emulation_config(&self, emulated: Option<&str>) -> Option<String> {
        let version = release_of(emulated?)?;
        Some(format!("EMULATION_FLAG={}={}.{}\n", self.emulation_flag()?, version.major, version.minor))
    }
}

impl VersionRule {
    /// The patch release that `installed` must reach before the next minor version.
    pub(super) fn missing_patch(&self, installed: &Version) -> Option<Version> {
        let mut required = self.upgrade_from.iter().filter_map(|version| release_of(version));
        required.find(|patch| minor_of(patch) == minor_of(installed) && patch > installed)
    }

    /// Classifies the version change from `from` to `to`. `not_migrated` is true if no node is known to have written
    /// data in a format newer than that of `to`, which makes any downgrade safe.
    pub fn classify(&self, from: &str, to: &str, not_migrated: bool) -> VersionStep {
        let forbidden = |reason: String, hint: String| VersionStep {
            class: ChangeClass::Forbidden,
            reversibility: Reversibility::Irreversible,
            reason,
            hint: Some(hint),
        };
        let stay = format!("stay at `{}` {from}", self.package);

        let Some((gap, is_upgrade)) = distance(from, to) else {
            return forbidden(format!("`{from}` and `{to}` cannot be compared"), stay);
        };

        if is_upgrade && gap > self.forward {
            let package = &self.package;
            let hint = format!(
                "upgrade in smaller steps: select an intermediate version of `{package}` in the blueprint's `stack.version` or `stack.componentVersions`"
            );
            return forbidden(format!("the upgrade skips too many versions. {}", self.reason), hint);
        }
        if is_upgrade
            && gap > VersionDistance::Patch
            && let Some(patch) = release_of(from).and_then(|from| self.missing_patch(&from))
        {
            return forbidden(
                format!("the upgrade must start from {patch} or a later patch release"),
                format!("first upgrade `{}` to {patch} on all nodes", self.package),
            );
        }
        if !is_upgrade && gap > self.back && !not_migrated {
            return forbidden(format!("this downgrade is not supported. {}", self.reason), stay);
        }

        let (reversibility, reason) = if is_upgrade && gap > self.back {
            (Reversibility::Irreversible, self.reason.clone())
        } else {
            (Reversibility::Reversible, NEW_BINARY_REASON.to_owned())
        };
        VersionStep { class: ChangeClass::Restart, reversibility, reason, hint: None }
    }
}

/// The reason given for a restart that a new version causes.
pub const NEW_BINARY_REASON: &str = "its binary changes";

/// How far `to` is from `from`, and whether it is newer; `None` if either has no numbers.
fn distance(from: &str, to: &str) -> Option<(VersionDistance, bool)> {
    let from = minor_of(&release_of(from)?);
    let to = minor_of(&release_of(to)?);
    let forward = to >= from;
    let (low, high) = if forward { (from, to) } else { (to, from) };
    let gap = match (high.0 - low.0, high.1.checked_sub(low.1)) {
        (0, Some(0)) => VersionDistance::Patch,
        (0, Some(1)) => VersionDistance::Minor,
        (1, _) => VersionDistance::Major,
        _ => VersionDistance::Any,
    };
    Some((gap, forward))
}

/// The first three numbers of the upstream version. A missing minor or patch number is 0.
pub fn release_of(version: &str) -> Option<Version> {
    let upstream = version.split_once(':').map_or(version, |(_, rest)| rest);
    let numbers = upstream.split(|c: char| !c.is_ascii_digit() && c != '.').next()?;
    let mut numbers = numbers.split('.').map_while(|number| number.parse().ok());
    Some(Version::new(numbers.next()?, numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)))
}

/// The major and the minor number.
pub fn minor_of(version: &Version) -> (u64, u64) {
    (version.major, version.minor)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(forward: VersionDistance, back: VersionDistance) -> VersionRule {
        VersionRule {
            emulation_flag: None,
            package: "p".to_owned(),
            forward,
            back,
            upgrade_from: Vec::new(),
            reason: "A test rule.".to_owned(),
        }
    }

    #[test]
    fn next_minor_version_needs_the_required_patch_release() {
        let rule = VersionRule {
            upgrade_from: vec!["3.5.32".to_owned()],
            ..rule(VersionDistance::Minor, VersionDistance::Patch)
        };
        let hint = |from, to| rule.classify(from, to, false).hint;
        assert_eq!(hint("3.5.16-4", "3.6.1").unwrap(), "first upgrade `p` to 3.5.32 on all nodes");
        for (from, to) in [("3.5.16-4", "3.5.20"), ("3.5.32", "3.6.1"), ("3.4.23", "3.5.16")] {
            assert_eq!(hint(from, to), None);
        }
    }

    #[test]
    fn distance_compares_only_the_major_and_minor_number_of_debian_versions() {
        for (from, to, expected) in [
            ("3.4.23-4+b4", "3.5.16-4", Some((VersionDistance::Minor, true))),
            ("3.4.23-4+b4", "3.4.27-1", Some((VersionDistance::Patch, true))),
            ("3.5.16-4", "3.4.23-4+b4", Some((VersionDistance::Minor, false))),
            ("20.10.24+dfsg1-1+deb12u1", "26.1.5+dfsg1-9", Some((VersionDistance::Any, true))),
            ("1:1.9-1", "1:2.3-1", Some((VersionDistance::Major, true))),
            ("2.42.0+ds-5+b5", "2.53.3+ds1-2", Some((VersionDistance::Any, true))),
            ("7-1", "8~rc1", Some((VersionDistance::Major, true))),
            ("7-1", "7.1", Some((VersionDistance::Minor, true))),
            ("trunk", "3.4", None),
        ] {
            assert_eq!(distance(from, to), expected, "{from} to {to}");
        }
    }

    #[test]
    fn version_change_is_classified_by_its_distance_and_direction() {
        let classify = |rule: VersionRule, from: &str, to: &str, not_migrated: bool| {
            let step = rule.classify(from, to, not_migrated);
            (step.class, step.reversibility)
        };
        let strict = || rule(VersionDistance::Minor, VersionDistance::Patch);
        assert_eq!(
            classify(strict(), "3.4.23-4", "3.5.16-4", false),
            (ChangeClass::Restart, Reversibility::Irreversible)
        );
        assert_eq!(
            classify(strict(), "3.4.23-4", "3.4.27-1", false),
            (ChangeClass::Restart, Reversibility::Reversible)
        );
        assert_eq!(
            classify(strict(), "3.4.27-1", "3.4.23-4", false),
            (ChangeClass::Restart, Reversibility::Reversible)
        );
        assert_eq!(classify(strict(), "3.4.23-4", "3.6.0-1", false).0, ChangeClass::Forbidden);
        assert_eq!(classify(strict(), "3.5.16-4", "3.4.23-4", false).0, ChangeClass::Forbidden);
        assert_eq!(
            classify(strict(), "3.5.16-4", "3.4.23-4", true),
            (ChangeClass::Restart, Reversibility::Reversible)
        );
        assert_eq!(classify(strict(), "3.5.16-4", "git", false).0, ChangeClass::Forbidden);
        let free = || rule(VersionDistance::Any, VersionDistance::Any);
        assert_eq!(
            classify(free(), "2.42.0", "1.0", false),
            (ChangeClass::Restart, Reversibility::Reversible)
        );
    }
}
