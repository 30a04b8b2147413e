//! Tells the user of a version that is outdated or untested.

use castrum_artifacts::ResolvedSource;
use castrum_config::stack::{Stack, minor_of, release_of};
use castrum_model::names::ComponentName;
use castrum_planner::record::{ClusterRecord, Pins};
use jiff::Timestamp;

use crate::platform::PlatformSpec;

/// A new cluster can start with any version, while an existing one cannot skip a minor version.
#[derive(Debug, Clone, Copy)]
pub enum ClusterAge {
    New,
    Existing,
}

impl PlatformSpec<'_> {
    /// Whole lines about the versions that `record` pins.
    pub fn version_notes(self, record: &ClusterRecord, age: ClusterAge) -> String {
        let version = self.pinned_version(&record.pins).unwrap_or(&self.stack.version);
        let mut notes = support_notes(self.stack, version, age, Timestamp::now());
        match self.emulation_note(&record.pins) {
            Some(note) => notes.push_str(&note),
            None => notes.extend(self.pending_upgrades(&record.pins).into_iter().map(|(_, note)| note)),
        }
        notes
    }

    /// Whole lines about an upgrade that is not committed.
    pub fn emulation_note(self, pins: &Pins) -> Option<String> {
        let old = pins.emulated_version()?;
        Some(format!(
            "note: until you commit the upgrade, {} {} emulates {old}, and only the control plane runs it\n\
             hint: `castrum apply --commit` completes the upgrade, and `castrum rollback` undoes it\n",
            self.stack.name,
            self.pinned_version(pins)?
        ))
    }

    /// The components that are older than the stack's default, each with a line that says so.
    pub fn pending_upgrades(self, pins: &Pins) -> Vec<(ComponentName, String)> {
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
                    let note = format!(
                        "note: the next `castrum upgrade` takes {project} from {} towards {target}\n",
                        pin.version
                    );
                    notes.push((name.clone(), note));
                }
            }
        }
        notes
    }
}

/// Whole lines that say whether `version` of the stack is past its end of life, or of a later minor version than the default.
pub fn support_notes(stack: &Stack, version: &str, age: ClusterAge, now: Timestamp) -> String {
    let name = &stack.name;
    let Some(release) = release_of(version) else { return String::new() };
    let [own, next] = [0, 1].map(|step| format!("{}.{}", release.major, release.minor + step));
    let today = now.strftime("%F").to_string();

    let maintained = stack.upstream.minor_versions.last().filter(|minor| minor.end_of_life >= today);
    let (goal, target) = match (age, maintained) {
        (ClusterAge::New, Some(newest)) => ("start with a maintained version", &newest.version),
        _ => ("upgrade", &next),
    };

    let mut notes = Vec::new();
    if let Some(minor) =
        stack.upstream.minor_versions.iter().find(|minor| minor.version == own && minor.end_of_life < today)
    {
        notes.push(format!(
            "warning: {name} {own} reached its end of life on {}; to {goal}, set `stack.version` to \"{target}\"\n",
            minor.end_of_life
        ));
    }
    let tested = &stack.version;
    if stack.is_upstream_version(version)
        && release_of(tested).is_some_and(|tested| minor_of(&tested) < minor_of(&release))
    {
        notes.push(format!(
            "note: {name} {version} is newer than {tested}, the newest version that Castrum was tested with\n"
        ));
    }
    notes.concat()
}

#[cfg(test)]
mod tests {
    use castrum_config::stacks;

    use super::*;

    #[test]
    fn notes_follow_the_date_and_the_tested_version() {
        let stack = Stack::read(&stacks::files("kubernetes").unwrap()).unwrap();
        let notes = |version, day: &str| {
            support_notes(&stack, version, ClusterAge::Existing, format!("{day}T12:00Z").parse().unwrap())
        };
        assert_eq!(notes("1.34.3", "2026-10-27"), "");
        assert!(notes("1.34.3", "2026-10-28").ends_with("set `stack.version` to \"1.35\"\n"));
        assert_eq!(notes("1.37.9", "2026-10-28"), "");
        assert!(notes("1.38", "2026-10-28").starts_with("note: kubernetes 1.38 is newer than 1.37"));
        assert!(!notes("1.99.0", "2040-01-01").contains("end of life"));

        let first = support_notes(&stack, "1.34.3", ClusterAge::New, "2026-10-28T12:00Z".parse().unwrap());
        assert!(first.ends_with("maintained version, set `stack.version` to \"1.37\"\n"), "{first}");
    }
}
