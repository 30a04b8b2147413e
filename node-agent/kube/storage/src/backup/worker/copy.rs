//! Copies a directory in passes, of which only the last needs the pods to be frozen.
//!
//! A pass copies each changed inode into one flat directory, and only notes its names. The tree is built after the thaw. So a
//! renamed directory costs nothing, and no path that a pod has chosen is resolved while the pod runs. `cp` and rsync would need
//! such paths, and do not compare change times.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, SeekFrom, Timespec, Timestamps, XattrFlags, seek};
use rustix::io::Errno;

use crate::volumes::disks::DATA_DIRECTORY;
use crate::volumes::tree::{self, Entry, FileId, descriptor_path, file_id};

/// Bounds the memory. No pause of a few seconds is enough to compare more.
const MAX_FILES: usize = 500_000;
const CHUNK_BYTES: u64 = 8 << 20;
/// The kernel's limit for the list of a file's extended attributes, and for each value (xattr(7)).
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// Is asked before each step, with the bytes that the step writes. An error ends the pass.
pub type Permit<'a> = &'a dyn Fn(u64) -> Result<()>;

pub struct TreeCopy {
    /// The flat directory.
    directory: PathBuf,
    inodes: BTreeMap<FileId, Inode>,
    /// The names that the last pass has seen, with each directory before its entries.
    links: Vec<Link>,
}

struct Inode {
    /// `None` if the source may have changed without getting another version.
    version: Option<u64>,
    /// Only for a directory, whose times change when it gets its entries.
    directory_times: Option<Timestamps>,
}

struct Link {
    id: FileId,
    place: Option<(FileId, OsString)>,
}

impl TreeCopy {
    pub fn new(scratch: &Path) -> Result<Self> {
        let directory = scratch.join("inodes");
        fs::create_dir(&directory)?;
        Ok(Self { directory, inodes: BTreeMap::new(), links: Vec::new() })
    }

    /// Makes a pass. The next pass copies a file again if it has another version, or unless it `is_settled` now.
    ///
    /// Returns the fingerprint of the copied files, unless a rename or a deletion has shown the pass one inode twice.
    pub fn update(
        &mut self,
        source: &File,
        is_settled: &dyn Fn(&Metadata) -> bool,
        permit: Permit,
    ) -> Result<Option<u64>> {
        self.links.clear();
        let mut seen = BTreeSet::new();
        let mut is_tree = true;

        let fingerprint = tree::walk(source, &mut |entry| {
            permit(0)?;
            ensure!(self.links.len() < MAX_FILES, "the volume has more than {MAX_FILES} files");
            let id = file_id(&entry.metadata);
            self.links.push(Link { id, place: entry.place.map(|(parent, name)| (parent, name.to_owned())) });

            if !seen.insert(id) {
                is_tree &= !entry.metadata.is_dir() && entry.metadata.nlink() > 1;
                return Ok(());
            }
            self.update_inode(entry, is_settled(&entry.metadata), permit)
        })?;

        let deleted: Vec<_> = self.inodes.keys().filter(|id| !seen.contains(id)).copied().collect();
        deleted.into_iter().try_for_each(|id| self.remove(id))?;
        Ok(is_tree.then_some(fingerprint))
    }

    fn update_inode(&mut self, entry: &Entry, is_settled: bool, permit: Permit) -> Result<()> {
        let id = file_id(&entry.metadata);
        let version = tree::version(&entry.metadata);
        if self.inodes.get(&id).is_some_and(|inode| inode.version == Some(version)) {
            return Ok(());
        }

        self.remove(id)?;
        permit(entry.metadata.blksize())?;
        copy_content(entry, &self.path(id), permit)?;
        copy_attributes(entry, &self.path(id)).context("failed to copy the attributes of a file")?;

        let directory_times = entry.metadata.is_dir().then(|| times(&entry.metadata));
        self.inodes.insert(id, Inode { version: is_settled.then_some(version), directory_times });
        Ok(())
    }

    fn remove(&mut self, id: FileId) -> io::Result<()> {
        match self.inodes.remove(&id) {
            Some(Inode { directory_times: Some(_), .. }) => fs::remove_dir(self.path(id)),
            Some(_) => fs::remove_file(self.path(id)),
            None => Ok(()),
        }
    }

    /// Builds the tree that the last pass has seen, as `data` in the scratch directory.
    pub fn finish(self) -> Result<()> {
        for Link { id, place } in self.links.iter().rev() {
            let target = match place {
                Some((parent, name)) => self.path(*parent).join(name),
                None => self.directory.with_file_name(DATA_DIRECTORY),
            };
            if let Some(times) = &self.inodes[id].directory_times {
                fs::rename(self.path(*id), &target)?;
                rustix::fs::utimensat(CWD, &target, times, AtFlags::SYMLINK_NOFOLLOW)?;
            } else {
                rustix::fs::linkat(CWD, self.path(*id), CWD, &target, AtFlags::empty())?;
            }
        }
        Ok(fs::remove_dir_all(&self.directory)?)
    }

    fn path(&self, (device, inode): FileId) -> PathBuf {
        self.directory.join(format!("{device}-{inode}"))
    }
}

fn copy_content(entry: &Entry, target: &Path, permit: Permit) -> Result<()> {
    match FileType::from_raw_mode(entry.metadata.mode()) {
        FileType::Directory => fs::create_dir(target)?,
        FileType::Symlink => {
            rustix::fs::symlink(rustix::fs::readlinkat(entry.file, "", Vec::new())?, target)?;
        }
        FileType::RegularFile => {
            // A blocking call would wait for a frozen pod to give up its lease (fcntl(2)).
            let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
            let source = rustix::fs::open(descriptor_path(entry.file), flags, Mode::empty());
            let source = File::from(source.context("failed to open a file")?);
            let target = File::create_new(target)?;
            if rustix::fs::ioctl_ficlone(&target, &source).is_err() {
                copy_data(&source, &target, entry.metadata.len(), permit)?;
            }
        }
        special => rustix::fs::mknodat(CWD, target, special, Mode::empty(), entry.metadata.rdev())?,
    }
    Ok(())
}

/// Skips holes, and stops at `length` even if the file grows.
fn copy_data(source: &File, mut target: &File, length: u64, permit: Permit) -> Result<()> {
    let find = |position| match seek(source, position) {
        Err(Errno::NXIO) => Ok(length),
        found => found.map(|offset| offset.min(length)),
    };

    let mut offset = find(SeekFrom::Data(0))?;
    let mut hole = 0;
    while offset < length {
        if hole <= offset {
            hole = find(SeekFrom::Hole(offset))?;
        }
        let chunk = (hole - offset).clamp(1, CHUNK_BYTES);
        permit(chunk)?;

        seek(source, SeekFrom::Start(offset))?;
        seek(target, SeekFrom::Start(offset))?;
        io::copy(&mut source.take(chunk), &mut target)?;
        offset = find(SeekFrom::Data(offset + chunk))?;
    }
    Ok(target.set_len(length)?)
}

/// The owner comes first, because a new one clears the set-user-ID bit and the capabilities. ACLs are extended attributes.
fn copy_attributes(Entry { file, metadata, .. }: &Entry, target: &Path) -> io::Result<()> {
    lchown(target, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        fs::set_permissions(target, Permissions::from_mode(metadata.mode()))?;
    }

    let source = descriptor_path(file);
    let mut names = Vec::with_capacity(MAX_ATTRIBUTE_BYTES);
    match rustix::fs::listxattr(&source, rustix::buffer::spare_capacity(&mut names)) {
        Ok(_) | Err(Errno::NOTSUP) => {}
        Err(error) => return Err(error.into()),
    }
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let mut value = vec![0; MAX_ATTRIBUTE_BYTES];
        match rustix::fs::getxattr(&source, name, &mut value[..]) {
            Err(Errno::NODATA) => {}
            length => rustix::fs::lsetxattr(target, name, &value[..length?], XattrFlags::empty())?,
        }
    }

    Ok(rustix::fs::utimensat(CWD, target, &times(metadata), AtFlags::SYMLINK_NOFOLLOW)?)
}

fn times(metadata: &Metadata) -> Timestamps {
    Timestamps {
        last_access: Timespec { tv_sec: metadata.atime(), tv_nsec: metadata.atime_nsec() },
        last_modification: Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() },
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::process::Command;

    use super::*;

    fn shell(directory: &Path, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Makes a pass after each script, compares the trees, and returns the bytes that the last pass wrote.
    fn copy_after(scripts: [&str; 2], is_settled: bool) -> u64 {
        let [source, scratch] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut copy = TreeCopy::new(scratch.path()).unwrap();
        let written = Cell::new(0);
        let count = |bytes| {
            written.set(written.get() + bytes);
            Ok(())
        };

        for script in scripts {
            shell(source.path(), &format!("{script}; sleep 0.02"));
            written.set(0);
            copy.update(&File::open(source.path()).unwrap(), &|_| is_settled, &count).unwrap().unwrap();
        }
        copy.finish().unwrap();

        let list = r"find . -printf '%p %M %U %n %T@ %l\n' -type f -printf '%p %s\n' -size -9M -exec cksum {} + | sort";
        assert_eq!(shell(&scratch.path().join(DATA_DIRECTORY), list), shell(source.path(), list));
        written.get()
    }

    #[test]
    fn last_pass_finds_every_change_and_copies_nothing_else() {
        let before =
            "mkdir -p a/b swapped; head -c 4M /dev/urandom >a/b/large; echo 1 | tee swapped/passwd same gone
            touch -d @5 same; ln same a/link";
        let after = "mv a renamed; rm -r gone swapped; ln -s /etc swapped; echo 2 >same; touch -d @5 same; mkfifo fifo
            truncate -s 100G huge; echo end >>huge; truncate -s 2M holes; echo x >>holes; truncate -s 4M holes; chmod 4750 holes";
        assert!(copy_after([before, after], true) < 1 << 20);
    }

    #[test]
    fn unsettled_file_is_copied_again_although_it_looks_unchanged() {
        assert_eq!(copy_after(["echo 1 >file", "true"], true), 0);
        assert_ne!(copy_after(["echo 1 >file", "true"], false), 0);
    }

    #[test]
    fn deep_tree_is_refused() {
        let source = tempfile::tempdir().unwrap();
        fs::create_dir_all(source.path().join("d/".repeat(300))).unwrap();
        let error = tree::walk(&File::open(source.path()).unwrap(), &mut |_| Ok(())).unwrap_err();
        assert!(error.to_string().contains("levels deep"), "{error}");
    }
}
