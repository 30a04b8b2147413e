//! Snapshots on their way to masters: opened piece by piece from the sealed file, and never in the clear on this disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::PathBuf;

use bytes::Bytes;
use castrum_model::names::{ClusterId, Digest};
use castrum_planner::lock::Lock;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{BackupError, Shelf, opened};
use crate::keyring::{KeyringFile, Opener, SealedError, Unlock};
use crate::project::Project;

/// The snapshots of restores that have begun, by digest, with where their backups lie.
#[derive(Debug, Default)]
pub struct Snapshots(Option<Pinned>);

#[derive(Debug)]
struct Pinned {
    shelf: Shelf,
    names: BTreeMap<Digest, String>,
    keyring: PathBuf,
}

impl Snapshots {
    /// Those that a lock file pins.
    pub fn of(lock: &Lock, project: &Project) -> Self {
        let one = |restore: &castrum_planner::lock::LockedRestore| {
            (restore.snapshot.digest.clone(), restore.backup.clone())
        };
        let names = lock.restores.values().map(one).collect();
        let (shelf, keyring) = (Shelf::of(project, None), project.keyring_path());
        Self(Some(Pinned { shelf, names, keyring }))
    }

    /// Whether a blob is the snapshot of a backup.
    pub fn holds(&self, digest: &Digest) -> bool {
        self.0.as_ref().is_some_and(|pinned| pinned.names.contains_key(digest))
    }

    /// What the snapshot holds, as it is opened; whether all of it was, the task says.
    pub fn open(&self, digest: &Digest) -> Result<(mpsc::Receiver<Bytes>, Opening), BackupError> {
        let Some((pinned, name)) =
            self.0.as_ref().and_then(|pinned| Some((pinned, pinned.names.get(digest)?)))
        else {
            return Err(BackupError::Missing { name: digest.to_string(), shelf: String::new() });
        };
        let about = pinned.shelf.about(name)?;
        let (path, file) = pinned.shelf.open(name)?;
        let keyring = opener(&about.cluster, pinned.keyring.clone())?;
        let opener: Opener<BufReader<File>> = Opener::begin(&keyring, &path, BufReader::new(file))?;
        let (send, pieces) = mpsc::channel(4);
        let opening = tokio::task::spawn_blocking(move || {
            let count = opened(opener, &send)?;
            count.compare(&about).map_err(|why| BackupError::Differs { name: about.name.clone(), why })
        });
        Ok((pieces, opening))
    }
}

/// Opens a file in the background.
pub type Opening = JoinHandle<Result<(), BackupError>>;

/// What opens the backups of a cluster, as the environment says. Its keyring need not be there.
pub fn opener(cluster: &ClusterId, keyring: PathBuf) -> Result<KeyringFile, SealedError> {
    let env = |name: &str| std::env::var_os(name);
    let (unlock, former) = (Unlock::from_env(cluster, &env)?, Unlock::former_from_env(cluster, &env)?);
    Ok(KeyringFile::new(keyring, cluster.clone(), unlock).with_former(former))
}
