//! The patch releases that `watch` installs. It changes only the pins in the state; see [`Pins::patch_serial`].

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use castrum_model::names::{ComponentName, Digest, ReleaseName, Timestamp};
use castrum_model::package::LockedPackage;
use itertools::Itertools as _;
use serde::{Deserialize, Serialize};

use super::{ClusterRecord, Pins, SoftwarePins, StateChange};

/// The pins that one run changes, so that a bad version holds up no other target's patches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum PatchTarget {
    /// The components that have the stack's version.
    #[display("the stack")]
    Stack(BTreeSet<ComponentName>),
    #[display("`{_0}`")]
    Component(ComponentName),
    #[display("the image `{_0}`")]
    Image(String),
}

impl PatchTarget {
    pub fn components(&self) -> BTreeSet<ComponentName> {
        match self {
            Self::Stack(names) => names.clone(),
            Self::Component(name) => [name.clone()].into(),
            Self::Image(_) => BTreeSet::new(),
        }
    }

    /// The target's packages for the architecture of the masters.
    pub fn packages<'a>(&self, pins: &'a Pins) -> Vec<&'a LockedPackage> {
        let locked: Vec<_> = match self {
            Self::Image(name) => {
                pins.software.images.get(name).into_iter().flat_map(|image| &image.layers).collect()
            }
            _ => self.components().iter().filter_map(|name| pins.components.get(name)).collect(),
        };
        locked.into_iter().flat_map(|locked| &locked.packages).collect()
    }

    fn versions(&self, pins: &Pins) -> BTreeSet<String> {
        self.packages(pins).iter().map(|package| format!("{} {}", package.name, package.version)).collect()
    }

    fn overlaps(&self, other: &Self) -> bool {
        self == other || !self.components().is_disjoint(&other.components())
    }

    /// Copies the target's pins from `source` to `pins`.
    fn copy(&self, source: &Pins, pins: &mut Pins) {
        for name in self.components() {
            pins.components.extend(source.components.get(&name).cloned().map(|locked| (name, locked)));
        }
        match self {
            Self::Stack(_) => pins.stack.clone_from(&source.stack),
            Self::Image(name) => {
                let image = source.software.images.get(name).cloned();
                pins.software.images.extend(image.map(|image| (name.clone(), image)));
            }
            Self::Component(_) => {}
        }
    }
}

/// New versions for one target.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Patch {
    pub target: PatchTarget,
    /// The packages that change, each as `NAME VERSION`.
    pub versions: BTreeSet<String>,
    /// The digest of the versions that the patch starts from.
    base: Digest,
}

impl Patch {
    /// `None` if `newer` has no other version of the target.
    pub fn between(target: PatchTarget, installed: &Pins, newer: &Pins) -> Option<Self> {
        let before = target.versions(installed);
        let versions = &target.versions(newer) - &before;
        (!versions.is_empty()).then(|| Self { target, versions, base: Digest::of_json(&before) })
    }

    fn starts_from(&self, pins: &Pins) -> bool {
        self.base == Digest::of_json(&self.target.versions(pins))
    }
}

impl fmt::Display for Patch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.versions.iter().join(", "), self.target)
    }
}

/// A patch whose rollout has begun, and that has neither succeeded nor been rolled back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PatchRun {
    pub patch: Patch,
    /// The releases that use the image.
    pub releases: BTreeSet<ReleaseName>,
    /// The releases that had problems before. They are no reason for a rollback.
    pub already_unhealthy: BTreeSet<String>,
    /// When the maintenance window opened.
    pub window: Timestamp,
    pub is_rolling_back: bool,
}

/// Why a patch is not installed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PatchFailure {
    /// Its download, its backup or its plan has failed, so the cluster is unchanged.
    Postponed {
        at: Timestamp,
        cause: String,
    },
    RolledBack {
        cause: String,
    },
    /// A person has returned to the earlier versions.
    Undone,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PatchLog {
    pub run: Option<PatchRun>,
    /// An entry stays until its target gets other versions.
    pub failures: Vec<(Patch, PatchFailure)>,
    /// Why the last search for patches was incomplete.
    pub search_errors: BTreeSet<String>,
    /// The window of the last run.
    window: Option<Timestamp>,
}

impl PatchLog {
    /// The run, unless it has failed.
    pub fn installing(&self) -> Option<&PatchRun> {
        self.run.as_ref().filter(|run| !run.is_rolling_back)
    }

    /// The failures of the patches whose versions are all part of `patch`.
    pub fn failures_of<'a>(&'a self, patch: &'a Patch) -> impl Iterator<Item = &'a PatchFailure> {
        let is_part = move |failed: &Patch| {
            failed.target.overlaps(&patch.target) && failed.versions.is_subset(&patch.versions)
        };
        self.failures.iter().filter(move |(failed, _)| is_part(failed)).map(|(_, failure)| failure)
    }

    /// Replaces an earlier postponement of the same target.
    pub fn record_failure(&mut self, patch: Patch, failure: PatchFailure) {
        self.forget_postponed(|postponed| postponed.target == patch.target);
        self.failures.push((patch, failure));
    }

    pub fn forget_postponed(&mut self, is_obsolete: impl Fn(&Patch) -> bool) {
        let is_postponed = |failure: &PatchFailure| matches!(failure, PatchFailure::Postponed { .. });
        self.failures.retain(|(patch, failure)| !(is_postponed(failure) && is_obsolete(patch)));
    }

    /// A person's run takes over from `watch`, and changes the pins from `applied` to `next`. If that undoes an upgrade,
    /// `watch` does not repeat it.
    pub fn follow_apply(&mut self, applied: &Pins, next: &Pins) {
        self.run = None;
        if applied.components != next.components || applied.software != next.software {
            self.search_errors.clear();
        }

        let previous = applied.before_last_upgrade();
        let components = applied.previous_components.keys().cloned().map(PatchTarget::Component);
        let images = applied.previous_software.images.keys().cloned().map(PatchTarget::Image);
        for target in
            components.chain(images).filter(|target| target.versions(next) == target.versions(&previous))
        {
            self.failures
                .extend(Patch::between(target, next, applied).map(|patch| (patch, PatchFailure::Undone)));
        }
        self.failures.retain(|(patch, _)| patch.starts_from(next));
    }
}

impl Pins {
    fn before_last_upgrade(&self) -> Self {
        let mut pins = self.clone();
        pins.components.append(&mut pins.previous_components);
        pins.software.images.append(&mut pins.previous_software.images);
        if let (Some(stack), Some(version)) = (&mut pins.stack, pins.previous_version.take()) {
            stack.version = version;
        }
        pins
    }

    fn count_patch(&mut self) {
        self.patch_serial = Some(self.patch_serial.unwrap_or_default() + 1);
    }
}

impl ClusterRecord {
    /// Takes the target's pins from `newer`. For `castrum rollback`, the patches of one window count as one upgrade.
    pub fn begin_patch(&mut self, run: PatchRun, newer: &Pins) {
        let mut log = self.state.patches().clone();
        let pins = &mut self.pins;
        if log.window.replace(run.window) != Some(run.window) {
            pins.previous_components = BTreeMap::new();
            pins.previous_version = None;
            pins.previous_software = SoftwarePins::default();
        }

        let target = &run.patch.target;
        for name in target.components() {
            pins.previous_components.extend(pins.components.get(&name).cloned().map(|locked| (name, locked)));
        }
        match target {
            PatchTarget::Stack(_) => {
                pins.previous_version = pins.stack.as_ref().map(|stack| stack.version.clone());
            }
            PatchTarget::Image(name) => {
                let image = pins.software.images.get(name).cloned();
                pins.previous_software.images.extend(image.map(|image| (name.clone(), image)));
            }
            PatchTarget::Component(_) => {}
        }
        target.copy(newer, pins);
        pins.count_patch();

        log.run = Some(run);
        self.state.apply(StateChange::SetPatches(log.into()));
    }

    /// Restores the pins from before the patch that is being installed, and remembers its versions.
    pub fn roll_back_patch(&mut self, cause: String) {
        let mut log = self.state.patches().clone();
        let Some(run) = log.run.as_mut().filter(|run| !run.is_rolling_back) else { return };
        run.is_rolling_back = true;
        let patch = run.patch.clone();

        let pins = &mut self.pins;
        patch.target.copy(&pins.before_last_upgrade(), pins);
        let components = patch.target.components();
        pins.previous_components.retain(|name, _| !components.contains(name));
        match &patch.target {
            PatchTarget::Stack(_) => pins.previous_version = None,
            PatchTarget::Image(name) => drop(pins.previous_software.images.remove(name)),
            PatchTarget::Component(_) => {}
        }
        pins.count_patch();

        log.record_failure(patch, PatchFailure::RolledBack { cause });
        self.state.apply(StateChange::SetPatches(log.into()));
    }

    /// Records that the cluster runs the pinned versions again.
    pub fn end_patch(&mut self) {
        let mut log = self.state.patches().clone();
        log.run = None;
        log.failures.retain(|(patch, _)| patch.starts_from(&self.pins));
        self.state.apply(StateChange::SetPatches(log.into()));
    }
}
