//! Limits how many test clusters exist at once, and cleans up after killed tests.
//!
//! A test mostly waits for nodes to boot and checks to pass, so a second cluster makes better use of the
//! machine.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{PROJECTS, clean_up, poll_until, reused_project};

/// Maximum number of concurrent test clusters.
const MAX_CLUSTERS: usize = 2;
/// Extension of the file next to a project directory that its test keeps locked until the directory is
/// removed.
const ALIVE: &str = "alive";
/// Timeout for getting a slot, long enough for all earlier tests to finish.
const SLOT_TIMEOUT: Duration = Duration::from_hours(1);

/// Holds one of the cluster slots, and marks a project directory as in use.
pub struct ClusterSlot {
    _slot_lock: File,
    _alive: File,
    path: PathBuf,
}

impl Drop for ClusterSlot {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl ClusterSlot {
    /// Waits for a free slot, cleans up after killed runs, and creates the project directory.
    pub(super) fn acquire(dir: &Path) -> Self {
        fs::create_dir_all(PROJECTS).expect("the projects directory");
        let slot_lock = poll_until(SLOT_TIMEOUT, "a free cluster slot", || {
            let free = (0..MAX_CLUSTERS).find_map(|number| try_lock(&format!("{PROJECTS}/turn-{number}")));
            free.ok_or_else(|| format!("{MAX_CLUSTERS} other test clusters exist"))
        });
        // Keeps other tests from cleaning up this directory between its creation and its locking.
        let setup_lock = File::create(format!("{PROJECTS}/gate")).expect("a lock");
        setup_lock.lock().expect("the lock");
        clean_up_killed_runs();
        fs::create_dir_all(dir).expect("a project directory");
        let path = dir.with_extension(ALIVE);
        let alive = File::create(&path).expect("a lock");
        alive.lock().expect("no other test holds the lock");
        Self { _slot_lock: slot_lock, _alive: alive, path }
    }
}

fn try_lock(path: &str) -> Option<File> {
    let file = File::create(path).expect("a lock");
    file.try_lock().is_ok().then_some(file)
}

fn clean_up_killed_runs() {
    for entry in fs::read_dir(PROJECTS).expect("the projects directory").flatten() {
        let alive = entry.path().with_extension(ALIVE);
        let is_in_use = File::open(&alive).is_ok_and(|file| file.try_lock().is_err());
        let is_reused = reused_project() == Some(entry.path());
        // Checks the lock first: a test that exits normally removes its directory before it unlocks.
        if !is_in_use && !is_reused && entry.path().is_dir() {
            let left = clean_up(&entry.path());
            assert!(left.is_empty(), "failed to remove the leftovers of a killed run: {left:#?}");
            let _ = fs::remove_file(alive);
        }
    }
}
