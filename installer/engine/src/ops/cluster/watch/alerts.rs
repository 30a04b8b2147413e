//! Delivers the alerts of `watch` to Alertmanager.

use std::cell::RefCell;
use std::time::Duration;

use castrum_config::stack::KubernetesComponent;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_state::text::clean;
use castrum_watch::alert::{Alerts, WatchAlert};
use castrum_watch::pass::AlertLog;
use serde_json::{Value, json};

use crate::access::admin_router::{ALERTS_PATH, AdminRouter};
use crate::access::deadline::within;

/// How long after the next pass is due an alert ends unless it is sent again.
const GRACE: Duration = Duration::from_mins(30);
/// The pause between two deliveries during a pass, and the time limit of each.
const REPEAT_INTERVAL: Duration = Duration::from_mins(1);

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
    AdminRouter::connect(context, &[component]).await?.post(ALERTS_PATH, &alerts.into()).await
}

/// Keeps sending the alerts of the `earlier` passes and of the `current` one, whose work may outlast [`GRACE`].
pub(super) async fn keep_firing(context: &Context, earlier: Alerts, current: &RefCell<Alerts>) -> ! {
    // An endless timer would make a simulation's virtual time race ahead.
    if !context.has_machines() {
        std::future::pending::<()>().await;
    }

    let send = || {
        let mut log = AlertLog { firing: earlier.clone(), ..AlertLog::default() };
        log.firing.extend(current.borrow().clone());
        async move { send_alerts(context, &log, REPEAT_INTERVAL).await }
    };
    repeat(send).await
}

async fn repeat<F: Future<Output = Result<(), Error>>>(send: impl Fn() -> F) -> ! {
    loop {
        tokio::time::sleep(REPEAT_INTERVAL).await;
        if let Err(error) = within(REPEAT_INTERVAL, Box::pin(send())).await {
            tracing::debug!(error = error.summary(), "failed to send the alerts during a pass");
        }
    }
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

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn alerts_are_sent_again_before_they_end_even_after_a_failed_and_a_hung_delivery() {
        let attempts = Cell::new(0);
        let send = || async {
            match attempts.replace(attempts.get() + 1) {
                0 => Err(Error::other("no master answered")),
                1 => std::future::pending().await,
                _ => Ok(()),
            }
        };

        assert!(tokio::time::timeout(GRACE / 2, repeat(send)).await.is_err());
        assert!(attempts.get() > 3, "{attempts:?}");
    }
}
