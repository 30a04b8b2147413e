//! The request and response types of the provider methods.
//!
//! Resource specs are defined in [`castrum_model::resource`] and re-exported here because every provider
//! needs them.

use std::collections::BTreeMap;

use castrum_model::names::{Digest, ResourcePath, SiteName, Timestamp};
pub use castrum_model::resource::{
    Attachments, Capabilities, CloudInstance, FirewallRule, FirewallSpec, HealthCheck, HttpCheck,
    ImageSource, ImageSpec, InventoryHost, LoadBalancerSpec, MachineSpec, MachineWarnings, NetworkSpec,
    ObservedMachine, ObservedResource, PortHealthCheck, PowerState, ResourceSpec, TrafficSource,
    UnobservedSite, VolumeSpec,
};
use serde::{Deserialize, Serialize};

/// The cluster's resources at one site, as returned by one `observe` call.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Observation {
    pub resources: BTreeMap<ResourcePath, ObservedResource>,
    /// The sites or resource kinds that could not be listed, with the reasons.
    #[serde(default)]
    pub unobserved: Vec<UnobservedSite>,
    /// Identifies the site that was observed, such as an account and a region. Required if
    /// [`Capabilities::identity`] is set, unless the whole site is unobserved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// When the observation started. The protocol does not carry this time; the client sets it.
    #[serde(skip)]
    pub taken_at: Timestamp,
}

impl Observation {
    /// The observation of a site whose resources could not be listed at all.
    pub fn failed(site: &SiteName, reason: String, taken_at: Timestamp) -> Self {
        let unobserved = vec![UnobservedSite { site: site.clone(), kind: None, reason }];
        Self { unobserved, taken_at, ..Self::default() }
    }
}

/// The status of a resource, without a machine or an address. The resource is ready unless it has a `problem`.
pub fn resource_status(
    path: ResourcePath,
    id: String,
    spec: Option<Digest>,
    problem: Option<String>,
) -> ObservedResource {
    ObservedResource { path, id, spec, ready: problem.is_none(), note: problem, machine: None, address: None }
}

/// The desired state of one resource. Not serializable: the protocol has its own type for it.
#[derive(Debug, Clone, PartialEq)]
pub struct EnsureRequest {
    pub path: ResourcePath,
    pub spec: ResourceSpec,
    /// User data for the first boot. Only set for machines, and only read when a machine is created.
    pub user_data: Option<UserData>,
}

/// The cloud-init user data for a machine's first boot. It contains a one-time join token, so `Debug` omits
/// the content.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("UserData({} bytes)", self.0.len())]
pub struct UserData(String);

impl UserData {
    pub fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the secret text, to pass to the machine.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

/// The result of `ensure`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EnsureResponse {
    pub change: Change,
    /// The resource's state after the call.
    pub resource: ObservedResource,
}

/// Whether `ensure` created the resource, updated it or left it unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Change {
    Created,
    Changed,
    Unchanged,
}

/// Whether `remove` deleted the resource or found that it did not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RemoveOutcome {
    Removed,
    Absent,
}

/// The device that a machine boots from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BootDevice {
    Disk,
    Network,
    /// A physical drive, or the BMC's virtual media.
    Cd,
}
