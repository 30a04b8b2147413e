//! Walks a directory that a hostile pod may change meanwhile. Each step opens one name in an open directory, and follows no
//! link, so a walk cannot leave the volume.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use anyhow::{Result, bail, ensure};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// Each level takes stack space and two file descriptors.
const MAX_DEPTH: usize = 256;

/// The numbers of a device and of an inode.
pub type FileId = (u64, u64);

pub fn file_id(metadata: &Metadata) -> FileId {
    (metadata.dev(), metadata.ino())
}

/// Differs after each change of a file, unless the clock has not ticked since the last one. No pod can set the change time.
pub fn version(metadata: &Metadata) -> u64 {
    let mut hasher = DefaultHasher::new();
    (file_id(metadata), metadata.ctime(), metadata.ctime_nsec(), metadata.len()).hash(&mut hasher);
    hasher.finish()
}

/// A path that leads to the open file itself, even if that is a symbolic link or was renamed.
pub fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

pub struct Entry<'a> {
    /// Opened with `O_PATH`, which has no effect on a FIFO or a device.
    pub file: &'a File,
    pub metadata: Metadata,
    /// The parent, and the name in it. `None` for the root.
    pub place: Option<(FileId, &'a OsStr)>,
}

/// Visits each directory before its entries. Returns a fingerprint of the versions of all files.
pub fn walk(root: &File, visit: &mut dyn FnMut(&Entry) -> Result<()>) -> Result<u64> {
    descend(&Entry { file: root, metadata: root.metadata()?, place: None }, 0, visit)
}

fn descend(entry: &Entry, depth: usize, visit: &mut dyn FnMut(&Entry) -> Result<()>) -> Result<u64> {
    visit(entry)?;
    let mut fingerprint = version(&entry.metadata);
    if !entry.metadata.is_dir() {
        return Ok(fingerprint);
    }

    ensure!(depth < MAX_DEPTH, "directories are nested more than {MAX_DEPTH} levels deep");
    for child in fs::read_dir(descriptor_path(entry.file))? {
        let name = child?.file_name();
        let Some(file) = open_child(entry.file, &name)? else { continue };
        let child =
            Entry { file: &file, metadata: file.metadata()?, place: Some((file_id(&entry.metadata), &name)) };
        fingerprint = fingerprint.wrapping_add(descend(&child, depth + 1, visit)?);
    }
    Ok(fingerprint)
}

/// `None` if the file was deleted meanwhile.
fn open_child(directory: &File, name: &OsStr) -> Result<Option<File>> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat2(directory, name, flags, Mode::empty(), ResolveFlags::NO_XDEV) {
        Err(Errno::NOENT) => Ok(None),
        Err(Errno::XDEV) => bail!("another file system is mounted in the volume, at {}", name.display()),
        opened => Ok(Some(opened?.into())),
    }
}

/// Tells a thread whether its caller still waits for its result.
pub struct Cancellation(Weak<()>);

impl Cancellation {
    pub fn check(&self) -> Result<()> {
        ensure!(self.0.strong_count() > 0, "the backup was cancelled");
        Ok(())
    }
}

/// Runs `work` on another thread. Dropping the future cancels it.
pub async fn in_thread<T: Send + 'static>(
    work: impl FnOnce(&Cancellation) -> Result<T> + Send + 'static,
) -> Result<T> {
    let waiting = Arc::new(());
    let cancellation = Cancellation(Arc::downgrade(&waiting));
    tokio::task::spawn_blocking(move || work(&cancellation)).await?
}
