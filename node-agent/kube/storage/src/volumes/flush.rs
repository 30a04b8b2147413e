//! Tells which files cannot change unnoticed after a flush, although their pods keep running.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::Result;
use k8s_openapi::jiff::Timestamp;

use super::location::FileLocation;
use super::pods::Pods;
use super::tree::{FileId, file_id};

/// Exceeds a tick of the clock from which the kernel takes the times of files.
const CLOCK_TICK: Duration = Duration::from_millis(50);
/// A direct write sets the file's time when it is submitted. It completes or fails within the device's timeout.
const DIRECT_WRITE_TIME: Duration = Duration::from_mins(1);
/// The types of ext4, XFS and btrfs (statfs(2)). They write-protect a mapped page when they flush it, and set the file's time at
/// the next write to it. On others, no file is settled.
const TRACKING_FILE_SYSTEMS: [i128; 3] = [0xef53, 0x5846_5342, 0x9123_683e];

pub struct Flush {
    began_at: Timestamp,
    direct_files: BTreeSet<FileId>,
}

impl Flush {
    /// Flushes the file systems of `directories`, which hold the volumes at `locations`.
    pub fn run<'a>(
        locations: &[FileLocation],
        directories: impl IntoIterator<Item = &'a File>,
    ) -> Result<Self> {
        let began_at = Timestamp::now();
        let direct_files = Pods::mounting(locations)?.direct_files();
        for directory in directories {
            rustix::fs::syncfs(directory)?;
        }
        Ok(Self { began_at, direct_files })
    }

    /// Whether every later write gives the file another change time. It must be on a file system that [`tracks_changes`].
    pub fn has_settled(&self, file: &Metadata) -> bool {
        let is_direct = self.direct_files.contains(&file_id(file));
        change_time(file).is_some_and(|changed_at| is_settled(changed_at, is_direct, self.began_at))
    }
}

pub fn tracks_changes(directory: &File) -> Result<bool> {
    Ok(TRACKING_FILE_SYSTEMS.contains(&rustix::fs::fstatfs(directory)?.f_type.into()))
}

fn change_time(file: &Metadata) -> Option<Timestamp> {
    Timestamp::new(file.ctime(), file.ctime_nsec().try_into().ok()?).ok()
}

/// Whether every write that a copy made after the flush lacks gives the file another change time.
fn is_settled(changed_at: Timestamp, is_direct: bool, flushed_at: Timestamp) -> bool {
    let margin = match (is_direct, changed_at.subsec_nanosecond()) {
        (true, _) => DIRECT_WRITE_TIME,
        // With small inodes, ext4 stores whole seconds.
        (false, 0) => CLOCK_TICK + Duration::from_secs(1),
        (false, _) => CLOCK_TICK,
    };
    changed_at < flushed_at - margin
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_settled_only_if_its_last_write_surely_ended_before_the_flush() {
        let flushed_at = Timestamp::new(1000, 500_000_000).unwrap();
        for ((seconds, nanoseconds), is_direct, expected) in [
            ((1000, 100_000_000), false, true),
            ((1000, 496_000_000), false, false),
            ((1001, 1), false, false),
            ((1000, 0), false, false),
            ((990, 1), true, false),
            ((900, 1), true, true),
        ] {
            let changed_at = Timestamp::new(seconds, nanoseconds).unwrap();
            assert_eq!(is_settled(changed_at, is_direct, flushed_at), expected, "{changed_at}");
        }
    }
}
