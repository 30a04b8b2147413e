//! Delivers the alerts of `watch` to Alertmanager.

use std::time::Duration;

use castrum_config::stack::KubernetesComponent;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_state::text::clean;
use castrum_watch::alert::WatchAlert;
use castrum_watch::pass::AlertLog;
use serde_json::{Value, json};

use crate::access::admin_router::AdminRouter;

/// How long after the next pass is due an alert ends unless it is sent again. A repair can take many minutes.
const GRACE: Duration = Duration::from_mins(30);

/// Sends the alerts, with their messages, to every master's Alertmanager. Does nothing if the cluster has none.
/// `interval` is the time until the next call.
pub async fn send_alerts(context: &Context, log: &AlertLog, interval: Duration) -> Result<(), Error> {
    let now = jiff::Timestamp::now();
    let expiry = now.saturating_add(interval + GRACE).unwrap_or(now);
    let ends =
        log.unsent.iter().map(|entry| (entry, now)).chain(log.firing.iter().map(|entry| (entry, expiry)));
    let cluster = context.blueprint.name.as_str();
    let alerts: Vec<_> =
        ends.filter_map(|((alert, message), end)| postable(alert, message, cluster, end)).collect();

    let component = KubernetesComponent::Alertmanager;
    if alerts.is_empty() || !context.has_machines() || !context.stack.runs(component) {
        return Ok(());
    }
    AdminRouter::connect(context, &[component])
        .await?
        .post("/alertmanager/api/v2/alerts", &alerts.into())
        .await
}

/// Alertmanager's `postableAlert`: <https://github.com/prometheus/alertmanager/blob/main/api/v2/openapi.yaml>.
fn postable(alert: &WatchAlert, message: &str, cluster: &str, ends_at: jiff::Timestamp) -> Option<Value> {
    Some(json!({
        "labels": {
            "alertname": "WatchAlert",
            "cluster": cluster,
            "severity": "warning",
            "reason": alert.name(),
            "subject": alert.subject()?,
        },
        "annotations": {
            "summary": "`castrum watch` has found a problem.",
            "description": clean(message),
            "runbook": "castrum explain WatchAlert",
        },
        "endsAt": ends_at,
    }))
}
