//! An advisory file lock that lets one command at a time change a cluster. The kernel releases it when the process exits.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::Write as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::ProjectError;

/// The lock that a command holds while it changes the cluster. Dropping it releases the lock.
#[derive(Debug)]
pub struct CommandLock {
    file: File,
}

impl Drop for CommandLock {
    /// Closing is not enough: a child process that another thread is starting shares the file until its `exec`.
    fn drop(&mut self) {
        let _ = self.file.unlock();
    }
}

/// The command that holds a lock or lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHolder {
    pub run: String,
    pub pid: u32,
    /// The subcommand, such as `apply`.
    pub verb: String,
}

impl CommandLock {
    /// Takes the lock in `work_dir` without waiting. If it is held, the error names the holder.
    pub fn take(work_dir: &Path, holder: &LockHolder) -> Result<Self, ProjectError> {
        let path = work_dir.join("guard");
        let write = |source| ProjectError::Write { path: path.clone(), source };
        fs::create_dir_all(work_dir).map_err(write)?;
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
        let mut file = file.map_err(write)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let other = read_holder(&path);
                let holder = other.as_ref().map_or_else(
                    || "unknown process".to_owned(),
                    |other| format!("`castrum {}`, process {}, run {}", other.verb, other.pid, other.run),
                );
                return Err(ProjectError::Locked { holder, verb: other.map(|other| other.verb) });
            }
            Err(TryLockError::Error(source)) => return Err(write(source)),
        }
        let text = serde_json::to_vec(holder).unwrap_or_default();
        file.set_len(0).and_then(|()| file.write_all(&text)).map_err(write)?;
        Ok(Self { file })
    }

    /// Whether the run `run` holds the lock in `work_dir`.
    pub fn is_held_by(work_dir: &Path, run: &str) -> bool {
        let path = work_dir.join("guard");
        // The file still names a holder after its process exits, so check the lock too.
        let is_locked = |file: File| {
            let probe = Self { file };
            matches!(probe.file.try_lock_shared(), Err(TryLockError::WouldBlock))
        };
        read_holder(&path).is_some_and(|holder| holder.run == run) && File::open(&path).is_ok_and(is_locked)
    }
}

fn read_holder(path: &Path) -> Option<LockHolder> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_command_sees_the_holder_and_succeeds_after_release() {
        let dir = tempfile::tempdir().expect("a directory");
        let holder = |run: &str| LockHolder { run: run.into(), pid: 42, verb: "apply".into() };
        let first = CommandLock::take(dir.path(), &holder("one")).expect("free");
        let refused = CommandLock::take(dir.path(), &holder("two")).expect_err("held");
        assert!(refused.to_string().contains("process 42, run one"), "{refused}");
        let held_by = |run| CommandLock::is_held_by(dir.path(), run);
        assert!(held_by("one") && !held_by("two"));
        drop(first);
        assert!(!held_by("one"), "a released lock is not held, although the file still names the run");
        CommandLock::take(dir.path(), &holder("two")).expect("free again");
    }
}
