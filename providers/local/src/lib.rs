//! Runs nodes as full Debian systems in Linux namespaces on this host.
//!
//! A node behaves like a cloud machine: systemd is PID 1, cloud-init reads a `NoCloud` seed, and sshd listens
//! on a private address. It consists of an overlay on a shared image, a cgroup and namespaces. Its mounts,
//! network namespace and veth pair vanish with its PID 1, so they cannot leak.
//!
//! The crate has its own launcher instead of `systemd-nspawn`, because the launcher needs no systemd on the
//! host, gives every node its own cgroup and sysfs, and starts in milliseconds.
//!
//! Resources are discovered from the host: records in the state directory (written before anything is
//! created), link aliases and cgroups. All names derive from the cluster id and the resource path.

mod cgroup;
mod cidr;
mod error;
mod executable;
mod firewall;
mod image;
mod init;
mod ip;
mod launch;
mod machine;
mod network;
mod observe;
mod power;
mod preflight;
mod process;
mod provider;
mod reboot;
mod seed;
mod store;
mod sys;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use castrum_image::ImageCache;
use castrum_model::names::NodeName;
use castrum_model::settings::{SettingProblem, check_prefix};
use castrum_provider::{SettingsSchema, Validation, ValidationRequest, settings};
pub use executable::main;
pub use init::maybe_run_node_init;
pub use observe::leftovers;
pub use provider::LocalProvider;
use schemars::JsonSchema;
use serde::Deserialize;

/// The settings of a `local` site.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct SiteSettings {
    /// The IPv4 range of the nodes, from /9 to /24. Defaults to a free range in 10.0.0.0/8.
    #[schemars(extend("examples" = ["10.20.0.0/24"]))]
    pub cidr: Option<String>,
    /// Whether nodes reach other networks through NAT, and use this machine's DNS server. Defaults to true, unless
    /// `CASTRUM_LOCAL_OUTBOUND` is 0. A change replaces the machines.
    pub outbound: Option<bool>,
    /// The IPv4 and IPv6 ranges from which operators reach the Kubernetes API and the other `admin` ports without SSH.
    pub admin: Option<Vec<String>>,
}

/// Returns the schema of a `local` site's settings, and the problems that the schema cannot express.
pub fn validate(request: &ValidationRequest) -> Validation {
    let cidr = request.settings.get("cidr");
    let site = Some(settings::schema::<SiteSettings>());
    Validation {
        schema: SettingsSchema { site, ..SettingsSchema::default() },
        problems: cidr.and_then(|cidr| check_prefix("cidr", cidr, 9..=24)).into_iter().collect(),
        ranges: cidr.and_then(serde_json::Value::as_str).map(str::to_owned).into_iter().collect(),
        creates_network: true,
        isolated: Some(SettingProblem {
            path: Vec::new(),
            message: "the nodes of provider `local` are not reachable from other networks".to_owned(),
            hint: Some("put all groups in this site, or use another provider for it".to_owned()),
        }),
        default_pool: Some("10.0.0.0/8".to_owned()),
        ..Validation::default()
    }
}

/// The provider's directories on the host, its launcher binary, and any fixed addresses.
#[derive(Debug, Clone)]
pub struct LocalOptions {
    /// The directory for records and node disks, with one subdirectory per cluster.
    pub state_root: PathBuf,
    /// The directory for built images, shared by all clusters.
    pub image_cache: PathBuf,
    /// Debian packages that the images get besides those that a node needs.
    pub packages: Vec<String>,
    /// A binary whose `main` calls [`maybe_run_node_init`] first. Defaults to the running binary.
    pub launcher: PathBuf,
    /// The addresses for the new machines of these nodes. Any other machine gets the lowest free address.
    pub addresses: BTreeMap<NodeName, Ipv4Addr>,
    /// Whether nodes get a default route, NAT and DNS.
    pub outbound: bool,
}

impl LocalOptions {
    /// The cache that holds the nodes' root file system.
    pub fn images(&self) -> ImageCache {
        ImageCache::new(self.image_cache.clone())
    }
}

impl Default for LocalOptions {
    fn default() -> Self {
        let named = std::env::var_os("CASTRUM_IMAGE_CACHE").and_then(|dir| std::path::absolute(dir).ok());
        Self {
            state_root: "/var/lib/castrum/local".into(),
            image_cache: named.unwrap_or_else(|| "/var/cache/castrum/images".into()),
            packages: Vec::new(),
            launcher: "/proc/self/exe".into(),
            addresses: BTreeMap::new(),
            outbound: false,
        }
    }
}
