//! The pure part of backups: their metadata, the choice of master to take them on, and retention.
//!
//! A backup is one encrypted file stored outside the nodes. Its metadata is a plaintext header. The header
//! contains no secrets and is authenticated together with the data.

mod members;

use std::collections::BTreeMap;
use std::fmt;

use castrum_config::render::{ClusterContext, NodeContext, RenderError};
use castrum_config::stack::ScriptKind;
use castrum_model::names::{ClusterId, ClusterName, ComponentName, Digest, NodeName, SiteName, Timestamp};
use castrum_model::restic::ResticSnapshot;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::cluster::members::is_healthy;
use crate::data_loss::Volume;
use crate::desired::Desired;
use crate::lock::{LockedComponent, Pins};
use crate::observed::Observed;

pub use members::{abandoned_restores, all_masters_lost, lost_members};

/// Values that a component reports about a snapshot of its data, such as a revision and a hash.
pub type SnapshotSummary = BTreeMap<String, Value>;

/// The metadata of one backup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Backup {
    /// The backup's name, such as `etcd-20261126T233012Z`.
    pub name: String,
    pub cluster: ClusterId,
    pub cluster_name: ClusterName,
    /// The component that took the backup, or the release if `chart` is set.
    pub component: ComponentName,
    /// The name of the release's chart. `None` for the backup of a component.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chart: Option<String>,
    /// The pinned version of the package that determines the data format, such as `etcd-server`, or a release's data format.
    pub version: String,
    /// The node that took the snapshot.
    pub node: NodeName,
    /// The masters that were members of the component at the time.
    pub members: Vec<NodeName>,
    /// When the backup was taken, by the CLI's clock.
    pub taken_at: Timestamp,
    /// The size in bytes of the unencrypted data, whose digest is `sha256`.
    pub size: u64,
    pub sha256: Digest,
    /// The values that the component reported about the snapshot.
    pub content: SnapshotSummary,
    /// Whether the snapshot passed a test restore outside the cluster.
    pub verified: bool,
    /// Identifies the keyring seed that the stack's encryption keys were derived from; `None` if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<Digest>,
    /// Set for the backup of a volume or of the images. The backup file then holds only the repository's password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FileBackup>,
}

/// Files that are stored in a restic repository beside the backups.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FileBackup {
    /// Null for the images of the registry.
    pub volume: Option<BackedUpVolume>,
    pub snapshot: ResticSnapshot,
    /// How much this backup added to the repository, in bytes.
    pub added_bytes: u64,
}

/// The claim whose files a backup has, with what is needed to create such a claim again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackedUpVolume {
    pub claim: Volume,
    /// The release that the claim belonged to, and the name of its chart.
    pub release: Option<String>,
    pub chart: Option<String>,
    /// A pod that used the claim. Claims with the same pod must be on one node.
    pub pod: Option<String>,
    /// Whether no pod used the volume during the backup. Otherwise, the files were read at different times.
    pub was_stopped: bool,
    /// The requested size, as a Kubernetes quantity such as `10Gi`.
    pub size: String,
    pub access_modes: Vec<String>,
    pub storage_class: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// Only those of Helm and of the backup mode.
    pub annotations: BTreeMap<String, String>,
}

/// The data that a backup has. Retention keeps the newest backups of each subject.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupSubject {
    Component(ComponentName),
    Images,
    Claim(Volume),
    Release(String),
}

impl fmt::Display for BackupSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Component(name) => write!(f, "{name}"),
            Self::Images => f.write_str("the images"),
            Self::Claim(claim) => write!(f, "the claim {claim}"),
            Self::Release(name) => write!(f, "the release `{name}`"),
        }
    }
}

impl Backup {
    pub fn subject(&self) -> BackupSubject {
        match (&self.files, self.volume()) {
            (_, Some(volume)) => BackupSubject::Claim(volume.claim.clone()),
            (Some(_), None) => BackupSubject::Images,
            _ if self.chart.is_some() => BackupSubject::Release(self.component.to_string()),
            _ => BackupSubject::Component(self.component.clone()),
        }
    }

    pub fn volume(&self) -> Option<&BackedUpVolume> {
        self.files.as_ref()?.volume.as_ref()
    }

    /// Describes the first value in `found` that differs from the one recorded at backup time. Returns `None`
    /// if all match.
    pub fn describe_mismatch(&self, found: &SnapshotSummary) -> Option<String> {
        let (key, recorded) =
            self.content.iter().find(|(key, recorded)| found.get(*key) != Some(*recorded))?;
        let found = found.get(key).map_or_else(|| "missing".to_owned(), Value::to_string);
        Some(format!("its {key} is {found}, but was {recorded} when the backup was taken"))
    }
}

/// The components whose data is backed up, in order of name.
pub fn components_with_backups(desired: &Desired) -> impl Iterator<Item = &ComponentName> {
    let renderer = &desired.renderer;
    renderer.names().filter(|name| renderer.backup(name).is_some())
}

/// The masters on which `component` is healthy, in order of name.
pub fn healthy_masters<'a>(
    desired: &'a Desired,
    observed: &'a Observed,
    component: &ComponentName,
) -> impl Iterator<Item = &'a NodeName> + use<'a> {
    let component = component.clone();
    masters(desired).filter(move |name| is_healthy(observed.heartbeat(name), &component))
}

pub fn masters(desired: &Desired) -> impl Iterator<Item = &NodeName> {
    desired.masters().map(|(name, _)| name)
}

/// Renders a script of `component` for `node`. Returns `None` if there is no such script or the node's
/// address is unknown.
pub fn script(
    desired: &Desired,
    observed: &Observed,
    node: &NodeName,
    component: &ComponentName,
    kind: ScriptKind,
) -> Result<Option<String>, RenderError> {
    let script = with_contexts(desired, observed, node, |own, cluster| {
        desired.renderer.script(component, kind, own, cluster)
    });
    script.unwrap_or(Ok(None))
}

/// Calls `render` with the template variables of `node` and of the cluster. Returns `None` if the node's address is
/// unknown.
pub fn with_contexts<T>(
    desired: &Desired,
    observed: &Observed,
    node: &NodeName,
    render: impl FnOnce(&NodeContext<'_>, &ClusterContext<'_>) -> T,
) -> Option<T> {
    let known = desired.nodes.iter().filter_map(|(name, node)| {
        let machine = observed.machine(&node.machine)?;
        Some(node.context(name, machine.address?, machine.instance.as_ref()))
    });
    let known: Vec<NodeContext<'_>> = known.collect();
    let cluster = ClusterContext::new(&known);
    Some(render(known.iter().find(|context| context.name == node)?, &cluster))
}

/// The pinned version of the package that determines the component's data format (its "engine"). Falls
/// back to the stack's version.
pub fn engine_version(desired: &Desired, pins: &Pins, component: &ComponentName) -> String {
    let engine = desired.renderer.backup(component).and_then(|scripts| scripts.engine.as_deref());
    let mut packages = pins.components.get(component).into_iter().flat_map(|locked| &locked.packages);
    let package = packages.find(|package| Some(package.name.as_str()) == engine);
    let stack = || pins.stack.as_ref().map(|stack| stack.version.clone());
    package.map(|package| package.version.clone()).or_else(stack).unwrap_or_default()
}

/// The version of the data-format package (such as `etcd-server`) that `node` runs: the previous pin until
/// the node has applied the upgrade, else the current pin.
pub fn running_version(
    desired: &Desired,
    observed: &Observed,
    pins: &Pins,
    component: &ComponentName,
    node: &NodeName,
) -> String {
    let pinned = engine_version(desired, pins, component);
    let mut before = pins.clone();
    before.components.extend(pins.previous_components.clone());
    let former = engine_version(desired, &before, component);

    let status = observed.heartbeat(node).map(|heartbeat| &heartbeat.status);
    let manifest = observed.nodes.get(node).and_then(|observation| observation.manifest.as_ref());
    let Some((status, manifest)) = status.zip(manifest) else { return pinned };

    let engine = desired.renderer.backup(component).and_then(|scripts| scripts.engine.as_deref());
    let installs_engine = |(_, locked): &(&ComponentName, &LockedComponent)| {
        locked.packages.iter().any(|package| Some(package.name.as_str()) == engine)
    };
    // The upgrade is complete once the node has applied a manifest with the pinned bundle.
    let is_upgraded = |(name, _): (&ComponentName, &LockedComponent)| {
        let published = manifest.component(name);
        let current = status.components.get(name).map(|current| &current.applied);
        let bundle = pins.components.get(name).and_then(|locked| locked.bundle.as_ref());
        published
            .is_none_or(|published| current == Some(&published.digest) && published.bundle.as_ref() == bundle)
    };

    if pins.previous_components.iter().filter(installs_engine).all(is_upgraded) { pinned } else { former }
}

/// The backups of `cluster` to delete so that only the newest `keep` of each subject remain.
pub fn surplus<'a>(
    backups: impl IntoIterator<Item = &'a Backup>,
    cluster: &ClusterId,
    keep: usize,
) -> Vec<&'a Backup> {
    let mut by_subject: BTreeMap<_, Vec<&Backup>> = BTreeMap::new();
    for backup in backups.into_iter().filter(|backup| backup.cluster == *cluster) {
        by_subject.entry(backup.subject()).or_default().push(backup);
    }
    let mut surplus = Vec::new();
    for mut all in by_subject.into_values() {
        all.sort_by_key(|backup| std::cmp::Reverse((backup.taken_at, &backup.name)));
        surplus.extend(all.into_iter().skip(keep));
    }
    surplus
}

/// Whether `text` is a valid backup name. Backup names are used in file names.
pub fn is_backup_name(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
    text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.len() <= 100 && text.chars().all(plain)
}

/// Why a backup cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreRefusal {
    #[error("the backup belongs to cluster {found}, but this is cluster {expected}")]
    OtherCluster { found: ClusterId, expected: ClusterId },
    #[error("the stack does not define how to restore {component}")]
    Unsupported { component: ComponentName },
    #[error(
        "the backup was written by {component} {backup}, but the cluster runs the older version {running}"
    )]
    Newer { component: ComponentName, backup: String, running: String },
    #[error(
        "only {remaining} of the {total} masters that run {component} have a machine, which is not a majority"
    )]
    NoQuorum { component: ComponentName, remaining: usize, total: usize },
    #[error(
        "master {node} has no machine, and a replacement cannot be added because the cluster state records \
         no member list"
    )]
    NoMemberList { node: NodeName },
    #[error("{node} is still a member of {component}, but the blueprint no longer declares it as a master")]
    UndeclaredMember { component: ComponentName, node: NodeName },
    #[error("site `{site}` could not be observed and may contain masters")]
    UnobservedSite { site: SiteName },
}

/// Refuses a backup that is of a newer engine version, unsupported, or from a foreign cluster except `from`.
pub fn check_restorable(
    backup: &Backup,
    desired: &Desired,
    pins: &Pins,
    from: Option<&ClusterId>,
) -> Result<(), RestoreRefusal> {
    let component = backup.component.clone();
    if backup.cluster != pins.cluster_id && from != Some(&backup.cluster) {
        let found = backup.cluster.clone();
        let expected = pins.cluster_id.clone();
        return Err(RestoreRefusal::OtherCluster { found, expected });
    }
    if desired.renderer.backup(&component).is_none() {
        return Err(RestoreRefusal::Unsupported { component });
    }
    let running = engine_version(desired, pins, &component);
    if is_newer(&backup.version, &running) {
        return Err(RestoreRefusal::Newer { component, backup: backup.version.clone(), running });
    }
    Ok(())
}

/// Whether engine version `version` is newer than `other`. Only the upstream version counts, not the Debian epoch
/// or revision.
pub fn is_newer(version: &str, other: &str) -> bool {
    let numbers = |text: &str| -> Vec<u64> {
        let upstream = text.split_once(':').map_or(text, |(_, upstream)| upstream);
        let end = upstream.find(|c: char| !(c.is_ascii_digit() || c == '.')).unwrap_or(upstream.len());
        upstream[..end].split('.').filter_map(|part| part.parse().ok()).collect()
    };
    numbers(version) > numbers(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(name: &str, component: &str, at: u64) -> Backup {
        Backup {
            name: name.to_owned(),
            cluster: "0123456789ab".parse().expect("an id"),
            cluster_name: "demo".parse().expect("a name"),
            component: component.parse().expect("a name"),
            chart: None,
            version: "3.4.23-4".to_owned(),
            node: "masters-1".parse().expect("a name"),
            members: Vec::new(),
            taken_at: Timestamp(at),
            size: 3,
            sha256: Digest::of(b"abc"),
            content: SnapshotSummary::from([
                ("revision".to_owned(), 7.into()),
                ("hash".to_owned(), 1.into()),
            ]),
            verified: true,
            seed: None,
            files: None,
        }
    }

    #[test]
    fn retention_keeps_the_newest_backups_of_each_component() {
        let mut all = vec![backup("a", "etcd", 1), backup("c", "etcd", 3), backup("b", "etcd", 2)];
        all.push(backup("d", "other", 1));
        let others = Backup { cluster: "ba9876543210".parse().expect("an id"), ..backup("e", "etcd", 0) };
        all.push(others);
        all.push(Backup { chart: Some("etcd".to_owned()), ..backup("release", "etcd", 4) });
        let cluster = all[0].cluster.clone();
        let names = |keep| surplus(&all, &cluster, keep).iter().map(|b| b.name.clone()).collect::<Vec<_>>();
        assert_eq!(names(2), ["a"]);
        assert_eq!(names(1), ["b", "a"]);
        assert_eq!(names(3), Vec::<String>::new());
    }

    #[test]
    fn every_recorded_snapshot_value_must_match() {
        let taken = backup("a", "etcd", 1);
        let found = |revision: u64| {
            let entries = [("revision", revision), ("hash", 1), ("more", 9)];
            SnapshotSummary::from(entries.map(|(key, value)| (key.to_owned(), value.into())))
        };
        assert_eq!(taken.describe_mismatch(&found(7)), None);
        assert_eq!(
            taken.describe_mismatch(&found(8)).as_deref(),
            Some("its revision is 8, but was 7 when the backup was taken")
        );
        let lacking = SnapshotSummary::from([("revision".to_owned(), 7.into())]);
        assert_eq!(
            taken.describe_mismatch(&lacking).as_deref(),
            Some("its hash is missing, but was 1 when the backup was taken")
        );
    }

    #[test]
    fn version_comparison_ignores_debian_epoch_and_revision() {
        for (one, other, newer) in [
            ("3.5.16-4", "3.4.23-4+b4", true),
            ("3.4.23-4+b4", "3.4.23-9", false),
            ("3.4.9-1", "3.4.23-1", false),
            ("1:3.4.30+dfsg-1", "3.4.23-4", true),
            ("3.4.23", "3.4.23", false),
        ] {
            assert_eq!(is_newer(one, other), newer, "{one} {other}");
        }
    }

    #[test]
    fn backup_names_cannot_be_paths() {
        assert!(is_backup_name("etcd-20261126T233012Z"));
        for wrong in ["", "..", "a/b", "-a", "a b", "a.b"] {
            assert!(!is_backup_name(wrong), "{wrong}");
        }
    }
}
