//! Backups of quorum stores such as etcd, stored outside the cluster.
//!
//! ```text
//! healthy master ──snapshot──▶ encrypted temp file ──▶ test restore on a master ──▶ backup store
//! ```
//!
//! The snapshot is streamed through this process and never written to the local disk in plaintext. A backup
//! that fails verification is discarded. The user can skip verification.

mod error;
mod file;
mod script;
mod snapshots;
mod store;
#[cfg(test)]
pub(crate) mod tests;

use std::fs::File;
use std::path::Path;
use std::slice;

use castrum_config::stack::ScriptKind;
use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_planner::backup::{Backup, healthy_masters, masters, running_version, script};
use castrum_planner::desired::Desired;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_transport::Session;

pub use error::BackupError;
use file::{BackupReader, Checksum};
pub use file::{BackupWriter, authenticate};
use script::{ScriptRunner, SnapshotHeader, SnapshotPart};
pub use snapshots::Snapshots;
pub use store::{BackupEntry, BackupStore};

use crate::keyring::{KeyringFile, Unlock};
use crate::reconcile::reach;
use castrum_provider::{Failure, NodeEndpoint};

/// Opens SSH sessions to nodes.
#[async_trait::async_trait]
pub trait SshAccess: Sync {
    /// Logs in to a node.
    async fn session(&self, reach: &NodeEndpoint) -> Result<Session, Failure>;
}

/// The context for creating and verifying backups.
pub struct BackupContext<'a> {
    /// The desired state of the cluster.
    pub desired: &'a Desired,
    /// The observed state of the cluster.
    pub observed: &'a Observed,
    /// The lock file, for the pinned versions.
    pub lock: &'a Lock,
    /// SSH access to the masters.
    pub fleet: &'a dyn SshAccess,
    /// Backups are encrypted with the same key as this keyring.
    pub keyring: &'a KeyringFile,
    /// The backup store.
    pub store: &'a BackupStore,
    /// Receives progress messages.
    pub progress: &'a (dyn Fn(String) + Sync),
}

/// An SSH session to the master that runs the backup scripts.
struct MasterSession<'a> {
    node: &'a NodeName,
    session: Session,
}

impl BackupContext<'_> {
    /// Creates a backup of `component` with the timestamp `now`. Test-restores it if `verify` is set.
    pub async fn create(
        &self,
        component: &ComponentName,
        now: Timestamp,
        verify: bool,
    ) -> Result<Backup, BackupError> {
        let master = self.connect_to_master(component).await?;
        (self.progress)(format!("{component}: taking a snapshot on {}", master.node));
        let draft = self.store.create_temp_file()?;
        let path = draft.path();
        let describe = |header: SnapshotHeader| Backup {
            name: backup_name(component, now),
            cluster: self.desired.cluster.clone(),
            cluster_name: self.desired.name.clone(),
            component: component.clone(),
            version: running_version(self.desired, self.observed, &self.lock.pins, component, master.node),
            node: master.node.clone(),
            members: masters(self.desired).cloned().collect(),
            taken_at: now,
            size: header.size,
            sha256: header.sha256,
            content: header.content,
            verified: verify,
        };
        let metadata = self.receive(component, &master, path, draft.as_file(), describe).await?;
        if verify {
            let file = File::open(path).map_err(BackupError::file(path))?;
            self.test_restore(&metadata, &master, slice::from_ref(self.keyring.unlock()), path, file).await?;
        }
        self.store.commit(draft, &metadata)?;
        Ok(metadata)
    }

    /// Verifies a stored backup: decrypts the whole file and test-restores it on a master.
    pub async fn verify(&self, name: &str) -> Result<Backup, BackupError> {
        let metadata = self.store.metadata(name)?;
        let master = self.connect_to_master(&metadata.component).await?;
        let (path, file) = self.store.open(name)?;
        self.test_restore(&metadata, &master, &file::unlocks(&self.desired.cluster)?, &path, file).await?;
        Ok(metadata)
    }

    /// Connects to the first reachable master on which the component is healthy.
    async fn connect_to_master(&self, component: &ComponentName) -> Result<MasterSession<'_>, BackupError> {
        let mut last_error = BackupError::NoMaster { component: component.clone() };
        for node in healthy_masters(self.desired, self.observed, component) {
            let declared = &self.desired.nodes[node];
            let Some(reach) = reach(node, declared, self.desired, self.observed) else { continue };
            match self.fleet.session(&reach).await {
                Ok(session) => return Ok(MasterSession { node, session }),
                Err(failure) => {
                    last_error = BackupError::Node { node: node.clone(), failure: Box::new(failure) }
                }
            }
        }
        Err(last_error)
    }

    fn script(
        &self,
        component: &ComponentName,
        kind: ScriptKind,
        node: &NodeName,
    ) -> Result<String, BackupError> {
        let script = script(self.desired, self.observed, node, component, kind)?;
        script.ok_or_else(|| BackupError::NoMaster { component: component.clone() })
    }

    /// Streams a snapshot into an encrypted file, and checks its size and digest against the header.
    async fn receive(
        &self,
        component: &ComponentName,
        master: &MasterSession<'_>,
        path: &Path,
        file: &File,
        describe: impl Fn(SnapshotHeader) -> Backup,
    ) -> Result<Backup, BackupError> {
        let script = self.script(component, ScriptKind::Snapshot, master.node)?;
        let runner = ScriptRunner { session: &master.session, node: master.node, component };
        let (mut started, mut checksum) = (None, Checksum::new());
        let sink = |received: SnapshotPart<'_>| -> Result<(), BackupError> {
            match received {
                SnapshotPart::Header(header) => {
                    let metadata = describe(header);
                    started = Some((BackupWriter::new(self.keyring, &metadata, path, file)?, metadata));
                }
                SnapshotPart::Bytes(bytes) => {
                    checksum.update(bytes);
                    if let Some((writer, _)) = &mut started {
                        writer.write(bytes)?;
                    }
                }
            }
            Ok(())
        };
        runner.snapshot(&script, sink).await?;
        let invalid_output =
            |why: String| BackupError::InvalidOutput { node: master.node.clone(), reason: why };
        let (writer, metadata) =
            started.ok_or_else(|| invalid_output("the snapshot header is missing".to_owned()))?;
        writer.finish()?;
        checksum.compare(&metadata).map_err(invalid_output)?;
        Ok(metadata)
    }

    /// Restores a backup in a scratch directory on the master, and compares the result with `metadata`.
    async fn test_restore(
        &self,
        metadata: &Backup,
        master: &MasterSession<'_>,
        unlocks: &[Unlock],
        path: &Path,
        file: File,
    ) -> Result<(), BackupError> {
        (self.progress)(format!("{}: verifying {} on {}", metadata.component, metadata.name, master.node));
        let script = self.script(&metadata.component, ScriptKind::Verify, master.node)?;
        let differs = |why: String| BackupError::Mismatch { name: metadata.name.clone(), reason: why };
        let reader = BackupReader::new(unlocks, path, file)?;
        if reader.metadata != *metadata {
            return Err(differs("the file header describes a different backup".to_owned()));
        }
        let (chunks, decryption) = reader.stream();
        let runner =
            ScriptRunner { session: &master.session, node: master.node, component: &metadata.component };
        let found = runner.verify(&script, chunks).await;
        // A damaged file also makes the script fail, so report the damage first.
        decryption.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
        metadata.describe_mismatch(&found?).map_or(Ok(()), |why| Err(differs(why)))
    }
}

/// Returns a backup name such as `etcd-20261126T233012Z`.
fn backup_name(component: &ComponentName, at: Timestamp) -> String {
    let millis = i64::try_from(at.0).unwrap_or(i64::MAX);
    let at = jiff::Timestamp::from_millisecond(millis).unwrap_or_default();
    format!("{component}-{}", at.strftime("%Y%m%dT%H%M%SZ"))
}
