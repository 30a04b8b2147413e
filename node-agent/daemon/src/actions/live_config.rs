//! Reads and writes the components' live config directories.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use castrum_model::manifest::LIVE_CONFIG_DIR;
use castrum_model::names::{ComponentName, Digest};

use super::activation::join_inside;
use crate::host::files::{
    FileError, list_dir, make_dir, parent, read_if_exists, remove, rename_synced, temporary_sibling,
    write_synced,
};
use crate::paths::Paths;

/// File contents by relative path.
type Files = BTreeMap<String, String>;

/// Makes the component's directory hold exactly `files`. Each changed file is replaced atomically. The directory
/// itself stays in place, because a process may watch it.
pub(super) fn write(paths: &Paths, component: &ComponentName, files: &Files) -> Result<(), FileError> {
    let dir = directory(paths, component);
    let existing = read(&dir)?;
    // The temporary file is outside the directory, so that a process that reads every file never sees it.
    let temporary = temporary_sibling(&dir);
    for (path, content) in files.iter().filter(|(path, content)| existing.get(*path) != Some(content)) {
        let destination = join_inside(&dir, path, "the path escapes its directory")?;
        // A file may take the place of a directory, or the reverse.
        let replaced = destination.ancestors().skip(1).find(|ancestor| ancestor.is_file());
        replaced.or(destination.is_dir().then_some(&*destination)).map_or(Ok(()), remove)?;
        make_dir(parent(&destination))?;
        write_synced(&temporary, content.as_bytes(), 0o644)?;
        rename_synced(&temporary, &destination)?;
    }
    remove_stale(&dir, &dir, files)
}

/// The digest of the component's files, as the manifest computes it; `None` if there are none.
pub(super) fn digest(paths: &Paths, component: &ComponentName) -> Result<Option<Digest>, FileError> {
    let files = read(&directory(paths, component))?;
    Ok((!files.is_empty()).then(|| Digest::of_json(&files)))
}

pub(super) fn directory(paths: &Paths, component: &ComponentName) -> PathBuf {
    paths.at(LIVE_CONFIG_DIR).join(component.as_str())
}

fn read(dir: &Path) -> Result<Files, FileError> {
    let mut files = Files::new();
    let mut pending = list_dir(dir)?;
    while let Some(path) = pending.pop() {
        if is_directory(&path) {
            pending.extend(list_dir(&path)?);
        } else if let Some(content) = read_if_exists(&path)? {
            let relative = path.trim_prefix(dir).to_string_lossy().into_owned();
            files.insert(relative, String::from_utf8_lossy_owned(content));
        }
    }
    Ok(files)
}

/// Removes everything at or below `path` that is neither one of the `files` in `dir` nor a parent of one.
fn remove_stale(dir: &Path, path: &Path, files: &Files) -> Result<(), FileError> {
    if !files.keys().any(|file| dir.join(file).starts_with(path)) {
        return remove(path);
    }
    let entries = if is_directory(path) { list_dir(path)? } else { Vec::new() };
    entries.iter().try_for_each(|entry| remove_stale(dir, entry, files))
}

/// Whether `path` is a directory, and not a link to one.
fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_holds_exactly_the_last_written_files() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::new(root.path());
        let proxy = "proxy".parse().unwrap();
        let files = |names: &[&str]| -> Files {
            names.iter().map(|name| ((*name).to_owned(), names.join(" "))).collect()
        };
        for names in [&["a", "b/c", "d/e/f"][..], &["a/b", "b"], &["a/b"]] {
            write(&paths, &proxy, &files(names)).unwrap();
            assert_eq!(digest(&paths, &proxy).unwrap(), Some(Digest::of_json(&files(names))));
        }
        assert_eq!(list_dir(&directory(&paths, &proxy)).unwrap().len(), 1, "an empty directory is left");
        write(&paths, &proxy, &files(&["../../state.json"])).unwrap_err();
        write(&paths, &proxy, &Files::new()).unwrap();
        assert!(list_dir(&paths.at(LIVE_CONFIG_DIR)).unwrap().is_empty());
    }
}
