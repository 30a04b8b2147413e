//! Snapshots on their way to masters: opened piece by piece from the sealed file, and never in the clear on this disk.

use std::collections::BTreeMap;

use bytes::Bytes;
use castrum_model::names::Digest;
use castrum_planner::lock::Lock;
use tokio::sync::mpsc;

use super::file::{BackupReader, Decryption, unlocks};
use super::{BackupError, Shelf};
use crate::state::Project;

/// The snapshots of restores that have begun, by digest, with where their backups lie.
#[derive(Debug, Default)]
pub struct Snapshots(Option<Pinned>);

#[derive(Debug)]
struct Pinned {
    shelf: Shelf,
    names: BTreeMap<Digest, String>,
}

impl Snapshots {
    /// Those that a lock file pins.
    pub fn of(lock: &Lock, project: &Project) -> Self {
        let one = |restore: &castrum_planner::lock::PendingRestore| {
            (restore.snapshot.digest.clone(), restore.backup.clone())
        };
        let names = lock.state.restores().values().map(one).collect();
        Self(Some(Pinned { shelf: Shelf::of(project, None), names }))
    }

    /// Whether a blob is the snapshot of a backup.
    pub fn holds(&self, digest: &Digest) -> bool {
        self.0.as_ref().is_some_and(|pinned| pinned.names.contains_key(digest))
    }

    /// What the snapshot holds, as it is opened; whether all of it was, the task says.
    pub fn open(&self, digest: &Digest) -> Result<(mpsc::Receiver<Bytes>, Decryption), BackupError> {
        let Some((pinned, name)) =
            self.0.as_ref().and_then(|pinned| Some((pinned, pinned.names.get(digest)?)))
        else {
            return Err(BackupError::Missing { name: digest.to_string(), shelf: String::new() });
        };
        let about = pinned.shelf.about(name)?;
        let (path, file) = pinned.shelf.open(name)?;
        let reader = BackupReader::new(&unlocks(&about.cluster)?, &path, file)?;
        if reader.about != about {
            return Err(BackupError::Differs {
                name: about.name,
                why: "it describes another one".to_owned(),
            });
        }
        Ok(reader.stream())
    }
}
