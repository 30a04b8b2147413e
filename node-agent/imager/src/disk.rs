//! Reads, writes and erases a disk.
//!
//! The primary partition table names the disk's owner. It is therefore erased last, and the boot sector first: an
//! interrupted operation leaves a disk that does not boot and that the same cluster may still overwrite.

use std::fs::{File, OpenOptions};
use std::io::{Seek as _, SeekFrom};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use castrum_imager::Contents;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate, ioctl_blksszget};

use crate::error::{Context as _, Error};
use crate::{system, table};

pub const MIB: u64 = 1 << 20;
/// A disk is empty if this many bytes at its start, and its last MiB, are zero.
pub const HEAD_BYTES: u64 = 4 * MIB;
const ERASE_STEP: u64 = 256 * MIB;
const SAMPLES: u64 = 256;
const SAMPLE_BYTES: u64 = 64 << 10;

pub struct Device {
    pub name: String,
    pub file: File,
    pub size: u64,
    /// The logical sector size.
    pub sector_bytes: u64,
    path: PathBuf,
}

impl Device {
    pub fn open(dir: &Path, name: &str) -> Result<Self, Error> {
        Self::open_with(File::options().read(true), dir, name)
    }

    pub fn open_writable(dir: &Path, name: &str) -> Result<Self, Error> {
        Self::open_with(File::options().read(true).write(true), dir, name)
    }

    fn open_with(options: &OpenOptions, dir: &Path, name: &str) -> Result<Self, Error> {
        let path = dir.join(name);
        let mut file = options.open(&path).context(format_args!("open disk {name}"))?;
        let size = file.seek(SeekFrom::End(0)).context(format_args!("find the size of disk {name}"))?;
        // The request fails on the regular files of a simulated host.
        let sector_bytes = ioctl_blksszget(&file).map_or(table::SECTOR, u64::from);
        Ok(Self { name: name.to_owned(), file, size, sector_bytes, path })
    }

    pub fn contents(&self) -> Result<Contents, Error> {
        let head = self.read(self.head())?;
        if let Some(cluster) = table::cluster(&head, self.sector_bytes) {
            return Ok(Contents::Node { cluster });
        }
        if is_zero(&head) && is_zero(&self.read(self.tail())?) {
            return Ok(Contents::Empty);
        }
        let found = system::properties("blkid", &["-p", "-o", "export", &self.path.to_string_lossy()]);
        let description = match (found.get("TYPE"), found.get("PTTYPE")) {
            (Some(kind), _) => format!("data of type {kind}"),
            (None, Some(kind)) => format!("a {kind} partition table"),
            (None, None) => "data of an unknown type".to_owned(),
        };
        Ok(Contents::Other { description })
    }

    /// Makes the disk count as empty.
    pub fn clear(&self) -> Result<(), Error> {
        self.zero(0..table::SECTOR)?;
        self.sync()?;
        self.zero(self.tail())?;
        let table_end = table::primary(self.sector_bytes).end as u64;
        self.zero(table_end..self.head().end)?;
        self.sync()?;
        self.zero(0..table_end)?;
        self.sync()
    }

    /// Zeroes the whole disk and checks evenly spaced samples. Counts the bytes in `erased`.
    pub fn erase(&self, erased: &AtomicU64) -> Result<(), Error> {
        self.zero(0..table::SECTOR)?;
        self.sync()?;
        let mut start = self.head().end;
        while start < self.size {
            let end = self.size.min(start + ERASE_STEP);
            // On a block device, this succeeds only if the device itself guarantees that the range reads as zero.
            let unmap = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            if fallocate(&self.file, unmap, start, end - start).is_err() {
                self.zero(start..end)?;
            }
            erased.store(end, Ordering::Relaxed);
            start = end;
        }
        self.sync()?;
        let offsets = (0..SAMPLES).map(|number| self.size / SAMPLES * number);
        let samples = offsets.filter(|&offset| offset >= HEAD_BYTES);
        self.verify_zero(samples.map(|offset| offset..self.size.min(offset + SAMPLE_BYTES)))?;
        self.clear()?;
        self.verify_zero([self.head(), self.tail()])
    }

    fn verify_zero(&self, ranges: impl IntoIterator<Item = Range<u64>>) -> Result<(), Error> {
        fadvise(&self.file, 0, None, Advice::DontNeed).context("drop the page cache")?;
        for range in ranges {
            if !is_zero(&self.read(range.clone())?) {
                return Err(Error::NotErased { disk: self.name.clone(), offset: range.start });
            }
        }
        Ok(())
    }

    /// Writes `data` and starts its transfer to the disk, so that the next [`Device::sync`] has little left to do.
    pub fn write(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.file.write_all_at(data, offset).context(format_args!("write to disk {}", self.name))?;
        let _ = fadvise(&self.file, offset, NonZeroU64::new(data.len() as u64), Advice::DontNeed);
        Ok(())
    }

    pub fn sync(&self) -> Result<(), Error> {
        self.file.sync_data().context(format_args!("write to disk {}", self.name))
    }

    fn zero(&self, range: Range<u64>) -> Result<(), Error> {
        let mut offset = range.start;
        let end = range.end.min(self.size);
        let zeros = buffer(MIB);
        while offset < end {
            let length = usize::try_from(end - offset).map_or(zeros.len(), |left| left.min(zeros.len()));
            self.write(offset, &zeros[..length])?;
            offset += length as u64;
        }
        Ok(())
    }

    pub fn read(&self, range: Range<u64>) -> Result<Vec<u8>, Error> {
        let mut data = buffer(range.end - range.start);
        self.file.read_exact_at(&mut data, range.start).context(format_args!("read disk {}", self.name))?;
        Ok(data)
    }

    fn head(&self) -> Range<u64> {
        0..self.size.min(HEAD_BYTES)
    }

    fn tail(&self) -> Range<u64> {
        self.size.saturating_sub(MIB)..self.size
    }
}

pub fn buffer(bytes: u64) -> Vec<u8> {
    vec![0; usize::try_from(bytes).expect("a buffer has a few MiB")]
}

fn is_zero(data: &[u8]) -> bool {
    data.iter().all(|&byte| byte == 0)
}
