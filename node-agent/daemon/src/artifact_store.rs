//! The content-addressed store of blobs on this node.
//!
//! A blob is written to a `.part` file, and renamed to its SHA-256 digest only after it is verified and flushed. Every file
//! named by a digest can therefore be served to other nodes.

mod download;
mod fetch;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, NameError};
use tokio::sync::{Semaphore, watch};

use crate::cluster::Cluster;
use crate::host::files::{FileError, digest_of, remove};
use crate::paths::Paths;
use crate::sync::lock;

pub(crate) use download::Download;
pub use fetch::FetchError;
pub(crate) use writer::BlobWriter;

const MAX_CONCURRENT_FETCHES: usize = 4;

/// Why an operation on the artifact store failed.
#[derive(Debug, thiserror::Error)]
pub enum ArtifactStoreError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("the received data has SHA-256 {found}, expected {expected}")]
    Digest { expected: Digest, found: Digest },
    #[error("blob {digest} is corrupt on disk and will be downloaded again")]
    Damaged { digest: Digest },
    #[error("received {received} bytes for {digest}, expected {size}")]
    Size { digest: Digest, size: u64, received: u64 },
    #[error("invalid digest")]
    Name(#[source] NameError),
    #[error("failed to {operation}")]
    Stream {
        /// The operation that failed, as a verb phrase.
        operation: &'static str,
        source: io::Error,
    },
}

type FetchResult = Option<Result<PathBuf, Arc<FetchError>>>;

#[derive(Debug)]
pub struct ArtifactStore {
    dir: PathBuf,
    cluster: Option<Arc<Cluster>>,
    in_flight: Mutex<BTreeMap<Blob, (watch::Receiver<FetchResult>, Download)>>,
    fetch_permits: Semaphore,
}

impl ArtifactStore {
    /// Opens the store under `root`, without the ability to fetch from other nodes.
    pub fn open(root: &Path) -> Result<Self, ArtifactStoreError> {
        let dir = Paths::new(root).artifact_store();
        // The directory is private because backup snapshots, which hold all data of etcd, pass through it.
        fs::create_dir_all(&dir)
            .and_then(|()| fs::set_permissions(&dir, Permissions::from_mode(0o700)))
            .map_err(FileError::context("use", &dir))?;
        Ok(Self {
            dir,
            cluster: None,
            in_flight: Mutex::default(),
            fetch_permits: Semaphore::new(MAX_CONCURRENT_FETCHES),
        })
    }

    /// Opens the store under `root` with fetching enabled, and removes partial files left by a crashed agent.
    pub(crate) fn with_cluster(root: &Path, cluster: Arc<Cluster>) -> Result<Self, ArtifactStoreError> {
        let store = Self { cluster: Some(cluster), ..Self::open(root)? };
        store.sweep()?;
        Ok(store)
    }

    /// Returns the path of a blob. If the file exists, it is complete and was verified.
    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.dir.join(digest.to_string())
    }

    pub fn has(&self, digest: &Digest) -> bool {
        self.path(digest).is_file()
    }

    pub fn digests(&self) -> BTreeSet<Digest> {
        let Ok(entries) = fs::read_dir(&self.dir) else { return BTreeSet::new() };
        entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }

    /// Whether any process began, finished or removed a blob within the last `period`.
    pub(crate) fn changed_within(&self, period: Duration) -> bool {
        age(&self.dir).is_some_and(|age| age < period)
    }

    /// Reads a blob from `from`, verifies it, and stores it atomically.
    pub fn put(&self, digest: &Digest, from: &mut impl Read) -> Result<PathBuf, ArtifactStoreError> {
        let mut writer = BlobWriter::begin(&self.dir, digest, None)?;
        let mut buffer = vec![0; 256 * 1024];
        loop {
            match from.read(&mut buffer) {
                Ok(0) => return writer.finish(),
                Ok(count) => writer.write(&buffer[..count])?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(source) => return Err(ArtifactStoreError::Stream { operation: "read the blob", source }),
            }
        }
    }

    /// Re-hashes a blob and returns its path. A corrupt blob is an error, and is removed to be fetched again.
    pub(crate) fn verify(&self, digest: &Digest) -> Result<PathBuf, ArtifactStoreError> {
        let path = self.path(digest);
        if digest_of(&path)? == *digest {
            return Ok(path);
        }
        remove(&path)?;
        Err(ArtifactStoreError::Damaged { digest: digest.clone() })
    }

    /// Downloads a missing blob from a master or from another node that has it. Concurrent callers share one
    /// download, which continues if they are cancelled.
    pub async fn fetch(self: &Arc<Self>, blob: &Blob) -> Result<PathBuf, Arc<FetchError>> {
        if self.has(&blob.digest) {
            return Ok(self.path(&blob.digest));
        }
        let mut result = self.start_or_join_fetch(blob);
        match result.wait_for(Option::is_some).await.map(|done| done.clone()) {
            Ok(Some(done)) => done,
            Ok(None) | Err(_) => Err(Arc::new(FetchError::Stopped { digest: blob.digest.clone() })),
        }
    }

    /// The running download of a blob, if there is one.
    pub(crate) fn download(&self, digest: &Digest) -> Option<Download> {
        let in_flight = lock(&self.in_flight);
        in_flight.iter().find(|(blob, _)| blob.digest == *digest).map(|(_, (_, download))| download.clone())
    }

    fn start_or_join_fetch(self: &Arc<Self>, blob: &Blob) -> watch::Receiver<FetchResult> {
        let mut in_flight = lock(&self.in_flight);
        if let Some((existing, _)) = in_flight.get(blob) {
            return existing.clone();
        }
        let (sender, result) = watch::channel(None);
        let (progress_sender, progress) = watch::channel(None);
        in_flight.insert(blob.clone(), (result.clone(), Download { size: blob.size, progress }));
        let store = Arc::clone(self);
        let blob = blob.clone();
        tokio::spawn(async move {
            let fetched = fetch::fetch(&store, &blob, &progress_sender).await.map_err(Arc::new);
            lock(&store.in_flight).remove(&blob);
            sender.send_replace(Some(fetched));
        });
        result
    }

    /// Removes every blob that has been neither written nor in `keep` for `older_than`. A new blob often belongs to a
    /// manifest that has not arrived yet, and a rollback needs one that has just been replaced.
    pub fn collect_garbage(
        &self,
        keep: &BTreeSet<Digest>,
        older_than: Duration,
    ) -> Result<(), ArtifactStoreError> {
        for digest in &self.digests() {
            let path = self.path(digest);
            if keep.contains(digest) {
                // A full disk must not prevent the removals.
                let _ = fs::File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
            } else if age(&path).is_some_and(|age| age >= older_than) {
                remove(&path)?;
            }
        }
        Ok(())
    }

    /// Removes the given blobs regardless of their age.
    pub(crate) fn remove(&self, blobs: &BTreeSet<Digest>) -> Result<(), ArtifactStoreError> {
        Ok(blobs.iter().try_for_each(|digest| remove(&self.path(digest)))?)
    }

    /// Removes partial files of crashed writers. A live writer holds a lock on its file.
    fn sweep(&self) -> Result<(), ArtifactStoreError> {
        let entries = fs::read_dir(&self.dir).map_err(FileError::context("use", &self.dir))?;
        let is_part = |path: &PathBuf| path.extension().is_some_and(|ending| ending == "part");
        for path in entries.flatten().map(|entry| entry.path()).filter(is_part) {
            let Ok(file) = fs::File::open(&path) else { continue };
            if file.try_lock().is_ok() {
                remove(&path)?;
            }
        }
        Ok(())
    }
}

/// The time since the last modification. `None` if it is unknown, or if the clock was set back.
fn age(path: &Path) -> Option<Duration> {
    fs::metadata(path).ok()?.modified().ok()?.elapsed().ok()
}

/// Implements `artifact put DIGEST`: stores the blob read from `input`.
pub fn put_command(root: &Path, digest: &str, input: &mut impl Read) -> Result<(), ArtifactStoreError> {
    let digest = digest.parse().map_err(ArtifactStoreError::Name)?;
    ArtifactStore::open(root)?.put(&digest, input).map(drop)
}

/// Implements `artifact has DIGEST...`: prints the missing digests, one per line.
pub fn has_command(root: &Path, digests: &[String], out: &mut impl Write) -> Result<(), ArtifactStoreError> {
    let store = ArtifactStore::open(root)?;
    let failed = |source| ArtifactStoreError::Stream { operation: "print the missing digests", source };
    for digest in digests {
        let digest: Digest = digest.parse().map_err(ArtifactStoreError::Name)?;
        if !store.has(&digest) {
            writeln!(out, "{digest}").map_err(failed)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
