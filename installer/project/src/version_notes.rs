//! Finds the versions that are outdated or untested.

use castrum_artifacts::ResolvedSource;
use castrum_config::stack::{Stack, minor_of, release_of};
use castrum_model::names::ComponentName;
use castrum_model::os::SUITE;
use castrum_planner::record::{ClusterRecord, Pins};
use jiff::Timestamp;

use crate::platform::PlatformSpec;

/// A new cluster can start with any version, while an existing one cannot skip a minor version.
#[derive(Debug, Clone, Copy)]
pub enum ClusterAge {
    New,
    Existing,
}

#[derive(Debug, Clone)]
pub enum VersionNote {
    /// `target` is the next minor version, or the newest one if a new cluster `can_start_there`.
    EndOfLife { stack: String, minor: String, date: String, target: String, can_start_there: bool },
    /// `version` is of a later minor version than the stack's default.
    Untested { stack: String, version: String, tested: String },
    /// The upgrade to `version` is not committed.
    Uncommitted { stack: String, version: String, emulated: String },
    /// An upstream project is older than the stack's default.
    PendingUpgrade { project: String, from: String, to: String },
    /// The component is pinned from another Debian release than the blueprint names.
    OtherRelease { component: ComponentName, pinned: String, named: String },
}

impl PlatformSpec<'_> {
    /// The notes about the versions that `record` pins.
    pub fn version_notes(self, record: &ClusterRecord, age: ClusterAge) -> Vec<VersionNote> {
        let version = self.pinned_version(&record.pins).unwrap_or(&self.stack.version);
        let mut notes = support_notes(self.stack, version, age, Timestamp::now());
        match self.emulation_note(&record.pins) {
            Some(note) => notes.push(note),
            None => notes.extend(self.pending_upgrades(&record.pins).into_iter().map(|(_, note)| note)),
        }
        notes
    }

    /// `None` unless an upgrade is not committed.
    pub fn emulation_note(self, pins: &Pins) -> Option<VersionNote> {
        Some(VersionNote::Uncommitted {
            stack: self.stack.name.clone(),
            version: self.pinned_version(pins)?.to_owned(),
            emulated: pins.emulated_version()?.to_owned(),
        })
    }

    /// A note for each component that is pinned from a different release than the blueprint names.
    pub fn release_mismatches(self, pins: &Pins) -> Vec<VersionNote> {
        let mut notes = Vec::new();
        for (component, spec) in self.bundle_sources(pins).unwrap_or_default() {
            let Some(locked) = pins.components.get(&component).filter(|_| spec.is_deb()) else { continue };
            let releases = [locked.release.as_deref(), spec.release.as_deref()];
            if releases[0] != releases[1] && !locked.packages.is_empty() {
                let [pinned, named] = releases.map(|release| release.unwrap_or(SUITE).to_owned());
                notes.push(VersionNote::OtherRelease { component, pinned, named });
            }
        }
        notes
    }

    /// The components that are older than the stack's default, each with its note.
    pub fn pending_upgrades(self, pins: &Pins) -> Vec<(ComponentName, VersionNote)> {
        let mut notes = Vec::new();
        for (name, spec) in self.bundle_sources(pins).unwrap_or_default() {
            let (ResolvedSource::Upstream(sources), Some(locked)) = (spec.source, pins.components.get(&name))
            else {
                continue;
            };
            for source in sources.iter().filter(|source| source.version.is_none()) {
                let project = &source.file.project;
                if let Some(target) = &self.stack.upstream.projects[project].version
                    && let Some(pin) = source.pin_in(&locked.packages)
                    && release_of(&pin.version) < release_of(target)
                {
                    let note = VersionNote::PendingUpgrade {
                        project: project.clone(),
                        from: pin.version.clone(),
                        to: target.clone(),
                    };
                    notes.push((name.clone(), note));
                }
            }
        }
        notes
    }
}

/// Notes whether `version` of the stack is past its end of life, or of a later minor version than the default.
pub fn support_notes(stack: &Stack, version: &str, age: ClusterAge, now: Timestamp) -> Vec<VersionNote> {
    let Some(release) = release_of(version) else { return Vec::new() };
    let [own, next] = [0, 1].map(|step| format!("{}.{}", release.major, release.minor + step));
    let today = now.strftime("%F").to_string();

    let minors = &stack.upstream.minor_versions;
    let start = minors.last().filter(|minor| matches!(age, ClusterAge::New) && minor.end_of_life >= today);

    let mut notes = Vec::new();
    if let Some(minor) = minors.iter().find(|minor| minor.version == own && minor.end_of_life < today) {
        notes.push(VersionNote::EndOfLife {
            stack: stack.name.clone(),
            minor: own,
            date: minor.end_of_life.clone(),
            target: start.map_or(next, |newest| newest.version.clone()),
            can_start_there: start.is_some(),
        });
    }
    if stack.is_upstream_version(version)
        && release_of(&stack.version).is_some_and(|tested| minor_of(&tested) < minor_of(&release))
    {
        let tested = stack.version.clone();
        notes.push(VersionNote::Untested { stack: stack.name.clone(), version: version.to_owned(), tested });
    }
    notes
}
