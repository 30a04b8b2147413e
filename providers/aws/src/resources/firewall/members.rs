//! The security groups of a firewall, identified by their members.

use castrum_model::names::Role;

/// The members of a security group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Members {
    AllMachines,
    Machines(Role),
    Balancer(Role),
}

impl Members {
    pub(crate) fn part(self) -> String {
        match self {
            Self::AllMachines => "shared-group".to_owned(),
            Self::Machines(role) => format!("{role}-group"),
            Self::Balancer(role) => format!("{role}-balancer-group"),
        }
    }
}
