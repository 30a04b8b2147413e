//! The backup file: a snapshot encrypted with age, with its metadata in clear text in the age header.
//!
//! To get the snapshot without Castrum, run the commands in [`crate::keyring::encryption`] on the `.castrum-backup` file.
//! A bucket holds the file in numbered parts; download `backup/NAME/` and join them with `cat 0* > FILE`.
//! This prints the metadata, which includes the SHA-256 of the snapshot:
//!
//! ```sh
//! grep -a -m1 '^-> castrum-backup ' FILE | cut -d' ' -f4 | base64 -d
//! ```

use std::fs::File;
use std::io::{BufReader, Read, Seek as _, Write};
use std::path::{Path, PathBuf};

use age::stream::StreamWriter;
use bytes::Bytes;
use castrum_model::names::{ClusterId, Digest};
use castrum_planner::backup::Backup;
use ring::digest::{Context, SHA256};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use zeroize::Zeroizing;

use super::BackupFileError;
use crate::keyring::encryption::{EncryptedFile, FileKind, Plaintext, read_error};
use crate::keyring::{KeyringFile, Unlock};

/// Encrypts a snapshot into a backup file as it arrives.
pub struct BackupWriter<W> {
    path: PathBuf,
    output: StreamWriter<W>,
}

impl<W: Write> BackupWriter<W> {
    /// Starts a backup that is encrypted with the same key as `keyring`. `path` names the file in errors.
    pub fn new(
        keyring: &KeyringFile,
        metadata: &Backup,
        path: &Path,
        output: W,
    ) -> Result<Self, BackupFileError> {
        let (_, key) = keyring.load()?;
        let output = key.encrypt(FileKind::Backup, metadata, output).map_err(BackupFileError::file(path))?;
        Ok(Self { path: path.to_owned(), output })
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), BackupFileError> {
        self.output.write_all(bytes).map_err(BackupFileError::file(&self.path))
    }

    /// Writes the last chunk. Without it the file counts as truncated.
    pub fn finish(self) -> Result<W, BackupFileError> {
        self.output.finish().map_err(BackupFileError::file(&self.path))
    }
}

/// A backup whose header has been authenticated.
pub struct BackupReader<R> {
    metadata: Backup,
    path: PathBuf,
    snapshot: Plaintext<BufReader<R>>,
}

impl<R: Read> BackupReader<R> {
    pub fn new(unlocks: &[Unlock], path: &Path, input: R) -> Result<Self, BackupFileError> {
        let file = open(path, input)?;
        let metadata = file.metadata.clone();
        let (_, snapshot) = file.decrypt(unlocks).map_err(BackupFileError::decrypting)?;
        Ok(Self { metadata, path: path.to_owned(), snapshot })
    }

    /// Expects `metadata` instead of the header's, for a file that was begun before its content was known.
    #[must_use]
    pub fn with_metadata(self, metadata: &Backup) -> Self {
        Self { metadata: metadata.clone(), ..self }
    }

    /// Passes the snapshot to `sink` chunk by chunk, then checks its size and digest against the metadata.
    pub fn read_all(mut self, mut sink: impl FnMut(&[u8])) -> Result<Backup, BackupFileError> {
        let mut buffer = Zeroizing::new(vec![0; 64 * 1024]);
        let mut checksum = Checksum::default();
        loop {
            let read = self.snapshot.read(&mut buffer);
            match read.map_err(|error| BackupFileError::decrypting(read_error(&self.path, error)))? {
                0 => break,
                count => {
                    checksum.update(&buffer[..count]);
                    sink(&buffer[..count]);
                }
            }
        }
        match checksum.compare(&self.metadata) {
            Ok(()) => Ok(self.metadata),
            Err(reason) => Err(BackupFileError::Mismatch { name: self.metadata.name, reason }),
        }
    }
}

/// A background task that decrypts a backup. Its result is `Ok` if the whole file was intact.
pub type Decryption = JoinHandle<Result<(), BackupFileError>>;

impl BackupReader<File> {
    /// Streams the snapshot from a background thread, which checks the whole file even if the receiver is dropped. Fails
    /// unless the file's authenticated header equals `expected`.
    pub fn stream(self, expected: &Backup) -> Result<(mpsc::Receiver<Bytes>, Decryption), BackupFileError> {
        if self.metadata != *expected {
            let reason = "the file header describes a different backup".to_owned();
            return Err(BackupFileError::Mismatch { name: expected.name.clone(), reason });
        }
        let (sender, receiver) = mpsc::channel(4);
        let send = move |chunk: &[u8]| drop(sender.blocking_send(Bytes::copy_from_slice(chunk)));
        Ok((receiver, tokio::task::spawn_blocking(move || self.read_all(send).map(drop))))
    }
}

/// Reads the metadata of a backup. It needs no key, so the result is not authenticated.
pub(super) fn read_metadata(path: &Path, input: impl Read) -> Result<Backup, BackupFileError> {
    Ok(open(path, input)?.metadata)
}

/// Decrypts a whole backup with the user's passphrases or key file. Returns its metadata if it is intact.
pub fn authenticate(path: &Path, mut file: &File) -> Result<Backup, BackupFileError> {
    let cluster = read_metadata(path, file)?.cluster;
    file.rewind().map_err(BackupFileError::file(path))?;
    BackupReader::new(&unlocks(&cluster)?, path, file)?.read_all(|_| {})
}

/// The secrets to try on backups of `cluster`: the environment's passphrases, then the cluster's key file.
pub fn unlocks(cluster: &ClusterId) -> Result<Vec<Unlock>, BackupFileError> {
    Ok(Unlock::for_backups(cluster, &|name| std::env::var_os(name))?)
}

fn open<R: Read>(path: &Path, input: R) -> Result<EncryptedFile<BufReader<R>, Backup>, BackupFileError> {
    EncryptedFile::open(FileKind::Backup, path, BufReader::new(input)).map_err(BackupFileError::decrypting)
}

/// The size and SHA-256 of a stream.
pub struct Checksum {
    size: u64,
    hash: Context,
}

impl Default for Checksum {
    fn default() -> Self {
        Self { size: 0, hash: Context::new(&SHA256) }
    }
}

impl Checksum {
    pub fn update(&mut self, bytes: &[u8]) {
        self.size += bytes.len() as u64;
        self.hash.update(bytes);
    }

    pub fn finish(self) -> (u64, Digest) {
        let mut digest = [0; 32];
        digest.copy_from_slice(self.hash.finish().as_ref());
        (self.size, Digest::from_bytes(digest))
    }

    /// Compares the stream's size and SHA-256 with the metadata. The error describes the difference.
    pub fn compare(self, metadata: &Backup) -> Result<(), String> {
        if self.size != metadata.size {
            return Err(format!("got {} bytes, expected {}", self.size, metadata.size));
        }
        if self.finish().1 == metadata.sha256 { Ok(()) } else { Err("the SHA-256 digest differs".to_owned()) }
    }
}
