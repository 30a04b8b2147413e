//! What components ask of the machine that carries them, and what that makes for all of a role's nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Conflict, Subject};
use crate::blueprint::{Blueprint, Port};
use crate::lock::Lock;
use crate::manifest::{STATE_DIR, STORE_DIR};
use crate::names::{ComponentName, Role};
use crate::stack::{Component, Reach, ServicePort, Stack};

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

/// A bundle unpacked is about so many times as large as it travels.
const UNPACKED: u64 = 4;
const MIB: u64 = 1 << 20;

impl Demands {
    /// What the nodes of `role` are asked for.
    pub fn of(role: Role, (blueprint, stack): (&Blueprint, &Stack), lock: &Lock) -> Self {
        let mut demands = Self { ignored: blueprint.preflight.ignored.clone(), ..Self::default() };
        for (name, component) in &stack.components {
            let bundle = lock.components.get(name).and_then(|locked| locked.bundle.as_ref());
            let size = bundle.map_or(0, |bundle| bundle.size.div_ceil(MIB));
            let carried = component.roles.contains(&role);
            // Masters hand on what they do not carry themselves.
            if carried || role == Role::Master {
                demands.space(STATE_DIR, size);
            }
            if carried {
                demands.space(STORE_DIR, size * UNPACKED);
                demands.add(name, component);
            }
        }
        demands
    }

    fn add(&mut self, name: &ComponentName, component: &Component) {
        let ComponentDemands { cpus, memory_mib, disk_mib, kernel, names, mtu, conflicts } =
            &component.demands;
        self.millicpus += thousandths(*cpus);
        self.memory_mib += memory_mib;
        self.space(component.folders.first().map_or(STATE_DIR, |folder| &folder.path), *disk_mib);
        self.kernel.extend(kernel.iter().cloned());
        self.names.extend(names);
        self.mtu = self.mtu.max(*mtu);
        self.conflicts.extend(conflicts.iter().cloned());
        self.conflicts.extend(component.account.as_deref().map(Conflict::with_account));
        let served = |port: &ServicePort| {
            let (port, from) = (port.port(), roles_of(port.from));
            Served { port, component: name.clone(), from }
        };
        self.ports.extend(component.ports.iter().map(served));
    }

    fn space(&mut self, folder: &str, mib: u64) {
        if mib > 0 {
            *self.disk_mib.entry(folder.to_owned()).or_default() += mib;
        }
    }
}

/// The roles of nodes that must reach a port. The outside is none of them.
fn roles_of(reach: Reach) -> BTreeSet<Role> {
    match reach {
        Reach::Node | Reach::Outside => BTreeSet::new(),
        Reach::Masters => [Role::Master].into(),
        Reach::Cluster => Role::ALL.into(),
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the reader of stacks takes 0 to 1024 processors only"
)]
fn thousandths(cpus: f64) -> u64 {
    (cpus * 1000.0).round() as u64
}
