//! What components ask of the machine that carries them, and what that makes for all of a role's nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Conflict, Subject};
use crate::names::{ComponentName, Role};
use crate::network::Port;

/// What one component asks of a machine, as a stack says it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct ComponentDemands {
    /// Processors; `0.5` is half of one.
    pub cpus: f64,
    /// Memory, in MiB.
    #[serde(rename = "memoryMiB")]
    pub memory_mib: u64,
    /// Space for its data, in MiB, beside its own files. It is asked of its first folder.
    #[serde(rename = "diskMiB")]
    pub disk_mib: u64,
    /// What the kernel must be able to do.
    pub kernel: BTreeSet<KernelDemand>,
    /// What must resolve on the node.
    pub names: BTreeSet<Lookup>,
    /// The size of packets that must pass between nodes unbroken, in bytes; 0: any will do.
    pub mtu: u32,
    /// Software that must not be on the machine before the component is installed.
    pub conflicts: Vec<Conflict>,
}

/// Something that the kernel must be able to do.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum KernelDemand {
    /// It knows a kind of file system: `filesystem:overlay`.
    Filesystem(String),
    /// It has something built in or as a module: `module:vxlan`.
    Module(String),
    /// A setting has at least a value: `sysctl:fs.inotify.max_user_instances>=128`.
    Sysctl(String, u64),
}

/// A text that is no kernel demand.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is none of `filesystem:NAME`, `module:NAME` and `sysctl:NAME>=NUMBER`")]
pub struct KernelDemandError(String);

impl FromStr for KernelDemand {
    type Err = KernelDemandError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || KernelDemandError(text.to_owned());
        let is_name = |name: &str| {
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
        };
        let (kind, rest) = text.split_once(':').ok_or_else(error)?;
        let (name, least) = rest.split_once(">=").map_or((rest, None), |(name, least)| (name, Some(least)));
        match (kind, least.map(str::parse)) {
            _ if !is_name(name) => Err(error()),
            ("filesystem", None) => Ok(Self::Filesystem(name.to_owned())),
            ("module", None) => Ok(Self::Module(name.to_owned())),
            ("sysctl", Some(Ok(least))) => Ok(Self::Sysctl(name.to_owned(), least)),
            _ => Err(error()),
        }
    }
}

impl fmt::Display for KernelDemand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Filesystem(name) => write!(f, "filesystem:{name}"),
            Self::Module(name) => write!(f, "module:{name}"),
            Self::Sysctl(name, least) => write!(f, "sysctl:{name}>={least}"),
        }
    }
}

impl TryFrom<String> for KernelDemand {
    type Error = KernelDemandError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<KernelDemand> for String {
    fn from(demand: KernelDemand) -> Self {
        demand.to_string()
    }
}

/// Something that must resolve on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Lookup {
    /// The machine's own host name, to an address.
    HostName,
    /// The node's address inside the cluster, to a name.
    Address,
}

/// A port that a component will listen on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The port.
    pub port: Port,
    /// By whom.
    pub component: ComponentName,
    /// The roles whose nodes must reach it.
    pub from: BTreeSet<Role>,
}

/// What all that the nodes of a role carry asks of each of their machines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Demands {
    /// Thousandths of processors.
    pub millicpus: u64,
    /// Memory, in MiB.
    pub memory_mib: u64,
    /// Free space by folder, in MiB.
    pub disk_mib: BTreeMap<String, u64>,
    /// What the kernel must be able to do.
    pub kernel: BTreeSet<KernelDemand>,
    /// What must resolve on the node.
    pub names: BTreeSet<Lookup>,
    /// The ports that its components will listen on.
    pub ports: Vec<Served>,
    /// The size of packets that must pass between nodes unbroken, in bytes; 0: any will do.
    pub mtu: u32,
    /// Software that must not be on the machine.
    pub conflicts: Vec<Conflict>,
    /// What may fail all the same, since the blueprint says so.
    pub ignored: BTreeSet<Subject>,
}
