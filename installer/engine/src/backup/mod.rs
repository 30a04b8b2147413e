//! Backups of what quorum stores hold, off the nodes.
//!
//! ```text
//! a healthy master ──snapshot──▶ sealed draft ──▶ opened again, brought to life beside the cluster, compared ──▶ its name
//! ```
//!
//! The data passes through this process piece by piece and is never in the clear on its disk. What cannot be verified is no
//! backup, unless somebody asked not to verify it, and nothing is kept of it.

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
use castrum_planner::backup::{Backup, masters, running_version, script, sources};
use castrum_planner::desired::Desired;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_transport::Session;

pub use error::BackupError;
use file::{BackupReader, Checksum};
pub use file::{BackupWriter, authenticate};
use script::{Announced, Received, ScriptRunner};
pub use snapshots::Snapshots;
pub use store::{Listed, Shelf};

use crate::keyring::{KeyringFile, Unlock};
use crate::reconcile::reach;
use castrum_provider::{Failure, Reach};

/// Opens SSH sessions to nodes.
#[async_trait::async_trait]
pub trait SshAccess: Sync {
    /// Logs in to a node.
    async fn session(&self, reach: &Reach) -> Result<Session, Failure>;
}

/// What backups are taken with.
pub struct Taking<'a> {
    /// The cluster as it shall be.
    pub desired: &'a Desired,
    /// The cluster as it is.
    pub observed: &'a Observed,
    /// What is pinned.
    pub lock: &'a Lock,
    /// How masters are reached.
    pub fleet: &'a dyn SshAccess,
    /// What backups are sealed like.
    pub keyring: &'a KeyringFile,
    /// Where they lie.
    pub shelf: &'a Shelf,
    /// Told what is being done, in words.
    pub say: &'a (dyn Fn(String) + Sync),
}

/// A master to work on.
struct Master<'a> {
    node: &'a NodeName,
    session: Session,
}

impl Taking<'_> {
    /// Takes a backup of one component at `now`, and verifies it unless told otherwise.
    pub async fn take(
        &self,
        component: &ComponentName,
        now: Timestamp,
        verify: bool,
    ) -> Result<Backup, BackupError> {
        let master = self.master(component).await?;
        (self.say)(format!("{component}: a snapshot is taken on {}", master.node));
        let draft = self.shelf.draft()?;
        let path = draft.path();
        let describe = |announced: Announced| Backup {
            name: name_of(component, now),
            cluster: self.desired.cluster.clone(),
            cluster_name: self.desired.name.clone(),
            component: component.clone(),
            version: running_version(self.desired, self.observed, &self.lock.pins, component, master.node),
            node: master.node.clone(),
            members: masters(self.desired).cloned().collect(),
            taken_at: now,
            size: announced.size,
            sha256: announced.sha256,
            content: announced.content,
            verified: verify,
        };
        let about = self.receive(component, &master, path, draft.as_file(), describe).await?;
        if verify {
            let file = File::open(path).map_err(BackupError::file(path))?;
            self.test_restore(&about, &master, slice::from_ref(self.keyring.unlock()), path, file).await?;
        }
        self.shelf.keep(draft, &about)?;
        Ok(about)
    }

    /// Verifies a backup that is there: it is opened to its end, and brought to life beside the cluster.
    pub async fn verify(&self, name: &str) -> Result<Backup, BackupError> {
        let about = self.shelf.about(name)?;
        let master = self.master(&about.component).await?;
        let (path, file) = self.shelf.open(name)?;
        self.test_restore(&about, &master, &file::unlocks(&self.desired.cluster)?, &path, file).await?;
        Ok(about)
    }

    /// The first master on which the component is healthy, and that can be worked on.
    async fn master(&self, component: &ComponentName) -> Result<Master<'_>, BackupError> {
        let mut why = BackupError::NoMaster { component: component.clone() };
        for node in sources(self.desired, self.observed, component) {
            let declared = &self.desired.nodes[node];
            let Some(reach) = reach(node, declared, self.desired, self.observed) else { continue };
            match self.fleet.session(&reach).await {
                Ok(session) => return Ok(Master { node, session }),
                Err(failure) => why = BackupError::Node { node: node.clone(), failure: Box::new(failure) },
            }
        }
        Err(why)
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

    /// Takes a snapshot into a sealed file, and compares its bytes with what was announced of them.
    async fn receive(
        &self,
        component: &ComponentName,
        master: &Master<'_>,
        path: &Path,
        file: &File,
        describe: impl Fn(Announced) -> Backup,
    ) -> Result<Backup, BackupError> {
        let script = self.script(component, ScriptKind::Take, master.node)?;
        let runner = ScriptRunner { session: &master.session, node: master.node, component };
        let (mut started, mut checksum) = (None, Checksum::new());
        let sink = |received: Received<'_>| -> Result<(), BackupError> {
            match received {
                Received::Announced(announced) => {
                    let about = describe(announced);
                    started = Some((BackupWriter::new(self.keyring, &about, path, file)?, about));
                }
                Received::Bytes(bytes) => {
                    checksum.update(bytes);
                    if let Some((writer, _)) = &mut started {
                        writer.write(bytes)?;
                    }
                }
            }
            Ok(())
        };
        runner.take(&script, sink).await?;
        let torn = |why: String| BackupError::Torn { node: master.node.clone(), why };
        let (writer, about) = started.ok_or_else(|| torn("it announces nothing".to_owned()))?;
        writer.finish()?;
        checksum.compare(&about).map_err(torn)?;
        Ok(about)
    }

    /// Restores a backup in a scratch directory on the master, and compares the result with `about`.
    async fn test_restore(
        &self,
        about: &Backup,
        master: &Master<'_>,
        unlocks: &[Unlock],
        path: &Path,
        file: File,
    ) -> Result<(), BackupError> {
        (self.say)(format!("{}: {} is verified on {}", about.component, about.name, master.node));
        let script = self.script(&about.component, ScriptKind::Verify, master.node)?;
        let differs = |why: String| BackupError::Differs { name: about.name.clone(), why };
        let reader = BackupReader::new(unlocks, path, file)?;
        if reader.about != *about {
            return Err(differs("it describes another one".to_owned()));
        }
        let (chunks, decryption) = reader.stream();
        let runner =
            ScriptRunner { session: &master.session, node: master.node, component: &about.component };
        let found = runner.verify(&script, chunks).await;
        // A damaged file also makes the script fail, so report the damage first.
        decryption.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
        about.differs(&found?).map_or(Ok(()), |why| Err(differs(why)))
    }
}

/// `etcd-20261126T233012Z`.
fn name_of(component: &ComponentName, at: Timestamp) -> String {
    let millis = i64::try_from(at.0).unwrap_or(i64::MAX);
    let at = jiff::Timestamp::from_millisecond(millis).unwrap_or_default();
    format!("{component}-{}", at.strftime("%Y%m%dT%H%M%SZ"))
}
