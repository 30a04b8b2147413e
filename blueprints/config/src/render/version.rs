//! Reads and replaces the version in a rendered component, so that a rollout can hold an upgrade back.

use castrum_model::manifest::{Blob, ComponentManifest};
use castrum_model::names::ComponentName;
use castrum_model::os::Architecture;

use super::{Rendered, Renderer};

/// The config file that selects an emulated version, for a component that declares an `emulationFlag`.
pub(super) const EMULATION_FILE: &str = "emulation.env";

/// A component's program, and the older version that it emulates, if any.
#[derive(Debug, Clone, PartialEq)]
pub struct ComponentVersion {
    pub bundle: Blob,
    emulation: Option<String>,
}

impl ComponentVersion {
    pub fn of(manifest: &ComponentManifest) -> Option<Self> {
        Some(Self {
            bundle: manifest.bundle.clone()?,
            emulation: manifest.config.get(EMULATION_FILE).cloned(),
        })
    }

    /// Whether `next` is the older program that this one emulates. Both then work with the same peers, so the change needs
    /// no order. It must not wait, because this version may be the one that fails.
    pub fn is_undone_by(&self, next: &Self) -> bool {
        self.emulation.is_some() && next.emulation.is_none() && self.bundle != next.bundle
    }
}

impl Renderer {
    pub fn pinned_version(
        &self,
        name: &ComponentName,
        architecture: Architecture,
    ) -> Option<ComponentVersion> {
        let bundle = self.bundle(name, architecture)?.clone();
        Some(ComponentVersion { bundle, emulation: self.emulation(name).cloned() })
    }
}

impl Rendered {
    #[must_use]
    pub fn with_version(&self, version: ComponentVersion) -> Self {
        let mut manifest = ComponentManifest { bundle: Some(version.bundle), ..(**self.manifest()).clone() };
        manifest.config.remove(EMULATION_FILE);
        manifest.config.extend(version.emulation.map(|text| (EMULATION_FILE.to_owned(), text)));
        Self::new(manifest)
    }
}
