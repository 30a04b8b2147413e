//! Reads a blueprint from a file or from standard input.

use std::io;
use std::path::{Path, PathBuf};

use castrum_input::limits::BLUEPRINT;

/// A blueprint that could not be read.
#[derive(Debug, thiserror::Error)]
#[error("the blueprint `{}` cannot be read", path.display())]
pub struct ReadBlueprintError {
    pub path: PathBuf,
    pub source: io::Error,
}

/// Whether `path` is `-`, a file descriptor, a pipe or a device, and not a file in a directory.
pub fn is_stream(path: &Path) -> bool {
    let descriptors = ["/dev/stdin", "/dev/stdout", "/dev/stderr", "/dev/fd", "/proc/self/fd"];
    path == Path::new("-")
        || descriptors.iter().any(|prefix| path.starts_with(prefix))
        || path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir())
}

/// Reads the file at `path`, or standard input for `-`. Stops one byte past the size limit, so that the
/// caller can detect an oversized file.
pub fn read_blueprint(path: &Path) -> Result<Vec<u8>, ReadBlueprintError> {
    let read = if path == Path::new("-") {
        BLUEPRINT.read_start(io::stdin().lock())
    } else {
        castrum_input::open(path).and_then(|file| BLUEPRINT.read_start(file))
    };
    read.map_err(|source| ReadBlueprintError { path: path.to_owned(), source })
}
