//! Turns: how many worlds the machine bears at once, and who of them is alive.
//!
//! A world mostly waits, for nodes that boot and checks that settle: with a second one beside it the machine is put to use.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{PROJECTS, sweep, until};

/// So many worlds exist at a time.
const WORLDS: usize = 2;
/// Beside a project folder: locked as long as its test lives, and until the folder is gone.
const ALIVE: &str = "alive";
/// All tests before this one have come to their end.
const PATIENCE: Duration = Duration::from_hours(1);

/// Holds a place on the machine, and says of a project folder that its test lives.
pub struct Turn {
    _place: File,
    _alive: File,
    path: PathBuf,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl Turn {
    /// Waits for a place, removes what killed runs have left, and makes the project folder.
    pub(super) fn take(dir: &Path) -> Self {
        fs::create_dir_all(PROJECTS).expect("a folder for projects");
        let place = until(PATIENCE, "a place on this machine", || {
            let free = (0..WORLDS).find_map(|number| try_lock(&format!("{PROJECTS}/turn-{number}")));
            free.ok_or_else(|| format!("{WORLDS} other worlds are there"))
        });
        // Nobody is taken for dead between the making of a folder and its lock.
        let gate = File::create(format!("{PROJECTS}/gate")).expect("a lock");
        gate.lock().expect("the lock");
        sweep_the_dead();
        fs::create_dir_all(dir).expect("a project folder");
        let path = dir.with_extension(ALIVE);
        let alive = File::create(&path).expect("a lock");
        alive.lock().expect("nobody else has it");
        Self { _place: place, _alive: alive, path }
    }
}

fn try_lock(path: &str) -> Option<File> {
    let file = File::create(path).expect("a lock");
    file.try_lock().is_ok().then_some(file)
}

fn sweep_the_dead() {
    for entry in fs::read_dir(PROJECTS).expect("the folder of projects").flatten() {
        let alive = entry.path().with_extension(ALIVE);
        let lives = File::open(&alive).is_ok_and(|file| file.try_lock().is_err());
        // In this order: whoever lives no more has removed its folder before.
        if !lives && entry.path().is_dir() {
            let left = sweep(&entry.path());
            assert!(left.is_empty(), "a killed run left what cannot be removed: {left:#?}");
            let _ = fs::remove_file(alive);
        }
    }
}
