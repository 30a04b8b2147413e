//! The manifest: the complete, signed and numbered desired state of one node.
//!
//! The node agent applies a manifest as it is, without rendering templates. The generation only grows: a node rejects an older
//! generation, and the same generation with different content. Stale, repeated and concurrent CLI runs are
//! therefore harmless.
//!
//! Newer versions may add fields. The digests that different binaries compare (of the content and of each
//! component) are therefore stored in the signed bytes and never recomputed, and a relay parses only the
//! [`ManifestHeader`]. The digests that a node compares with its own state file are computed on the node,
//! from the fields that a process reads.

mod signed;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::availability::{Availability, AvailabilityScripts};
use crate::hooks::Hooks;
use crate::keys::Credentials;
use crate::membership::MemberChange;
use crate::names::{ClusterId, ClusterName, ComponentName, Digest, NodeName, Role};
use crate::preflight::Preflight;
use crate::secrets::{DEFAULT_LIFETIME_SECONDS, Sealed, SecretFiles};
pub use signed::{HeaderError, ManifestHeader, SignedManifest};

/// The manifest format version. A node agent rejects a version that it does not know.
pub const MANIFEST_FORMAT: u32 = 1;

/// The directory in which the node agent unpacks component bundles, with all versions side by side.
pub const STORE_DIR: &str = "/opt/castrum/store";
/// The directory of the dynamic loaders and libraries that the programs of bundles use, with one subdirectory per set.
pub const RUNTIME_DIR: &str = "/opt/castrum/runtime";
/// The directory of a bundle whose content the node agent links into [`RUNTIME_DIR`].
pub const BUNDLE_RUNTIME_DIR: &str = ".runtime";
/// The symlink to the active release, which one rename switches atomically. The layout is
/// `ACTIVE_DIR/<component>/{store,config,secrets,unit}`.
pub const ACTIVE_DIR: &str = "/opt/castrum/active";
/// The node agent's state directory: state file, keys and artifact store.
pub const STATE_DIR: &str = "/var/lib/castrum";
/// While a unit needs a kernel parameter, the file `UNIT/PARAMETER` in this directory holds the value. The node agent
/// restores a parameter that differs from its file.
pub const SYSCTL_DIR: &str = "/run/castrum-sysctls";
/// The directory for bootstrap config, which a process reads only at its first start. It has one subdirectory
/// per component.
pub const BOOTSTRAP_CONFIG_DIR: &str = "/var/lib/castrum/first";
/// The directory for live config, which changes without a restart. It has one subdirectory per component.
pub const LIVE_CONFIG_DIR: &str = "/var/lib/castrum/live";
/// The node's certificates and key: `ca.crt`, `node.crt`, `node.key`; also `admin-ca.crt` on masters.
pub const PKI_DIR: &str = "/var/lib/castrum/pki";

/// The machine ID (`incarnation`) in a placeholder manifest. No real machine has it.
const NO_MACHINE: &str = "none";

/// The complete desired state of one node.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    pub format_version: u32,
    pub cluster: ClusterId,
    pub cluster_name: ClusterName,
    pub node: NodeName,
    pub role: Role,
    /// The machine that this manifest is for, as reported in the node's status; `None` matches any machine. A
    /// replacement with the same node name rejects the manifest, because it does not have its predecessor's
    /// memberships.
    pub incarnation: Option<String>,
    /// The manifest's sequence number for this node. It grows with every change of content.
    pub generation: u64,
    /// The digest of all fields except `generation`, `bake`, `prefetch` and the components' `bootstrap_config`.
    pub content: Digest,
    pub agent: Blob,
    /// On a master: the node agents for other CPU architectures, which new machines download before they join.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_agents: Vec<Blob>,
    /// The masters, sorted by name. The node fetches manifests and blobs from them and sends them its status.
    pub masters: Vec<Peer>,
    /// The requirements that the machine must meet before anything is installed; `None` if there are none.
    pub preflight: Option<Arc<Preflight>>,
    /// Nodes that are marked as failed. Preflight failures between this node and one of them do not block
    /// this node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failed_peers: BTreeSet<NodeName>,
    /// When a change counts as good and when the node rolls it back. With `None`, the node never rolls back.
    pub bake: Option<BakePolicy>,
    #[serde(default, skip_serializing_if = "Availability::is_active")]
    pub availability: Availability,
    /// The node's certificate and trusted keys; `None` keeps those that it joined with.
    pub credentials: Option<Arc<Credentials>>,
    /// The blueprint's `certificates.lifetime`, in seconds.
    pub certificate_lifetime: Option<u64>,
    /// The blueprint's `access.authorizedKeys`: SSH public keys that may log in as the user `castrum`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authorized_keys: Vec<String>,
    /// The commands to run before and after a change of the components.
    pub hooks: Option<Arc<Hooks>>,
    /// Membership changes that this node must perform once, by component.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub member_operations: BTreeMap<ComponentName, MemberOperation>,
    /// For a batch rollback: the components to revert, with their digests from before the node's last change.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub batch_rollback: BTreeMap<ComponentName, Digest>,
    /// The bundles of components that still wait for their dependencies. The node downloads and unpacks them in advance.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub prefetch: BTreeMap<ComponentName, Blob>,
    /// The components that the node should run now, in boot order. A component is listed once its
    /// dependencies in the cluster are healthy, and stays listed if they fail later.
    pub components: Vec<Arc<ComponentManifest>>,
}

/// A request to one member of a component to add, promote or remove another member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberOperation {
    /// Identifies the operation within the component, so that the node performs it only once.
    pub serial: u64,
    pub kind: MemberChange,
    /// The node to add, promote or remove.
    pub node: NodeName,
    pub address: IpAddr,
    /// The script that makes the change. While the component is healthy on this node, the node agent runs it
    /// as root with `sh -eu` and the target's name and address, and retries it until it succeeds.
    pub script: String,
}

/// How long a node watches a change before it keeps the change or rolls it back. Times are in seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BakePolicy {
    /// The seconds within which all components that ran before the change must be healthy again.
    pub ready_timeout: u32,
    /// How many seconds the components must stay healthy before the node keeps the change.
    pub min_healthy: u32,
    /// The seconds allowed to drain the node before a component that runs workloads is restarted; 0 disables
    /// draining.
    #[serde(default)]
    pub drain_timeout: u32,
    /// Components whose previous version the cluster no longer accepts. The node cannot roll back once their
    /// upgrade has begun.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub irreversible: BTreeSet<ComponentName>,
    /// Components that were failing before the rollout began. The node keeps the change even if they still fail.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub known_failures: BTreeSet<ComponentName>,
    /// Whether the change repairs an outage. The node then runs no hook, does not drain, and never rolls back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_repair: bool,
    /// The batch of nodes that receive the change together and roll it back together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<Batch>,
}

/// Agent nodes that receive a change in the same round.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Batch {
    pub name: String,
    /// Earlier batches that still had a node out of service when this batch started. If one of those batches
    /// is rolled back, this batch is rolled back too.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub overlapping: BTreeSet<String>,
}

// With `Eq`, an `Arc` compares its pointer before its content.
impl Eq for Manifest {}
impl Eq for ComponentManifest {}

impl Manifest {
    pub fn component(&self, name: &ComponentName) -> Option<&ComponentManifest> {
        self.components.iter().map(AsRef::as_ref).find(|component| component.name == *name)
    }

    /// Returns the manifest with `content` computed. The components must already have their digests.
    #[must_use]
    pub fn with_digest(self) -> Self {
        let components = self.components.clone();
        self.with_component_digests(&components.iter().map(|component| &component.digest).collect::<Vec<_>>())
    }

    /// Like [`Self::with_digest`], but takes the digests of the components, in their order, from `digests`.
    #[must_use]
    pub fn with_component_digests(mut self, digests: &[&Digest]) -> Self {
        let generation = std::mem::take(&mut self.generation);
        let components = std::mem::take(&mut self.components);
        let bake = self.bake.take();
        let prefetch = std::mem::take(&mut self.prefetch);
        self.content = Digest::of(b"");
        let restores: Vec<_> = components.iter().filter_map(|component| component.restore.as_ref()).collect();
        // Hash the requirements' own digest, which omits their hints, so that rewording a hint changes nothing.
        let preflight = self.preflight.take();
        let preflight_digest = preflight.as_ref().map(|preflight| &preflight.digest);
        let live_configs: Vec<_> =
            components.iter().map(|component| component.live_config_digest()).collect();
        let content = Digest::of_json(&(&self, digests, restores, preflight_digest, live_configs));
        Self { generation, content, preflight, bake, prefetch, components, ..self }
    }

    /// Returns the manifest with the live config that `newer` has for its components. `content` is not recomputed.
    #[must_use]
    pub fn with_live_config_of(mut self, newer: &Self) -> Self {
        for component in &mut self.components {
            let Some(next) = newer.component(&component.name) else { continue };
            let mut live_config = next.live_config.clone();
            // The older version of a component may need a file that the newer one has dropped.
            if next.digest != component.digest {
                for (path, content) in &component.live_config {
                    live_config.entry(path.clone()).or_insert_with(|| content.clone());
                }
            }
            if live_config != component.live_config {
                *component = Arc::new(ComponentManifest { live_config, ..(**component).clone() });
            }
        }
        self
    }

    /// Turns the manifest into a placeholder without components. A placeholder supersedes earlier generations but
    /// matches no machine, so a node that receives one keeps its current manifest.
    #[must_use]
    pub fn into_placeholder(self) -> Self {
        let incarnation = Some(NO_MACHINE.to_owned());
        Self { incarnation, member_operations: BTreeMap::new(), components: Vec::new(), ..self }.with_digest()
    }

    /// Whether the component is one of [`BakePolicy::known_failures`].
    pub fn is_known_failure(&self, component: &ComponentName) -> bool {
        self.bake.as_ref().is_some_and(|policy| policy.known_failures.contains(component))
    }

    /// See [`BakePolicy::is_repair`].
    pub fn is_repair(&self) -> bool {
        self.bake.as_ref().is_some_and(|policy| policy.is_repair)
    }

    /// See [`ComponentManifest::os_update`].
    pub fn os_update(&self) -> Option<u32> {
        self.components.iter().filter_map(|component| component.os_update).max()
    }

    /// How many seconds a new certificate of a component lasts.
    pub fn certificate_lifetime(&self) -> u64 {
        self.certificate_lifetime.unwrap_or(DEFAULT_LIFETIME_SECONDS)
    }

    pub fn is_placeholder(&self) -> bool {
        self.incarnation.as_deref() == Some(NO_MACHINE)
    }

    /// The digest that `component` should be applied with: its own, or the previous one during a batch
    /// rollback.
    pub fn desired_digest<'a>(&'a self, component: &'a ComponentManifest) -> &'a Digest {
        self.batch_rollback.get(&component.name).unwrap_or(&component.digest)
    }

    /// Returns `component` and its transitive dependencies on this node.
    pub fn with_dependencies(&self, component: &ComponentName) -> BTreeSet<&ComponentName> {
        let mut dependencies = BTreeSet::new();
        let mut required = BTreeSet::from([component]);
        // Dependents come after their dependencies, so one reverse pass is enough.
        for other in self.components.iter().rev() {
            if required.contains(&other.name) {
                dependencies.insert(&other.name);
                required.extend(&other.requires);
            }
        }
        dependencies
    }

    /// The components on this node that depend on `dependency`, directly or transitively.
    pub fn dependents(&self, dependency: &ComponentName) -> BTreeSet<&ComponentName> {
        let mut dependents: BTreeSet<&ComponentName> = BTreeSet::new();
        // Dependencies come before their dependents, so one pass is enough.
        for component in &self.components {
            if component.requires.iter().any(|name| name == dependency || dependents.contains(name)) {
                dependents.insert(&component.name);
            }
        }
        dependents
    }
}

/// The name and address of a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Peer {
    pub name: NodeName,
    /// The address at which the node's agent is reached: that in the cluster, unless the node `is_remote`.
    pub address: IpAddr,
    /// Whether this is a master of another site, to which no route may exist. NAT may be in between, and only the ports that stay
    /// outside the tunnel are open.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_remote: bool,
}

impl Peer {
    /// A node that is reached at its address in the cluster.
    pub fn new(name: NodeName, address: IpAddr) -> Self {
        Self { name, address, is_remote: false }
    }
}

/// The desired state of one component on one node.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ComponentManifest {
    pub name: ComponentName,
    /// The component's stage in the boot order. Its dependencies are in lower stages.
    pub wave: u32,
    /// The components on the same node that must run before this one.
    pub requires: BTreeSet<ComponentName>,
    /// The archive with the component's files; `None` if it has no files.
    #[serialize_always]
    pub bundle: Option<Blob>,
    /// The system account that the component runs as; `None` means root.
    #[serialize_always]
    pub account: Option<String>,
    pub directories: Vec<DirectoryManifest>,
    /// Rendered config files, by path in the config tree.
    pub config: BTreeMap<String, String>,
    /// Files that the process reads only at its first start, by path in the component's bootstrap config
    /// directory. The node agent writes them before every start. No digest covers them, because they do not
    /// affect a running process.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub bootstrap_config: BTreeMap<String, String>,
    /// Files that change without a restart, such as peer lists, by path in the component's live config directory.
    /// They are part of the manifest's `content`, but a change to them is not a change of the component.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub live_config: BTreeMap<String, String>,
    /// The rendered systemd unit `castrum-<name>.service`.
    #[serialize_always]
    pub unit: Option<String>,
    pub checks: Vec<Check>,
    /// A snapshot to restore the component's data from, once.
    pub restore: Option<RestoreManifest>,
    /// The scripts that cordon and drain a node in this component.
    pub availability: Option<AvailabilityScripts>,
    /// The digest of the node credentials that the process reads; `None` if it reads none, or if they are
    /// unchanged since the node joined.
    pub credentials: Option<Digest>,
    /// The number of the node's last OS update. It is part of every component, because a reboot interrupts them all.
    /// A node installs its distribution's updates when the number grows.
    pub os_update: Option<u32>,
    /// Describes the files in the component's `secrets` directory. They are issued again when `credentials` changes.
    pub secrets: Option<SecretFiles>,
    /// The files that `secrets` describes. They are added when the manifest is signed and differ each time, so no
    /// digest covers them.
    pub sealed: Option<Sealed>,
    /// The digest that a node's status reports as applied. Only [`Self::with_digest`] computes it. It covers
    /// none of `restore`, `bootstrap_config` and `live_config`.
    pub digest: Digest,
    /// Cached digests. Cloning clears the cache, so modify only a fresh clone.
    #[serde(skip)]
    pub digests: DigestCache,
}

/// Caches the digests that a node compares with its state file in every round.
///
/// A test pins their values, because a node agent that computed them differently would restart running
/// components.
#[derive(Default, derive_more::Debug)]
#[debug("..")]
pub struct DigestCache {
    process: OnceLock<Digest>,
    config: OnceLock<Digest>,
    unit: OnceLock<Digest>,
    live_config: OnceLock<Digest>,
}

impl Clone for DigestCache {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for DigestCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl ComponentManifest {
    /// The checks that must pass for the component to be healthy: all except those that only gate a rollout.
    pub fn health_checks(&self) -> impl Iterator<Item = &Check> {
        self.checks.iter().filter(|check| !check.upgrade_gate)
    }

    #[must_use]
    pub fn with_digest(mut self) -> Self {
        self.digest = Digest::of(self.digested_json().as_bytes());
        self
    }

    /// The JSON text from which `digest` is computed. Leaves the component as it was.
    pub fn digested_json(&mut self) -> String {
        let bootstrap_config = std::mem::take(&mut self.bootstrap_config);
        let live_config = std::mem::take(&mut self.live_config);
        let restore = self.restore.take();
        let sealed = self.sealed.take();
        let digest = std::mem::replace(&mut self.digest, Digest::of(b""));

        let json = serde_json::to_string(self).expect("a component serializes to JSON");

        self.bootstrap_config = bootstrap_config;
        self.live_config = live_config;
        self.restore = restore;
        self.sealed = sealed;
        self.digest = digest;
        json
    }

    /// The digest of all inputs of the process. A change needs a restart.
    pub fn process_digest(&self) -> Digest {
        let compute = || match &self.credentials {
            None => Digest::of_json(&(&self.bundle, &self.account, &self.config, &self.unit)),
            Some(credentials) => {
                Digest::of_json(&(&self.bundle, &self.account, &self.config, &self.unit, credentials))
            }
        };
        self.digests.process.get_or_init(|| self.extend_digest(compute())).clone()
    }

    pub fn unit_digest(&self) -> Digest {
        self.digests.unit.get_or_init(|| Digest::of_json(&self.unit)).clone()
    }

    pub fn config_digest(&self) -> Digest {
        let compute = || self.extend_digest(Digest::of_json(&(&self.config, &self.unit)));
        self.digests.config.get_or_init(compute).clone()
    }

    /// Extends `digest` with the OS update and the inputs of the secret files, if the component has any.
    fn extend_digest(&self, mut digest: Digest) -> Digest {
        if let Some(number) = self.os_update {
            digest = Digest::of_json(&(digest, number));
        }
        match &self.secrets {
            None => digest,
            Some(secrets) => Digest::of_json(&(digest, secrets, &self.credentials, &self.account)),
        }
    }

    /// The digest of the live config; `None` if the component has none.
    pub fn live_config_digest(&self) -> Option<Digest> {
        let compute = || Digest::of_json(&self.live_config);
        (!self.live_config.is_empty()).then(|| self.digests.live_config.get_or_init(compute).clone())
    }

    /// Whether systemd can reload the component's unit.
    pub fn is_reloadable(&self) -> bool {
        self.unit
            .as_deref()
            .is_some_and(|unit| unit.contains("\nExecReload=") || unit.contains("\nType=notify-reload"))
    }

    /// Whether the component's unit runs to completion, and is active once it has succeeded.
    pub fn is_oneshot(&self) -> bool {
        self.unit.as_ref().is_some_and(|unit| unit.contains("\nType=oneshot"))
    }

    pub fn unit_name(&self) -> String {
        format!("castrum-{}.service", self.name)
    }
}

/// A request to replace a component's data with a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreManifest {
    /// Identifies the restore, so that the node performs it only once.
    pub id: String,
    pub snapshot: Blob,
    /// The restore script. The node agent runs it as root with `sh -eu` while the component is stopped,
    /// passing the snapshot path and `id`.
    pub script: String,
}

/// A content-addressed file: a component bundle, the node agent binary or a snapshot to restore.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Blob {
    pub digest: Digest,
    /// The file's size in bytes.
    pub size: u64,
}

/// A data directory with its owner resolved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryManifest {
    /// An absolute path.
    pub path: String,
    pub owner: String,
    pub mode: u32,
}

/// A probe that the agent runs on a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Assertion {
    /// An HTTP response matches expectations.
    Http(HttpAssertion),
    /// A TCP connection is accepted at `host:port`.
    Tcp(String),
    /// A command exits with 0 (ok), 1 (warning) or 2 (critical). Any other exit code, or a timeout, is
    /// unknown.
    Exec(Vec<String>),
    /// The file at this path contains `ok`. Any other content describes a problem.
    StatusFile(String),
}

/// An HTTP request and its expected response.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct HttpAssertion {
    /// The URL to request.
    pub url: String,
    /// The files for an `https` URL. Without them, the node's own certificate and the cluster CA are used.
    pub tls: Option<Box<TlsFiles>>,
    /// The expected status code; any 2xx if left out.
    pub status: Option<u16>,
    /// The JSON pointer (RFC 6901) to the value in the response.
    pub pointer: Option<String>,
    /// The expected value at `pointer`, or at `each` in every element of that list.
    pub equals: Option<Value>,
    /// The JSON pointer to the value to check in every element of the list at `pointer`. That list must not be empty.
    pub each: Option<String>,
    /// With `each`: only elements that match are checked.
    #[serde(rename = "where")]
    pub filter: Option<Box<ElementFilter>>,
    /// Expects the value at `pointer` to be missing, null or empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub absent: bool,
    /// Detects the leader. The JSON pointer to the node's own name: the node is the leader if that equals the
    /// value at `pointer`.
    pub leads: Option<String>,
    /// A JSON body to send with `POST`. Without a body, the method is `GET`.
    pub body: Option<Value>,
}

/// The paths of the PEM files for a TLS connection.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// The CA certificates that the server's certificate is verified against.
    pub ca: String,
    /// The client certificate; `None` connects without one.
    pub certificate: Option<String>,
    /// The private key of `certificate`.
    pub key: Option<String>,
}

/// Selects the list elements that have a given value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ElementFilter {
    /// The JSON pointer to the value in each element.
    pub at: String,
    /// The value that selects an element.
    pub equals: Value,
}

/// The longest pause between two runs of a failing check, in seconds, whatever its interval.
pub const FAILING_CHECK_SECONDS: u32 = 30;

/// A check that a node runs periodically: a health check, or a precondition for changing a master.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    /// Unique within the component.
    pub name: String,
    pub assert: Assertion,
    /// Seconds between runs while the check passes.
    pub every: u32,
    /// Seconds after which a run counts as failed.
    pub timeout: u32,
    /// Whether this check only decides if masters may be changed now. An upgrade gate does not affect the
    /// component's health.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub upgrade_gate: bool,
    /// Seconds of failure, with healthy dependencies, after which the node restarts the unit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_after: Option<u32>,
}
