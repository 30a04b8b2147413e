//! The blueprint as checked: every value is valid, every reference resolves, defaults are filled in.
//!
//! It is made from a [`Document`](crate::document) by `check` and never changed afterwards. What is still open here
//! (ids, versions, digests) is closed by `resolve`, which makes a [`Desired`](castrum_planner::desired::Desired).

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ClusterName, GroupName, Role, SiteName};
use castrum_model::network::Port;
use castrum_model::preflight::Subject;
use castrum_model::resource::{Disk, ExistingMachine, Size};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// One cluster, as its blueprint declares it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Blueprint {
    /// The cluster's name.
    pub name: ClusterName,
    /// The places that nodes are made in.
    pub sites: BTreeMap<SiteName, Site>,
    /// The groups of nodes; at least one has the role `master`.
    pub groups: BTreeMap<GroupName, Group>,
    /// The platform stack and its settings.
    pub stack: StackChoice,
    /// Checks beside those of the stack, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checks: BTreeMap<String, OwnCheck>,
    /// What of the preflight of nodes may fail.
    #[serde(default)]
    pub preflight: PreflightChoice,
    /// How much may be disturbed or waited for.
    pub limits: Limits,
    /// Who else may log in to the nodes.
    pub access: Access,
    /// The object store that working state lies in; `None`: the folder `.castrum/`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<StatePlace>,
}

impl Blueprint {
    /// The zones of a site: those that its settings list, then those that only groups name.
    pub fn zones(&self, site: &SiteName) -> Vec<String> {
        let listed = self.sites.get(site).and_then(|declared| declared.settings.get("zones")?.as_array());
        let listed = listed.into_iter().flatten().filter_map(Value::as_str);
        let groups = self.groups.values().filter(|group| group.site == *site);
        let of_groups = groups.flat_map(|group| group.zones.iter().map(String::as_str));
        let mut zones: Vec<String> = Vec::new();
        for zone in listed.chain(of_groups) {
            if !zones.iter().any(|known| known == zone) {
                zones.push(zone.to_owned());
            }
        }
        zones
    }
}

/// A place that nodes are made in.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Site {
    /// The provider's name: `local`, `ssh`, `sim`, or that of an executable `castrum-provider-NAME`.
    pub provider: String,
    /// What the provider is told about this site; its meaning is the provider's.
    pub settings: BTreeMap<String, Value>,
}

/// Nodes declared together.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Group {
    /// What the nodes are for.
    pub role: Role,
    /// Where they are.
    pub site: SiteName,
    /// How many there are.
    pub count: u32,
    /// What each machine has.
    pub size: Size,
    /// Further disks of each machine.
    pub disks: Vec<Disk>,
    /// The zones of the site over which the nodes are spread, in turn; empty: the provider's choice.
    pub zones: Vec<String>,
    /// Ports opened to the outside beside those of the stack.
    pub open_ports: Vec<Port>,
    /// Labels that workloads can choose nodes by.
    pub labels: BTreeMap<String, String>,
    /// The machines that exist already, for providers that make none; then `count` is their number.
    pub machines: Vec<ExistingMachine>,
}

/// A check of the blueprint's own: a script that nodes run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnCheck {
    /// What holds when it is ok.
    pub description: String,
    /// The path of the script, below the blueprint's folder.
    pub run: String,
    /// Whose nodes run it.
    pub roles: BTreeSet<Role>,
    /// Seconds between two runs once it is ok.
    pub every_seconds: u32,
    /// Seconds after which a run counts as failed.
    pub timeout_seconds: u32,
}

/// What of the preflight of nodes may fail.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreflightChoice {
    /// What stops nothing, whatever is found of it; it is shown as a warning.
    pub ignored: BTreeSet<Subject>,
}

/// Which stack, and its settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StackChoice {
    /// A stack that Castrum brings along, or a path (with a `/`) to a folder that holds `stack.yaml`.
    pub name: String,
    /// The release of the distribution that packages are taken from; the nodes' own without one.
    pub release: Option<String>,
    /// The same by component, which comes first.
    pub releases: BTreeMap<String, String>,
    /// Settings by component, checked against what the stack declares.
    pub settings: BTreeMap<String, BTreeMap<String, Value>>,
}

impl StackChoice {
    /// The release that a component's packages are taken from; `None`: the nodes' own.
    pub fn release_of(&self, component: &str) -> Option<&str> {
        let named = self.releases.get(component).or(self.release.as_ref());
        named.map(String::as_str).filter(|release| *release != castrum_model::os::SUITE)
    }
}

/// How much may be disturbed or waited for. Every time is in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// From a machine being made until its agent is heard; past it the node is set aside as debt.
    pub boot_seconds: u32,
    /// From a component being started until its checks are ok; past it the node is set aside as debt.
    pub settle_seconds: u32,
    /// From an agent's last word until its node counts as silent.
    pub silence_seconds: u32,
    /// From a node being drained until nothing of its workload is left; past it that is debt.
    pub drain_seconds: u32,
    /// How many agents may be changed at once; masters are always changed one at a time.
    pub agents_at_once: u32,
    /// For how long the first node of a group must have been well after a change before others of the group get it.
    pub canary_seconds: u32,
    /// How many public agents must serve while others are changed; `None`: all but one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_minimum: Option<u32>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            boot_seconds: 300,
            settle_seconds: 180,
            silence_seconds: 30,
            drain_seconds: 300,
            agents_at_once: 10,
            canary_seconds: 10,
            public_minimum: None,
        }
    }
}

impl Limits {
    /// The longest that a run waits for one thing, in seconds.
    pub fn longest_seconds(&self) -> u32 {
        // Whoever is to prove a change is waited for until it was well three times as long as it has to be.
        let proven = self.settle_seconds.saturating_add(self.canary_seconds.saturating_mul(3));
        let drained = self.settle_seconds.saturating_add(self.drain_seconds);
        self.boot_seconds.max(self.silence_seconds).max(proven).max(drained)
    }

    /// How many of `all` public agents must serve while another is changed. With one there is nobody else to serve.
    pub fn public_least(&self, all: usize) -> usize {
        self.public_minimum.map_or_else(|| all.saturating_sub(1), |least| least as usize)
    }
}

/// Who may log in to the nodes beside Castrum itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Access {
    /// Public key lines for the login user `castrum`.
    pub authorized_keys: Vec<String>,
}

/// An object store that keyring, journal and lease lie in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatePlace {
    /// The kind of store.
    pub store: Store,
    /// The bucket or container.
    pub bucket: String,
    /// What the names of all objects begin with; empty: nothing.
    pub prefix: String,
    /// Where the store answers, if it is not the cloud's own.
    pub endpoint: Option<String>,
    /// The region of the bucket.
    pub region: Option<String>,
    /// How long a lease lasts that is not renewed.
    pub lease_seconds: u32,
}

impl std::fmt::Display for StatePlace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}", self.store.scheme(), self.bucket)?;
        if self.prefix.is_empty() { Ok(()) } else { write!(f, "/{}", self.prefix) }
    }
}

/// A kind of object store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Store {
    /// S3, and what speaks like it.
    S3,
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
}

impl Store {
    /// Every kind.
    pub const ALL: [Self; 3] = [Self::S3, Self::Gcs, Self::Azure];

    /// What a place of this kind begins with.
    pub fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Gcs => "gs",
            Self::Azure => "az",
        }
    }
}
