//! Atomic and durable file operations.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Component, Path, PathBuf};
use std::thread;

use castrum_common::atomic;
use castrum_model::names::Digest;
use ring::digest::{Context, SHA256};
use rustix::fs::{Mode, OFlags};

use super::accounts::OwnerIds;

/// How many files of a tree are flushed at once.
const SYNC_THREADS: usize = 16;

/// A failed file operation, with its path.
#[derive(Debug, thiserror::Error)]
#[error("failed to {operation} `{}`", path.display())]
pub struct FileError {
    operation: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl FileError {
    /// Returns a `map_err` adapter. `operation` is a verb phrase such as `read`.
    pub(crate) fn context(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self { operation, path, source }
    }
}

pub(crate) fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, FileError> {
    match fs::read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(FileError::context("read", path)(error)),
    }
}

/// Reads a file as text, and replaces invalid UTF-8. A missing file counts as empty.
pub(crate) fn read_text(path: &Path) -> Result<String, FileError> {
    Ok(read_if_exists(path)?.map_or_default(String::from_utf8_lossy_owned))
}

/// Opens a file for reading in a directory that a component's account owns. That account must not make root follow a link to
/// another file, or wait for a pipe.
pub(crate) fn open_untrusted(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Replaces a file atomically and durably, and creates its parent directories.
pub(crate) fn write_atomic(path: &Path, content: &[u8], mode: u32) -> Result<(), FileError> {
    make_dir(parent(path))?;
    let temporary = temporary_sibling(path);
    let file = write_file(&temporary, content, mode)?;
    atomic::commit(&file, &temporary, path).map_err(FileError::context("replace", path))
}

/// Replaces a file atomically without waiting for the disk. A power loss may leave the file damaged.
pub(crate) fn write_unsynced(path: &Path, content: &[u8]) -> Result<(), FileError> {
    let temporary = temporary_sibling(path);
    fs::write(&temporary, content).map_err(FileError::context("write", &temporary))?;
    fs::rename(&temporary, path).map_err(FileError::context("replace", path))
}

/// Writes a file in place, without waiting for the disk.
pub(crate) fn write_file(path: &Path, content: &[u8], mode: u32) -> Result<File, FileError> {
    let created = File::options().write(true).create(true).truncate(true).mode(mode).open(path);
    let mut file = created.map_err(FileError::context("create", path))?;
    let written = file.set_permissions(Permissions::from_mode(mode)).and_then(|()| file.write_all(content));
    written.map_err(FileError::context("write", path))?;
    Ok(file)
}

/// Writes a file in place and flushes it to the disk.
pub(crate) fn write_synced(path: &Path, content: &[u8], mode: u32) -> Result<(), FileError> {
    write_file(path, content, mode)?.sync_all().map_err(FileError::context("write", path))
}

/// Flushes the directory `temporary` with all its contents, and then renames it to `target`, which it replaces.
pub(crate) fn commit_tree(temporary: &Path, target: &Path) -> Result<(), FileError> {
    sync_concurrently(&files_and_directories(temporary)?)?;
    remove(target)?;
    rename_synced(temporary, target)
}

/// Lists `root` and everything below it, except symlinks.
fn files_and_directories(root: &Path) -> Result<Vec<PathBuf>, FileError> {
    let mut found = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let metadata = fs::symlink_metadata(&path).map_err(FileError::context("inspect", &path))?;
        if metadata.is_dir() {
            pending.extend(list_dir(&path)?);
        }
        if !metadata.is_symlink() {
            found.push(path);
        }
    }
    Ok(found)
}

/// The kernel merges concurrent flushes. One `syncfs` would also wait for the data of every other process.
fn sync_concurrently(paths: &[PathBuf]) -> Result<(), FileError> {
    let sync = |path: &PathBuf| {
        // A component's account owns its directory of secrets.
        open_untrusted(path).and_then(|file| file.sync_all()).map_err(FileError::context("sync", path))
    };
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for share in paths.chunks(paths.len().div_ceil(SYNC_THREADS).max(1)) {
            let spawned = thread::Builder::new().spawn_scoped(scope, move || share.iter().try_for_each(sync));
            threads.push(spawned.map_err(FileError::context("start a thread to sync", &share[0]))?);
        }
        threads.into_iter().try_for_each(|thread| thread.join().expect("flushing does not panic"))
    })
}

/// Renames a file, link or directory, and flushes the new name to the disk.
pub(crate) fn rename_synced(from: &Path, to: &Path) -> Result<(), FileError> {
    atomic::rename(from, to).map_err(FileError::context("replace", to))
}

pub(crate) fn digest_of(path: &Path) -> Result<Digest, FileError> {
    let mut file = File::open(path).map_err(FileError::context("open", path))?;
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; 256 * 1024];
    while let count @ 1.. = file.read(&mut buffer).map_err(FileError::context("read", path))? {
        hash.update(&buffer[..count]);
    }
    Ok(finish_digest(hash))
}

pub(crate) fn finish_digest(hash: Context) -> Digest {
    Digest::from_bytes(hash.finish().as_ref().try_into().expect("a sha256 has 32 bytes"))
}

pub(crate) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

/// Points a symlink at `target` atomically. Returns `true` if it already pointed there.
pub(crate) fn swap_link(link: &Path, target: &Path) -> Result<bool, FileError> {
    if fs::read_link(link).is_ok_and(|now| now == target) {
        return Ok(true);
    }
    make_dir(parent(link))?;
    let temporary = temporary_sibling(link);
    remove(&temporary)?;
    symlink(target, &temporary).map_err(FileError::context("link", &temporary))?;
    rename_synced(&temporary, link)?;
    Ok(false)
}

pub(crate) fn make_dir(path: &Path) -> Result<(), FileError> {
    fs::create_dir_all(path).map_err(FileError::context("create the directory", path))
}

pub(crate) fn set_mode(path: &Path, mode: u32) -> Result<(), FileError> {
    fs::set_permissions(path, Permissions::from_mode(mode))
        .map_err(FileError::context("set the mode of", path))
}

pub(crate) fn set_owner(path: &Path, owner: OwnerIds) -> Result<(), FileError> {
    chown(path, Some(owner.0), Some(owner.1)).map_err(FileError::context("set the owner of", path))
}

pub(crate) fn sync_dir(path: &Path) -> Result<(), FileError> {
    atomic::sync_directory(path).map_err(FileError::context("sync", path))
}

/// Removes a file, a link, or a directory with all its contents. A missing path is not an error.
pub(crate) fn remove(path: &Path) -> Result<(), FileError> {
    let removed = match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(FileError::context("remove", path)),
    }
}

/// Removes a directory atomically, by renaming it before deleting its contents.
pub(crate) fn remove_atomic(path: &Path) -> Result<(), FileError> {
    let renamed = temporary_sibling(path);
    remove(&renamed)?;
    match fs::rename(path, &renamed) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(FileError::context("remove", path)(error)),
        Ok(()) => remove(&renamed),
    }
}

/// Returns the paths of a directory's entries. A missing directory counts as empty.
pub(crate) fn list_dir(dir: &Path) -> Result<Vec<PathBuf>, FileError> {
    match fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        paths => paths.map_err(FileError::context("list", dir)),
    }
}

/// Removes every entry of `dir` that is named like a [`temporary_sibling`], such as those left by a crash.
pub(crate) fn sweep(dir: &Path) -> Result<(), FileError> {
    list_dir(dir)?.iter().filter(|path| is_temporary(path)).try_for_each(|path| remove(path))
}

const TEMPORARY: &str = ".castrum-";

/// Whether the file name has the prefix that [`temporary_sibling`] adds.
pub(crate) fn is_temporary(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(TEMPORARY))
}

/// Returns a temporary path next to `path`, which [`sweep`] cleans up after a crash.
pub(crate) fn temporary_sibling(path: &Path) -> PathBuf {
    let name = path.file_name().map_or_default(|name| name.to_string_lossy().into_owned());
    path.with_file_name(format!("{TEMPORARY}{name}"))
}

/// Normalizes a relative path. Returns `None` if it is absolute or contains `..`.
pub(crate) fn safe_relative_path(path: &Path) -> Option<PathBuf> {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(part) => clean.push(part),
            Component::CurDir => {}
            Component::ParentDir | Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(clean)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn atomic_write_replaces_the_file_and_leaves_no_temporary() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b.json");
        for content in ["one", "two, longer"] {
            write_atomic(&path, content.as_bytes(), 0o600).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
        }
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn link_swap_and_directory_removal_are_idempotent() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("active");
        assert!(!swap_link(&link, Path::new("one")).unwrap());
        assert!(swap_link(&link, Path::new("one")).unwrap());
        assert!(!swap_link(&link, Path::new("two")).unwrap());
        assert_eq!(fs::read_link(&link).unwrap(), Path::new("two"));
        let component_dir = dir.path().join("store/etcd-1");
        fs::create_dir_all(component_dir.join("bin")).unwrap();
        remove_atomic(&component_dir).unwrap();
        remove_atomic(&component_dir).unwrap();
        assert_eq!(fs::read_dir(dir.path().join("store")).unwrap().count(), 0);
    }

    #[test]
    fn committing_a_tree_covers_nested_files_and_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let tree = dir.path().join("new");
        write_atomic(&tree.join("bin/tool"), b"new", 0o755).unwrap();
        symlink("..", tree.join("loop")).unwrap();
        symlink("missing", tree.join("dangling")).unwrap();
        assert_eq!(
            files_and_directories(&tree).unwrap(),
            ["", "bin", "bin/tool"].map(|path| tree.join(path))
        );
        assert!(sync_concurrently(&[tree.clone(), tree.join("loop")]).is_err());

        let target = dir.path().join("target");
        write_atomic(&target.join("old"), b"old", 0o644).unwrap();
        commit_tree(&tree, &target).unwrap();
        assert!(target.join("bin/tool").exists() && !target.join("old").exists() && !tree.exists());
    }

    #[test]
    fn sweep_removes_only_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(temporary_sibling(&dir.path().join("etcd-1")).join("bin")).unwrap();
        fs::create_dir_all(dir.path().join("etcd-2")).unwrap();
        sweep(dir.path()).unwrap();
        let left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(left, ["etcd-2"]);
        sweep(&dir.path().join("not there")).unwrap();
    }

    #[test]
    fn escaping_paths_are_rejected() {
        assert_eq!(safe_relative_path(Path::new("./a/./b")), Some(PathBuf::from("a/b")));
        for bad in ["/a", "../a", "a/../../b", "a/.."] {
            assert_eq!(safe_relative_path(Path::new(bad)), None, "{bad}");
        }
    }
}
