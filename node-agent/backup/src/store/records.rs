//! The records of a store. Each is one line, `KEYID MAC JSON`, in a file whose name ends with the line's digest.
//!
//! A file thus never changes, and any cached copy is current. Only the directory `records` tells which backups exist.
//! The `index` is a concatenation of records that saves requests; it may be stale, damaged or missing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use castrum_model::backup::{Backup, Verification};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};

use super::Store;
use crate::error::KEY_MISSING;
use crate::storage::MAX_OBJECT_BYTES;
use crate::{Error, Listing, Result, Unreadable, names, sha256};

const MAX_RECORD_BYTES: usize = 128 << 10;
/// The index is rewritten when it lacks more records than this.
const MAX_UNINDEXED: usize = 6;
const CONCURRENT_READS: usize = 16;
const MAX_LIST_ATTEMPTS: usize = 8;
const ALTERED: &str = "its record was modified or truncated";

pub(super) struct Record {
    pub file: String,
    pub line: Bytes,
    backup: Backup,
}

/// A record, or the reason why its file is unreadable.
type Entry = Result<Arc<Record>, &'static str>;

impl Record {
    pub(super) fn new(store: &Store, backup: &Backup) -> Result<Arc<Self>> {
        let json = serde_json::to_string(backup).expect("a record serializes to JSON");
        let mac = store.keys.get(&backup.key)?.derive(&format!("record {json}"));
        let line = format!("{} {} {json}\n", backup.key, mac.as_str());
        Self::parse(store, line.as_bytes())
            .map_err(|cause| Error::Invalid(format!("cannot store backup `{}`: {cause}", backup.name)))
    }

    fn parse(store: &Store, line: &[u8]) -> Entry {
        if line.len() > MAX_RECORD_BYTES {
            return Err("its record exceeds 128 KiB; shorten the claim's labels or its check");
        }
        let text = std::str::from_utf8(line).map_err(|_| ALTERED)?.strip_suffix('\n').ok_or(ALTERED)?;
        let (key, rest) = text.split_once(' ').ok_or(ALTERED)?;
        let (mac, json) = rest.split_once(' ').ok_or(ALTERED)?;

        // The time that a comparison of digests takes reveals nothing about the expected MAC.
        let key = store.keys.get(key).map_err(|_| KEY_MISSING)?;
        if sha256(key.derive(&format!("record {json}")).as_bytes()) != sha256(mac.as_bytes()) {
            return Err(ALTERED);
        }

        let backup: Backup =
            serde_json::from_str(json).map_err(|_| "its record needs a later version of Castrum")?;
        if backup.cluster != store.cluster {
            return Err("it belongs to another cluster");
        }
        if names::parse(&backup.name).is_none() {
            return Err("its name is not of the form `SUBJECT-TIME`");
        }

        let file = format!("{}.{}", backup.name, sha256(line).short());
        Ok(Arc::new(Self { file, line: Bytes::copy_from_slice(line), backup }))
    }
}

/// A record never replaces one of a higher precedence.
pub(super) fn precedence(backup: &Backup) -> u8 {
    match backup.verification {
        Verification::Readable => 0,
        Verification::NotVerified { .. } => 1,
        Verification::Restored { .. } | Verification::Failed { .. } => 2,
    }
}

#[derive(Clone, Default)]
pub(super) struct Records {
    files: BTreeMap<String, Entry>,
    /// The files that the index had when it was last read or written.
    indexed: Arc<BTreeSet<String>>,
}

/// The range of a backup's file names. It has several files during an update, and after an interrupted or concurrent one.
fn versions_of(name: &str) -> Range<String> {
    // `/` follows `.` in ASCII.
    format!("{name}.")..format!("{name}/")
}

impl Records {
    /// The readable version with the latest test, or else the reason why there is none.
    pub(super) fn current(&self, name: &str) -> Option<Result<&Backup, &'static str>> {
        self.files
            .range(versions_of(name))
            .map(|(_, entry)| entry.as_ref().map(|record| &record.backup).map_err(|cause| *cause))
            .max_by_key(|version| version.ok().map(|backup| (precedence(backup), backup.verification.at())))
    }

    pub(super) fn insert(&mut self, record: Arc<Record>) {
        self.files.insert(record.file.clone(), Ok(record));
    }

    /// Forgets a backup, and returns its files.
    pub(super) fn remove(&mut self, name: &str) -> Vec<String> {
        self.files.extract_if(versions_of(name), |_, _| true).map(|(file, _)| file).collect()
    }

    pub(super) fn listing(&self) -> Listing {
        let all: BTreeSet<_> = self.files.keys().map(String::as_str).map(names::of_file).collect();
        let mut listing = Listing::default();
        for name in all {
            match self.current(name) {
                Some(Ok(backup)) => listing.backups.push(backup.clone()),
                Some(Err(cause)) => {
                    listing.unreadable.push(Unreadable { name: name.to_owned(), cause: cause.to_owned() });
                }
                None => {}
            }
        }
        listing.backups.sort_by_key(|backup| backup.taken_at);
        listing
    }

    fn readable(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.files.values().flatten()
    }

    fn index_is_stale<'a>(&self, files: impl Iterator<Item = &'a String>) -> bool {
        let allowed = if self.indexed.is_empty() { 0 } else { MAX_UNINDEXED };
        files.filter(|file| !self.indexed.contains(*file)).count() > allowed
    }
}

impl Store {
    /// Reads the current records. The future is boxed, because nearly every other one contains it.
    pub(super) fn load(&self) -> BoxFuture<'_, Result<Records>> {
        let mut records = self.cache.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Box::pin(async move {
            for _ in 0..MAX_LIST_ATTEMPTS {
                if self.refresh(&mut records).await? {
                    self.remember(&mut records).await;
                    return Ok(records);
                }
            }
            Err(Error::storage(self.location(), "it keeps listing records that it does not have"))
        })
    }

    /// Returns false if a listed file was gone. Its backup may then have a new record that was not listed.
    async fn refresh(&self, records: &mut Records) -> Result<bool> {
        // A listing is not atomic, so during an update it can miss both the old record and the new one.
        let mut sizes = self.list_record_files().await?;
        if !sizes.keys().eq(records.files.keys()) {
            sizes.extend(self.list_record_files().await?);
        }

        if records.index_is_stale(sizes.keys()) {
            self.read_index(records).await?;
        }
        records.files.retain(|file, entry| {
            entry.as_ref().is_ok_and(|record| sizes.get(file) == Some(&(record.line.len() as u64)))
        });
        sizes.retain(|file, _| !records.files.contains_key(file));

        let mut is_complete = true;
        let mut reads = self.read_records(sizes);
        while let Some(read) = reads.next().await {
            if let Some((file, entry)) = read? {
                records.files.insert(file, entry);
            } else {
                is_complete = false;
            }
        }
        Ok(is_complete)
    }

    async fn list_record_files(&self) -> Result<BTreeMap<String, u64>> {
        let mut sizes = self.storage.list(&self.key("records")).await?;
        sizes.retain(|file, _| names::parse(names::of_file(file)).is_some());
        Ok(sizes)
    }

    fn read_records(
        &self,
        sizes: BTreeMap<String, u64>,
    ) -> stream::BoxStream<'_, Result<Option<(String, Entry)>>> {
        stream::iter(sizes)
            .map(move |(file, size)| self.read_record(file, size))
            .buffer_unordered(CONCURRENT_READS)
            .boxed()
    }

    async fn read_record(&self, file: String, size: u64) -> Result<Option<(String, Entry)>> {
        if size > MAX_RECORD_BYTES as u64 {
            return Ok(Some((file, Err(ALTERED))));
        }
        let Some(line) = self.storage.read(&self.record_key(&file), None).await? else { return Ok(None) };

        let is_intact = file.ends_with(sha256(&line).short());
        let entry = match Record::parse(self, &line) {
            Ok(record) if record.file == file => Ok(record),
            Err(cause) if is_intact => Err(cause),
            _ => Err(ALTERED),
        };
        Ok(Some((file, entry)))
    }

    async fn read_index(&self, records: &mut Records) -> Result<()> {
        let key = self.key("index");
        let is_usable = self.storage.size(&key).await?.is_some_and(|size| size <= MAX_OBJECT_BYTES as u64);
        let index =
            if is_usable { self.storage.read(&key, None).await?.unwrap_or_default() } else { Bytes::new() };

        let mut indexed = BTreeSet::new();
        for line in index.split_inclusive(|byte| *byte == b'\n') {
            let Ok(record) = Record::parse(self, line) else { continue };
            indexed.insert(record.file.clone());
            records.insert(record);
        }
        records.indexed = Arc::new(indexed);
        Ok(())
    }

    /// Updates the cache, and the index if it is stale. A reader may lack the right to do the latter.
    pub(super) async fn remember(&self, records: &mut Records) {
        if let Some(index) = renew_index(records)
            && let Err(error) = self.write_index(index).await
        {
            tracing::debug!("the index of the backups was not updated: {error}");
        }
        self.cache.lock().unwrap_or_else(PoisonError::into_inner).clone_from(records);
    }

    async fn write_index(&self, index: Bytes) -> Result<()> {
        self.check_epoch().await?;
        self.storage.write(&self.key("index"), index).await
    }
}

/// If the index is stale, marks all records as indexed and returns its new content.
fn renew_index(records: &mut Records) -> Option<Bytes> {
    if !records.index_is_stale(records.readable().map(|record| &record.file)) {
        return None;
    }
    records.indexed = Arc::new(records.readable().map(|record| record.file.clone()).collect());

    let lines: Vec<&[u8]> = records.readable().map(|record| &record.line[..]).collect();
    let mut index = lines.concat();
    index.truncate(MAX_OBJECT_BYTES);
    Some(index.into())
}
