//! The alerts of `watch`, and their delivery to Alertmanager.

use std::collections::BTreeMap;
use std::time::Duration;

use castrum_config::stack::KubernetesComponent;
use castrum_kube_api::backups::ProblemKind;
use castrum_model::names::{ComponentName, GroupName, NodeName};
use castrum_state::text::clean;
use serde_json::{Value, json};

use crate::access::admin_router::AdminRouter;
use crate::error::Error;
use crate::project::context::Context;

/// How long after the next pass is due an alert ends unless it is sent again. A repair can take many minutes.
const GRACE: Duration = Duration::from_mins(30);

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
    fn subject(&self) -> Option<&str> {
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

    /// Alertmanager's `postableAlert`: <https://github.com/prometheus/alertmanager/blob/main/api/v2/openapi.yaml>.
    fn postable(&self, message: &str, cluster: &str, ends_at: jiff::Timestamp) -> Option<Value> {
        Some(json!({
            "labels": {
                "alertname": "WatchAlert",
                "cluster": cluster,
                "severity": "warning",
                "reason": self.name(),
                "subject": self.subject()?,
            },
            "annotations": {
                "summary": "`castrum watch` has found a problem.",
                "description": clean(message),
                "runbook": "castrum explain WatchAlert",
            },
            "endsAt": ends_at,
        }))
    }
}

/// Sends the alerts, with their messages, to every master's Alertmanager. Does nothing if the cluster has none.
/// `interval` is the time until the next call.
pub async fn send_alerts(
    context: &Context,
    firing: &BTreeMap<WatchAlert, String>,
    resolved: &BTreeMap<WatchAlert, String>,
    interval: Duration,
) -> Result<(), Error> {
    let now = jiff::Timestamp::now();
    let expiry = now.saturating_add(interval + GRACE).unwrap_or(now);
    let ends = resolved.iter().map(|entry| (entry, now)).chain(firing.iter().map(|entry| (entry, expiry)));
    let cluster = context.blueprint.name.as_str();
    let alerts: Vec<_> =
        ends.filter_map(|((alert, message), end)| alert.postable(message, cluster, end)).collect();

    let component = KubernetesComponent::Alertmanager;
    if alerts.is_empty() || !context.environment().has_machines() || !context.stack.runs(component) {
        return Ok(());
    }
    AdminRouter::connect(context, &[component])
        .await?
        .post("/alertmanager/api/v2/alerts", &alerts.into())
        .await
}
