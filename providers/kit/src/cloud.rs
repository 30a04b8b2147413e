//! The traits that a cloud provider implements.

use async_trait::async_trait;
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_model::network::Ipv4Net;
use castrum_model::os::Architecture;
use castrum_model::settings::SettingProblem;
use castrum_provider::{Capabilities, Change, EnsureRequest, Failure, ObservedResource, StorageCredentials};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;

use crate::cidr;
use crate::preflight::Demand;
use crate::quotas::{self, PublishedQuota};
use crate::settings::CloudSettings;
use crate::site::Site;
use crate::sizes::MachineType;

/// One region of one cloud account.
#[async_trait]
pub trait Cloud: Resources + Sized + 'static {
    /// The site settings in addition to [`CloudSettings`]. Repeat a common setting here to require it.
    type Settings: DeserializeOwned + JsonSchema + Send;

    /// The provider's name, as in `castrum-provider-NAME`.
    const NAME: &'static str;
    /// A JSON merge patch (RFC 7386) for the schema of [`CloudSettings`]. It refines descriptions and patterns, and removes
    /// unsupported settings with `null`.
    const SCHEMA_PATCH: &'static str;
    /// The cloud's own settings for the network that Castrum creates. A site with an existing network must not have them.
    const NETWORK_SETTINGS: &'static [&'static str] = &[];
    /// The size of the largest disk, in GiB.
    const MAX_DISK_GIB: u64;
    /// The size of the default image, to which a smaller root disk is rounded up.
    const MIN_ROOT_GIB: u64 = 0;
    /// Whether the machines' public addresses are always on the internet, and never in a company's network.
    const IS_PUBLIC_CLOUD: bool = true;

    /// The problems in the site's settings that the schema cannot express. `zones` also has those of the groups.
    fn validate(settings: &CloudSettings, zones: &[String]) -> Vec<SettingProblem>;

    /// The quotas that `castrum validate` counts.
    fn quotas() -> &'static [PublishedQuota] {
        quotas::of_cloud(Self::NAME)
    }

    /// Creates the API clients. Must succeed while the API is unreachable.
    async fn open(site: Site, settings: Self::Settings) -> Result<Self, Failure>;

    /// Credentials for the cloud's object store, from the same source as those for its API.
    async fn storage_credentials() -> Result<StorageCredentials, Failure> {
        Err(Failure::unsupported(format!("`{}` has no state backend", Self::NAME)))
    }

    fn site(&self) -> &Site;

    /// Changes the capabilities in which this cloud differs from the others.
    fn adjust_capabilities(&self, _capabilities: &mut Capabilities) {}

    /// The cloud's entries in [`Capabilities::variables`], which must include `region`. The kit adds `clusterName`.
    fn variables(&self) -> Vec<(&'static str, String)>;

    /// The most machines that fit into the subnets of a new network. By default, one subnet has the whole `range`.
    fn capacity(range: Ipv4Net, _zones: usize) -> usize {
        cidr::capacity(range.prefix_len())
    }

    /// The number of NAT gateways in a new network that has private machines.
    fn nat_gateway_count(&self, _zones: usize) -> usize {
        1
    }

    /// The account and region that the credentials and settings select, such as `project shop, region europe-west3`.
    async fn identity(&self) -> Result<String, Failure>;

    /// The id of the newest image that matches the site's `image` setting, or else of `release`, such as `debian-12`.
    async fn find_image(&self, release: &str, architecture: Architecture) -> Result<String, Failure>;

    /// The zones of the region that the account may use.
    async fn zones(&self) -> Result<Vec<String>, Failure>;

    /// The machine types that the account may use in `zone`, or in the region. [`Site::machine_type`] caches the result.
    async fn machine_types(&self, zone: Option<&str>) -> Result<Vec<MachineType>, Failure>;

    /// Compares `demand` with the account's images, identities, existing network, permissions and quotas. Zones and
    /// machine types have been checked already.
    async fn preflight(&self, demand: &Demand<'_>) -> Vec<Failure>;

    /// The latest output of a machine's serial console; empty if the cloud has none yet.
    async fn console_output(&self, machine: &ObservedResource) -> Result<String, Failure>;

    /// Starts or stops an existing machine, and waits until that is complete.
    async fn set_power(&self, machine: &ObservedResource, action: PowerAction) -> Result<(), Failure>;
}

/// A change of a machine's power state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerAction {
    Start,
    /// Shuts the operating system down first.
    Stop,
    /// Stops the machine immediately, or like `Stop` if the cloud cannot do that.
    ForceStop,
}

/// The resources of one kind, or the failure of a listing that the kind needs.
pub type KindListing = (ResourceKind, Result<Vec<ObservedResource>, Failure>);

/// Manages whole resources. Every [`ObjectApi`](crate::objects::ObjectApi) implements this trait. Calls that change the same
/// resource never overlap within one process.
#[async_trait]
pub trait Resources: Send + Sync {
    /// Lists all resources of the site. The number of API calls must not grow with the number of nodes.
    async fn observe(&self) -> Vec<KindListing>;

    /// The status of one resource; `None` if it does not exist.
    async fn observe_one(&self, path: &ResourcePath) -> Result<Option<ObservedResource>, Failure>;

    /// Creates or updates the resource. The caller then waits until it is ready.
    async fn ensure(&self, request: &EnsureRequest) -> Result<Change, Failure>;

    /// Deletes the resource and waits until it is gone. Returns whether it existed.
    async fn remove(&self, path: &ResourcePath) -> Result<bool, Failure>;
}
