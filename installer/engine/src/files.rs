//! Reads and writes the user's files, with errors that name the path.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use castrum_artifacts::atomic;

use crate::error::{Error, ErrorClass};

/// Reads a blueprint from a file, or from standard input for `-`.
pub fn read_blueprint(path: &Path) -> Result<Vec<u8>, Error> {
    castrum_state::store::read_blueprint(path).map_err(|cause| {
        let error = Error::from_error(ErrorClass::InvalidBlueprint, &cause);
        if cause.source.kind() == std::io::ErrorKind::NotFound {
            error.hint("create a blueprint with `castrum init`, or pass another file")
        } else {
            error
        }
    })
}

/// Replaces a blueprint atomically. Follows a symbolic link and keeps the file's permissions.
pub fn write_blueprint(path: &Path, text: &str) -> Result<(), Error> {
    let target = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let mode = target.metadata().map_or(0o644, |known| known.permissions().mode() & 0o777);
    atomic::write(&target, text.as_bytes(), mode).map_err(|error| cannot_write(path, &error))
}

/// Writes a file atomically with the permissions `mode`.
pub fn write_file(path: &Path, bytes: &[u8], mode: u32) -> Result<(), Error> {
    atomic::write(path, bytes, mode).map_err(|error| cannot_write(path, &error))
}

pub(crate) fn cannot_write(path: &Path, error: &std::io::Error) -> Error {
    Error::other(format!("cannot write `{}`: {error}", path.display()))
}
