//! The conditions that `watch` reports.

use castrum_kube_api::backups::ProblemKind;
use castrum_model::names::{ComponentName, GroupName, NodeName};

/// A condition that may need a person.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum WatchAlert {
    Paused,
    Waiting,
    NodeDown(NodeName),
    NodeUnhealthy(NodeName),
    ComponentUnhealthy(NodeName, ComponentName),
    ApiUnavailable,
    ReleaseUnhealthy(String),
    RepairFailed,
    /// The named group cannot grow now.
    ScalingFailed(GroupName),
    OsUpdateFailed,
    /// A problem with the backups of the named subject.
    Backup(ProblemKind, String),
    CheckFailed,
}

impl WatchAlert {
    /// The stable name for scripts.
    pub fn name(&self) -> &'static str {
        if let Self::Backup(kind, _) = self { kind.into() } else { self.into() }
    }

    /// The label that tells alerts of one name apart. `None` for the alerts that the stack's own rules raise too.
    pub fn subject(&self) -> Option<&str> {
        match self {
            Self::Paused | Self::Waiting | Self::RepairFailed | Self::OsUpdateFailed | Self::CheckFailed => {
                Some("")
            }
            Self::ScalingFailed(group) => Some(group.as_str()),
            Self::NodeDown(node) | Self::NodeUnhealthy(node) => Some(node.as_str()),
            Self::ReleaseUnhealthy(release) => Some(release),
            Self::ComponentUnhealthy(..) | Self::ApiUnavailable | Self::Backup(..) => None,
        }
    }
}
