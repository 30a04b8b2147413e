//! The files of a restic repository in a backup store. They have restic's usual layout, so restic can also read them directly.
//!
//! Each claim has its own repository and password, so that a node can read the backups only of the volumes that it has had.
//! See <https://restic.readthedocs.io/en/stable/100_references.html#repository-layout>.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use castrum_artifacts::atomic;
use castrum_config::blueprint::StateBackendConfig;
use castrum_model::names::{ClusterId, Digest};
use castrum_planner::software::Volume;

use super::{BackupFileError, BackupStore};
use crate::store::{BackendError, Bucket, RemoteState, StateBackend as _, StateError, WriteCondition};

/// The directories whose files are stored. Restic's locks are not.
const DIRECTORIES: [&str; 4] = ["data", "index", "keys", "snapshots"];

/// A file of a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepositoryFile {
    Config,
    /// A file whose name is the SHA-256 of its content.
    Hashed {
        directory: &'static str,
        digest: Digest,
    },
}

impl RepositoryFile {
    pub fn snapshot(id: &Digest) -> Self {
        Self::Hashed { directory: "snapshots", digest: id.clone() }
    }

    /// Parses `config` or `DIRECTORY/DIGEST`.
    pub fn parse(text: &str) -> Option<Self> {
        if text == "config" {
            return Some(Self::Config);
        }
        let (directory, digest) = text.split_once('/')?;
        let directory = DIRECTORIES.into_iter().find(|known| *known == directory)?;
        Some(Self::Hashed { directory, digest: digest.parse().ok()? })
    }

    /// Whether `bytes` can be this file's content.
    pub fn matches(&self, bytes: &[u8]) -> bool {
        match self {
            Self::Config => true,
            Self::Hashed { digest, .. } => {
                let mut checksum = super::Checksum::default();
                checksum.update(bytes);
                checksum.finish().1 == *digest
            }
        }
    }

    fn path(&self) -> String {
        match self {
            Self::Config => "config".to_owned(),
            Self::Hashed { directory: "data", digest } => {
                format!("data/{}/{}", &digest.as_str()[..2], digest.as_str())
            }
            Self::Hashed { directory, digest } => format!("{directory}/{}", digest.as_str()),
        }
    }
}

pub struct Repository {
    /// The repository's path in the backup store.
    prefix: String,
    /// The repository's location, for messages.
    location: String,
    storage: Storage,
}

enum Storage {
    Directory(PathBuf),
    /// Writes need the state's lease.
    Bucket(Bucket, Arc<RemoteState>),
}

impl Repository {
    /// The repository for a claim of `cluster`, or without one, for its images. It need not exist. `bucket` is the
    /// blueprint's `state`.
    pub fn open(
        store: &BackupStore,
        bucket: Option<&StateBackendConfig>,
        cluster: &ClusterId,
        claim: Option<&Volume>,
    ) -> Result<Self, BackupFileError> {
        // The metadata of a backup is not authenticated when it is listed.
        let is_name = |text: &String| !text.is_empty() && !text.starts_with('.') && !text.contains('/');
        let prefix = match claim {
            None => format!("restic/{cluster}/images"),
            Some(claim) if is_name(&claim.namespace) && is_name(&claim.name) => {
                format!("restic/{cluster}/volumes/{claim}")
            }
            Some(claim) => return Err(BackupFileError::NotABackup(claim.to_string().into())),
        };

        let (root, storage) = match store {
            BackupStore::Directory(directory) => (store.name(), Storage::Directory(directory.clone())),
            BackupStore::Remote(remote, _) => {
                let bucket = Bucket::open_for_large_objects(bucket.expect("remote state has a bucket"))?;
                (remote.name(), Storage::Bucket(bucket, Arc::clone(remote)))
            }
        };
        Ok(Self { location: format!("{root}/{prefix}"), prefix, storage })
    }

    pub fn location(&self) -> &str {
        &self.location
    }

    fn key(&self, file: &RepositoryFile) -> String {
        format!("{}/{}", self.prefix, file.path())
    }

    /// The files in one of restic's directories, such as `snapshots`, each with its size in bytes.
    pub async fn list(&self, directory: &str) -> Result<BTreeMap<Digest, u64>, BackupFileError> {
        if !DIRECTORIES.contains(&directory) {
            return Ok(BTreeMap::new());
        }
        let prefix = format!("{}/{directory}", self.prefix);
        let sizes = match &self.storage {
            Storage::Directory(root) => on_disk(root.join(prefix), sizes_below).await?.unwrap_or_default(),
            Storage::Bucket(bucket, _) => bucket.sizes(&prefix).await?,
        };
        Ok(sizes
            .iter()
            .filter_map(|(path, size)| Some((path.rsplit('/').next()?.parse().ok()?, *size)))
            .collect())
    }

    /// The file's size in bytes; `None` if it does not exist.
    pub async fn size(&self, file: &RepositoryFile) -> Result<Option<u64>, BackupFileError> {
        match &self.storage {
            Storage::Directory(root) => {
                on_disk(root.join(self.key(file)), |path| Ok(path.metadata()?.len())).await
            }
            Storage::Bucket(bucket, _) => Ok(bucket.size(&self.key(file)).await?),
        }
    }

    /// Reads a file, or the part of `range` that it has; `None` if it does not exist.
    pub async fn read(
        &self,
        file: &RepositoryFile,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>, BackupFileError> {
        let key = self.key(file);
        match (&self.storage, range) {
            (Storage::Directory(root), range) => {
                on_disk(root.join(key), move |path| read_range(path, &range.unwrap_or(0..u64::MAX))).await
            }
            (Storage::Bucket(bucket, _), Some(range)) => Ok(bucket.read_range(&key, range).await?),
            (Storage::Bucket(bucket, _), None) => Ok(bucket.read(&key).await?.map(|object| object.bytes)),
        }
    }

    /// Durably creates a file. An existing one stays as it is.
    pub async fn create(&self, file: &RepositoryFile, bytes: Bytes) -> Result<(), BackupFileError> {
        let key = self.key(file);
        match &self.storage {
            Storage::Directory(root) => {
                let path = root.join(key);
                let write =
                    move |path: &Path| match atomic::persist_new(atomic::stage(path, &bytes, 0o600)?, path) {
                        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                        result => result,
                    };
                let gone =
                    || BackupFileError::File { path: path.clone(), source: io::ErrorKind::NotFound.into() };
                on_disk(path.clone(), write).await?.ok_or_else(gone)
            }
            Storage::Bucket(bucket, state) => {
                state.require_lease()?;
                match bucket.write(&key, bytes, WriteCondition::Absent).await {
                    Ok(_) | Err(BackendError::Conflict { .. }) => Ok(()),
                    Err(error) => Err(error.into()),
                }
            }
        }
    }

    /// Succeeds if the file does not exist.
    pub async fn remove(&self, file: &RepositoryFile) -> Result<(), BackupFileError> {
        let key = self.key(file);
        match &self.storage {
            Storage::Directory(root) => on_disk(root.join(key), |path| fs::remove_file(path)).await.map(drop),
            Storage::Bucket(bucket, state) => {
                state.require_lease()?;
                Ok(bucket.remove(&key).await?)
            }
        }
    }
}

impl From<BackendError> for BackupFileError {
    fn from(error: BackendError) -> Self {
        StateError::from(error).into()
    }
}

/// Runs blocking file access. Returns `None` if the path does not exist.
async fn on_disk<T: Send + 'static>(
    path: PathBuf,
    access: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<Option<T>, BackupFileError> {
    let task = tokio::task::spawn_blocking(move || match access(&path) {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(BackupFileError::File { path, source }),
    });
    task.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}

fn sizes_below(directory: &Path) -> io::Result<BTreeMap<String, u64>> {
    let mut sizes = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // Restic may delete a file meanwhile.
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => sizes.extend(sizes_below(&entry.path())?),
            Ok(metadata) => {
                sizes.insert(entry.file_name().to_string_lossy().into_owned(), metadata.len());
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(sizes)
}

fn read_range(path: &Path, range: &Range<u64>) -> io::Result<Bytes> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(range.start))?;
    let mut bytes = Vec::new();
    file.take(range.end.saturating_sub(range.start)).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}
