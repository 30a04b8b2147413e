//! The backup store: a directory, or the state bucket. Only complete backups are listed.
//!
//! In a directory a backup is one file, written under a temporary name first. In a bucket it is a series of numbered parts and
//! an index object named `index`, which is written last. Parts without an index were left by an interrupted run.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use castrum_artifacts::{atomic, digest_of};
use castrum_model::names::Timestamp;
use castrum_planner::backup::{Backup, is_backup_name};
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::BackupFileError;
use super::file::read_metadata;
use crate::store::{Project, RemoteState};

const EXTENSION: &str = ".castrum-backup";
/// The prefix and suffix of temporary files.
const TEMP_AFFIXES: (&str, &str) = (".castrum-backup-", ".new");
/// The size of one part in a bucket, in bytes. Small enough for one request and for buffering in memory.
const PART_SIZE: usize = 1 << 20;

#[derive(Debug, Clone)]
pub enum BackupStore {
    Directory(PathBuf),
    /// The project's state backend, and a local directory for temporary files.
    Remote(Arc<RemoteState>, PathBuf),
}

/// One entry in the listing of a backup store.
#[derive(Debug)]
pub struct BackupEntry {
    pub name: String,
    /// The backup's metadata. It is not authenticated until the backup is decrypted.
    pub metadata: Result<Backup, BackupFileError>,
}

/// The index object, which marks a backup in a bucket as complete.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct BackupIndex {
    format_version: u32,
    parts: usize,
    metadata: Backup,
}

impl BackupStore {
    /// The directory `explicit_dir` if given, else the state bucket if there is one, else `.castrum/backups`.
    pub fn for_project(project: &Project, explicit_dir: Option<&Path>) -> Self {
        match (explicit_dir, project.remote()) {
            (Some(dir), _) => Self::Directory(dir.to_owned()),
            (None, Some(remote)) => Self::Remote(Arc::clone(remote), project.backup_dir()),
            (None, None) => Self::Directory(project.backup_dir()),
        }
    }

    /// The store's location, for messages.
    pub fn name(&self) -> String {
        match self {
            Self::Directory(dir) => dir.display().to_string(),
            Self::Remote(remote, _) => format!("{}/backup", remote.name()),
        }
    }

    fn missing(&self, name: &str) -> BackupFileError {
        BackupFileError::Missing { name: name.to_owned(), store: self.name() }
    }

    /// Creates a temporary file for a new backup. First removes those that crashed runs left behind.
    pub fn create_temp_file(&self) -> Result<NamedTempFile, BackupFileError> {
        let (Self::Directory(dir) | Self::Remote(_, dir)) = self;
        let create = || -> io::Result<NamedTempFile> {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            remove_stale_temp_files(dir)?;
            let file =
                tempfile::Builder::new().prefix(TEMP_AFFIXES.0).suffix(TEMP_AFFIXES.1).tempfile_in(dir)?;
            rustix::fs::flock(file.as_file(), FlockOperation::NonBlockingLockExclusive)?;
            Ok(file)
        };
        create().map_err(BackupFileError::file(dir))
    }

    /// Durably stores `draft` under the backup's name. In a bucket, first deletes all incomplete backups.
    pub fn commit(&self, draft: NamedTempFile, metadata: &Backup) -> Result<(), BackupFileError> {
        match self {
            Self::Directory(dir) => {
                let path = dir.join(format!("{}{EXTENSION}", metadata.name));
                atomic::persist_new(draft, &path).map_err(BackupFileError::file(&path))
            }
            Self::Remote(remote, _) => {
                remove_unfinished(remote)?;
                upload(remote, metadata, draft.path())
            }
        }
    }

    /// Copies an authenticated backup file into the store. A stored copy with the same metadata but different
    /// bytes is replaced, because it may be damaged. Fails if another backup has the same name.
    pub fn import(&self, metadata: &Backup, mut source: File) -> Result<(), BackupFileError> {
        let exists = match self.metadata(&metadata.name) {
            Ok(stored) if stored == *metadata => true,
            Ok(_) => {
                let source = io::Error::from(io::ErrorKind::AlreadyExists);
                return Err(BackupFileError::File { path: PathBuf::from(&metadata.name), source });
            }
            Err(BackupFileError::Missing { .. }) => false,
            Err(error) => return Err(error),
        };
        if exists && self.open(&metadata.name).is_ok_and(|(_, stored)| files_equal(stored, &mut source)) {
            return Ok(());
        }
        let mut draft = self.create_temp_file()?;
        let copied = source.rewind().and_then(|()| io::copy(&mut source, draft.as_file_mut()));
        copied.map_err(|source| BackupFileError::File { path: draft.path().to_owned(), source })?;
        if exists {
            self.remove(&metadata.name)?;
        }
        self.commit(draft, metadata)
    }

    /// Lists all backups, sorted by name. An unreadable backup is listed with its error.
    pub fn list(&self) -> Result<Vec<BackupEntry>, BackupFileError> {
        let names = match self {
            Self::Directory(dir) => names_in_directory(dir)?,
            Self::Remote(remote, _) => complete_names(&remote.objects("backup")?),
        };
        Ok(names.into_iter().map(|name| BackupEntry { metadata: self.metadata(&name), name }).collect())
    }

    pub fn metadata(&self, name: &str) -> Result<Backup, BackupFileError> {
        match self {
            Self::Directory(_) => self.open(name).and_then(|(path, file)| read_metadata(&path, file)),
            Self::Remote(remote, _) => Ok(self.read_index(remote, name)?.metadata),
        }
    }

    /// Opens the encrypted file of a backup, and returns a path for messages with it. A backup in a bucket is
    /// downloaded to an anonymous temporary file.
    pub fn open(&self, name: &str) -> Result<(PathBuf, File), BackupFileError> {
        let missing = || self.missing(name);
        if !is_backup_name(name) {
            return Err(missing());
        }

        match self {
            Self::Directory(dir) => {
                let path = dir.join(format!("{name}{EXTENSION}"));
                match File::open(&path) {
                    Ok(file) => Ok((path, file)),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Err(missing()),
                    Err(source) => Err(BackupFileError::File { path, source }),
                }
            }
            Self::Remote(remote, dir) => {
                let parts = self.read_index(remote, name)?.parts;
                DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(dir)
                    .map_err(BackupFileError::file(dir))?;
                let mut file = tempfile::tempfile_in(dir).map_err(BackupFileError::file(dir))?;

                for number in 0..parts {
                    let bytes = remote.read_object(&part_key(name, number))?.ok_or_else(missing)?;
                    file.write_all(&bytes).map_err(BackupFileError::file(dir))?;
                }
                file.rewind().map_err(BackupFileError::file(dir))?;
                Ok((PathBuf::from(format!("{}/{name}", self.name())), file))
            }
        }
    }

    pub fn remove(&self, name: &str) -> Result<(), BackupFileError> {
        match self {
            Self::Directory(dir) => {
                let path = dir.join(format!("{name}{EXTENSION}"));
                fs::remove_file(&path).map_err(|source| BackupFileError::File { path, source })
            }
            Self::Remote(remote, _) => {
                // Remove the index first, so that a partly deleted backup is never listed.
                remote.remove_object(&index_key(name))?;
                remove_unfinished(remote)
            }
        }
    }

    fn read_index(&self, remote: &RemoteState, name: &str) -> Result<BackupIndex, BackupFileError> {
        let bytes = remote.read_object(&index_key(name))?.ok_or_else(|| self.missing(name))?;
        serde_json::from_slice(&bytes)
            .map_err(|source| BackupFileError::InvalidMetadata { name: name.to_owned(), source })
    }
}

fn index_key(name: &str) -> String {
    format!("backup/{name}/index")
}

fn part_key(name: &str, number: usize) -> String {
    format!("backup/{name}/{number:08}")
}

/// Whether both files have the same content. A read error counts as a difference.
fn files_equal(mut stored: File, source: &mut File) -> bool {
    let digest = |file: &mut File| file.rewind().and_then(|()| digest_of(file)).ok();
    digest(&mut stored).is_some_and(|stored| Some(stored) == digest(source))
}

/// Lists the backup names in a directory. A missing directory counts as empty.
fn names_in_directory(dir: &Path) -> Result<BTreeSet<String>, BackupFileError> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        Err(source) => return Err(BackupFileError::File { path: dir.to_owned(), source }),
    };
    let name = |entry: fs::DirEntry| Some(entry.file_name().to_str()?.strip_suffix(EXTENSION)?.to_owned());
    Ok(entries.flatten().filter_map(name).filter(|name| is_backup_name(name)).collect())
}

/// The names of the backups whose index is among `objects`.
fn complete_names(objects: &[String]) -> BTreeSet<String> {
    let parts = objects.iter().filter_map(|object| split_key(object));
    parts.filter(|(_, part)| *part == "index").map(|(name, _)| name.to_owned()).collect()
}

/// Splits the object name `backup/NAME/PART` into `NAME` and `PART`.
fn split_key(object: &str) -> Option<(&str, &str)> {
    object.strip_prefix("backup/")?.split_once('/')
}

/// Removes the parts of incomplete backups. The caller holds the lease, so no other run is still uploading
/// them.
fn remove_unfinished(remote: &RemoteState) -> Result<(), BackupFileError> {
    let objects = remote.objects("backup")?;
    let complete = complete_names(&objects);
    for object in &objects {
        if split_key(object).is_some_and(|(name, _)| !complete.contains(name)) {
            remote.remove_object(object)?;
        }
    }
    Ok(())
}

fn upload(remote: &RemoteState, metadata: &Backup, path: &Path) -> Result<(), BackupFileError> {
    let source = File::open(path).map_err(BackupFileError::file(path))?;
    let mut parts = 0;
    loop {
        let mut bytes = Vec::with_capacity(PART_SIZE);
        (&source).take(PART_SIZE as u64).read_to_end(&mut bytes).map_err(BackupFileError::file(path))?;
        if bytes.is_empty() {
            break;
        }
        remote.write_object(&part_key(&metadata.name, parts), &Bytes::from(bytes))?;
        parts += 1;
    }
    let text = serde_json::to_vec(&BackupIndex { format_version: 1, parts, metadata: metadata.clone() });
    let text =
        text.map_err(|source| BackupFileError::InvalidMetadata { name: metadata.name.clone(), source })?;
    Ok(remote.write_object(&index_key(&metadata.name), &Bytes::from(text))?)
}

/// Removes the temporary files of exited processes. A running process holds a lock on its file.
fn remove_stale_temp_files(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)?.flatten() {
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        if name.starts_with(TEMP_AFFIXES.0) && name.ends_with(TEMP_AFFIXES.1) {
            let file = File::open(entry.path())?;
            if rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                fs::remove_file(entry.path())?;
            }
        }
    }
    Ok(())
}

/// Returns a backup name such as `etcd-20261126T233012Z`.
pub fn backup_name(subject: &impl Display, at: Timestamp) -> String {
    let millis = i64::try_from(at.0).unwrap_or(i64::MAX);
    let at = jiff::Timestamp::from_millisecond(millis).unwrap_or_default();
    format!("{subject}-{}", at.strftime("%Y%m%dT%H%M%SZ"))
}

#[cfg(test)]
mod tests {
    use std::io::Seek as _;

    use object_store::memory::InMemory;

    use super::*;
    use crate::backup::tests::sample_metadata;
    use crate::store::{Bucket, LockHolder};

    fn put(backups: &BackupStore, name: &str, bytes: &[u8]) -> Result<(), BackupFileError> {
        let mut draft = backups.create_temp_file()?;
        draft.write_all(bytes).expect("written");
        draft.rewind().expect("rewound");
        backups.commit(draft, &sample_metadata(name, bytes))
    }

    #[test]
    fn backup_in_bucket_is_listed_only_after_its_index_is_written() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Arc::new(InMemory::new());
        let bucket = Arc::new(Bucket::from_store(store, "mem://state".to_owned(), "a"));
        let remote = Arc::new(RemoteState::new(bucket, 30_000).expect("a thread"));
        let backups = BackupStore::Remote(Arc::clone(&remote), dir.path().to_owned());
        let bytes: Vec<u8> = (0..=250_u8).cycle().take(PART_SIZE * 2 + 7).collect();
        assert!(put(&backups, "etcd-1", &bytes).is_err(), "nothing is written without the lease");
        let holder = LockHolder { run: "r".to_owned(), pid: 1, verb: "backup".to_owned() };
        remote.acquire_lease(&holder, &|_| {}).expect("the lease");
        put(&backups, "etcd-1", &bytes).expect("kept");
        assert_eq!(remote.objects("backup").expect("a list").len(), 4);
        let mut read = Vec::new();
        backups.open("etcd-1").expect("there").1.read_to_end(&mut read).expect("read");
        assert!(read == bytes, "the downloaded backup equals the uploaded one");
        assert_eq!(backups.metadata("etcd-1").expect("the metadata"), sample_metadata("etcd-1", &bytes));

        remote
            .write_object("backup/etcd-2/00000000", &Bytes::from_static(b"half"))
            .expect("write a part of an interrupted upload");
        let names =
            || backups.list().expect("a list").into_iter().map(|listed| listed.name).collect::<Vec<_>>();
        assert_eq!(names(), ["etcd-1"], "an incomplete backup is not listed");
        assert!(matches!(backups.open("etcd-2"), Err(BackupFileError::Missing { .. })));
        put(&backups, "etcd-3", b"small").expect("kept");
        assert_eq!(names(), ["etcd-1", "etcd-3"]);
        backups.remove("etcd-1").expect("removed");
        assert_eq!(
            remote.objects("backup").expect("a list"),
            ["backup/etcd-3/00000000", "backup/etcd-3/index"]
        );
    }

    #[test]
    fn temp_files_are_cleaned_up_unless_a_process_has_locked_them() {
        let dir = tempfile::tempdir().expect("a directory");
        let backups = BackupStore::Directory(dir.path().join("backups"));
        assert!(backups.list().expect("a missing directory counts as empty").is_empty());
        let locked = backups.create_temp_file().expect("a draft");
        let stale = dir.path().join("backups/.castrum-backup-dead.new");
        fs::write(&stale, "half").expect("written");
        let other = backups.create_temp_file().expect("another");
        assert!(locked.path().exists() && other.path().exists() && !stale.exists());
        assert!(
            backups.list().expect("a directory").is_empty(),
            "a temporary file is not listed as a backup"
        );
    }

    #[test]
    fn backup_name_cannot_escape_the_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("x.castrum-backup"), "x").expect("written");
        let backups = BackupStore::Directory(dir.path().join("backups"));
        let error = backups.open("../x").expect_err("the file is outside the backup directory");
        assert!(matches!(error, BackupFileError::Missing { .. }), "{error:?}");
    }
}
