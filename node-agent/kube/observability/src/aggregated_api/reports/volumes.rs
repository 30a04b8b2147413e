//! The node, the use and the backups of each bound claim.

use std::collections::BTreeMap;

use anyhow::Result;
use castrum_kube_api::backups::{BackupStatus, DATA_KEY, ProblemKind, STATUS_CONFIG_MAP};
use castrum_kube_api::records::recorded;
use castrum_kube_runtime::api::{NODE_LABEL, read_config_map};
use castrum_kube_runtime::controller::list;
use castrum_model::backup::BackupSubject;
use castrum_model::names::Timestamp;
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Api, ResourceExt as _};
use serde::Serialize;

use super::prometheus::{Prometheus, Series, Unavailable};
use super::{Metadata, Sources};

#[serde_with::skip_serializing_none]
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeReport {
    /// That of the claim.
    metadata: Metadata,
    /// The node that has the data of a local volume.
    node: Option<String>,
    used_bytes: Option<u64>,
    /// Why no volume has `used_bytes`.
    missing_use: Option<String>,
    last_backup: Option<Timestamp>,
    last_test_restore: Option<Timestamp>,
    /// Without their messages, which can quote the bucket's URL, or a check that has read the data.
    backup_problems: Vec<ProblemKind>,
}

pub async fn reports(sources: &Sources, namespace: Option<&str>) -> Result<Vec<VolumeReport>> {
    let volumes = list(Api::<PersistentVolume>::all(sources.client.clone())).await?;
    let used = used_bytes(&sources.prometheus).await;
    let record = read_config_map(&sources.client, STATUS_CONFIG_MAP).await?;
    let backups: BackupStatus = recorded(&record, DATA_KEY).unwrap_or_default();

    let reports = volumes.iter().filter_map(|volume| report(volume, &used, &backups));
    Ok(reports.filter(|report| namespace.is_none_or(|name| name == report.metadata.namespace)).collect())
}

/// `None` unless the volume is bound.
fn report(
    volume: &PersistentVolume,
    used: &Result<BTreeMap<String, u64>, Unavailable>,
    backups: &BackupStatus,
) -> Option<VolumeReport> {
    let (claim, uid) = bound_claim(volume)?;
    let name = claim.to_string();
    let problems = backups.problems.iter().filter(|problem| problem.subject == name);
    let subject = BackupSubject::Claim { claim: claim.clone(), uid };
    let backup = backups.subjects.iter().find(|status| status.subject == subject);
    Some(VolumeReport {
        metadata: Metadata { namespace: claim.namespace, name: claim.name },
        node: volume.labels().get(NODE_LABEL).cloned(),
        used_bytes: used.as_ref().ok().and_then(|all| all.get(&volume.name_any()).copied()),
        missing_use: used.as_ref().err().map(ToString::to_string),
        last_backup: backup.and_then(|backup| backup.last_backup),
        last_test_restore: backup.and_then(|backup| backup.last_verified),
        backup_problems: problems.map(|problem| problem.kind).collect(),
    })
}

/// The name and the UID of the volume's claim.
fn bound_claim(volume: &PersistentVolume) -> Option<(ClaimName, String)> {
    if volume.status.as_ref()?.phase.as_deref() != Some("Bound") {
        return None;
    }
    let claim = volume.spec.as_ref()?.claim_ref.clone()?;
    Some((ClaimName { namespace: claim.namespace?, name: claim.name? }, claim.uid?))
}

/// By the name of the volume.
async fn used_bytes(prometheus: &Prometheus) -> Result<BTreeMap<String, u64>, Unavailable> {
    // An agent can forge the series of other jobs.
    let query = r#"max by (volume) (castrum_claim_used_bytes{job="cluster"})"#;
    let entry = |mut series: Series| Some((series.metric.remove("volume")?, series.value?.1.parse().ok()?));
    Ok(prometheus.get("query", &[("query", query.to_owned())]).await?.into_iter().filter_map(entry).collect())
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;
    use serde_json::json;

    use super::*;

    #[test]
    fn claim_shows_its_own_backups_and_no_message() {
        let volume = from_yaml(
            "{metadata: {name: a}, spec: {claimRef: {namespace: shop, name: db, uid: new}}, status: {phase: Bound}}",
        );
        let backups = from_yaml(
            "
subjects:
  - {subject: {kind: claim, claim: {namespace: shop, name: db}, uid: old}, last_backup: 1, last_verified: 2}
  - {subject: {kind: claim, claim: {namespace: shop, name: db}, uid: new}, last_backup: 3, last_verified: 4}
problems:
  - {kind: backup-failed, subject: rival/db, message: secret}
  - {kind: backup-overdue, subject: shop/db, message: secret}
",
        );

        let expected = json!({
            "metadata": { "namespace": "shop", "name": "db" },
            "lastBackup": 3,
            "lastTestRestore": 4,
            "backupProblems": ["backup-overdue"],
        });
        assert_eq!(json!(report(&volume, &Ok(BTreeMap::new()), &backups)), expected);
    }
}
