//! The conditions that `watch` reports.

use std::collections::BTreeMap;

use castrum_kube_api::backups::ProblemKind;
use castrum_model::names::{ComponentName, GroupName, NodeName};
use castrum_planner::health::{ReleaseProblem, RootCause};
use castrum_state::text::clean;

/// The kinds of which the masters find every fault.
const JUDGED_KINDS: [&str; 8] = [
    "CronJob",
    "DaemonSet",
    "Deployment",
    "HorizontalPodAutoscaler",
    "HTTPRoute",
    "Ingress",
    "PersistentVolumeClaim",
    "StatefulSet",
];

/// A condition with its message.
pub type Alert = (WatchAlert, String);
pub type Alerts = BTreeMap<WatchAlert, String>;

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
    /// The named release has only problems about which the masters alert.
    #[strum(serialize = "release-unhealthy")]
    ReleaseNotReady(String),
    RepairFailed,
    /// The named group cannot grow now.
    ScalingFailed(GroupName),
    /// A patch of the named target is not installed. Without a name, the search for patches has failed.
    PatchFailed(String),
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
            Self::Paused | Self::Waiting | Self::RepairFailed | Self::CheckFailed => Some(""),
            Self::ScalingFailed(group) => Some(group.as_str()),
            Self::NodeDown(node) | Self::NodeUnhealthy(node) => Some(node.as_str()),
            Self::ReleaseUnhealthy(name) | Self::PatchFailed(name) => Some(name),
            Self::ComponentUnhealthy(..)
            | Self::ApiUnavailable
            | Self::ReleaseNotReady(_)
            | Self::Backup(..) => None,
        }
    }

    pub(crate) fn release(&self) -> Option<&str> {
        if let Self::ReleaseUnhealthy(name) | Self::ReleaseNotReady(name) = self { Some(name) } else { None }
    }
}

/// Whether one of the stack's rules fires for the problem, such as `ObjectNotReady`.
pub(crate) fn has_alert_rule(problem: &ReleaseProblem) -> bool {
    match problem {
        ReleaseProblem::RolledBack { .. } => true,
        ReleaseProblem::NotReady(fault) => JUDGED_KINDS.contains(&fault.workload.kind.as_str()),
        _ => false,
    }
}

pub fn waiting(reason: &str) -> Alert {
    (WatchAlert::Waiting, format!("waiting for `castrum apply`: {reason}"))
}

/// Replaces the alerts of all components that share a root cause with one that names the cause.
pub(crate) fn merge_component_alerts(alerts: &mut Alerts, causes: &[RootCause]) {
    for cause in causes {
        let is_explained = |alert: &WatchAlert| {
            let WatchAlert::ComponentUnhealthy(node, component) = alert else { return false };
            cause.affected_components.get(component).is_some_and(|nodes| nodes.contains(node))
        };
        let first = alerts.keys().find(|alert| is_explained(alert)).cloned();

        alerts.retain(|alert, _| !is_explained(alert));
        alerts.extend(first.map(|alert| (alert, cause_message(cause))));
    }
}

pub(crate) fn cause_message(cause: &RootCause) -> String {
    let nodes = match cause.nodes.len() {
        0..=3 => cause.nodes.join(", "),
        count => format!("{count} nodes"),
    };
    let log = cause.log.as_ref().map_or_default(|line| format!("; log: {line}"));
    clean(&format!("{}{log}; run `{}`", cause.describe(&nodes), cause.next))
}
