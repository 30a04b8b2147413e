//! The files of the collected logs: `NODE/SOURCE/ID.jsonl`, with one [`Record`] per line.
//!
//! A container's source is `pod/NAMESPACE/POD/CONTAINER`. Pruning descends into the largest directory at each level, so a
//! noisy node, namespace, pod or container loses its own oldest lines before any of its siblings does.
//!
//! An upgraded cluster may also have files directly in `NODE/`, with the lines of all sources as they were sent. Those are
//! searched and pruned like the others.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use castrum_model::names::NodeName;
use itertools::Itertools as _;
use k8s_openapi::jiff::Timestamp;

use super::decode::{Entry, Record};

/// Whole files are pruned, so each is small and covers a short time.
const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_FILE_AGE: Duration = Duration::from_hours(24);
/// The least space that a file or a directory takes. Counting it also limits their number.
const BLOCK_BYTES: u64 = 4096;
/// The cost of a new file, if its namespace, pod and container are new too.
const NEW_FILE_BYTES: u64 = 4 * BLOCK_BYTES;
/// A warning is itself a log line, which may cause the next one.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// Reads a duration of the blueprint, such as `1d12h`.
pub fn parse_retention(text: &str) -> Result<Duration, String> {
    let numbers = text.split(char::is_alphabetic).filter(|part| !part.is_empty());
    let units = text.split(char::is_numeric).filter(|part| !part.is_empty());

    let mut total = Duration::ZERO;
    for (number, unit) in numbers.zip(units) {
        let unit = match unit {
            "y" => Duration::from_hours(365 * 24),
            "w" => Duration::from_hours(7 * 24),
            "d" => Duration::from_hours(24),
            "h" => Duration::from_hours(1),
            "m" => Duration::from_mins(1),
            "s" => Duration::from_secs(1),
            "ms" => Duration::from_millis(1),
            _ => return Err(format!("`{unit}` is not a unit of time")),
        };
        total += unit * number.parse::<u32>().map_err(|error| error.to_string())?;
    }
    Ok(total)
}

#[derive(Default)]
pub struct Store {
    root: PathBuf,
    retention: Duration,
    max_bytes: u64,
    /// The file to which each directory's next line goes.
    current: HashMap<PathBuf, CurrentFile>,
    bytes_since_pruning: u64,
    last_warning: Option<Instant>,
}

struct CurrentFile {
    path: PathBuf,
    created: Instant,
    bytes: u64,
    modified: Timestamp,
}

impl Store {
    pub fn new(root: PathBuf, retention: Duration, max_bytes: u64) -> Self {
        Self { root, retention, max_bytes, ..Self::default() }
    }

    /// The space that pruning frees for new lines.
    fn headroom(&self) -> u64 {
        self.max_bytes / 16
    }

    /// Prunes before it returns, so that a flood cannot outrun the size limit. Drops lines that cannot be written.
    pub fn append(&mut self, node: &NodeName, entries: Vec<Entry>) {
        for (source, records) in
            entries.into_iter().map(|entry| (entry.source, entry.record)).into_group_map()
        {
            let directory = self.root.join(node.as_str()).join(source.as_str());
            if let Err(error) = self.write(directory, &records) {
                self.warn("store logs", &error);
            }
            if self.bytes_since_pruning >= self.headroom() {
                self.prune();
            }
        }
    }

    fn write(&mut self, directory: PathBuf, records: &[Record]) -> io::Result<()> {
        let mut text = Vec::new();
        for record in records {
            serde_json::to_writer(&mut text, record)?;
            text.push(b'\n');
        }

        // After a failure, which may leave half a line, the next write starts another file.
        let usable = self.current.remove(&directory).filter(|current| current.bytes < MAX_FILE_BYTES);
        let mut current = usable.map_or_else(|| self.start_file(&directory), Ok)?;
        let mut file = File::options().create(true).append(true).open(&current.path)?;
        self.bytes_since_pruning += text.len() as u64;
        file.write_all(&text)?;

        // A file has the time of its newest line, so that a search can skip it even if the lines arrived late.
        let times = records.iter().map(|record| record.time);
        current.modified = times.fold(current.modified, Timestamp::max);
        file.set_modified(current.modified.into())?;

        current.bytes += text.len() as u64;
        self.current.insert(directory, current);
        Ok(())
    }

    fn start_file(&mut self, directory: &Path) -> io::Result<CurrentFile> {
        fs::create_dir_all(directory)?;
        self.bytes_since_pruning += NEW_FILE_BYTES;

        let path = directory.join(format!("{}.jsonl", Timestamp::now().as_nanosecond()));
        Ok(CurrentFile { path, created: Instant::now(), bytes: 0, modified: Timestamp::UNIX_EPOCH })
    }

    /// Enforces the retention and the size limit.
    pub fn prune(&mut self) {
        if let Err(error) = self.delete_surplus() {
            self.warn("prune logs", &error);
        }
        self.current.retain(|_, current| current.created.elapsed() < MAX_FILE_AGE && current.path.exists());
        self.bytes_since_pruning = 0;
    }

    fn delete_surplus(&self) -> io::Result<()> {
        let expiry = SystemTime::now().checked_sub(self.retention).unwrap_or(SystemTime::UNIX_EPOCH);
        let mut root = Directory::read(self.root.clone(), expiry)?;
        while root.bytes > self.max_bytes - self.headroom() && !root.is_empty() {
            root.delete_one_file()?;
        }
        Ok(())
    }

    fn warn(&mut self, action: &str, error: &io::Error) {
        if self.last_warning.is_none_or(|last| last.elapsed() > WARNING_INTERVAL) {
            tracing::warn!("failed to {action} in {}: {error}", self.root.display());
            self.last_warning = Some(Instant::now());
        }
    }
}

/// The oldest file is the greatest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StoredFile {
    modified: Reverse<SystemTime>,
    bytes: u64,
    path: PathBuf,
}

/// The largest directory is the greatest, and among equals the one that was written to longest ago.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Directory {
    /// Including the subdirectories.
    bytes: u64,
    modified: Reverse<SystemTime>,
    path: PathBuf,
    files: BTreeSet<StoredFile>,
    subdirectories: BTreeSet<Directory>,
}

impl Directory {
    /// Deletes the files from before `expiry` on the way.
    fn read(path: PathBuf, expiry: SystemTime) -> io::Result<Self> {
        let entries = fs::read_dir(&path)?;
        let mut directory = Self {
            path,
            bytes: BLOCK_BYTES,
            modified: Reverse(SystemTime::UNIX_EPOCH),
            files: BTreeSet::new(),
            subdirectories: BTreeSet::new(),
        };

        for entry in entries {
            let entry = entry?;
            let metadata = entry.metadata()?;
            let modified = metadata.modified()?;
            if metadata.is_dir() {
                match Self::read(entry.path(), expiry) {
                    // A file system of its own has `lost+found`.
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                    subdirectory => directory.add(subdirectory?)?,
                }
            } else if modified < expiry {
                fs::remove_file(entry.path())?;
            } else {
                let bytes = metadata.len().max(1).next_multiple_of(BLOCK_BYTES);
                directory.bytes += bytes;
                directory.modified.0 = directory.modified.0.max(modified);
                directory.files.insert(StoredFile { modified: Reverse(modified), bytes, path: entry.path() });
            }
        }
        Ok(directory)
    }

    fn is_empty(&self) -> bool {
        self.files.is_empty() && self.subdirectories.is_empty()
    }

    /// Deletes `subdirectory` instead, if it is empty.
    fn add(&mut self, subdirectory: Self) -> io::Result<()> {
        if subdirectory.is_empty() {
            return fs::remove_dir(&subdirectory.path);
        }
        self.bytes += subdirectory.bytes;
        self.modified.0 = self.modified.0.max(subdirectory.modified.0);
        self.subdirectories.insert(subdirectory);
        Ok(())
    }

    /// Deletes from the largest subdirectory. Only a node's directory can also have files, and those
    /// count as one more subdirectory.
    fn delete_one_file(&mut self) -> io::Result<()> {
        let own_bytes: u64 = self.files.iter().map(|file| file.bytes).sum();
        let has_larger_subdirectory =
            self.subdirectories.last().is_some_and(|largest| largest.bytes > own_bytes);

        if has_larger_subdirectory && let Some(mut largest) = self.subdirectories.pop_last() {
            self.bytes -= largest.bytes;
            largest.delete_one_file()?;
            self.add(largest)?;
        } else if let Some(oldest) = self.files.pop_last() {
            self.bytes -= oldest.bytes;
            fs::remove_file(oldest.path)?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::logs::decode::Decoder;

    const LIMIT: u64 = 4 << 20;

    pub fn store(root: &Path) -> Store {
        Store::new(root.to_owned(), Duration::from_hours(1), LIMIT)
    }

    fn sent(time: Timestamp, source: &str, message: &str) -> Vec<u8> {
        serde_json::json!({ "time": time, "source": source, "message": message }).to_string().into_bytes()
    }

    pub fn log(store: &mut Store, node: &str, source: &str, message: &str) {
        let now = Timestamp::now();
        let mut decoder = Decoder::default();
        decoder.push(&sent(now, source, message), now);
        store.append(&node.parse().unwrap(), decoder.finish());
    }

    #[test]
    fn file_has_the_time_of_its_newest_line_even_if_that_arrives_late() {
        let root = tempfile::tempdir().unwrap();
        let mut store = store(root.path());
        let now = Timestamp::now();
        let written = Timestamp::from_second(now.as_second() - 60).unwrap();
        for time in [written, written - Duration::from_secs(1)] {
            let mut decoder = Decoder::default();
            decoder.push(&sent(time, "kubelet", "late"), now);
            store.append(&"agents-1".parse().unwrap(), decoder.finish());
        }

        let file = fs::read_dir(root.path().join("agents-1/kubelet")).unwrap().next().unwrap().unwrap();
        assert_eq!(file.metadata().unwrap().modified().unwrap(), SystemTime::from(written));
    }

    #[test]
    fn noise_pushes_out_no_history_of_another_pod_namespace_or_node() {
        let root = tempfile::tempdir().unwrap();
        let mut store = store(root.path());
        let quiet = ["audit", "pod/shop/db/main", "pod/shop/web/sidecar", "pod/other/web/main"];
        for source in quiet {
            log(&mut store, "agents-1", source, "old");
        }

        let noise = "x".repeat(20_000);
        for index in 0..400 {
            log(&mut store, "agents-1", "pod/shop/web/main", &noise);
            log(&mut store, "agents-1", &format!("pod/many/pod-{index}/main"), "small");
            log(&mut store, "agents-2", &format!("pod/invented-{index}/a/b"), "small");
            log(&mut store, "agents-2", "pod/shop/db/main", &noise);
        }

        let used = Directory::read(root.path().to_owned(), SystemTime::UNIX_EPOCH).unwrap().bytes;
        assert!((LIMIT / 2..=LIMIT).contains(&used), "{used}");
        let exists = |source: &str| root.path().join("agents-1").join(source).exists();
        assert_eq!(quiet.map(exists), [true; 4]);
        assert_eq!(["pod/many/pod-0", "pod/many/pod-399"].map(exists), [false, true]);
    }

    #[test]
    fn expired_files_go_with_their_directories() {
        let root = tempfile::tempdir().unwrap();
        let mut store = store(root.path());
        log(&mut store, "agents-1", "kubelet", "new");
        fs::create_dir(root.path().join("gone-1")).unwrap();
        let old = File::create(root.path().join("gone-1/2020-01-01.log")).unwrap();
        old.set_modified(SystemTime::now() - Duration::from_hours(2)).unwrap();

        store.prune();
        assert_eq!(["agents-1", "gone-1"].map(|node| root.path().join(node).exists()), [true, false]);
    }

    #[test]
    fn retention_adds_up_its_units() {
        assert_eq!(parse_retention("1w1d12h"), Ok(Duration::from_hours(204)));
    }
}
