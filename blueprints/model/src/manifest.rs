//! The whole desired state of one node, its signature and its number.
//!
//! A manifest is complete: the agent renders nothing and chooses nothing. Its generation only grows; a node refuses an
//! older generation, and the same generation with other content. So stale, repeated and concurrent installers are harmless.
//!
//! The form may grow: whoever reads one is judged by the version that wrote it. So the digests that others compare (of the
//! content, of each component) stand in the signed bytes and are never computed again, and a relay reads no more than the
//! [`ManifestHead`]. What a node compares with its own ledger it computes itself, from the fields that a process reads.

mod placeholder;
mod signed;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::availability::{Availability, AvailabilityCalls};
use crate::call::Call;
use crate::keys::Credentials;
use crate::membership::MemberChange;
use crate::names::{ClusterId, ClusterName, ComponentName, Digest, NodeName, Role};
use crate::network::Port;
use crate::preflight::Preflight;
pub use signed::{HeadError, ManifestHead, SignedManifest};

/// The version of the manifest's form; an agent refuses one it does not know.
pub const MANIFEST_FORMAT: u32 = 1;

/// Where the agent keeps components, extracted, side by side.
pub const STORE_DIR: &str = "/opt/castrum/store";
/// The link to the active set; one rename switches all of it. `ACTIVE_DIR/<component>/{store,config,unit}`.
pub const ACTIVE_DIR: &str = "/opt/castrum/active";
/// The agent's own state: ledger, keys, depot.
pub const STATE_DIR: &str = "/var/lib/castrum";
/// Where files lie that a process reads at its first start only: `FIRST_DIR/<component>`.
pub const FIRST_DIR: &str = "/var/lib/castrum/first";
/// The node's certificates and key: `ca.crt`, `node.crt`, `node.key`; also `admin-ca.crt` on masters and `local.pem` on agents.
pub const PKI_DIR: &str = "/var/lib/castrum/pki";

/// Everything that one node shall be.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// [`MANIFEST_FORMAT`].
    pub format_version: u32,
    /// The cluster.
    pub cluster: ClusterId,
    /// The cluster's name, for people.
    pub cluster_name: ClusterName,
    /// The node that this is for.
    pub node: NodeName,
    /// What the node is for.
    pub role: Role,
    /// The machine that it is for, as [`NodeStatus::incarnation`](crate::status::NodeStatus::incarnation) names it. Another one
    /// of the same name takes up nothing of it: what that one was a member of does not know it. `None`: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<String>,
    /// Grows with every change of content.
    pub generation: u64,
    /// The digest of all but the generation and the probation, as [`Self::sealed`] computes it: nobody else does.
    pub content: Digest,
    /// The agent that the node shall run.
    pub agent: Blob,
    /// The masters, in order of name: where manifests and blobs come from and status goes to.
    pub masters: Vec<Peer>,
    /// What the machine must have before anything is laid down on it; `None`: nothing is asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preflight: Option<Arc<Preflight>>,
    /// Nodes that are set aside: what is lacking between this one and them is theirs to mend, and keeps nothing back here.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub excused: BTreeSet<NodeName>,
    /// When a change of what runs counts as good, and when the node goes back; without it the node never does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probation: Option<ProbationTerms>,
    /// Whether the node takes workload.
    #[serde(default, skip_serializing_if = "Availability::is_active")]
    pub availability: Availability,
    /// What the node shows and trusts; `None`: what it was given and told when it joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<Arc<Credentials>>,
    /// The blueprint's `access.authorizedKeys`: SSH public keys that may log in as the user `castrum`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authorized_keys: Vec<String>,
    /// What the node is asked to do about the members of a component, once.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub orders: BTreeMap<ComponentName, MemberOrder>,
    /// Components that are to be as they were before the node's last change, with their digests of then.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub recall: BTreeMap<ComponentName, Digest>,
    /// The components whose wave has opened, in boot order.
    pub components: Vec<Arc<ComponentManifest>>,
}

/// A change of the members of a component, as one of them is asked for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberOrder {
    /// Tells it from every other change of these members. What was done once is not done again.
    pub serial: u64,
    /// What becomes of a member.
    pub what: MemberChange,
    /// The node that it is about.
    pub node: NodeName,
    /// That node's address.
    pub address: IpAddr,
    /// Run by `sh -eu` as root with the node's name and address while the component is healthy here, until it succeeds.
    pub script: String,
}

/// How long a change of what runs is on probation. Times are in seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbationTerms {
    /// How long it may take until all that ran before is healthy again.
    pub settle: u32,
    /// For how long it must then stay so.
    pub steady: u32,
    /// How long what runs on the node may take to go elsewhere before that which it runs in is restarted; 0: it is not sent away.
    #[serde(default)]
    pub drain: u32,
    /// Components whose version before is let in nowhere any more: once another one was started, the node does not go back.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub for_good: BTreeSet<ComponentName>,
    /// The nodes that get the change together, and go back from it together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<Batch>,
}

/// Agents that are given a change in the same round.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// Tells it from every other batch.
    pub name: String,
    /// The names of earlier ones of which a node was still being drained then: it goes back with these as well.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub beside: BTreeSet<String>,
}

impl Manifest {
    /// The same with its `content` computed, from components that are sealed.
    #[must_use]
    pub fn sealed(mut self) -> Self {
        let (generation, components) =
            (std::mem::take(&mut self.generation), std::mem::take(&mut self.components));
        // How long a change is tried makes no manifest another one.
        let probation = self.probation.take();
        self.content = Digest::of(b"");
        let digests: Vec<&Digest> = components.iter().map(|component| &component.digest).collect();
        let restores: Vec<_> = components.iter().filter_map(|component| component.restore.as_ref()).collect();
        // The requirements contain hints, so their own digest stands in for them.
        let preflight = self.preflight.take();
        let content =
            digest_of(&(&self, digests, restores, preflight.as_ref().map(|preflight| &preflight.of)));
        Self { generation, content, preflight, probation, components, ..self }
    }

    /// The digest that one of its components is to be applied with: its own, unless it is recalled.
    pub fn applied<'a>(&'a self, component: &'a ComponentManifest) -> &'a Digest {
        self.recall.get(&component.name).unwrap_or(&component.digest)
    }

    /// A component, and those of the node that it requires, through however many others.
    pub fn below(&self, component: &ComponentName) -> BTreeSet<&ComponentName> {
        let mut below = BTreeSet::new();
        // What requires comes after what it requires.
        for other in self.components.iter().rev() {
            let required = || {
                self.components.iter().any(|c| below.contains(&c.name) && c.requires.contains(&other.name))
            };
            if other.name == *component || required() {
                below.insert(&other.name);
            }
        }
        below
    }

    /// The components that require `below` on the node, through however many others.
    pub fn standing_on(&self, below: &ComponentName) -> BTreeSet<&ComponentName> {
        let mut above: BTreeSet<&ComponentName> = BTreeSet::new();
        // What is required comes before what requires it.
        for component in &self.components {
            if component.requires.iter().any(|required| required == below || above.contains(required)) {
                above.insert(&component.name);
            }
        }
        above
    }

    /// The same, as far as it has a membership of its own: what that was goes with what it stood on.
    pub fn founded_on(&self, below: &ComponentName) -> impl Iterator<Item = &ComponentName> {
        let above = self.standing_on(below);
        let founded = self.components.iter().filter(|component| component.membership.is_some());
        founded.map(|component| &component.name).filter(move |name| above.contains(name))
    }
}

/// A node that others talk to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Peer {
    /// Its name.
    pub name: NodeName,
    /// Its address inside the cluster.
    pub address: IpAddr,
}

/// One component as one node shall run it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ComponentManifest {
    /// The component.
    pub name: ComponentName,
    /// Its place in the boot order.
    pub wave: u32,
    /// The components of the same node that must run before it.
    pub requires: BTreeSet<ComponentName>,
    /// Its files; `None` if it has none.
    pub bundle: Option<Blob>,
    /// The system account that it runs as.
    pub account: Option<String>,
    /// Data folders.
    pub folders: Vec<FolderManifest>,
    /// Rendered config files, by path in the config tree.
    pub config: BTreeMap<String, String>,
    /// Those of the config files that its process reads again when it is told to.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub reload: BTreeSet<String>,
    /// Files that are laid down whenever its process is started and read at the first start only, by path under
    /// `FIRST_DIR/<name>`. They are in no digest: what they say changes nothing that runs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub first: BTreeMap<String, String>,
    /// The rendered systemd unit `castrum-<name>.service`.
    pub unit: Option<String>,
    /// How it becomes part of the cluster.
    pub membership: Option<MembershipManifest>,
    /// What the node hands to peers.
    pub facts: BTreeMap<String, FactManifest>,
    /// What must hold for it to count as healthy.
    pub checks: Vec<Check>,
    /// What its data is to be replaced by, once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreManifest>,
    /// How its workload is kept from nodes, and sent away.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub availability: Option<AvailabilityCalls>,
    /// The digest of what its process reads of the node's credentials, where it reads them and they are not those that the node
    /// joined with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<Digest>,
    /// The digest of the whole, as [`Self::sealed`] computes it: what a status names as applied. Nobody else computes it. What its
    /// data is once replaced by makes no component another one.
    pub digest: Digest,
    /// The digests that were asked for already. A clone has none, and only a clone may be changed.
    #[serde(skip)]
    pub digests: Digests,
}

/// The digests that a node compares with its ledger, each computed once: nodes decide often, and about the same. An agent
/// that computed them otherwise would restart what runs, so a test pins their form.
#[derive(Default)]
pub struct Digests {
    process: OnceLock<Digest>,
    fixed: OnceLock<Digest>,
    config: OnceLock<Digest>,
    unit: OnceLock<Digest>,
}

impl Clone for Digests {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for Digests {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl std::fmt::Debug for Digests {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

impl ComponentManifest {
    /// The checks that must be ok for it to count as healthy.
    pub fn health_checks(&self) -> impl Iterator<Item = &Check> {
        self.checks.iter().filter(|check| !check.for_changes)
    }

    /// The same with its `digest` computed.
    #[must_use]
    pub fn sealed(mut self) -> Self {
        let (first, restore) = (std::mem::take(&mut self.first), self.restore.take());
        self.digest = Digest::of(b"");
        self.digest = digest_of(&self);
        Self { first, restore, ..self }
    }

    /// The digest of what its process reads: a restart is due when it changes, or a reload.
    pub fn process_digest(&self) -> Digest {
        let read = || match &self.credentials {
            None => digest_of(&(&self.bundle, &self.account, &self.config, &self.unit)),
            Some(read) => digest_of(&(&self.bundle, &self.account, &self.config, &self.unit, read)),
        };
        self.digests.process.get_or_init(read).clone()
    }

    /// The digest of that part of it which only a restart takes up; `None` where a reload takes up nothing.
    pub fn fixed_digest(&self) -> Option<Digest> {
        let fixed = || {
            let config = self.config.iter().filter(|(path, _)| !self.reload.contains(*path));
            let config: BTreeMap<_, _> = config.collect();
            digest_of(&(&self.bundle, &self.account, config, &self.unit, &self.credentials))
        };
        (!self.reload.is_empty()).then(|| self.digests.fixed.get_or_init(fixed).clone())
    }

    /// The digest of its unit.
    pub fn unit_digest(&self) -> Digest {
        self.digests.unit.get_or_init(|| digest_of(&self.unit)).clone()
    }

    /// The digest of its config and its unit.
    pub fn config_digest(&self) -> Digest {
        self.digests.config.get_or_init(|| digest_of(&(&self.config, &self.unit))).clone()
    }

    /// The name of its systemd unit.
    pub fn unit_name(&self) -> String {
        format!("castrum-{}.service", self.name)
    }
}

fn digest_of(data: &impl Serialize) -> Digest {
    Digest::of(&serde_json::to_vec(data).expect("a component is plain data"))
}

/// What a component's data is replaced by.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreManifest {
    /// Tells it from every other restore. What was laid down once is not laid down again.
    pub id: String,
    /// The snapshot, as it was taken.
    pub snapshot: Blob,
    /// Run by `sh -eu` as root while the component's process does not run, with the path of the snapshot and the id.
    pub script: String,
}

/// A content-addressed file: a zstd-compressed tar archive.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Blob {
    /// The digest of its bytes.
    pub digest: Digest,
    /// How many bytes it has.
    pub size: u64,
}

/// A data folder with its owner resolved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderManifest {
    /// An absolute path.
    pub path: String,
    /// The owning account.
    pub owner: String,
    /// The permission bits.
    pub mode: u32,
}

/// How a component becomes part of the cluster on this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MembershipManifest {
    /// Holds when the node is a member; then nothing is called.
    pub member: Assertion,
    /// Called in order until `member` holds.
    pub calls: Vec<Call>,
    /// The node that facts in the calls' bodies are asked of; `None` on the founder.
    pub facts_from: Option<Peer>,
    /// Which founding of the platform this is about: whoever is a member by an earlier one leaves that first.
    #[serde(default, skip_serializing_if = "is_first")]
    pub founding: u64,
    /// Called in order to leave what was founded before, or what it has joined half way.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leave: Vec<Call>,
    /// The TCP ports that nobody listens on any more once that is left.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ports: BTreeSet<Port>,
}

/// Whether `founding` is the first bootstrap. Serializers omit that value.
pub fn is_first(founding: &u64) -> bool {
    *founding == 0
}

/// Something that can be asserted about a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Assertion {
    /// An HTTP answer is as expected.
    Http(HttpAssertion),
    /// A TCP connection is accepted at `host:port`.
    Tcp(String),
    /// A command ends with 0 (ok), 1 (warning), 2 (critical); anything else, and no end in time, is unknown.
    Exec(Vec<String>),
}

/// What is expected of an HTTP answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct HttpAssertion {
    /// A Unix socket to connect to instead of the URL's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<String>,
    /// What is asked for.
    pub url: String,
    /// The expected status code; any 2xx if left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// Where in the answer the expected value stands (JSON pointer, RFC 6901).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pointer: Option<String>,
    /// The expected value at `pointer`, or at `each` of every element there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub equals: Option<Value>,
    /// `pointer` leads to a list with at least one element, and this is where in every element the value stands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<String>,
    /// With `each`: only those elements count that have something here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub having: Option<String>,
    /// Nothing is expected at `pointer`: it is missing, null, or empty.
    #[serde(default, skip_serializing_if = "is_false")]
    pub absent: bool,
    /// Where in the answer the node's own name stands: it leads if that is what stands at `pointer`. With `own`: where in the
    /// node's own element `true` stands if it leads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leads: Option<String>,
    /// Which element of the list at `pointer` is about the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own: Option<Box<OwnElement>>,
    /// The JSON body that is sent, by `POST`; without one it is asked by `GET`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<Value>,
}

/// What tells the element of a list that is about the node itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OwnElement {
    /// Where in the element it stands.
    pub at: String,
    /// What stands there.
    pub equals: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks for a function of a reference")]
fn is_false(flag: &bool) -> bool {
    !flag
}

/// A value that a node hands to peers of the given roles.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FactManifest {
    /// What is called to read it.
    pub call: Call,
    /// Where in the answer it stands.
    pub pointer: String,
    /// Who may ask.
    pub roles: BTreeSet<Role>,
}

/// The longest pause between two runs of a failing check, in seconds, whatever its interval.
pub const FAILING_CHECK_SECONDS: u32 = 30;

/// A check as a node runs it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Check {
    /// Its name, unique in the component.
    pub name: String,
    /// What is asserted.
    pub assert: Assertion,
    /// Seconds between two runs once it is ok.
    pub every: u32,
    /// Seconds after which a run counts as failed.
    pub timeout: u32,
    /// Whether it says if masters may be changed now, and nothing of whether the component is healthy.
    #[serde(default, skip_serializing_if = "is_false")]
    pub for_changes: bool,
}
