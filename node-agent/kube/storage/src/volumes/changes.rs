//! Lists the files that may have changed since the target of a move compared their checksums.
//!
//! Sizes and modification times do not show that: a pod can set the time, and can write through a memory mapping. The source
//! therefore flushes the volume, remembers the change time of each file, and watches for renamed directories. It keeps these baselines only in memory. Without
//! one, the target compares all files.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::flush::{Flush, tracks_changes};
use super::location::FileLocation;
use super::tree::{self, Cancellation, Entry, FileId, file_id};

/// A longer list stands for all files.
pub const MAX_LIST_BYTES: usize = 16 << 20;
/// Bounds the memory of a baseline to about 40 MB. Further files always count as changed.
const MAX_BASELINE_FILES: usize = 2_000_000;
/// A fifth of the inotify watches that the stack allows root. The files in further directories always count as changed.
const MAX_WATCHED_DIRECTORIES: usize = 100_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaselineId(u64);

#[derive(Debug, Default)]
pub struct Changes {
    /// The paths of the changed regular files, each followed by a NUL. `None` stands for all files.
    pub paths: Option<Vec<u8>>,
    /// Once these files have been compared, the next list may start from this.
    pub next: Option<BaselineId>,
}

impl Changes {
    /// Deletes the changed files that have several names in the copy `directory`, which no pod may use. Rsync updates files
    /// in place, so it would never separate names that are no longer linked on the source.
    pub async fn unlink_shared_files(&self, directory: PathBuf) -> Result<()> {
        let paths = self.paths.clone();
        if !directory.exists() || paths.as_ref().is_some_and(Vec::is_empty) {
            return Ok(());
        }

        tree::in_thread(move |cancellation| {
            let changed = paths.as_ref().map(|list| list.split(|byte| *byte == 0).collect::<HashSet<_>>());
            walk_paths(&File::open(&directory)?, cancellation, |path, entry| {
                let is_shared = entry.metadata.is_file() && entry.metadata.nlink() > 1;
                if is_shared && changed.as_ref().is_none_or(|list| list.contains(path.as_os_str().as_bytes()))
                {
                    fs::remove_file(directory.join(path))?;
                }
                Ok(())
            })
        })
        .await
    }
}

/// The last baseline of each volume that is being moved away.
#[derive(Default)]
pub struct Baselines(Mutex<BTreeMap<String, Baseline>>);

struct Baseline {
    id: BaselineId,
    hasher: RandomState,
    /// A hash of the path and the version of each settled file. A renamed directory changes only the paths.
    files: HashSet<u64>,
    renames: Renames,
}

/// Notices renamed directories, even those that have their old name again. Meanwhile, the target may have read other files
/// under their paths. A directory's change time would also differ after each new entry.
struct Renames {
    inotify: OwnedFd,
    directories: HashMap<i32, FileId>,
}

impl Renames {
    fn new() -> Result<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        Ok(Self { inotify, directories: HashMap::new() })
    }

    /// Returns whether the directory is now watched.
    fn watch(&mut self, directory: &Entry) -> bool {
        if self.directories.len() >= MAX_WATCHED_DIRECTORIES {
            return false;
        }
        let path = tree::descriptor_path(directory.file);
        let Ok(watch) = inotify::add_watch(&self.inotify, path, WatchFlags::MOVE_SELF) else { return false };
        self.directories.insert(watch, file_id(&directory.metadata));
        true
    }

    /// The directories that may have been renamed since they were watched.
    fn take(&self) -> Result<HashSet<FileId>> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut renamed = HashSet::new();
        // A pod could rename faster than the events are read.
        for _ in 0..MAX_WATCHED_DIRECTORIES {
            match events.next() {
                Ok(event) if event.events().contains(ReadFlags::QUEUE_OVERFLOW) => break,
                Ok(event) => renamed.extend(self.directories.get(&event.wd())),
                Err(Errno::AGAIN) => return Ok(renamed),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self.directories.values().copied().collect())
    }
}

impl Baselines {
    /// Compares `directory` with the baseline `since`. While the volume `is_mounted`, this also begins the next baseline.
    pub async fn changes(
        &self,
        volume: &str,
        directory: &Path,
        since: Option<BaselineId>,
        is_mounted: bool,
    ) -> Result<Changes> {
        let previous = self.lock().remove(volume).filter(|baseline| Some(baseline.id) == since);
        let root = File::open(directory)?;
        ensure!(tracks_changes(&root)?, "the file system does not record every write");

        let location = FileLocation::LocalVolume(volume.to_owned());
        let (paths, next) = tree::in_thread(move |cancellation| {
            let flush = is_mounted.then(|| Flush::run(&[location], [&root])).transpose()?;
            compare(&root, previous.as_ref(), flush.as_ref(), cancellation)
        })
        .await?;

        let id = next.id;
        if is_mounted {
            self.lock().insert(volume.to_owned(), next);
        }
        Ok(Changes { paths, next: is_mounted.then_some(id) })
    }

    /// Frees the baselines of moves that have ended.
    pub fn retain(&self, is_moving: impl Fn(&str) -> bool) {
        self.lock().retain(|volume, _| is_moving(volume));
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Baseline>> {
        self.0.lock().expect("no thread panics with the lock")
    }
}

/// Returns [`Changes::paths`], and a baseline of the files that `flush` has settled.
fn compare(
    root: &File,
    previous: Option<&Baseline>,
    flush: Option<&Flush>,
    cancellation: &Cancellation,
) -> Result<(Option<Vec<u8>>, Baseline)> {
    let hasher = previous.map_or_else(RandomState::new, |baseline| baseline.hasher.clone());
    let id = BaselineId(RandomState::new().hash_one(()));
    let mut next = Baseline { id, hasher, files: HashSet::new(), renames: Renames::new()? };
    let mut paths = previous.map(|_| Vec::new());

    // These two sets also get the subdirectories of their members.
    let mut renamed = previous.map(|baseline| baseline.renames.take()).transpose()?.unwrap_or_default();
    let mut unwatched = HashSet::new();

    walk_paths(root, cancellation, |path, entry| {
        let is_in =
            |directories: &HashSet<FileId>| entry.place.is_some_and(|(id, _)| directories.contains(&id));
        if entry.metadata.is_dir() {
            if is_in(&renamed) {
                renamed.insert(file_id(&entry.metadata));
            }
            if flush.is_some() && (is_in(&unwatched) || !next.renames.watch(entry)) {
                unwatched.insert(file_id(&entry.metadata));
            }
        }
        if !entry.metadata.is_file() {
            return Ok(());
        }

        let hash = next.hasher.hash_one((path, tree::version(&entry.metadata)));
        let has_settled = flush.is_some_and(|flush| flush.has_settled(&entry.metadata));
        if has_settled && !is_in(&unwatched) && next.files.len() < MAX_BASELINE_FILES {
            next.files.insert(hash);
        }
        if let Some((list, previous)) = paths.as_mut().zip(previous)
            && (is_in(&renamed) || !previous.files.contains(&hash))
        {
            list.extend(path.as_os_str().as_bytes().iter().chain(b"\0"));
            paths.take_if(|list| list.len() > MAX_LIST_BYTES);
        }
        Ok(())
    })?;
    Ok((paths, next))
}

/// Like [`tree::walk`], with the path of each entry as it appears in [`Changes::paths`].
fn walk_paths(
    root: &File,
    cancellation: &Cancellation,
    mut visit: impl FnMut(&Path, &Entry) -> Result<()>,
) -> Result<()> {
    let mut ancestors: Vec<(FileId, PathBuf)> = Vec::new();
    tree::walk(root, &mut |entry| {
        cancellation.check()?;
        // Without the dot, rsync would take a name that begins with `#` for a comment.
        let mut path = PathBuf::from(".");
        if let Some((parent, name)) = entry.place {
            while ancestors.pop_if(|(id, _)| *id != parent).is_some() {}
            path = ancestors.last().context("a file has no directory")?.1.join(name);
        }
        if entry.metadata.is_dir() {
            ancestors.push((file_id(&entry.metadata), path.clone()));
        }
        visit(&path, entry)
    })?;
    Ok(())
}
