//! Tests storing, verifying and removing blobs.

use std::io;

use super::*;

fn temp_store() -> (tempfile::TempDir, ArtifactStore) {
    let root = tempfile::tempdir().unwrap();
    let store = ArtifactStore::open(root.path()).unwrap();
    (root, store)
}

fn files(store: &ArtifactStore) -> usize {
    fs::read_dir(&store.dir).unwrap().count()
}

#[test]
fn put_stores_the_complete_blob() {
    let (root, store) = temp_store();
    let bytes = vec![7; 700_000];
    let digest = Digest::of(&bytes);
    assert!(!store.has(&digest));
    put_command(root.path(), digest.as_str(), &mut bytes.as_slice()).unwrap();
    assert_eq!(fs::read(store.path(&digest)).unwrap(), bytes);
    assert_eq!(store.digests(), BTreeSet::from([digest.clone()]));
    let mut missing = Vec::new();
    let other = Digest::of(b"other");
    has_command(root.path(), &[digest.to_string(), other.to_string()], &mut missing).unwrap();
    assert_eq!(String::from_utf8(missing).unwrap(), format!("{other}\n"));
}

#[test]
fn digest_mismatch_leaves_no_file() {
    let (_root, store) = temp_store();
    let error = store.put(&Digest::of(b"right"), &mut b"wrong".as_slice()).unwrap_err();
    assert!(matches!(error, ArtifactStoreError::Digest { .. }), "{error}");
    assert_eq!(files(&store), 0);
}

#[test]
fn verify_removes_a_corrupt_blob() {
    let (_root, store) = temp_store();
    let digest = Digest::of(b"content");
    let path = store.put(&digest, &mut b"content".as_slice()).unwrap();
    assert_eq!(store.verify(&digest).unwrap(), path);
    fs::write(&path, "whale").unwrap();
    let error = store.verify(&digest).unwrap_err();
    assert!(matches!(error, ArtifactStoreError::Damaged { .. }), "{error}");
    assert!(!store.has(&digest), "a corrupt blob must be removed so that it is fetched again");
}

#[test]
fn read_error_leaves_no_file() {
    struct Breaks(bool);
    impl Read for Breaks {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if self.0 {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            self.0 = true;
            buffer[0] = 1;
            Ok(1)
        }
    }
    let (_root, store) = temp_store();
    let error = store.put(&Digest::of(&[1]), &mut Breaks(false)).unwrap_err();
    assert!(matches!(error, ArtifactStoreError::Stream { .. }), "{error}");
    assert_eq!(files(&store), 0);
}

#[test]
fn expected_size_is_enforced() {
    let (_root, store) = temp_store();
    let mut writer = BlobWriter::begin(&store.dir, &Digest::of(b"abc"), Some(2)).unwrap();
    assert!(matches!(writer.write(b"abc"), Err(ArtifactStoreError::Size { received: 3, size: 2, .. })));
    drop(writer);
    let mut writer = BlobWriter::begin(&store.dir, &Digest::of(b"abc"), Some(4)).unwrap();
    writer.write(b"abc").unwrap();
    assert!(matches!(writer.finish(), Err(ArtifactStoreError::Size { received: 3, size: 4, .. })));
    assert_eq!(files(&store), 0);
}

#[test]
fn sweep_removes_only_abandoned_partial_files() {
    let (_root, store) = temp_store();
    fs::write(store.dir.join("abandoned.1-1.part"), b"half").unwrap();
    let mut living = BlobWriter::begin(&store.dir, &Digest::of(b"abc"), None).unwrap();
    living.write(b"ab").unwrap();
    store.sweep().unwrap();
    assert_eq!(files(&store), 1, "only the file of the active writer remains");
    living.write(b"c").unwrap();
    living.finish().unwrap();
    assert!(store.has(&Digest::of(b"abc")));
}

#[test]
fn unreferenced_blobs_are_collected_once_old() {
    let (_root, store) = temp_store();
    let kept = Digest::of(b"kept");
    let dropped = Digest::of(b"dropped");
    store.put(&kept, &mut b"kept".as_slice()).unwrap();
    store.put(&dropped, &mut b"dropped".as_slice()).unwrap();
    let keep = BTreeSet::from([kept.clone()]);
    store.collect_garbage(&keep, Duration::from_hours(1)).unwrap();
    assert_eq!(store.digests().len(), 2, "both blobs are too new to collect");
    store.collect_garbage(&keep, Duration::ZERO).unwrap();
    assert_eq!(store.digests(), keep);
}

#[test]
fn blob_ages_only_after_its_last_use() {
    let (_root, store) = temp_store();
    let digest = Digest::of(b"replaced");
    let path = store.put(&digest, &mut b"replaced".as_slice()).unwrap();
    fs::File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();

    store.collect_garbage(&BTreeSet::from([digest.clone()]), Duration::from_hours(1)).unwrap();
    store.collect_garbage(&BTreeSet::new(), Duration::from_hours(1)).unwrap();
    assert!(store.has(&digest));
}
