//! Machine requirements of single components, and their sum for a role.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Conflict, Platform, PreflightCategory};
use crate::names::{ComponentName, GroupName, NodeName, Role, SiteName, text_type};
use crate::network::Port;

/// The machine requirements of one component, as declared in the stack.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct ComponentRequirements {
    /// The number of CPUs; `0.5` is half a CPU.
    pub cpus: f64,
    /// Memory, in MiB.
    #[serde(rename = "memoryMiB")]
    pub memory_mib: u64,
    /// Disk space for the component's data in MiB, excluding its bundle. It applies to the component's first
    /// data directory.
    #[serde(rename = "diskMiB")]
    pub disk_mib: u64,
    /// Required kernel features.
    pub kernel: BTreeSet<KernelRequirement>,
    /// Kernel features without which the component still runs. A missing one causes a warning.
    pub recommended: Vec<Recommendation>,
    /// The packet size in bytes that must pass between nodes without fragmentation; 0 for no requirement. A node whose
    /// interface has a lower MTU tests that size instead.
    pub mtu: u32,
    /// Software that must not be on the machine before the component is installed.
    pub conflicts: Vec<Conflict>,
    /// The programs that the component's scripts take from the machine, besides the shell, coreutils, `grep`, `sed` and `awk`.
    pub programs: BTreeSet<String>,
}

/// A recommended kernel feature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recommendation {
    /// The feature, written as in `requirements.kernel`.
    pub kernel: KernelRequirement,
    /// The consequence for the user if the feature is missing.
    pub warning: String,
}

/// A required kernel feature.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
pub enum KernelRequirement {
    /// Support for a file system: `filesystem:overlay`.
    #[display("filesystem:{_0}")]
    Filesystem(String),
    /// A built-in or loadable module: `module:vxlan`.
    #[display("module:{_0}")]
    Module(String),
    /// A cgroup v2 controller that is available at `/sys/fs/cgroup`: `cgroup:memory`.
    #[display("cgroup:{_0}")]
    Cgroup(String),
    /// A minimum sysctl value: `sysctl:fs.inotify.max_user_instances>=128`.
    #[display("sysctl:{_0}>={_1}")]
    Sysctl(String, u64),
}

/// A string is not a valid kernel requirement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a kernel requirement: use `filesystem:NAME`, `module:NAME`, `cgroup:CONTROLLER` or \
     `sysctl:NAME>=NUMBER`"
)]
pub struct KernelRequirementError(String);

impl FromStr for KernelRequirement {
    type Err = KernelRequirementError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || KernelRequirementError(text.to_owned());
        let is_name = |name: &str| {
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
        };
        let name = |name: &str| is_name(name).then(|| name.to_owned()).ok_or_else(error);
        match text.split_once(':') {
            Some(("filesystem", rest)) => Ok(Self::Filesystem(name(rest)?)),
            Some(("module", rest)) => Ok(Self::Module(name(rest)?)),
            Some(("cgroup", rest)) => Ok(Self::Cgroup(name(rest)?)),
            Some(("sysctl", rest)) => {
                let (key, minimum) = rest.split_once(">=").ok_or_else(error)?;
                Ok(Self::Sysctl(name(key)?, minimum.parse().map_err(|_| error())?))
            }
            _ => Err(error()),
        }
    }
}

text_type!(KernelRequirement);

/// A port that a component will listen on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedPort {
    pub port: Port,
    pub component: ComponentName,
    /// The roles whose nodes must be able to reach the port.
    pub from: BTreeSet<Role>,
}

/// The combined requirements of all components that the nodes of a role run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Requirements {
    pub millicpus: u64,
    pub memory_mib: u64,
    /// Free disk space by directory, in MiB.
    pub disk_mib: BTreeMap<String, u64>,
    pub kernel: BTreeSet<KernelRequirement>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recommended: Vec<Recommendation>,
    pub ports: Vec<ServedPort>,
    /// The packet size in bytes that must pass between nodes without fragmentation; 0 for no requirement.
    pub mtu: u32,
    pub conflicts: Vec<Conflict>,
    /// `None` if the CPU and the operating system are not checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    /// The categories in the blueprint's `preflight.ignore`. Their failures are only warnings.
    pub ignored: BTreeSet<PreflightCategory>,
    /// The site of each group, for measuring the paths between sites. Empty if all groups are in one site.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sites: BTreeMap<GroupName, SiteName>,
}

impl Requirements {
    /// The site of `node`; `None` if the cluster has one site, or the node's group is not declared.
    pub fn site_of(&self, node: &NodeName) -> Option<&SiteName> {
        self.sites.get(node.as_str().rsplit_once('-')?.0)
    }
}
