//! Backups of what quorum stores hold, off the nodes.
//!
//! ```text
//! a healthy master ──snapshot──▶ sealed draft ──▶ opened again, brought to life beside the cluster, compared ──▶ its name
//! ```
//!
//! The data passes through this process piece by piece and is never in the clear on its disk. What cannot be verified is no
//! backup, unless somebody asked not to verify it, and nothing is kept of it.

mod error;
mod remote;
mod shelf;
mod snapshots;

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use bytes::Bytes;
use castrum_config::stack::ScriptKind;
use castrum_model::names::{ComponentName, Digest, NodeName, Timestamp};
use castrum_planner::backup::{Backup, masters, running_version, script, sources};
use castrum_planner::desired::Desired;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_transport::Session;
use ring::digest::{Context as Hash, SHA256};
use ring::rand::SystemRandom;
use tokio::sync::mpsc;

pub use error::BackupError;
use remote::{Announced, Place, Received};
pub use shelf::{ENDING, Listed, Shelf};
pub use snapshots::{Snapshots, opener};

use crate::engine::reach;
use crate::fleet::RealFleet;
use crate::keyring::{KeyringFile, Opener, Sealer};

/// What backups are taken with.
pub struct Taking<'a> {
    /// The cluster as it shall be.
    pub desired: &'a Desired,
    /// The cluster as it is.
    pub observed: &'a Observed,
    /// What is pinned.
    pub lock: &'a Lock,
    /// How masters are reached.
    pub fleet: &'a RealFleet,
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
        let mut draft = self.shelf.draft()?;
        let path = draft.path().to_owned();
        let describe = |announced: Announced| Backup {
            name: name_of(component, now),
            cluster: self.desired.cluster.clone(),
            cluster_name: self.desired.name.clone(),
            component: component.clone(),
            version: running_version((self.desired, self.observed), self.lock, (component, master.node)),
            node: master.node.clone(),
            members: masters(self.desired).cloned().collect(),
            taken_at: now,
            size: announced.size,
            sha256: announced.sha256,
            content: announced.content,
            verified: verify,
        };
        let about = self.receive(component, &master, (&path, draft.as_file_mut()), describe).await?;
        if verify {
            let file =
                File::open(&path).map_err(|source| BackupError::File { path: path.clone(), source })?;
            self.try_out(&about, &master, (&path, file)).await?;
        }
        self.shelf.keep(draft, &about)?;
        Ok(about)
    }

    /// Verifies a backup that is there: it is opened to its end, and brought to life beside the cluster.
    pub async fn verify(&self, name: &str) -> Result<Backup, BackupError> {
        let about = self.shelf.about(name)?;
        let master = self.master(&about.component).await?;
        let (path, file) = self.shelf.open(name)?;
        self.try_out(&about, &master, (&path, file)).await?;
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
        (component, kind): (&ComponentName, ScriptKind),
        node: &NodeName,
    ) -> Result<String, BackupError> {
        let script = script(self.desired, self.observed, node, (component, kind))?;
        script.ok_or_else(|| BackupError::NoMaster { component: component.clone() })
    }

    /// Takes a snapshot into a sealed file, and compares its bytes with what was announced of them.
    async fn receive(
        &self,
        component: &ComponentName,
        master: &Master<'_>,
        (path, file): (&Path, &mut File),
        describe: impl Fn(Announced) -> Backup,
    ) -> Result<Backup, BackupError> {
        let script = self.script((component, ScriptKind::Take), master.node)?;
        let place = Place { session: &master.session, node: master.node, component };
        let (mut sealer, mut about, mut count) = (None, None, Count::new());
        let mut out = Some(file);
        place
            .take(&script, |received| {
                match received {
                    Received::Announced(announced) => {
                        let described = describe(announced);
                        let value = to_value(&described)?;
                        if let Some(out) = out.take() {
                            let rng = SystemRandom::new();
                            sealer = Some(Sealer::begin(self.keyring, value, &rng, (path, out))?);
                        }
                        about = Some(described);
                    }
                    Received::Bytes(bytes) => {
                        count.take(bytes);
                        if let Some(sealer) = &mut sealer {
                            sealer.write(bytes)?;
                        }
                    }
                }
                Ok(())
            })
            .await?;
        let torn = |why: String| BackupError::Torn { node: master.node.clone(), why };
        let (Some(sealer), Some(about)) = (sealer, about) else {
            return Err(torn("it announces nothing".to_owned()));
        };
        sealer.finish()?;
        count.compare(&about).map_err(torn)?;
        Ok(about)
    }

    /// Opens a sealed file to its end, and has the master find in it what `about` says.
    async fn try_out(
        &self,
        about: &Backup,
        master: &Master<'_>,
        (path, file): (&Path, File),
    ) -> Result<(), BackupError> {
        (self.say)(format!("{}: {} is verified on {}", about.component, about.name, master.node));
        let script = self.script((&about.component, ScriptKind::Verify), master.node)?;
        let differs = |why: String| BackupError::Differs { name: about.name.clone(), why };
        let opener = Opener::begin(self.keyring, path, BufReader::new(file))?;
        if *opener.about() != to_value(about)? {
            return Err(differs("it describes another one".to_owned()));
        }
        let (send, pieces) = mpsc::channel(4);
        let opening = tokio::task::spawn_blocking(move || opened(opener, &send));
        let place = Place { session: &master.session, node: master.node, component: &about.component };
        let found = place.verify(&script, pieces).await;
        // Where the file is at fault, the script could only fail.
        let count = opening.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
        let found = found?;
        count.compare(about).map_err(differs)?;
        about.differs(&found).map_or(Ok(()), |why| Err(differs(why)))
    }
}

/// Opens a sealed file to its end: what it says of itself, if every byte of it is as it was written.
pub fn whole(keyring: &KeyringFile, path: &Path, file: File) -> Result<Backup, BackupError> {
    let mut opener = Opener::begin(keyring, path, BufReader::new(file))?;
    let name = || path.display().to_string();
    let about: Backup = serde_json::from_value(opener.about().clone())
        .map_err(|source| BackupError::About { name: name(), source })?;
    let mut count = Count::new();
    while let Some(piece) = opener.piece()? {
        count.take(&piece);
    }
    count.compare(&about).map_err(|why| BackupError::Differs { name: name(), why })?;
    Ok(about)
}

/// Sends what a sealed file holds, and counts it. It is opened to its end even where nobody listens any more.
fn opened(mut opener: Opener<BufReader<File>>, send: &mpsc::Sender<Bytes>) -> Result<Count, BackupError> {
    let mut count = Count::new();
    while let Some(piece) = opener.piece()? {
        count.take(&piece);
        let _ = send.blocking_send(Bytes::copy_from_slice(&piece));
    }
    Ok(count)
}

/// Counts and digests bytes.
struct Count {
    size: u64,
    hash: Hash,
}

impl Count {
    fn new() -> Self {
        Self { size: 0, hash: Hash::new(&SHA256) }
    }

    fn take(&mut self, bytes: &[u8]) {
        self.size += bytes.len() as u64;
        self.hash.update(bytes);
    }

    /// In what these bytes are not those of the backup.
    fn compare(self, about: &Backup) -> Result<(), String> {
        if self.size != about.size {
            return Err(format!("{} bytes, and {} were announced", self.size, about.size));
        }
        let mut digest = [0; 32];
        digest.copy_from_slice(self.hash.finish().as_ref());
        if Digest::from_bytes(digest) == about.sha256 {
            Ok(())
        } else {
            Err("its digest is another".to_owned())
        }
    }
}

fn to_value(about: &Backup) -> Result<serde_json::Value, BackupError> {
    serde_json::to_value(about).map_err(|source| BackupError::About { name: about.name.clone(), source })
}

/// `etcd-20261126T233012Z`.
fn name_of(component: &ComponentName, at: Timestamp) -> String {
    let millis = i64::try_from(at.0).unwrap_or(i64::MAX);
    let at = jiff::Timestamp::from_millisecond(millis).unwrap_or_default();
    format!("{component}-{}", at.strftime("%Y%m%dT%H%M%SZ"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_named_after_its_component_and_time() {
        let name = name_of(&"etcd".parse().expect("a name"), Timestamp(1_795_735_812_345));
        assert_eq!(name, "etcd-20261126T233012Z");
        assert!(castrum_planner::backup::is_backup_name(&name));
    }
}
