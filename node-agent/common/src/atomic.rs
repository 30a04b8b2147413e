//! Atomic file writes: write a temporary file, fsync it, rename it, and fsync the directory.
//!
//! After a crash the path holds the old content or the new content, never a part of either.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use tempfile::NamedTempFile;

const TEMP_SUFFIX: &str = ".new";

/// Atomically creates or replaces `path`. Creates missing directories; the umask applies to `mode`.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    persist(stage(path, bytes, mode)?, path)
}

/// Like [`write()`], for a path with one writer at a time, in a directory that exists. The temporary file is `path` with
/// the extension `new`, so the next call reuses the one that a killed writer left.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let staged = path.with_extension("new");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&staged)?;
    file.write_all(bytes)?;
    commit(&file, &staged, path)
}

/// Syncs `file`, which is open at the path `staged`, and durably renames it to `path`.
pub fn commit(file: &File, staged: &Path, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    rename(staged, path)
}

/// Renames a file, link or directory whose content is already on the disk, and syncs the new name.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory(directory_of(to))
}

/// Makes the creation, renaming and removal of the entries of `dir` durable.
pub fn sync_directory(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Writes `bytes` to a temporary file in the directory of `path`.
pub fn stage(path: &Path, bytes: &[u8], mode: u32) -> io::Result<NamedTempFile> {
    let dir = directory_of(path);
    fs::create_dir_all(dir)?;
    // Unlike `tempfile_in`, `make_in` keeps the random file name out of error messages.
    let create = |path: &Path| OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let mut file =
        tempfile::Builder::new().prefix(&temp_prefix(path)).suffix(TEMP_SUFFIX).make_in(dir, create)?;
    file.as_file_mut().write_all(bytes)?;
    Ok(file)
}

/// Syncs `file` and durably renames it to `path`, replacing any file there. Both must be on one file system.
pub fn persist(file: NamedTempFile, path: &Path) -> io::Result<()> {
    file.as_file().sync_all()?;
    file.persist(path)?;
    sync_directory(directory_of(path))
}

/// Like [`persist`], but fails with [`io::ErrorKind::AlreadyExists`] if `path` exists.
pub fn persist_new(file: NamedTempFile, path: &Path) -> io::Result<()> {
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    sync_directory(directory_of(path))
}

/// Removes all temporary files of `path`, which killed writers leave behind. No other writer may be running.
pub fn remove_leftovers(path: &Path) -> io::Result<()> {
    let prefix = temp_prefix(path);
    for entry in fs::read_dir(directory_of(path))? {
        let entry = entry?;
        let name = entry.file_name().into_encoded_bytes();
        if name.starts_with(prefix.as_encoded_bytes()) && name.ends_with(TEMP_SUFFIX.as_bytes()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// The directory that contains `path`; `.` for a bare file name.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."))
}

fn temp_prefix(path: &Path) -> OsString {
    [OsStr::new("."), path.file_name().unwrap_or_default(), OsStr::new(".")].into_iter().collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn write_replaces_the_file_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b.json");
        write(&path, b"one", 0o600).unwrap();
        write(&path, b"two", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path().join("a")).unwrap().count(), 1);
    }

    #[test]
    fn replace_reuses_a_leftover_and_creates_no_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record.json");
        fs::write(dir.path().join("record.new"), "a longer leftover").unwrap();
        replace(&path, b"one", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"one");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

        let error = replace(&dir.path().join("missing/record.json"), b"one", 0o600).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_failed_write_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("taken")).unwrap();
        assert!(write(&dir.path().join("taken"), b"x", 0o600).is_err());
        assert!(dir.path().join("taken").is_dir());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn persist_new_keeps_an_existing_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        write(&path, b"one", 0o600).unwrap();
        let error = persist_new(stage(&path, b"two", 0o600).unwrap(), &path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"one");
    }
}
