//! Writes files in the PKI directory.
//!
//! The service and `castrum-agent join` (run over SSH) may write the same file at the same time, so each process uses a
//! temporary name of its own.

use std::path::{Path, PathBuf};
use std::{fs, io};

use zeroize::Zeroizing;

use super::IdentityError;
use crate::host::files::{FileError, rename_synced, write_synced};

/// Returns the content of a secret file, and creates the file first if it is missing. The first process to finish wins.
pub(super) fn read_or_create(
    path: &Path,
    create: impl FnOnce() -> Result<Zeroizing<Vec<u8>>, IdentityError>,
) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
    if !path.exists() {
        let temporary = temporary(path);
        write_synced(&temporary, &create()?, 0o600)?;
        let linked = fs::hard_link(&temporary, path);
        drop(fs::remove_file(&temporary));
        match linked {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            linked => linked.map_err(FileError::context("write", path))?,
        }
    }
    Ok(Zeroizing::new(fs::read(path).map_err(FileError::context("read", path))?))
}

/// Replaces a world-readable PEM file atomically.
pub(super) fn write_certificates(path: &Path, pem: &str) -> Result<(), IdentityError> {
    let temporary = temporary(path);
    write_synced(&temporary, pem.as_bytes(), 0o644)?;
    Ok(rename_synced(&temporary, path)?)
}

fn temporary(path: &Path) -> PathBuf {
    path.with_extension(format!("{}.new", std::process::id()))
}
