//! Reads files, and replaces them durably.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use anyhow::{Context as _, Result};
use castrum_common::atomic;

pub fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("failed to read {}", path.display()))
}

pub fn read_text(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))
}

/// `None` only if the file does not exist. A file that cannot be read now may still have content that must be kept.
pub fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>> {
    unless_missing(fs::read(path)).with_context(|| format!("failed to read {}", path.display()))
}

/// Turns the failure of an operation on a path that does not exist into `None`.
pub fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Replaces a file atomically and durably: after a power cut, it has all of its old text or all of the new.
pub fn replace_file(path: &Path, text: &str) -> Result<()> {
    let replaced = atomic::replace(path, text.as_bytes(), 0o666);
    replaced.with_context(|| format!("failed to write {}", path.display()))
}

/// Flushes the file `from` before it gets the name `to`, and the directory afterwards.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    atomic::commit(&File::open(from)?, from, to)
}
