//! Backups of replicated stores such as etcd, stored outside the cluster.
//!
//! ```text
//! healthy master ──snapshot──▶ encrypted temp file ──▶ test restore on a master ──▶ backup store
//! ```
//!
//! The snapshot is streamed through this process and never written to the local disk in plaintext. A backup
//! that fails verification is discarded. The user can skip verification.

pub(crate) mod cluster;
mod error;
pub(crate) mod files;
mod hooks;
pub(crate) mod releases;
mod restic;
pub(crate) mod schedule;
mod script;

use std::fs::File;
use std::path::Path;
use std::slice;

use castrum_config::stack::ScriptKind;
use castrum_model::names::{ComponentName, Digest, Timestamp};
use castrum_planner::backup::{Backup, healthy_masters, masters, running_version, script};
use castrum_planner::desired::Desired;
use castrum_planner::lock::ClusterRecord;
use castrum_planner::observed::Observed;
use castrum_state::backup::{
    BackupFileError, BackupReader, BackupStore, BackupWriter, Checksum, backup_name, unlocks,
};
use castrum_state::keyring::{KeyringFile, Unlock};

use crate::fleet::RealFleet;
use crate::reconcile::reach;
use crate::script::ScriptRunner;
use script::SnapshotHeader;

pub use error::BackupError;
pub(crate) use hooks::ReleaseHooks;

/// An observed cluster whose backups can be created and verified.
pub(crate) struct BackupContext<'a> {
    pub desired: Desired,
    pub observed: Observed,
    pub record: ClusterRecord,
    pub fleet: RealFleet,
    /// Backups are encrypted with the same key as this keyring.
    pub keyring: KeyringFile,
    /// The value for [`Backup::seed`].
    pub seed: Option<Digest>,
    pub store: &'a BackupStore,
    /// Receives progress messages.
    pub progress: Box<dyn Fn(String) + Sync + 'a>,
}

impl BackupContext<'_> {
    /// Snapshots `component` on a healthy master, test-restores it if `verify`, and stores the backup.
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
            chart: None,
            version: running_version(
                &self.desired,
                &self.observed,
                &self.record.pins,
                component,
                master.node,
            ),
            node: master.node.clone(),
            members: masters(&self.desired).cloned().collect(),
            taken_at: now,
            size: header.size,
            sha256: header.sha256,
            content: header.content,
            verified: verify,
            seed: self.seed.clone(),
            files: None,
        };
        let metadata = self.receive(&master, path, draft.as_file(), describe).await?;

        if verify {
            let file = File::open(path).map_err(BackupFileError::file(path))?;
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
        self.test_restore(&metadata, &master, &unlocks(&self.desired.cluster)?, &path, file).await?;
        Ok(metadata)
    }

    /// Connects to the first reachable master on which the component is healthy.
    async fn connect_to_master<'s>(
        &'s self,
        component: &'s ComponentName,
    ) -> Result<ScriptRunner<'s>, BackupError> {
        let Self { desired, observed, .. } = self;
        let mut last_error = BackupError::NoMaster { component: component.clone() };
        for node in healthy_masters(desired, observed, component) {
            let Some(endpoint) = reach(node, &desired.nodes[node], desired, observed) else { continue };
            match self.fleet.session(&endpoint).await {
                Ok(session) => return Ok(ScriptRunner { session, node, component }),
                Err(failure) => {
                    last_error = BackupError::Node { node: node.clone(), failure: failure.into() }
                }
            }
        }
        Err(last_error)
    }

    fn script(&self, master: &ScriptRunner<'_>, kind: ScriptKind) -> Result<String, BackupError> {
        let script = script(&self.desired, &self.observed, master.node, master.component, kind)?;
        script.ok_or_else(|| BackupError::NoMaster { component: master.component.clone() })
    }

    /// Takes a snapshot on `master` and encrypts it into `file`. Fails unless it has the size and digest that
    /// the master announced.
    async fn receive(
        &self,
        master: &ScriptRunner<'_>,
        path: &Path,
        file: &File,
        describe: impl Fn(SnapshotHeader) -> Backup,
    ) -> Result<Backup, BackupError> {
        let (header, mut output) = master.snapshot(&self.script(master, ScriptKind::Snapshot)?).await?;
        let metadata = describe(header);
        let mut checksum = Checksum::default();
        let mut writer = BackupWriter::new(&self.keyring, &metadata, path, file)?;
        while let Some(bytes) = output.next().await? {
            checksum.update(&bytes);
            writer.write(&bytes)?;
        }
        writer.finish()?;
        checksum.compare(&metadata).map_err(|reason| master.invalid_output(reason))?;
        Ok(metadata)
    }

    /// Restores a backup in a scratch directory on the master. Fails if the summary of the restored data
    /// differs from the one in `metadata`.
    async fn test_restore(
        &self,
        metadata: &Backup,
        master: &ScriptRunner<'_>,
        unlocks: &[Unlock],
        path: &Path,
        file: File,
    ) -> Result<(), BackupError> {
        (self.progress)(format!("{}: verifying {} on {}", metadata.component, metadata.name, master.node));
        let script = self.script(master, ScriptKind::Verify)?;
        let (chunks, decryption) = BackupReader::new(unlocks, path, file)?.stream(metadata)?;
        let found = master.verify(&script, chunks).await;
        // A damaged file also makes the script fail, so report the damage first.
        decryption.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
        let mismatch = metadata.describe_mismatch(&found?);
        mismatch.map_or(Ok(()), |reason| {
            Err(BackupFileError::Mismatch { name: metadata.name.clone(), reason }.into())
        })
    }
}
