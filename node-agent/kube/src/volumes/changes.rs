//! Lists the files that may have changed since the target of a move compared their checksums.
//!
//! Sizes and modification times do not show that: a pod can set the time, and can write through a memory mapping. The source
//! therefore flushes the volume, and remembers the change time of each file. It keeps these baselines only in memory. Without
//! one, the target compares all files.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::backup::worker::flush::{Flush, tracks_changes};
use crate::backup::worker::protocol::FileLocation;
use crate::backup::worker::tree::{self, Cancellation, FileId, file_id};

/// A longer list stands for all files.
pub const MAX_LIST_BYTES: usize = 16 << 20;
/// Bounds the memory of a baseline to about 40 MB. Further files always count as changed.
const MAX_BASELINE_FILES: usize = 2_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaselineId(u64);

#[derive(Debug, Default)]
pub struct Changes {
    /// The paths of the changed regular files, each followed by a NUL. `None` stands for all files.
    pub paths: Option<Vec<u8>>,
    /// Once these files have been compared, the next list may start from this.
    pub next: Option<BaselineId>,
}

/// The last baseline of each volume that is being moved away.
#[derive(Default)]
pub struct Baselines(Mutex<BTreeMap<String, Baseline>>);

struct Baseline {
    id: BaselineId,
    hasher: RandomState,
    /// A hash of the path and the version of each settled file. A renamed directory changes only the paths.
    files: HashSet<u64>,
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
    let mut next =
        Baseline { id: BaselineId(RandomState::new().hash_one(())), hasher, files: HashSet::new() };
    let mut paths = previous.map(|_| Vec::new());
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
        if !entry.metadata.is_file() {
            return Ok(());
        }

        let hash = next.hasher.hash_one((&path, tree::version(&entry.metadata)));
        if flush.is_some_and(|flush| flush.has_settled(&entry.metadata))
            && next.files.len() < MAX_BASELINE_FILES
        {
            next.files.insert(hash);
        }
        if let Some((list, previous)) = paths.as_mut().zip(previous)
            && !previous.files.contains(&hash)
        {
            list.extend(path.as_os_str().as_bytes().iter().chain(b"\0"));
            paths.take_if(|list| list.len() > MAX_LIST_BYTES);
        }
        Ok(())
    })?;
    Ok((paths, next))
}
