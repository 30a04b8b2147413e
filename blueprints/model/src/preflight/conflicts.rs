//! Software on a machine that a component would break or take over.

use serde::{Deserialize, Serialize};

/// Defines the shell function `find_conflicts`. It takes [`Sign`]s as arguments, and [`Conflict::found_in`] reads its output.
pub const CONFLICTS_SCRIPT: &str = include_str!("conflicts.sh");

/// Software that must not be on a machine before a component is installed there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Conflict {
    /// The name of the software, for messages.
    pub software: String,
    /// Any one of these shows that the software is present.
    pub signs: Vec<Sign>,
    /// What the owner of the machine can do about it.
    pub hint: String,
}

/// Evidence that software is present on a machine. Displayed as `KIND:NAME`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "camelCase")]
pub enum Sign {
    /// A systemd unit that is active or enabled.
    #[display("unit:{_0}")]
    Unit(String),
    /// The path of a Unix socket that a process has bound.
    #[display("socket:{_0}")]
    Socket(String),
    /// A network interface.
    #[display("interface:{_0}")]
    Interface(String),
    /// A user account that Castrum did not create.
    #[display("account:{_0}")]
    Account(String),
    /// A file that is not empty, or a directory that contains one.
    #[display("data:{_0}")]
    Data(String),
    /// An iptables chain, in the nftables or the legacy backend.
    #[display("chain:{_0}")]
    Chain(String),
    /// A TCP or UDP port that a process has bound on all addresses.
    #[display("wildcard-port:{_0}")]
    WildcardPort(u16),
}

impl Conflict {
    /// The conflict for a machine that already has a user named `account`, which a component needs for itself.
    pub fn with_account(account: &str) -> Self {
        Self {
            software: "another user".to_owned(),
            signs: vec![Sign::Account(account.to_owned())],
            hint: format!("use another machine, or rename or delete the account `{account}`"),
        }
    }

    /// Describes the signs of this conflict in the `output` of [`CONFLICTS_SCRIPT`]; `None` if there are none.
    pub fn found_in(&self, output: &str) -> Option<String> {
        let is_found = |sign: &&Sign| output.lines().any(|line| line == format!("conflict {sign}"));
        let found: Vec<String> = self.signs.iter().filter(is_found).map(Sign::describe).collect();
        (!found.is_empty())
            .then(|| format!("Castrum would conflict with {}: {}", self.software, found.join(", ")))
    }
}

impl Sign {
    fn describe(&self) -> String {
        match self {
            Self::Unit(name) => format!("unit `{name}` is active or enabled"),
            Self::Socket(path) => format!("socket `{path}` is in use"),
            Self::Interface(name) => format!("network interface `{name}` exists"),
            Self::Account(name) => format!("account `{name}` exists"),
            Self::Data(path) => format!("`{path}` is not empty"),
            Self::Chain(name) => format!("iptables chain `{name}` exists"),
            Self::WildcardPort(port) => format!("a process listens on port {port} of all addresses"),
        }
    }
}
