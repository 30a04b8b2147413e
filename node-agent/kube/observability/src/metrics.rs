//! Exports the facts for the default alerts that no engine exports: restarts, the sizes of claims, backups, certificates and faults.

mod cluster_faults;
mod object_faults;
mod patches;

use std::collections::BTreeMap;

use anyhow::Result;
use axum::Router;
use castrum_kube_api::backups::{BackupStatus, DATA_KEY, STATUS_CONFIG_MAP};
use castrum_kube_api::https::{self, HostProblem};
use castrum_kube_api::keys::ROLLBACKS;
use castrum_kube_api::pods::container_statuses;
use castrum_kube_api::quantity::parse_bytes;
use castrum_kube_api::reboots::{self, RebootState, Stage};
use castrum_kube_api::records::recorded;
use castrum_kube_api::volumes::Volume;
use castrum_kube_runtime::api::{self, NODE_LABEL};
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::server;
use castrum_kube_runtime::tls::TlsFiles;
use http::header::CONTENT_TYPE;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, Pod};
use kube::{Api, ResourceExt as _};
use tokio::sync::watch;

const PORT: u16 = 6448;
const MAX_LABEL_CHARS: usize = 1000;

/// One line in the text format of Prometheus. Most pods have no restarts, and need no series.
fn restarts(pod: &Pod) -> Option<String> {
    let count: i64 = container_statuses(pod).map(|container| i64::from(container.restart_count)).sum();
    let labels = format!(r#"namespace="{}",pod="{}""#, pod.namespace()?, pod.name_any());
    (count > 0).then(|| format!("castrum_pod_restarts_total{{{labels}}} {count}\n"))
}

fn backup_status(map: &ConfigMap) -> Option<String> {
    if map.name_any() != STATUS_CONFIG_MAP {
        return None;
    }
    Some(backup_metrics(&recorded(map, DATA_KEY)?))
}

fn backup_metrics(status: &BackupStatus) -> String {
    let mut series = BTreeMap::new();
    series.insert("status_timestamp_seconds".to_owned(), status.updated_at.0 / 1000);

    for entry in &status.subjects {
        let subject = label_value(&entry.subject.to_string());
        for (event, time) in [("taken", entry.last_backup), ("verified", entry.last_verified)] {
            let seconds = time.map_or(0, |time| time.0 / 1000);
            series.insert(format!("last_{event}_timestamp_seconds{{subject={subject}}}"), seconds);
        }
    }

    for problem in &status.problems {
        let subject = label_value(&problem.subject);
        let message = label_value(&problem.message);
        series
            .insert(format!(r#"problem{{kind="{}",subject={subject},message={message}}}"#, problem.kind), 1);
    }

    let lines: Vec<_> =
        series.iter().map(|(name, value)| format!("castrum_backup_{name} {value}\n")).collect();
    lines.concat()
}

fn expiring_certificates(map: &ConfigMap) -> Option<String> {
    if map.name_any() != https::CONFIG_MAP {
        return None;
    }
    let problems: Vec<HostProblem> = recorded(map, https::PROBLEMS_KEY)?;

    let expiring = problems.iter().filter(|problem| problem.is_expiring);
    let lines: Vec<_> = expiring
        .map(|problem| format!("castrum_https_expiring{{host={}}} 1\n", label_value(&problem.host)))
        .collect();
    Some(lines.concat())
}

fn rollbacks(map: &ConfigMap) -> Option<String> {
    if map.name_any() != ROLLBACKS {
        return None;
    }
    let releases = map.data.as_ref()?.keys();
    let lines: Vec<_> = releases
        .map(|release| format!("castrum_release_rolled_back{{release={}}} 1\n", label_value(release)))
        .collect();
    Some(lines.concat())
}

/// When the node that has its turn was allowed to reboot.
fn reboot(map: &ConfigMap) -> Option<String> {
    if map.name_any() != reboots::CONFIG_MAP {
        return None;
    }
    let turn = recorded::<RebootState>(map, reboots::DATA_KEY)?.turn?;
    let Stage::Rebooting { since } = turn.stage else { return None };
    Some(format!("castrum_reboot_timestamp_seconds{{node=\"{}\"}} {}\n", turn.node, since.0 / 1000))
}

/// Quotes a text that a tenant may have written.
fn label_value(text: &str) -> String {
    let short: String = text.chars().take(MAX_LABEL_CHARS).collect();
    let escaped = short.replace('\\', r"\\").replace('"', "\\\"").replace(char::is_control, " ");
    format!("\"{escaped}\"")
}

pub async fn run(tls: &TlsFiles) -> Result<()> {
    let client = api::client().await?;
    let controller = Controller::default();
    let restarts = controller.watch_all(&client, restarts);
    let claim_sizes = controller.watch(Api::all(client.clone()), NODE_LABEL, size_series);
    let reports = controller.watch(api::config_maps(&client), "", |map| {
        backup_status(map)
            .or_else(|| expiring_certificates(map))
            .or_else(|| rollbacks(map))
            .or_else(|| reboot(map))
    });

    let (publish, page) = watch::channel(String::new());
    let reconcile = async || {
        // An unreadable status raises the alert `BackupStatusStale`.
        let lines =
            [restarts.list()?, claim_sizes.list().unwrap_or_default(), reports.list().unwrap_or_default()];
        publish.send_replace(lines.concat().concat());
        Ok(())
    };

    let (publish_faults, faults) = watch::channel(String::new());
    let (publish_objects, objects) = watch::channel(String::new());
    let (publish_patches, patches) = watch::channel(String::new());
    let metrics = || async move {
        let text = [page, faults, objects, patches].map(|part| part.borrow().clone()).concat();
        ([(CONTENT_TYPE, "text/plain; version=0.0.4")], text)
    };
    tokio::select! {
        result = controller.run(reconcile) => result,
        result = cluster_faults::export(&client, publish_faults) => result,
        result = object_faults::export(&client, publish_objects) => result,
        result = patches::export(&client, publish_patches) => result,
        result = server::serve(&client, tls, PORT, Router::new().fallback(metrics)) => result,
    }
}

/// The masters' series for a bound volume, in the text format of Prometheus. The API allows no quote in these names.
fn size_series(object: &PersistentVolume) -> Option<String> {
    let is_bound = object.status.as_ref()?.phase.as_deref() == Some("Bound");
    let Volume { name, node, claim, .. } = Volume::from_object(object)?;
    let claim = claim?;
    let bytes = parse_bytes(&object.spec.as_ref()?.capacity.as_ref()?.get("storage")?.0)?;

    let labels = format!(
        r#"namespace="{}",persistentvolumeclaim="{}",volume="{name}",node="{node}""#,
        claim.namespace, claim.name
    );
    is_bound.then(|| format!("castrum_claim_size_bytes{{{labels}}} {bytes}\n"))
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn backup_metrics_are_in_seconds_and_a_message_cannot_add_a_series() {
        let status: BackupStatus = from_yaml(
            r#"
updated_at: 9000
subjects: [{subject: {kind: images}, last_backup: 5000}]
problems: [{kind: verification-failed, subject: shop/db, message: "a\\\"} 1\nup 0"}]
"#,
        );

        let expected = r#"castrum_backup_last_taken_timestamp_seconds{subject="images"} 5
castrum_backup_last_verified_timestamp_seconds{subject="images"} 0
castrum_backup_problem{kind="verification-failed",subject="shop/db",message="a\\\"} 1 up 0"} 1
castrum_backup_status_timestamp_seconds 9
"#;
        assert_eq!(backup_metrics(&status), expected);
    }
}
