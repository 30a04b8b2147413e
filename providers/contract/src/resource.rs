//! The request and response types of the provider methods.
//!
//! Resource specs are defined in [`castrum_model::resource`] and re-exported here because every provider
//! needs them.

use std::collections::BTreeMap;

use castrum_model::names::{ResourcePath, Timestamp};
pub use castrum_model::resource::{
    Attachments, Capabilities, Egress, FirewallRule, FirewallSpec, ImageSpec, KeySpec, LoadBalancerSpec,
    MachineSpec, NetworkSpec, ObservedMachine, ObservedResource, PowerState, ResourceSpec, SubnetSpec,
    TrafficSource, UnobservedSite, VolumeSpec,
};
use serde::{Deserialize, Serialize};

/// The cluster's resources at one site, as returned by one `observe` call.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Observation {
    /// The resources that exist.
    pub resources: BTreeMap<ResourcePath, ObservedResource>,
    /// The sites or resource kinds that could not be listed, with the reasons.
    pub unobserved: Vec<UnobservedSite>,
    /// Identifies the site that was observed, such as an account and a region. Required if
    /// [`Capabilities::identity`] is set, unless the whole site is unobserved.
    pub identity: Option<String>,
    /// When the observation started.
    pub taken_at: Timestamp,
}

/// The desired state of one resource. Not serializable: the protocol has its own type for it.
#[derive(Debug, Clone, PartialEq)]
pub struct EnsureRequest {
    /// The resource's path.
    pub path: ResourcePath,
    /// The desired properties.
    pub spec: ResourceSpec,
    /// User data for the first boot. Only set for machines, and only read when a machine is created.
    pub user_data: Option<UserData>,
}

/// The cloud-init user data for a machine's first boot. It contains a one-time join token, so `Debug` omits
/// the content.
#[derive(Clone, PartialEq, Eq)]
pub struct UserData(String);

impl UserData {
    /// Wraps rendered user data.
    pub fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the secret text, to pass to the machine.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for UserData {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "UserData({} bytes)", self.0.len())
    }
}

/// The result of `ensure`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EnsureResponse {
    /// Whether anything was changed.
    pub change: Change,
    /// The resource's state after the call.
    pub resource: ObservedResource,
}

/// Whether `ensure` created the resource, updated it or left it unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Change {
    /// The resource did not exist and was created.
    Created,
    /// The resource existed and was updated.
    Changed,
    /// The resource already matched the request.
    Unchanged,
}

/// The result of `remove`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RemoveOutcome {
    /// The resource existed and was deleted.
    Removed,
    /// The resource did not exist.
    Absent,
}
