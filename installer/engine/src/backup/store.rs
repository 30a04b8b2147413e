//! The backup store: a directory, or the state bucket. Only complete backups are listed.
//!
//! In a directory a backup is one file, written under a temporary name first. In a bucket it is a series of numbered parts and
//! an index object named `whole`, which is written last. Parts without an index were left by an interrupted run.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use castrum_artifacts::atomic;
use castrum_planner::backup::{Backup, is_backup_name};
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::BackupError;
use super::file::read_metadata;
use crate::state::{Project, Shared};

/// How files of backups end.
const ENDING: &str = ".castrum-backup";
/// How the names of files begin and end that are being written.
const UNFINISHED: (&str, &str) = (".castrum-backup-", ".new");
/// How many bytes an object holds: few enough to travel within a call, and to be held in memory.
const PIECE: usize = 1 << 20;

/// A place for backups.
#[derive(Debug, Clone)]
pub enum Shelf {
    /// A folder.
    Folder(PathBuf),
    /// The place of the project's state; files lie in the folder while they are written and read.
    Place(Arc<Shared>, PathBuf),
}

/// A backup as a shelf has it.
#[derive(Debug)]
pub struct Listed {
    /// Its name.
    pub name: String,
    /// What it says of itself; it is proven only when it is opened.
    pub about: Result<Backup, BackupError>,
}

/// The object that makes a backup whole.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Whole {
    format_version: u32,
    pieces: usize,
    about: Backup,
}

impl Shelf {
    /// The folder `named`, or where the project keeps its state.
    pub fn of(project: &Project, named: Option<&Path>) -> Self {
        match (named, project.shared()) {
            (Some(folder), _) => Self::Folder(folder.to_owned()),
            (None, Some(shared)) => Self::Place(Arc::clone(shared), project.backup_dir()),
            (None, None) => Self::Folder(project.backup_dir()),
        }
    }

    /// What people call it.
    pub fn name(&self) -> String {
        match self {
            Self::Folder(folder) => folder.display().to_string(),
            Self::Place(shared, _) => format!("{}/backup", shared.name()),
        }
    }

    fn folder(&self) -> &Path {
        match self {
            Self::Folder(folder) | Self::Place(_, folder) => folder,
        }
    }

    /// A file to write a backup to. What runs that died have left is removed first.
    pub fn draft(&self) -> Result<NamedTempFile, BackupError> {
        let folder = self.folder();
        let make = || -> io::Result<NamedTempFile> {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
            sweep(folder)?;
            let file =
                tempfile::Builder::new().prefix(UNFINISHED.0).suffix(UNFINISHED.1).tempfile_in(folder)?;
            rustix::fs::flock(file.as_file(), FlockOperation::NonBlockingLockExclusive)?;
            Ok(file)
        };
        make().map_err(BackupError::file(folder))
    }

    /// Gives a draft its name. From then on it is a backup, and on disk.
    pub fn keep(&self, draft: NamedTempFile, about: &Backup) -> Result<(), BackupError> {
        match self {
            Self::Folder(folder) => {
                let path = folder.join(format!("{}{ENDING}", about.name));
                atomic::persist_new(draft, &path).map_err(BackupError::file(&path))
            }
            Self::Place(shared, _) => {
                remove_unfinished(shared)?;
                upload(shared, about, draft.path())
            }
        }
    }

    /// Takes a copy of a backup that was opened to its end, in the place of the one that it has: that may be damaged. `source` is read
    /// from its beginning.
    pub fn adopt(&self, about: &Backup, mut source: File) -> Result<(), BackupError> {
        let has_it = match self.about(&about.name) {
            Ok(held) if held == *about => true,
            Ok(_) => {
                let source = io::Error::from(io::ErrorKind::AlreadyExists);
                return Err(BackupError::File { path: PathBuf::from(&about.name), source });
            }
            Err(BackupError::Missing { .. }) => false,
            Err(error) => return Err(error),
        };
        if has_it && self.open(&about.name).is_ok_and(|(_, held)| is_same(held, &source)) {
            return Ok(());
        }
        let mut draft = self.draft()?;
        let copied = source.rewind().and_then(|()| io::copy(&mut source, draft.as_file_mut()));
        copied.map_err(|source| BackupError::File { path: draft.path().to_owned(), source })?;
        if has_it {
            self.remove(&about.name)?;
        }
        self.keep(draft, about)
    }

    /// Every backup, by name. What cannot be read is listed with why.
    pub fn list(&self) -> Result<Vec<Listed>, BackupError> {
        let names: BTreeSet<String> = match self {
            Self::Folder(folder) => files(folder)?,
            Self::Place(shared, _) => {
                names(shared)?.into_iter().filter(|(_, whole)| *whole).map(|(name, _)| name).collect()
            }
        };
        Ok(names.into_iter().map(|name| Listed { about: self.about(&name), name }).collect())
    }

    /// What a backup says of itself.
    pub fn about(&self, name: &str) -> Result<Backup, BackupError> {
        match self {
            Self::Folder(_) => self.open(name).and_then(|(path, file)| read_metadata(&path, file)),
            Self::Place(shared, _) => Ok(self.whole(shared, name)?.about),
        }
    }

    /// The sealed file of a backup: its path for people, and the file to read from its beginning. From an object store it is
    /// fetched into a file without a name.
    pub fn open(&self, name: &str) -> Result<(PathBuf, File), BackupError> {
        let missing = || BackupError::Missing { name: name.to_owned(), shelf: self.name() };
        if !is_backup_name(name) {
            return Err(missing());
        }
        match self {
            Self::Folder(folder) => {
                let path = folder.join(format!("{name}{ENDING}"));
                match File::open(&path) {
                    Ok(file) => Ok((path, file)),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Err(missing()),
                    Err(source) => Err(BackupError::File { path, source }),
                }
            }
            Self::Place(shared, folder) => {
                let pieces = self.whole(shared, name)?.pieces;
                let mut file = DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(folder)
                    .and_then(|()| tempfile::tempfile_in(folder))
                    .map_err(BackupError::file(folder))?;
                for number in 0..pieces {
                    let bytes = shared.read_object(&piece(name, number))?.ok_or_else(missing)?;
                    file.write_all(&bytes).map_err(BackupError::file(folder))?;
                }
                file.rewind().map_err(BackupError::file(folder))?;
                Ok((PathBuf::from(format!("{}/{name}", self.name())), file))
            }
        }
    }

    /// Removes a backup.
    pub fn remove(&self, name: &str) -> Result<(), BackupError> {
        match self {
            Self::Folder(folder) => {
                let path = folder.join(format!("{name}{ENDING}"));
                fs::remove_file(&path).map_err(|source| BackupError::File { path, source })
            }
            Self::Place(shared, _) => {
                // What makes it whole goes first: half a backup is none.
                shared.remove_object(&whole(name))?;
                Ok(remove_unfinished(shared)?)
            }
        }
    }

    fn whole(&self, shared: &Shared, name: &str) -> Result<Whole, BackupError> {
        let missing = || BackupError::Missing { name: name.to_owned(), shelf: self.name() };
        let bytes = shared.read_object(&whole(name))?.ok_or_else(missing)?;
        serde_json::from_slice(&bytes).map_err(|source| BackupError::About { name: name.to_owned(), source })
    }
}

fn whole(name: &str) -> String {
    format!("backup/{name}/whole")
}

fn piece(name: &str, number: usize) -> String {
    format!("backup/{name}/{number:08}")
}

/// Whether both files hold the same, from their beginnings; what cannot be read does not.
fn is_same(held: File, source: &File) -> bool {
    let compare = || -> io::Result<bool> {
        let (mut one, mut other) = (BufReader::new(held), BufReader::new(source));
        one.rewind()?;
        other.rewind()?;
        loop {
            let (left, right) = (one.fill_buf()?, other.fill_buf()?);
            let both = left.len().min(right.len());
            if left[..both] != right[..both] || left.is_empty() != right.is_empty() {
                return Ok(false);
            }
            if both == 0 {
                return Ok(true);
            }
            one.consume(both);
            other.consume(both);
        }
    };
    compare().unwrap_or(false)
}

/// The names of the backups that a folder holds; none if it is not there.
fn files(folder: &Path) -> Result<BTreeSet<String>, BackupError> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        Err(source) => return Err(BackupError::File { path: folder.to_owned(), source }),
    };
    let name = |entry: fs::DirEntry| Some(entry.file_name().to_str()?.strip_suffix(ENDING)?.to_owned());
    Ok(entries.flatten().filter_map(name).filter(|name| is_backup_name(name)).collect())
}

/// The names below `backup/`, each with whether it is whole.
fn names(shared: &Shared) -> Result<Vec<(String, bool)>, BackupError> {
    let objects = shared.objects("backup")?;
    let parts = |object: &String| {
        let (name, object) = object.strip_prefix("backup/")?.split_once('/')?;
        Some((name.to_owned(), object == "whole"))
    };
    let mut names = std::collections::BTreeMap::<String, bool>::new();
    for (name, whole) in objects.iter().filter_map(parts) {
        *names.entry(name).or_default() |= whole;
    }
    Ok(names.into_iter().collect())
}

/// Removes the pieces of what is not whole. Whoever is at work has the lease, so nobody is about to complete it.
fn remove_unfinished(shared: &Shared) -> Result<(), BackupError> {
    for (name, _) in names(shared)?.into_iter().filter(|(_, whole)| !whole) {
        for object in shared.objects(&format!("backup/{name}"))? {
            shared.remove_object(&object)?;
        }
    }
    Ok(())
}

fn upload(shared: &Shared, about: &Backup, path: &Path) -> Result<(), BackupError> {
    let source = File::open(path).map_err(BackupError::file(path))?;
    let mut pieces = 0;
    loop {
        let mut bytes = Vec::with_capacity(PIECE);
        (&source).take(PIECE as u64).read_to_end(&mut bytes).map_err(BackupError::file(path))?;
        if bytes.is_empty() {
            break;
        }
        shared.write_object(&piece(&about.name, pieces), &Bytes::from(bytes))?;
        pieces += 1;
    }
    let text = serde_json::to_vec(&Whole { format_version: 1, pieces, about: about.clone() });
    let text = text.map_err(|source| BackupError::About { name: about.name.clone(), source })?;
    Ok(shared.write_object(&whole(&about.name), &Bytes::from(text))?)
}

/// Removes drafts of processes that have ended: those that live hold a lock on theirs.
fn sweep(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)?.flatten() {
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        if name.starts_with(UNFINISHED.0) && name.ends_with(UNFINISHED.1) {
            let file = File::open(entry.path())?;
            if rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                fs::remove_file(entry.path())?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Seek as _;

    use object_store::memory::InMemory;

    use super::*;
    use crate::backup::tests::about;
    use crate::state::{Bucket, Holder};

    fn put(shelf: &Shelf, name: &str, bytes: &[u8]) -> Result<(), BackupError> {
        let mut draft = shelf.draft()?;
        draft.write_all(bytes).expect("written");
        draft.rewind().expect("rewound");
        shelf.keep(draft, &about(name, bytes))
    }

    #[test]
    fn in_an_object_store_a_backup_is_there_when_its_last_object_is() {
        let (dir, store) = (tempfile::tempdir().expect("a folder"), Arc::new(InMemory::new()));
        let bucket = Arc::new(Bucket::over(store, "mem://state".to_owned(), "a"));
        let shared = Arc::new(Shared::new(bucket, 30_000).expect("a thread"));
        let shelf = Shelf::Place(Arc::clone(&shared), dir.path().to_owned());
        let bytes: Vec<u8> = (0..=250_u8).cycle().take(PIECE * 2 + 7).collect();
        assert!(put(&shelf, "etcd-1", &bytes).is_err(), "nothing is written without the lease");
        let holder = Holder { run: "r".to_owned(), pid: 1, verb: "backup".to_owned() };
        shared.take(&holder, &|_| {}).expect("the lease");
        put(&shelf, "etcd-1", &bytes).expect("kept");
        assert_eq!(shared.objects("backup").expect("a list").len(), 4);
        let mut read = Vec::new();
        shelf.open("etcd-1").expect("there").1.read_to_end(&mut read).expect("read");
        assert!(read == bytes, "it comes back as it was");
        assert_eq!(shelf.about("etcd-1").expect("whole"), about("etcd-1", &bytes));

        shared.write_object("backup/etcd-2/00000000", &Bytes::from_static(b"half")).expect("a run that died");
        let names =
            || shelf.list().expect("a list").into_iter().map(|listed| listed.name).collect::<Vec<_>>();
        assert_eq!(names(), ["etcd-1"], "half a backup is none");
        assert!(matches!(shelf.open("etcd-2"), Err(BackupError::Missing { .. })));
        put(&shelf, "etcd-3", b"small").expect("kept");
        assert_eq!(names(), ["etcd-1", "etcd-3"]);
        shelf.remove("etcd-1").expect("removed");
        assert_eq!(
            shared.objects("backup").expect("a list"),
            ["backup/etcd-3/00000000", "backup/etcd-3/whole"]
        );
    }

    #[test]
    fn drafts_of_the_dead_are_swept_and_those_of_the_living_are_not() {
        let dir = tempfile::tempdir().expect("a folder");
        let shelf = Shelf::Folder(dir.path().join("backups"));
        assert!(shelf.list().expect("no folder is an empty one").is_empty());
        let living = shelf.draft().expect("a draft");
        let dead = dir.path().join("backups/.castrum-backup-dead.new");
        fs::write(&dead, "half").expect("written");
        let other = shelf.draft().expect("another");
        assert!(living.path().exists() && other.path().exists() && !dead.exists());
        assert!(shelf.list().expect("a folder").is_empty(), "a draft is no backup");
    }

    #[test]
    fn a_name_leads_nowhere_else() {
        let dir = tempfile::tempdir().expect("a folder");
        fs::write(dir.path().join("x.castrum-backup"), "x").expect("written");
        let shelf = Shelf::Folder(dir.path().join("backups"));
        let error = shelf.open("../x").expect_err("it is not in the folder");
        assert!(matches!(error, BackupError::Missing { .. }), "{error:?}");
    }
}
