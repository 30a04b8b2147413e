//! Reads the files of a directory up to a common limit.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::path::Path;

use crate::{Limit, too_large};

/// Links can make a small tree of directories look endless.
const MAX_ENTRIES: usize = 50_000;

impl Limit {
    /// Reads the files below `root`, by relative path. Follows symbolic links. `is_wanted` selects files and directories.
    pub fn read_directory(
        self,
        root: &Path,
        is_wanted: impl Fn(&Path, &Metadata) -> bool,
    ) -> io::Result<BTreeMap<String, Vec<u8>>> {
        let mut files = BTreeMap::new();
        let mut directories = vec![root.to_owned()];
        let mut entries = 0;
        let mut size = 0;

        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory)? {
                entries += 1;
                if entries > MAX_ENTRIES {
                    return Err(too_large(format!("it has more files than the limit of {MAX_ENTRIES}")));
                }

                let path = entry?.path();
                let name = path.trim_prefix(root).to_string_lossy().into_owned();
                let metadata = path.metadata().map_err(|error| in_file(&name, &error))?;
                if !is_wanted(&path, &metadata) {
                    continue;
                }
                if metadata.is_dir() {
                    directories.push(path);
                    continue;
                }

                let content = self.read(&path).map_err(|error| in_file(&name, &error))?;
                size += content.len() as u64;
                if size > self.bytes {
                    return Err(too_large(format!("with `{name}`, its files exceed the limit of {self}")));
                }
                files.insert(name, content);
            }
        }
        Ok(files)
    }
}

/// Adds the name of one of several files to its error.
pub fn in_file(name: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("`{name}`: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_wanted_files_count_towards_the_common_limit() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("inner")).unwrap();
        for name in ["a", "inner/b"] {
            fs::write(dir.path().join(name), [b'x'; 600]).unwrap();
        }

        let limit = Limit { bytes: 1024 };
        let files = limit.read_directory(dir.path(), |path, _| !path.ends_with("a")).unwrap();
        assert_eq!(files.into_keys().collect::<Vec<_>>(), ["inner/b"]);

        let error = limit.read_directory(dir.path(), |_, _| true).unwrap_err();
        assert_eq!(error.to_string(), "with `inner/b`, its files exceed the limit of 1 KiB");
    }
}
