//! Everything that Castrum records about a cluster. None of it is secret.
//!
//! [`Pins`] says what the cluster is built from, and [`ClusterState`] what Castrum has done to it. The state file has both, as
//! they were last applied. `castrum.lock` has only the versions that the user wants, which take precedence.

mod applied_config;
mod applied_machines;
mod components;
mod hosts;
mod lifecycle;
mod moves;
pub mod network;
mod os_updates;
mod patches;
mod pins;
mod scaling;
mod site_changes;
mod sites;
mod software;
mod state;
mod unattended;
mod upgrade;

use std::sync::Arc;

use castrum_model::names::{ClusterId, ClusterName};
use castrum_model::wire::StateCopy;
use serde::{Deserialize, Serialize};

pub(crate) use applied_config::irreversibly_upgraded_bundles;
pub use applied_config::{
    AppliedConfig, AppliedConfigs, Attribute, IrreversibleChange, IrreversibleChanges, component_configs,
};
pub use applied_machines::{MachineConfig, MachineConfigs, machine_configs};
pub(crate) use applied_machines::{group_zones, inherited_settings, machine_role};
pub use components::LockedComponent;
pub use hosts::{declared_hosts, declared_nodes, existing_machines, inventory, undeclared_hosts};
pub(crate) use hosts::{highest_ordinal, node_ordinals, site_machines};
pub use lifecycle::NodeLifecycle;
pub(crate) use moves::ordinal_offset;
pub use os_updates::OsUpdateLog;
pub use patches::{Patch, PatchFailure, PatchLog, PatchRun, PatchTarget};
pub use pins::{ImageKey, LockedImage, LockedStack, Pins};
pub use scaling::{JoiningNode, LeavingNode, ScalingLog};
pub use sites::{LockedSite, MovedGroup};
pub use software::{LockedChart, LockedContainerImage, SoftwarePins};
pub use state::{ClusterState, PendingRebuild, PendingRestore, StateChange};
pub use unattended::{DownNode, LastApply, RepairLog, RepairStep};
pub use upgrade::{PinRollbackError, roll_back_pins, upgrade_pins};

/// The version of the state file and of the lock file that this build reads and writes.
pub const FORMAT_VERSION: u32 = 3;

/// How many earlier versions of the state file are recognized.
const MAX_ANCESTORS: usize = 200;

/// The pins and the state of one cluster, in the format of the state file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterRecord {
    format_version: u32,
    /// Counts the changes of the state file. 0 if there is no state file.
    pub serial: u64,
    /// The identity of the cluster and the versions that it is built from.
    pub pins: Pins,
    /// The members, the operations in progress and the applied configuration.
    #[serde(default)]
    pub state: ClusterState,
    /// The short digests of the most recent earlier versions of the state file, oldest first.
    #[serde(default)]
    pub ancestors: Vec<String>,
    #[serde(skip)]
    stored: StoredText,
}

/// The text from which a record was parsed. Another version of Castrum may serialize the same record differently, and the
/// masters and the `ancestors` know a version by the bytes that were stored. Comparisons of records ignore the text.
#[derive(derive_more::Debug, Clone, Default)]
struct StoredText(#[debug(skip)] Option<Arc<str>>);

impl PartialEq for StoredText {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for StoredText {}

impl ClusterRecord {
    pub fn new(cluster_id: ClusterId, cluster_name: ClusterName) -> Self {
        let pins = Pins::new(cluster_id, cluster_name);
        Self {
            format_version: FORMAT_VERSION,
            serial: 0,
            pins,
            state: ClusterState::default(),
            ancestors: Vec::new(),
            stored: StoredText::default(),
        }
    }

    /// Forgets the sites, images and state of a destroyed cluster. Its ID and package pins stay.
    pub fn reset(&mut self) {
        self.pins.sites.clear();
        self.pins.variables.clear();
        // Image IDs are only valid in the account and region that are no longer pinned.
        self.pins.images.clear();
        self.pins.previous_images.clear();
        self.state.apply(StateChange::Reset);
    }

    /// Serializes the file as indented JSON in a stable order, so that diffs are small. A record that has not changed since
    /// it was parsed keeps its text.
    pub fn to_text(&self) -> String {
        let text = serde_json::to_string_pretty(self).expect("a lock is plain data") + "\n";
        match self.stored.0.as_deref() {
            Some(stored) if stored != text && self.is_content_of(stored) => stored.to_owned(),
            _ => text,
        }
    }

    pub fn from_text(text: &str) -> Result<Self, LockError> {
        let unreadable = |error: serde_json::Error| LockError::Unreadable(error.to_string());
        serde_json::from_str::<Header>(text).map_err(unreadable)?.check()?;
        let record = serde_json::from_str(text).map_err(unreadable)?;
        Ok(Self { stored: StoredText(Some(text.into())), ..record })
    }

    fn is_content_of(&self, text: &str) -> bool {
        Self::from_text(text).is_ok_and(|record| record == *self)
    }

    /// Returns the next version of this record, with the pins and the state of `next`.
    #[must_use]
    pub fn followed_by(&self, next: Self) -> Self {
        let mut ancestors = self.ancestors[self.ancestors.len().saturating_sub(MAX_ANCESTORS - 1)..].to_vec();
        ancestors.push(self.to_copy().digest().short().to_owned());
        Self { serial: self.serial + 1, ancestors, stored: StoredText::default(), ..next }
    }

    /// Whether `copy` is this version or an earlier one. A serial alone cannot tell, because two directories may each
    /// have changed the same version. A copy that is older than all known ancestors is trusted to be one.
    pub fn includes(&self, copy: &StateCopy) -> bool {
        let digest = copy.digest();
        self.serial.saturating_sub(copy.serial) > self.ancestors.len() as u64
            || self.ancestors.iter().any(|ancestor| ancestor == digest.short())
            || (self.serial == copy.serial && self.is_content_of(&copy.text))
    }

    /// The form in which the masters store the record.
    pub fn to_copy(&self) -> StateCopy {
        StateCopy { serial: self.serial, text: self.to_text() }
    }
}

/// The part of the file that is the same in every format.
#[derive(Deserialize)]
pub struct Header {
    format_version: u32,
}

impl Header {
    pub fn check(&self) -> Result<(), LockError> {
        match self.format_version {
            FORMAT_VERSION => Ok(()),
            found @ ..FORMAT_VERSION => Err(LockError::OlderFormat { found }),
            found => Err(LockError::NewerFormat { found }),
        }
    }
}

/// Why a lock file or a state file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    #[error("failed to parse the file: {0}")]
    Unreadable(String),
    #[error(
        "an older version of Castrum wrote this file in format {found}; this version reads only format {FORMAT_VERSION}"
    )]
    OlderFormat { found: u32 },
    #[error(
        "a newer version of Castrum wrote this file in format {found}; this version reads only format {FORMAT_VERSION}"
    )]
    NewerFormat { found: u32 },
}

impl LockError {
    /// The next step for the operator.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Unreadable(_) => "restore the lock file from version control",
            Self::OlderFormat { .. } => {
                "the file cannot be converted: keep using the older version for this cluster, or run `castrum destroy` with \
                 that version, delete the lock file and `.castrum/`, and create the cluster again"
            }
            Self::NewerFormat { .. } => "upgrade Castrum",
        }
    }
}
