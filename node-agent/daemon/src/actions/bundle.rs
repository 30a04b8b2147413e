//! Extracts a component bundle (tar, zstd) into the store. The directory gets its name only when it is complete.
//!
//! The digest of a bundle is verified beforehand. Even so, paths and links that leave the directory and device files are
//! rejected, and set-uid bits are dropped.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};
use std::sync::Mutex;

use castrum_model::manifest::BUNDLE_RUNTIME_DIR;
use tar::{Entry, EntryType};

use crate::host::files::{
    FileError, commit_tree, digest_of, list_dir, make_dir, parent, remove, safe_relative_path, set_mode,
    temporary_sibling,
};
use crate::sync::lock;

/// The largest zstd window (2^27 = 128 MiB). A larger one would need too much memory on a small machine.
const LARGEST_WINDOW_LOG: u32 = 27;
/// The size of each write, and of the smallest hole.
const CHUNK_BYTES: usize = 128 << 10;

/// Why unpacking a bundle failed.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("failed to read the bundle `{}`", path.display())]
    Archive { path: PathBuf, source: io::Error },
    #[error("`{}` in the bundle {reason}", entry.display())]
    Refused { entry: PathBuf, reason: &'static str },
}

/// Unpacks `bundle` into a temporary directory, which then replaces `target`. Links the bundle's libraries into `runtimes`.
/// This function blocks.
pub fn unpack(bundle: &Path, target: &Path, runtimes: &Path) -> Result<(), UnpackError> {
    make_dir(parent(target))?;
    let temporary = temporary_sibling(target);
    remove(&temporary)?;
    let result = unpack_into(bundle, &temporary).and_then(|()| {
        link_runtimes(&temporary, runtimes)?;
        Ok(commit_tree(&temporary, target)?)
    });
    if result.is_err() {
        remove(&temporary)?;
    }
    result
}

/// Hard-links the runtimes of the unpacked bundle `dir` to where its programs expect them. A runtime is named after its
/// content, so an existing file is the same file from another bundle.
fn link_runtimes(dir: &Path, runtimes: &Path) -> Result<(), UnpackError> {
    static LINKING: Mutex<()> = Mutex::new(());
    // Bundles that are unpacked at the same time must see each other's libraries.
    let _linking = lock(&LINKING);

    let installed = list_dir(runtimes)?;
    for runtime in list_dir(&dir.join(BUNDLE_RUNTIME_DIR))? {
        let shared = runtimes.join(runtime.file_name().unwrap_or_default());
        make_dir(&shared)?;
        // Components run under their own accounts.
        set_mode(runtimes, 0o755)?;
        set_mode(&shared, 0o755)?;

        for library in list_dir(&runtime)? {
            if library.is_symlink() {
                let entry = library.trim_prefix(dir).to_owned();
                return Err(UnpackError::Refused { entry, reason: "is a symlink in a runtime" });
            }

            let name = library.file_name().unwrap_or_default();
            share_library(&library, installed.iter().map(|other| other.join(name)))?;
            let link = shared.join(name);
            match fs::hard_link(&library, &link) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                linked => linked.map_err(FileError::context("link", &link))?,
            }
        }
    }
    Ok(())
}

/// Replaces `library` with a hard link to an equal file, so that the disk and the memory hold only one copy.
fn share_library(library: &Path, candidates: impl Iterator<Item = PathBuf>) -> Result<(), FileError> {
    let metadata = |path: &Path| {
        let found = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file)?;
        Some((found.len(), found.permissions()))
    };
    let Some(own) = metadata(library) else { return Ok(()) };
    for candidate in candidates.filter(|candidate| metadata(candidate).as_ref() == Some(&own)) {
        if digest_of(&candidate)? == digest_of(library)? {
            remove(library)?;
            return fs::hard_link(&candidate, library).map_err(FileError::context("link", library));
        }
    }
    Ok(())
}

/// Removes the entries of `runtimes` that no bundle in `store` has.
pub fn remove_unused_runtimes(store: &Path, runtimes: &Path) -> Result<(), FileError> {
    let candidates = list_dir(runtimes)?;
    let bundles = list_dir(store)?;
    for runtime in candidates {
        let in_bundle = Path::new(BUNDLE_RUNTIME_DIR).join(runtime.file_name().unwrap_or_default());
        if !bundles.iter().any(|bundle| bundle.join(&in_bundle).exists()) {
            remove(&runtime)?;
        }
    }
    Ok(())
}

fn unpack_into(bundle: &Path, dir: &Path) -> Result<(), UnpackError> {
    let unreadable = |source| UnpackError::Archive { path: bundle.to_owned(), source };
    fs::create_dir(dir).map_err(FileError::context("create the directory", dir))?;

    let file = File::open(bundle).map_err(FileError::context("open", bundle))?;
    let mut decoder = zstd::Decoder::new(file).map_err(unreadable)?;
    decoder.window_log_max(LARGEST_WINDOW_LOG).map_err(unreadable)?;
    let mut archive = tar::Archive::new(decoder);

    let mut dirs = Vec::new();
    for entry in archive.entries().map_err(unreadable)? {
        let mut entry = entry.map_err(unreadable)?;
        let path = entry.path().map_err(unreadable)?.into_owned();
        let refuse = |reason| UnpackError::Refused { entry: path.clone(), reason };
        let clean = safe_relative_path(&path).ok_or_else(|| refuse("escapes the target directory"))?;
        let mode = entry.header().mode().map_err(unreadable)? & 0o777;
        let destination = dir.join(&clean);
        create_real_parents(dir, &clean).map_err(refuse)?;

        match entry.header().entry_type() {
            EntryType::Directory => {
                make_dir(&destination)?;
                dirs.push((destination, mode));
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                extract_file(&mut entry, &destination, mode)
                    .map_err(FileError::context("write", &destination))?;
            }
            EntryType::Symlink => {
                let to = link_target(&entry).map_err(unreadable)?;
                if !stays_inside(&clean, &to) {
                    return Err(refuse("is a link that escapes the target directory"));
                }
                remove(&destination)?;
                symlink(&to, &destination).map_err(FileError::context("link", &destination))?;
            }
            EntryType::Link => {
                let to = link_target(&entry).map_err(unreadable)?;
                let to = safe_relative_path(&to)
                    .ok_or_else(|| refuse("is a link that escapes the target directory"))?;
                create_real_parents(dir, &to).map_err(refuse)?;
                // A second name for a symlink would resolve its `..` from another directory.
                if dir.join(&to).is_symlink() {
                    return Err(refuse("is a hard link to a symlink"));
                }
                remove(&destination)?;
                fs::hard_link(dir.join(to), &destination)
                    .map_err(FileError::context("link", &destination))?;
            }
            EntryType::XGlobalHeader => {}
            _ => return Err(refuse("is not a file, a directory or a link")),
        }
    }

    // Directory modes are set last, because a directory may be read-only.
    for (subdir, mode) in dirs.into_iter().rev() {
        set_mode(&subdir, mode)?;
    }
    Ok(())
}

fn extract_file<R: Read>(entry: &mut Entry<'_, R>, destination: &Path, mode: u32) -> io::Result<()> {
    match fs::remove_file(destination) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(destination)?;
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    let mut offset = 0;
    while entry.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)? > 0 {
        // Zeros become a hole. A relocated program is padded to its size in memory, which adds 29 MB to runc.
        if chunk.iter().any(|byte| *byte != 0) {
            file.write_all_at(&chunk, offset)?;
        }
        offset += chunk.len() as u64;
        chunk.clear();
    }
    file.set_len(offset)?;
    file.set_permissions(Permissions::from_mode(mode))
}

fn link_target<R: Read>(entry: &Entry<'_, R>) -> io::Result<PathBuf> {
    let name = entry.link_name()?.ok_or_else(|| io::Error::other("a link without a target"))?;
    Ok(name.into_owned())
}

/// Creates the parent directories of `path`. None may be a symlink, so that a write cannot be redirected.
fn create_real_parents(dir: &Path, path: &Path) -> Result<(), &'static str> {
    let mut destination = dir.to_owned();
    for part in path.parent().into_iter().flat_map(Path::components) {
        destination.push(part);
        match fs::symlink_metadata(&destination) {
            Ok(found) if found.is_dir() => {}
            Ok(_) => return Err("has a parent that is not a directory"),
            Err(_) => fs::create_dir(&destination).map_err(|_| "is in a directory that cannot be created")?,
        }
    }
    Ok(())
}

/// Whether a link at `path` to `target` stays inside the bundle. `..` is allowed only at the start of `target`:
/// an earlier path segment may be a symlink, and `..` after a symlink can lead anywhere.
fn stays_inside(path: &Path, target: &Path) -> bool {
    let mut depth = path.components().count().saturating_sub(1);
    let mut named = false;
    for part in target.components() {
        match part {
            Component::Normal(_) => named = true,
            Component::CurDir => {}
            Component::ParentDir if !named && depth > 0 => depth -= 1,
            Component::ParentDir | Component::RootDir | Component::Prefix(_) => return false,
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;
    use tar::{Builder, Header};

    fn header(kind: EntryType, mode: u32, size: u64) -> Header {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(size);
        header
    }

    /// Writes a path or link target that the builder would refuse.
    fn raw(field: &mut [u8], text: &str) {
        field[..text.len()].copy_from_slice(text.as_bytes());
    }

    fn bundle(dir: &Path, entries: &[(&str, EntryType, u32, &str)]) -> PathBuf {
        let mut builder = Builder::new(Vec::new());
        for (path, kind, mode, text) in entries {
            let content = if kind.is_file() { text.as_bytes() } else { b"" };
            let mut header = header(*kind, *mode, content.len() as u64);
            raw(&mut header.as_old_mut().name, path);
            if !kind.is_file() {
                raw(&mut header.as_old_mut().linkname, text);
            }
            header.set_cksum();
            builder.append(&header, content).unwrap();
        }
        let path = dir.join("bundle");
        fs::write(&path, zstd::encode_all(builder.into_inner().unwrap().as_slice(), 3).unwrap()).unwrap();
        path
    }

    #[test]
    fn shared_runtime_stays_until_its_last_bundle_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        let runtimes = dir.path().join("runtime");
        let bundle = bundle(dir.path(), &[(".runtime/abc/libc.so.6", EntryType::Regular, 0o755, "glibc")]);
        for name in ["one", "two"] {
            unpack(&bundle, &store.join(name), &runtimes).unwrap();
        }
        for (removed, left) in [("one", Some("glibc")), ("two", None)] {
            remove(&store.join(removed)).unwrap();
            remove_unused_runtimes(&store, &runtimes).unwrap();
            assert_eq!(fs::read_to_string(runtimes.join("abc/libc.so.6")).ok().as_deref(), left);
        }
    }

    #[test]
    fn only_equal_libraries_share_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let runtimes = dir.path().join("runtime");
        let inode = |name: &str, content| {
            let path = format!(".runtime/{name}/libc.so.6");
            let bundle = bundle(dir.path(), &[(&path, EntryType::Regular, 0o755, content)]);
            unpack(&bundle, &dir.path().join(name), &runtimes).unwrap();
            fs::metadata(runtimes.join(name).join("libc.so.6")).unwrap().ino()
        };
        let first = inode("a", "2.36");
        assert_ne!(inode("b", "2.41"), first);
        assert_eq!(inode("c", "2.36"), first);
    }

    #[test]
    fn a_bundle_is_unpacked_with_modes_and_links() {
        let dir = tempfile::tempdir().unwrap();
        let entries = [
            ("./usr/bin", EntryType::Directory, 0o555, ""),
            ("./usr/bin/run", EntryType::Regular, 0o4755, "program"),
            ("usr/lib/deep/x", EntryType::Regular, 0o640, "x"),
            ("usr/bin/alias", EntryType::Symlink, 0o777, "../lib/deep/x"),
            ("usr/bin/again", EntryType::Link, 0o755, "usr/bin/run"),
        ];
        let target = dir.path().join("store/etcd-1");
        unpack(&bundle(dir.path(), &entries), &target, dir.path()).unwrap();
        let run = fs::metadata(target.join("usr/bin/run")).unwrap();
        assert_eq!(run.permissions().mode() & 0o7777, 0o755, "set-uid is dropped");
        assert_eq!(run.nlink(), 2);
        assert_eq!(fs::read_to_string(target.join("usr/bin/alias")).unwrap(), "x");
        assert_eq!(fs::metadata(target.join("usr/bin")).unwrap().permissions().mode() & 0o777, 0o555);
        assert_eq!(fs::read_dir(dir.path().join("store")).unwrap().count(), 1);
    }

    #[test]
    fn zeros_take_no_disk_space() {
        let dir = tempfile::tempdir().unwrap();
        let text = format!("a{0}b{0}", "\0".repeat(10 * CHUNK_BYTES));
        let bundle = bundle(dir.path(), &[("file", EntryType::Regular, 0o644, &text)]);
        unpack(&bundle, &dir.path().join("store"), dir.path()).unwrap();

        let file = dir.path().join("store/file");
        assert_eq!(fs::read_to_string(&file).unwrap(), text);
        assert!(fs::metadata(file).unwrap().blocks() * 512 <= 3 * CHUNK_BYTES as u64);
    }

    #[test]
    fn unsafe_entries_are_rejected_and_leave_no_files() {
        let file = EntryType::Regular;
        let link = EntryType::Symlink;
        let cases: [&[(&str, EntryType, u32, &str)]; 12] = [
            &[("../evil", file, 0o644, "x")],
            &[("/evil", file, 0o644, "x")],
            &[("a/../../evil", file, 0o644, "x")],
            &[("a", link, 0o777, "/etc")],
            &[("a", link, 0o777, "..")],
            &[("a/b/c", link, 0o777, "../../.."), ("x", file, 0o644, "x")],
            &[("a/b", link, 0o777, "../c"), ("a/b/evil", file, 0o644, "x")],
            &[("d/l", link, 0o777, ".."), ("e", link, 0o777, "d/l/../..")],
            &[("a", EntryType::Link, 0o644, "../../etc/passwd")],
            &[("a/b/l", link, 0o777, "../.."), ("out", EntryType::Link, 0o777, "a/b/l")],
            &[(".runtime/abc/libc.so.6", link, 0o777, "../../x")],
            &[("null", EntryType::Char, 0o666, "")],
        ];
        for case in cases {
            let dir = tempfile::tempdir().unwrap();
            let target = dir.path().join("in/store/etcd-1");
            let runtimes = tempfile::tempdir().unwrap();
            let result = unpack(&bundle(dir.path(), case), &target, runtimes.path());
            assert!(matches!(result, Err(UnpackError::Refused { .. })), "{case:?}: {result:?}");
            assert_eq!(fs::read_dir(dir.path().join("in/store")).unwrap().count(), 0, "{case:?}");
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "{case:?}");
        }
    }

    #[test]
    fn truncated_bundle_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let text = "x".repeat(100_000);
        let path = bundle(dir.path(), &[("a", EntryType::Regular, 0o644, &text)]);
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, &bytes[..bytes.len() / 2]).unwrap();
        let target = dir.path().join("store/etcd-1");
        assert!(matches!(
            unpack(&path, &target, dir.path()),
            Err(UnpackError::File(_) | UnpackError::Archive { .. })
        ));
        assert_eq!(fs::read_dir(dir.path().join("store")).unwrap().count(), 0);
    }
}
