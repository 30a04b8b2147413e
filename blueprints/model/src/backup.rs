//! The blueprint's `backup` section as the masters get it, and the record that describes each stored backup.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::names::{ClusterId, ComponentName, Digest, NodeName, Timestamp};
use crate::volumes::ClaimName;

/// The validated `backup` section.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupSettings {
    /// `s3://BUCKET[/PREFIX]`, `gs://BUCKET[/PREFIX]` or `az://CONTAINER[/PREFIX]`.
    pub to: String,
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// The reference to the bucket's credential: `env:NAME` or `file:PATH`.
    pub credentials: String,
    /// When backups are taken, as a cron expression in UTC.
    pub schedule: String,
    /// When the newest backup of each subject is restored as a test, as a cron expression in UTC.
    pub verify: String,
    pub keep: Retention,
}

/// How many backups of each subject are kept. As in `restic forget`, a period counts only if it has a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retention {
    pub last: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
}

/// The data of which backups are taken. Schedules, failures and retention apply to each subject alone.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, derive_more::Display,
)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum BackupSubject {
    #[display("{component}")]
    Component { component: ComponentName },
    #[display("images")]
    Images,
    /// A claim that is deleted and created again has another UID, and so is another subject.
    #[display("{claim}")]
    Claim { claim: ClaimName, uid: String },
}

/// The record of one complete backup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Backup {
    /// Such as `etcd-20261126T233012Z` or `shop--uploads-20261126T233012Z`.
    pub name: String,
    pub cluster: ClusterId,
    /// The instant whose data the backup has. Claims that were cloned together have the same.
    pub taken_at: Timestamp,
    /// The node that read the data.
    pub node: NodeName,
    pub reason: BackupReason,
    /// The public identifier of the backup key that encrypts the data.
    pub key: String,
    pub content: BackupContent,
    pub verification: Verification,
}

impl Backup {
    pub fn subject(&self) -> BackupSubject {
        match &self.content {
            BackupContent::Component(snapshot) => {
                BackupSubject::Component { component: snapshot.component.clone() }
            }
            BackupContent::Images(_) => BackupSubject::Images,
            BackupContent::Claim(backup) => {
                BackupSubject::Claim { claim: backup.claim.clone(), uid: backup.uid.clone() }
            }
        }
    }

    pub fn component(&self) -> Option<&ComponentSnapshot> {
        if let BackupContent::Component(snapshot) = &self.content { Some(snapshot) } else { None }
    }

    pub fn claim(&self) -> Option<&ClaimBackup> {
        if let BackupContent::Claim(backup) = &self.content { Some(backup) } else { None }
    }

    /// `None` for a component, whose snapshot the CLI must read without restic.
    pub fn files(&self) -> Option<&ResticSnapshot> {
        match &self.content {
            BackupContent::Component(_) => None,
            BackupContent::Images(files) => Some(files),
            BackupContent::Claim(backup) => Some(&backup.files),
        }
    }

    /// The disk space that a restore needs, in bytes.
    pub fn bytes(&self) -> u64 {
        match &self.content {
            BackupContent::Component(snapshot) => snapshot.bytes,
            BackupContent::Images(files) => files.bytes,
            BackupContent::Claim(backup) => backup.files.bytes,
        }
    }

    /// Whether all data is from one instant.
    pub fn is_consistent(&self) -> bool {
        !self.claim().is_some_and(|backup| matches!(backup.consistency, Consistency::Live { .. }))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum BackupReason {
    Schedule,
    /// `castrum backup create`.
    Request,
    /// A plan was about to delete the data, or to change its format.
    BeforeChange,
    /// A restore was about to replace the data. Such a backup is restored only by name.
    BeforeRestore,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum BackupContent {
    Component(ComponentSnapshot),
    Images(ResticSnapshot),
    Claim(Box<ClaimBackup>),
}

/// The snapshot of a replicated store such as etcd.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ComponentSnapshot {
    pub component: ComponentName,
    /// The version of the package that determines the data format, such as `etcd-server`.
    pub version: String,
    /// The size of the unencrypted data, whose digest is `sha256`.
    pub bytes: u64,
    pub sha256: Digest,
    /// Values that the component reported, such as a revision and a hash. A test restore must find the same.
    pub summary: BTreeMap<String, Value>,
}

/// A snapshot in the subject's restic repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ResticSnapshot {
    pub id: Digest,
    /// The number of the repository, from 0. A damaged repository is followed by the next.
    #[serde(default)]
    pub generation: u32,
    pub files: u64,
    /// The disk space that the files used.
    pub bytes: u64,
    /// How much the snapshot added to the repository.
    pub added_bytes: u64,
}

/// The files of a claim, with what is needed to create such a claim again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClaimBackup {
    pub claim: ClaimName,
    pub uid: String,
    pub files: ResticSnapshot,
    pub consistency: Consistency,
    /// The requested size, as a Kubernetes quantity such as `10Gi`.
    pub size: String,
    pub access_modes: Vec<String>,
    pub storage_class: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// Only those of Helm and of backups.
    pub annotations: BTreeMap<String, String>,
    pub check: Option<DataCheck>,
}

/// The last restore into a claim. It is an annotation of the `PersistentVolume`, which neither tenants nor nodes can set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRestore {
    /// The claim's UID, because a retained volume can pass to another claim.
    pub uid: String,
    pub at: Timestamp,
    pub backup: String,
    /// The other cluster that has taken the backup.
    pub from_cluster: Option<ClusterId>,
}

impl LastRestore {
    pub const ANNOTATION: &str = "castrum.internal/last-restore";

    /// Reads the `annotations` of the volume of the claim `uid`.
    pub fn read(annotations: &BTreeMap<String, String>, uid: &str) -> Option<Self> {
        let restore: Self = serde_json::from_str(annotations.get(Self::ANNOTATION)?).ok()?;
        (restore.uid == uid).then_some(restore)
    }

    pub fn is_from(&self, backup: &Backup) -> bool {
        backup.name == self.backup && self.from_cluster.as_ref().is_none_or(|id| *id == backup.cluster)
    }

    /// Whether the claim's `newest` backup is missing, or has data that this restore has replaced.
    pub fn supersedes(&self, newest: Option<&Backup>) -> bool {
        newest.is_none_or(|backup| backup.taken_at < self.at && !self.is_from(backup))
    }
}

/// How the files of a claim were read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "method", rename_all = "snake_case")]
pub enum Consistency {
    /// From a clone that was made while all pods of the claim were frozen, or while it had none.
    Frozen { pause_millis: u64 },
    /// From a `VolumeSnapshot` of the CSI driver.
    Snapshot,
    /// At different times, while pods could write.
    Live {
        /// Why no clone was possible, with a hint. Null if the claim's owner has asked for this method.
        cause: Option<String>,
    },
}

/// The command with which the owner of a claim tests restored files, and the container that ran when the backup was taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DataCheck {
    pub command: Vec<String>,
    #[serde(default)]
    pub container: String,
    pub image: String,
    /// The names of the pod's `imagePullSecrets`, in the claim's namespace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pull_secrets: Vec<String>,
    pub runtime_class: Option<String>,
    /// Whether the pod had a user namespace of its own.
    pub has_user_namespace: bool,
    pub user: Option<i64>,
    pub group: Option<i64>,
    pub supplemental_groups: Vec<i64>,
    /// The container's capabilities that a check may have, such as `CHOWN`.
    #[serde(default)]
    pub capabilities: Vec<String>,
    /// The container's limits for `cpu` and `memory`, as Kubernetes quantities.
    pub limits: BTreeMap<String, String>,
    pub mounts: Vec<CheckMount>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CheckMount {
    /// The name of a claim in the same namespace.
    pub claim: String,
    pub path: String,
    pub sub_path: Option<String>,
}

/// The result of the last test of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum Verification {
    /// The data is stored, and its structure is intact. It has not been restored.
    Readable,
    Restored {
        at: Timestamp,
        restore_millis: u64,
        /// Whether a check has accepted the restored data. False if the subject declares none.
        checked: bool,
    },
    /// The test could not run, for example for lack of room. That says nothing about the backup.
    NotVerified { at: Timestamp, cause: String },
    /// The backup is damaged, or its check has rejected the data.
    Failed { at: Timestamp, cause: String },
}

impl Verification {
    /// When the test ended.
    pub fn at(&self) -> Option<Timestamp> {
        match self {
            Self::Readable => None,
            Self::Restored { at, .. } | Self::NotVerified { at, .. } | Self::Failed { at, .. } => Some(*at),
        }
    }
}
