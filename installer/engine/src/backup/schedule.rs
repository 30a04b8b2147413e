//! Tells whether a backup is overdue. Backups are stored outside the cluster, so annotations on a namespace have their schedule.

use std::collections::BTreeMap;
use std::time::Duration;

use castrum_kube_api::keys::{LAST_BACKUP_ANNOTATION, SYSTEM_NAMESPACE};
use castrum_model::names::Timestamp;
use castrum_software::kubernetes::ext::{ApiExt as _, ClientExt as _};
use castrum_state::text::utc;
use k8s_openapi::api::core::v1::Namespace;
use serde_json::json;

use crate::access::kubernetes::kubernetes;
use crate::error::Error;
use crate::project::context::Context;

/// In seconds.
const INTERVAL: &str = "castrum.internal/backup-interval";
/// A backup takes time, and `watch` may be busy when one is due.
const GRACE: Duration = Duration::from_hours(1);

/// Records that a complete backup has just ended.
pub(super) async fn record_backup(context: &Context) -> Result<(), Error> {
    annotate(context, LAST_BACKUP_ANNOTATION, jiff::Timestamp::now().as_second().unsigned_abs()).await
}

/// Records how often `watch` takes backups.
pub(crate) async fn record_interval(context: &Context, interval: Duration) -> Result<(), Error> {
    annotate(context, INTERVAL, interval.as_secs()).await
}

async fn annotate(context: &Context, key: &str, seconds: u64) -> Result<(), Error> {
    if context.stack.kubernetes().is_none() {
        return Ok(());
    }
    let patch = json!({ "metadata": { "annotations": { key: seconds.to_string() } } });
    Ok(Box::pin(kubernetes(context)).await?.client.all::<Namespace>().merge(SYSTEM_NAMESPACE, &patch).await?)
}

/// A warning with its hint if `watch` has missed a backup.
pub(crate) async fn overdue_warning(context: &Context, now: Timestamp) -> Result<Option<String>, Error> {
    let namespace =
        Box::pin(kubernetes(context)).await?.client.all::<Namespace>().find(SYSTEM_NAMESPACE).await?;
    let Some(annotations) = namespace.and_then(|found| found.metadata.annotations) else { return Ok(None) };
    Ok(overdue(&annotations, now).map(|cause| {
        format!(
            "warning: a backup is overdue: {cause}\nhint: check that `castrum watch --backup-every` runs, and read its log\n"
        )
    }))
}

fn overdue(annotations: &BTreeMap<String, String>, now: Timestamp) -> Option<String> {
    let seconds = |key| annotations.get(key)?.parse::<u64>().ok();
    let interval = Duration::from_secs(seconds(INTERVAL)?);
    let Some(last) = seconds(LAST_BACKUP_ANNOTATION) else {
        return Some("none has been completed yet".to_owned());
    };
    let last = Timestamp(last.saturating_mul(1000));
    let is_overdue = Duration::from_millis(now.since(last)) > interval.saturating_add(GRACE);
    is_overdue.then(|| format!("the last complete one is from {}", utc(last)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_scheduled_backup_becomes_overdue() {
        let is_overdue = |entries: &[(&str, &str)], hours: u64| {
            let annotations = entries.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            overdue(&annotations.collect(), Timestamp(hours * 3_600_000)).is_some()
        };
        let daily = [(LAST_BACKUP_ANNOTATION, "0"), (INTERVAL, "86400")];
        assert!(!is_overdue(&daily, 25) && is_overdue(&daily, 26));
        assert!(!is_overdue(&daily[..1], 1000));
        assert!(is_overdue(&daily[1..], 0));
    }
}
