//! Project state: the blueprint, `castrum.lock`, and `.castrum/` with the journal, the keyring and the command lock.
//!
//! Files are written whole or not at all. Deleting `.castrum/` loses history and the keyring, never the cluster.
//!
//! A blueprint may name an object store for its state. Then the lease, the keyring, the journal and the lock file that
//! counts lie there (see [`Shared`]), and `castrum.lock` beside the blueprint is a copy for version control.

mod backend;
mod blueprint_file;
mod bucket;
mod file_lock;
mod journal;
mod lease;
mod lease_guard;
mod lease_renewal;
mod lock_history;
mod remote;
mod remote_journal;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use castrum_config::blueprint::StatePlace;
use castrum_model::names::{ClusterId, ClusterName, Digest};
use castrum_planner::event::{Event, What};
use castrum_planner::lock::{Lock, LockError};
use castrum_provider::Clock as _;
use ring::rand::{SecureRandom, SystemRandom};

use crate::clock::SystemClock;

pub use backend::{Kept, Place, PlaceError, Version, When};
pub use blueprint_file::{ReadBlueprintError, is_stream, read_blueprint};
pub use bucket::Bucket;
use castrum_artifacts::atomic;
pub use file_lock::{Guard, Holder};
pub use journal::{Journal, read_journal, runs};
pub use lease::Lease;
pub(crate) use lease::Pinned;
pub use lease_guard::{Gone, Tenure};
pub use lease_renewal::{TakeError, told};
use lock_history::{Lineage, lineage};
pub use remote::Shared;

/// Why the project folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ProjectError {
    /// A file cannot be read.
    #[error("cannot read `{}`", path.display())]
    Read {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A file cannot be written.
    #[error("cannot write `{}`", path.display())]
    Write {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The lock file cannot be used.
    #[error("`{}` cannot be used", path.display())]
    Lock {
        /// Which.
        path: PathBuf,
        /// Why.
        source: LockError,
    },
    /// The lock file belongs to another cluster than the blueprint.
    #[error("the lock file `{}` belongs to the cluster `{locked}`, but the blueprint declares `{declared}`", path.display())]
    OtherCluster {
        /// The lock file, in the project directory or in the state bucket.
        path: PathBuf,
        /// The name in the lock file.
        locked: ClusterName,
        /// The name in the blueprint.
        declared: ClusterName,
    },
    /// Another command is at work.
    #[error("another command is at work on this cluster: {holder}")]
    Held {
        /// Who.
        holder: String,
    },
    /// The system gives no random numbers.
    #[error("the system gives no random numbers")]
    Random,
    /// The place of the state cannot be used.
    #[error(transparent)]
    State(#[from] StateError),
    /// The lock file here and the one in the place of the state are two histories.
    #[error("`{}` and the lock file in `{place}` are not of one history", path.display())]
    Strayed {
        /// The one here.
        path: PathBuf,
        /// The place.
        place: String,
    },
}

/// Why the state in an object store cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The place.
    #[error(transparent)]
    Place(#[from] PlaceError),
    /// The lease that this command had.
    #[error(transparent)]
    Gone(#[from] Gone),
    /// Something was to be written without a lease.
    #[error("nothing is written to `{place}` without its lease")]
    NoLease {
        /// The place.
        place: String,
    },
    /// The thread of the network cannot be started.
    #[error("cannot start the thread that speaks to the place of the state")]
    Thread(#[source] io::Error),
}

impl StateError {
    /// What a person can do about it.
    pub fn remedy(&self) -> String {
        match self {
            Self::Place(error) => error.remedy().to_owned(),
            Self::Gone(_) => {
                "wait until the other has ended; the next `castrum apply` goes on from there".to_owned()
            }
            Self::NoLease { .. } | Self::Thread(_) => "run it again".to_owned(),
        }
    }
}

/// One project folder.
#[derive(Debug)]
pub struct Project {
    blueprint: PathBuf,
    folder: PathBuf,
    writing: Mutex<()>,
    shared: Option<Arc<Shared>>,
    /// The cluster name in the blueprint, once that is parsed.
    name: Option<ClusterName>,
}

impl Project {
    /// The project of a blueprint file; all else is beside it.
    pub fn of(blueprint: &Path) -> Self {
        let folder = match blueprint.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
            _ => PathBuf::from("."),
        };
        Self { blueprint: blueprint.to_owned(), folder, writing: Mutex::new(()), shared: None, name: None }
    }

    /// Binds the project to the cluster `name`: reading the lock file of another cluster is an error from now on. The local
    /// lock file is checked immediately, and the one in a state bucket when the bucket is first used.
    pub fn for_cluster(self, name: &ClusterName) -> Result<Self, ProjectError> {
        let project = Self { name: Some(name.clone()), ..self };
        match project.lock_here() {
            Err(error @ ProjectError::OtherCluster { .. }) => Err(error),
            // Commands that need the lock file report other errors when they read it.
            _ => Ok(project),
        }
    }

    /// Fails if the state bucket is unreachable or holds the lock file of another cluster.
    pub fn check_bucket(&self) -> Result<(), ProjectError> {
        match self.shared.as_ref().map(|shared| self.lock_in_bucket(shared)) {
            // A damaged lock file must not prevent `unlock` or `events`.
            None | Some(Ok(_) | Err(ProjectError::Lock { .. })) => Ok(()),
            Some(Err(error)) => Err(error),
        }
    }

    /// The same project, with its state where the blueprint says. Nothing is asked yet.
    pub fn with_state(self, state: Option<&StatePlace>) -> Result<Self, StateError> {
        let Some(state) = state else { return Ok(self) };
        let bucket = Arc::new(Bucket::open(state)?);
        let shared =
            Shared::new(bucket, u64::from(state.lease_seconds) * 1000).map_err(StateError::Thread)?;
        Ok(Self { shared: Some(Arc::new(shared)), ..self })
    }

    /// The state in an object store; `None`: it is in the folder.
    pub fn shared(&self) -> Option<&Arc<Shared>> {
        self.shared.as_ref()
    }

    /// The blueprint's path.
    pub fn blueprint_path(&self) -> &Path {
        &self.blueprint
    }

    /// The project folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The blueprint's bytes; one byte more than the limit if it is too large.
    pub fn read_blueprint(&self) -> Result<Vec<u8>, ReadBlueprintError> {
        read_blueprint(&self.blueprint)
    }

    /// The folder of backups.
    pub fn backup_dir(&self) -> PathBuf {
        self.work_dir().join("backups")
    }

    /// The path of the lock file: `castrum.lock`, or `NAME.lock` beside a blueprint that is not `cluster.yaml`.
    pub fn lock_path(&self) -> PathBuf {
        match self.blueprint.file_stem().and_then(|stem| stem.to_str()) {
            None | Some("cluster" | "castrum") => self.folder.join("castrum.lock"),
            Some(stem) => self.folder.join(format!("{stem}.castrum.lock")),
        }
    }

    /// The folder of what is not kept in version control. Blueprints that lie side by side do not share it.
    pub fn work_dir(&self) -> PathBuf {
        let dir = self.folder.join(".castrum");
        match self.blueprint.file_stem().and_then(|stem| stem.to_str()) {
            None | Some("cluster" | "castrum") => dir,
            Some(stem) => dir.join(stem),
        }
    }

    /// The keyring's path.
    pub fn keyring_path(&self) -> PathBuf {
        self.work_dir().join("keyring")
    }

    /// The journal's path.
    pub fn journal_path(&self) -> PathBuf {
        self.work_dir().join("journal.jsonl")
    }

    /// Takes what was in the folder before the blueprint named a place to that place, and what counts there from it. The
    /// lease must be held.
    pub fn meet(&self) -> Result<(), ProjectError> {
        let Some(shared) = &self.shared else { return Ok(()) };
        match self.lineage(shared)? {
            Lineage::None | Lineage::Both(_) => {}
            Lineage::Here(lock) | Lineage::There(lock) => self.write_lock(&lock)?,
            Lineage::Strayed => return Err(self.strayed(shared)),
        }
        let path = self.keyring_path();
        if path.exists() && shared.pinned(Pinned::Keyring)?.is_none() {
            let sealed = fs::read(&path).map_err(|source| ProjectError::Read { path, source })?;
            shared.pin(Pinned::Keyring, &sealed)?;
        }
        Ok(())
    }

    /// Every event of the journal, and how many lines of it cannot be read.
    pub fn events(&self) -> Result<(Vec<Event>, usize), ProjectError> {
        self.events_of(false)
    }

    /// The events of the last run, and perhaps of others before it.
    pub fn last_events(&self) -> Result<Vec<Event>, ProjectError> {
        Ok(self.events_of(true)?.0)
    }

    fn events_of(&self, last: bool) -> Result<(Vec<Event>, usize), ProjectError> {
        if let Some(shared) = &self.shared {
            self.check_bucket()?;
            return Ok(journal::read_lines(shared.journal(last)?));
        }
        let path = self.journal_path();
        read_journal(&path).map_err(|source| ProjectError::Read { path, source })
    }

    /// Whether the last run of a journal is under way.
    pub fn is_under_way(&self, events: &[Event]) -> bool {
        let begun = |event: &&Event| matches!(event.what, What::RunStarted { .. });
        let Some(Event { run, .. }) = events.iter().rev().find(begun) else { return false };
        if events.iter().any(|event| event.run == *run && matches!(event.what, What::RunFinished { .. })) {
            return false;
        }
        // The lease of whoever was killed is there until somebody takes it over.
        let holds = |lease: &Lease| lease.holder.run == *run && lease.expires_at > SystemClock.now();
        let elsewhere = || self.shared.as_ref()?.lease().ok()?.filter(holds);
        Guard::is_held_by(&self.work_dir(), run) || elsewhere().is_some()
    }

    /// Reads the lock file that counts; `None` if there is none.
    pub fn read_lock(&self) -> Result<Option<Lock>, ProjectError> {
        let Some(shared) = &self.shared else { return self.lock_here() };
        match self.lineage(shared)? {
            Lineage::None => Ok(None),
            Lineage::Here(lock) | Lineage::Both(lock) | Lineage::There(lock) => Ok(Some(lock)),
            Lineage::Strayed => Err(self.strayed(shared)),
        }
    }

    fn parse_lock(&self, text: &str, path: PathBuf) -> Result<Lock, ProjectError> {
        match (Lock::from_text(text), &self.name) {
            (Ok(lock), Some(name)) if lock.pins.cluster_name != *name => Err(ProjectError::OtherCluster {
                path,
                locked: lock.pins.cluster_name,
                declared: name.clone(),
            }),
            (parsed, _) => parsed.map_err(|source| ProjectError::Lock { path, source }),
        }
    }

    fn lock_in_bucket(&self, shared: &Shared) -> Result<Option<Lock>, ProjectError> {
        let Some(bytes) = shared.pinned(Pinned::Lock)? else { return Ok(None) };
        let path = PathBuf::from(format!("{}/lock", shared.name()));
        self.parse_lock(&String::from_utf8_lossy(&bytes), path).map(Some)
    }

    fn lineage(&self, shared: &Shared) -> Result<Lineage, ProjectError> {
        lineage(self.lock_here()?, self.lock_in_bucket(shared)?, |here| {
            Ok(shared.was_pinned(Pinned::Lock, &Digest::of(here.to_text().as_bytes()))?)
        })
    }

    fn strayed(&self, shared: &Shared) -> ProjectError {
        ProjectError::Strayed { path: self.lock_path(), place: shared.name() }
    }

    fn lock_here(&self) -> Result<Option<Lock>, ProjectError> {
        let path = self.lock_path();
        match fs::read_to_string(&path) {
            Ok(text) => self.parse_lock(&text, path).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(ProjectError::Read { path, source }),
        }
    }

    /// Writes the lock file, if it says something new. Where there is a place for state, it counts there first.
    pub fn write_lock(&self, lock: &Lock) -> Result<(), ProjectError> {
        let path = self.lock_path();
        let text = lock.to_text();
        if let Some(shared) = &self.shared {
            shared.pin(Pinned::Lock, text.as_bytes())?;
        }
        if fs::read_to_string(&path).is_ok_and(|held| held == text) {
            return Ok(());
        }
        atomic::write(&path, text.as_bytes(), 0o644).map_err(|source| ProjectError::Write { path, source })
    }

    /// Changes the lock file; concurrent changes of this process follow one another.
    pub fn update_lock<T>(&self, change: impl FnOnce(&mut Lock) -> T) -> Result<T, ProjectError> {
        let _writing = self.writing.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let path = self.lock_path();
        let missing = || ProjectError::Read { path, source: io::ErrorKind::NotFound.into() };
        let mut lock = self.read_lock()?.ok_or_else(missing)?;
        let changed = change(&mut lock);
        self.write_lock(&lock).map(|()| changed)
    }

    /// The lock of the cluster; if there is none, its id is drawn now.
    pub fn lock_or_new(&self, name: &ClusterName) -> Result<Lock, ProjectError> {
        if let Some(lock) = self.read_lock()? {
            return Ok(lock);
        }
        let mut bytes = [0; 6];
        SystemRandom::new().fill(&mut bytes).map_err(|_| ProjectError::Random)?;
        Ok(Lock::new(ClusterId::from_bytes(bytes), name.clone()))
    }

    /// Makes the working folder, readable by its owner only, and keeps it out of version control.
    pub fn make_work_dir(&self) -> Result<(), ProjectError> {
        use std::os::unix::fs::DirBuilderExt as _;
        let dir = self.work_dir();
        let make = || -> io::Result<()> {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let ignore = self.folder.join(".castrum/.gitignore");
            if !ignore.exists() {
                atomic::write(&ignore, b"*\n", 0o644)?;
            }
            Ok(())
        };
        make().map_err(|source| ProjectError::Write { path: dir.clone(), source })
    }
}
