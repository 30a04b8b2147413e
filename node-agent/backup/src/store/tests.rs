use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use castrum_model::names::Digest;

use super::*;
use crate::repository::RepositoryFile;
use crate::storage::ByteStream;
use crate::testing::{backup, day, failed, keys, memory, restored, store};

/// Counts requests as S3 would, and can fail one of them.
struct Metered {
    inner: Arc<dyn Storage>,
    requests: AtomicUsize,
    failing: Option<usize>,
}

impl Metered {
    fn open(inner: &Arc<dyn Storage>, failing: Option<usize>) -> (Store, Arc<Self>) {
        let meter = Arc::new(Self { inner: Arc::clone(inner), requests: AtomicUsize::new(0), failing });
        let storage: Arc<dyn Storage> = meter.clone();
        (store(&storage).fenced(0), meter)
    }

    fn request(&self) -> Result<&dyn Storage> {
        if Some(self.requests.fetch_add(1, Ordering::Relaxed)) == self.failing {
            return Err(Error::storage(self.location(), "the request timed out"));
        }
        Ok(&*self.inner)
    }

    fn take_count(&self) -> usize {
        self.requests.swap(0, Ordering::Relaxed)
    }
}

#[async_trait]
impl Storage for Metered {
    fn location(&self) -> &str {
        self.inner.location()
    }

    async fn directories(&self) -> Result<Vec<String>> {
        self.request()?.directories().await
    }

    async fn list(&self, directory: &str) -> Result<BTreeMap<String, u64>> {
        let sizes = self.request()?.list(directory).await?;
        self.requests.fetch_add(sizes.len() / 1000, Ordering::Relaxed);
        Ok(sizes)
    }

    async fn size(&self, key: &str) -> Result<Option<u64>> {
        self.request()?.size(key).await
    }

    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        self.request()?.read(key, range).await
    }

    async fn write(&self, key: &str, bytes: Bytes) -> Result<()> {
        self.request()?.write(key, bytes).await
    }

    async fn upload(&self, key: &str, chunks: ByteStream<'_>) -> Result<()> {
        self.request()?.upload(key, chunks).await
    }

    async fn remove(&self, key: &str) -> Result<()> {
        self.request()?.remove(key).await
    }
}

#[tokio::test]
async fn listing_2000_backups_takes_at_most_20_requests() {
    let storage = memory();
    let writer = store(&storage);
    let backups: Vec<_> = (0..2000).map(|number| backup("a/db", day(number))).collect();
    writer.commit_all(&backups[6..]).await.unwrap();

    // Any reader replaces a lost index, and the last few records are not in it.
    storage.remove(&writer.key("index")).await.unwrap();
    store(&storage).list().await.unwrap();
    writer.commit_all(&backups[..6]).await.unwrap();

    let (reader, meter) = Metered::open(&storage, None);
    for limit in [20, 3] {
        assert_eq!(reader.list().await.unwrap().backups, backups);
        let requests = meter.take_count();
        assert!(requests <= limit, "{requests} requests");
    }

    writer.delete(&backups[9]).await.unwrap();
    assert!(matches!(reader.get(&backups[9].name).await, Err(Error::Missing { .. })));
}

#[tokio::test]
async fn no_failed_request_hides_or_loses_a_backup() {
    let [old, new] = [0, 1].map(|number| backup("a/db", day(number)));
    for failing in 0..12 {
        let storage = memory();
        store(&storage).commit(&old).await.unwrap();
        store(&storage).commit(&restored(new.clone())).await.unwrap();

        if let Ok(listing) = Metered::open(&storage, Some(failing)).0.list().await {
            assert_eq!(listing.backups.len(), 2);
        }

        let update = Metered::open(&storage, Some(failing)).0.commit(&failed(new.clone())).await;
        let has_both_versions = storage.list(&store(&storage).key("records")).await.unwrap().len() == 3;
        let expected =
            if update.is_ok() || has_both_versions { failed(new.clone()) } else { restored(new.clone()) };
        assert_eq!(store(&storage).list().await.unwrap().backups, [old.clone(), expected]);
    }
}

#[tokio::test]
async fn forged_record_is_unreadable_until_it_is_deleted() {
    let store = store(&memory());
    let genuine = backup("a/db", day(0));
    let line = Record::new(&store, &genuine).unwrap().line.clone();
    let forged = Bytes::from(String::from_utf8_lossy(&line).replace("1Gi", "2Gi"));
    let file = format!("{}.{}", genuine.name, Digest::of(&forged).short());
    store.storage().write(&store.record_key(&file), forged.clone()).await.unwrap();
    store.storage().write(&store.key("index"), forged).await.unwrap();

    let listing = store.list().await.unwrap();
    assert!(listing.backups.is_empty() && listing.has_unreadable(&genuine.subject()));
    assert!(!listing.has_unreadable(&BackupSubject::Images));
    assert_eq!(store.unused_name(&genuine.subject(), day(0)).await.unwrap(), "a--db-20240101T000001Z");

    store.delete_by_name(&genuine.name).await.unwrap();
    assert_eq!(store.list().await.unwrap(), Listing::default());
}

#[tokio::test]
async fn skipped_test_replaces_no_result_and_revives_no_backup() {
    let store = store(&memory());
    let tested = failed(backup("a/db", day(0)));
    let skipped = Verification::NotVerified { at: day(1), cause: String::new() };
    store.commit(&tested).await.unwrap();

    store.record_test(&tested, skipped.clone()).await.unwrap();
    store.commit(&Backup { taken_at: day(1), ..tested.clone() }).await.unwrap_err();
    assert_eq!(store.get(&tested.name).await.unwrap(), tested);

    store.delete(&tested).await.unwrap();
    assert!(matches!(store.record_test(&tested, skipped).await, Err(Error::Missing { .. })));
}

#[tokio::test]
async fn writer_of_an_old_epoch_reads_but_changes_nothing() {
    let storage = memory();
    let [old, new] = [0, 2].map(|epoch| store(&storage).fenced(epoch));
    let first = backup("a/db", day(0));
    let repository = old.repository(&first.subject(), &keys().active_id(), 0).unwrap();
    let snapshot = RepositoryFile::Hashed { directory: "snapshots", digest: Digest::of(b"") };
    repository.create(&snapshot, Bytes::new()).await.unwrap();
    old.commit(&first).await.unwrap();

    new.raise_epoch(2).await.unwrap();
    old.raise_epoch(0).await.unwrap();
    storage.remove(&new.key("index")).await.unwrap();
    let before = storage.list("cluster-070707070707").await.unwrap();

    assert!(matches!(old.delete(&first).await, Err(Error::Fenced { own: 0, stored: 2, .. })));
    old.commit(&backup("a/db", day(1))).await.unwrap_err();
    repository.create(&RepositoryFile::Config, "config".into()).await.unwrap_err();
    repository.forget_others(&BTreeSet::new()).await.unwrap_err();
    repository.remove_all().await.unwrap_err();
    assert_eq!(store(&storage).fenced(0).get(&first.name).await.unwrap(), first);
    assert_eq!(storage.list("cluster-070707070707").await.unwrap(), before);

    let repository = new.repository(&first.subject(), &first.key, 0).unwrap();
    assert!(!repository.forget_others(&BTreeSet::from([Digest::of(b"")])).await.unwrap());
    assert!(repository.forget_others(&BTreeSet::new()).await.unwrap());
    assert!(!repository.has_snapshot(&Digest::of(b"")).await.unwrap());
}
