//! Writes one blob to a temporary file, hashes it on the way, and renames it if the size and the digest match.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use castrum_model::names::Digest;
use ring::digest::{Context, SHA256};

use super::ArtifactStoreError;
use crate::host::files::{FileError, finish_digest, rename_synced};

const MAX_BLOB_BYTES: u64 = 64 << 30;

/// Keeps temporary file names unique when one process writes the same blob twice.
static NEXT_WRITER_ID: AtomicU64 = AtomicU64::new(0);

/// A blob that is being written. Dropping it before [`BlobWriter::finish`] removes the partial file.
pub(crate) struct BlobWriter {
    file: File,
    temp: PathBuf,
    digest: Digest,
    hash: Context,
    received: u64,
    size: Option<u64>,
}

impl BlobWriter {
    /// Starts writing a blob into `dir`. If `size` is given, the blob must have exactly that many bytes.
    pub(super) fn begin(dir: &Path, digest: &Digest, size: Option<u64>) -> Result<Self, ArtifactStoreError> {
        let writer_id = NEXT_WRITER_ID.fetch_add(1, Ordering::Relaxed);
        let temp = dir.join(format!("{digest}.{}-{writer_id}.part", std::process::id()));
        let open = || {
            let file = File::options().write(true).create_new(true).mode(0o600).open(&temp)?;
            // The lock lets a sweep distinguish a live writer from a crashed one.
            file.try_lock()?;
            Ok(file)
        };
        let file = open().map_err(FileError::context("use", &temp))?;
        Ok(Self { file, temp, digest: digest.clone(), hash: Context::new(&SHA256), received: 0, size })
    }

    /// Appends bytes. Fails once the total exceeds the expected size, or else [`MAX_BLOB_BYTES`].
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), ArtifactStoreError> {
        self.received += bytes.len() as u64;
        if self.received > self.size.unwrap_or(MAX_BLOB_BYTES) {
            return Err(self.wrong_size());
        }
        self.hash.update(bytes);
        Ok(self.file.write_all(bytes).map_err(FileError::context("use", &self.temp))?)
    }

    /// Opens the partial file for reading. The handle stays valid after the file is renamed or removed.
    pub(super) fn reader(&self) -> Result<File, ArtifactStoreError> {
        Ok(File::open(&self.temp).map_err(FileError::context("use", &self.temp))?)
    }

    pub(crate) fn received(&self) -> u64 {
        self.received
    }

    /// Verifies the size and the digest, syncs the file and renames it to the digest. This function blocks.
    pub(crate) fn finish(self) -> Result<PathBuf, ArtifactStoreError> {
        if self.size.is_some_and(|size| size != self.received) {
            return Err(self.wrong_size());
        }
        let found = finish_digest(self.hash.clone());
        if found != self.digest {
            return Err(ArtifactStoreError::Digest { expected: self.digest.clone(), found });
        }
        let path = self.temp.with_file_name(self.digest.to_string());
        self.file.sync_all().map_err(FileError::context("use", &path))?;
        rename_synced(&self.temp, &path)?;
        Ok(path)
    }

    fn wrong_size(&self) -> ArtifactStoreError {
        let size = self.size.unwrap_or(MAX_BLOB_BYTES);
        ArtifactStoreError::Size { digest: self.digest.clone(), size, received: self.received }
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        // After `finish`, the file no longer exists. If the removal fails otherwise, the next sweep repeats it.
        drop(fs::remove_file(&self.temp));
    }
}
