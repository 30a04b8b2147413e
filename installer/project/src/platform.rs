//! Derives the versions, sources and configurations of the components from the blueprint, the stack and the pins.

use std::collections::{BTreeMap, BTreeSet};

use castrum_artifacts::{ArtifactSpec, artifact_specs};
use castrum_config::blueprint::{Blueprint, NodeKind};
use castrum_config::stack::{Stack, StackFiles};
use castrum_model::manifest::Blob;
use castrum_model::names::{ClusterId, ComponentName, Digest};
use castrum_model::os::Architecture;
use castrum_planner::change::{Change, DeployedVersions, changes};
use castrum_planner::record::{
    AppliedConfig, AppliedConfigs, ClusterRecord, ImageKey, LockedImage, LockedStack, Pins, component_configs,
};

use crate::pin::PinError;

/// The placeholder that previews use for an image that is not pinned yet. The OS release follows it.
pub const UNPINNED_IMAGE: &str = "not-pinned-yet:";

/// The platform that a blueprint asks for. It gives no access to the state, the keyring or the cluster.
#[derive(Clone, Copy)]
pub struct PlatformSpec<'a> {
    pub blueprint: &'a Blueprint,
    pub stack: &'a Stack,
    pub files: &'a StackFiles,
}

impl PlatformSpec<'_> {
    /// The version in `pins`, unless they are for another stack.
    pub fn pinned_version(self, pins: &Pins) -> Option<&str> {
        pins.stack.as_ref().filter(|stack| stack.name == self.stack.name).map(|stack| stack.version.as_str())
    }

    /// The version of the stack that `apply` installs. An upstream version may lack its patch number until it is pinned.
    pub fn stack_version(self, pins: &Pins) -> Result<String, PinError> {
        let pinned = self.pinned_version(pins);
        let version = self.stack.current_version(self.blueprint.stack.version.as_deref(), pinned);
        version.map(str::to_owned).ok_or_else(|| {
            let available = self.stack.available_versions().join(", ");
            PinError::UnknownVersion { pinned: pinned.unwrap_or_default().to_owned(), available }
        })
    }

    /// Like [`Self::stack_version`], for the checks of a blueprint whose cluster may not exist.
    pub(crate) fn expected_version(self, pins: Option<&Pins>) -> String {
        let pinned = pins.and_then(|pins| self.pinned_version(pins));
        let version = self.stack.current_version(self.blueprint.stack.version.as_deref(), pinned);
        version.unwrap_or(&self.stack.version).to_owned()
    }

    pub fn pin_stack(self, pins: &mut Pins, version: &str) {
        let name = self.stack.name.clone();
        let digest = self.stack.digest.clone();
        let emulated_version = pins.emulated_version().map(str::to_owned);
        pins.stack = Some(LockedStack { name, version: version.to_owned(), emulated_version, digest });
    }

    pub fn bundle_sources(self, pins: &Pins) -> Result<BTreeMap<ComponentName, ArtifactSpec>, PinError> {
        self.sources_for(pins, self.blueprint.master_architecture())
    }

    fn sources_for(
        self,
        pins: &Pins,
        architecture: Architecture,
    ) -> Result<BTreeMap<ComponentName, ArtifactSpec>, PinError> {
        let of_version = |version: &str| {
            artifact_specs(self.stack, self.files, &self.blueprint.stack, version, architecture)
        };
        let mut sources = of_version(&self.stack_version(pins)?)?;
        if let Some(emulated) = pins.emulated_version() {
            let older = of_version(emulated)?.into_iter();
            sources.extend(older.filter(|(name, _)| self.stack.components[name].emulation_flag().is_none()));
        }
        Ok(sources)
    }

    /// For each architecture other than that of the masters, the sources of the components that its nodes run.
    pub fn variant_sources(
        self,
        pins: &Pins,
    ) -> Result<BTreeMap<Architecture, BTreeMap<ComponentName, ArtifactSpec>>, PinError> {
        let sources_of = |(architecture, kinds): (_, BTreeSet<NodeKind>)| {
            let mut sources = self.sources_for(pins, architecture)?;
            sources.retain(|name, _| kinds.iter().any(|&kind| self.stack.components[name].runs_on(kind)));
            Ok((architecture, sources))
        };
        self.blueprint.other_architectures().into_iter().map(sources_of).collect()
    }

    /// The desired configuration of each component: the blueprint's settings with the pins of `record`.
    pub fn component_configs(self, record: &ClusterRecord) -> BTreeMap<ComponentName, AppliedConfig> {
        component_configs(self.stack, &self.blueprint.stack, &self.blueprint.groups, &record.pins)
    }

    /// Differences between the desired configuration and the applied configurations that nodes may still run.
    pub fn changes(
        self,
        record: Option<&ClusterRecord>,
        configs: &BTreeMap<ComponentName, AppliedConfig>,
        deployed: &DeployedVersions,
    ) -> Vec<Change> {
        let none = AppliedConfigs::new();
        let applied = record.map_or(&none, |record| record.state.applied_components());
        changes(applied, self.stack, configs, deployed)
    }

    /// Returns the record with placeholders for anything that is unpinned or whose source has changed. For
    /// previews and simulations; `apply` on a real cluster pins the real values.
    pub fn record_with_placeholders(self, record: Option<ClusterRecord>) -> ClusterRecord {
        let mut record = record.unwrap_or_else(|| {
            ClusterRecord::new(ClusterId::from_bytes([0; 6]), self.blueprint.name.clone())
        });
        for key in ImageKey::all(self.blueprint) {
            let image =
                LockedImage { release: key.release.clone(), id: format!("{UNPINNED_IMAGE}{}", key.release) };
            record.pins.images.entry(key).or_insert(image);
        }
        // Ignore missing stack files here; `apply` reports them.
        let pins = &mut record.pins;
        pins.select_architectures(self.blueprint);
        add_placeholders(self.bundle_sources(pins).unwrap_or_default(), pins);
        for (architecture, sources) in self.variant_sources(pins).unwrap_or_default() {
            let mut variants = pins.variants(architecture);
            add_placeholders(sources, &mut variants);
            pins.set_variants(variants);
        }
        record
    }
}

fn add_placeholders(sources: BTreeMap<ComponentName, ArtifactSpec>, pins: &mut Pins) {
    let placeholder =
        |label: &str| Blob { digest: Digest::of(format!("not pinned yet: {label}").as_bytes()), size: 0 };
    pins.agent.get_or_insert_with(|| placeholder("agent"));
    for (name, spec) in sources {
        let source = spec.digest();
        let locked = pins.components.entry(name.clone()).or_default();
        if locked.bundle.is_none() || locked.source.as_ref() != Some(&source) {
            locked.bundle = Some(placeholder(&format!("{name} of {source}")));
        }
    }
}
