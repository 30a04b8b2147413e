//! Objects in a directory or a bucket. An object is absent only if the storage has said so; all else is an error.

mod bucket;
mod credential;
mod directory;
mod probe;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;

use crate::{Error, Result};

#[cfg(test)]
pub(crate) use bucket::from_object_store;
pub use bucket::{bucket, in_bucket};
pub use directory::directory;
pub use probe::probe;

/// The most that one read or write holds in memory. Restic aims at files of 16 MiB, and one blob can add 8 MiB.
pub(crate) const MAX_OBJECT_BYTES: usize = 64 << 20;

pub type ByteStream<'a> = BoxStream<'a, Result<Bytes>>;

/// A key is a relative path. Its segments consist of letters, digits and `-_.`, and do not begin with a dot.
#[async_trait]
pub trait Storage: Send + Sync {
    /// The URL or path, for messages.
    fn location(&self) -> &str;

    /// The names of the top-level directories.
    async fn directories(&self) -> Result<Vec<String>>;

    /// The size in bytes of each object at any depth below `directory`, by its relative key.
    async fn list(&self, directory: &str) -> Result<BTreeMap<String, u64>>;

    async fn size(&self, key: &str) -> Result<Option<u64>>;

    /// Reads an object, or the part of `range` that it has. Fails if that is more than 64 MiB.
    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>>;

    /// Creates or replaces an object, atomically and durably.
    async fn write(&self, key: &str, bytes: Bytes) -> Result<()>;

    /// Like `write`, for any size. Stores nothing if `chunks` yields an error.
    async fn upload(&self, key: &str, chunks: ByteStream<'_>) -> Result<()>;

    /// Like `write`, but with the requests that `upload` makes for a large object.
    async fn write_multipart(&self, key: &str, bytes: Bytes) -> Result<()> {
        self.write(key, bytes).await
    }

    /// Succeeds if the object does not exist.
    async fn remove(&self, key: &str) -> Result<()>;
}

impl fmt::Debug for dyn Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.location())
    }
}

pub(crate) fn is_key(text: &str) -> bool {
    text.len() <= 512
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'/'))
        && text.split('/').all(|segment| !segment.is_empty() && !segment.starts_with('.'))
}

pub(crate) fn check_key(key: &str) -> Result<()> {
    if is_key(key) {
        return Ok(());
    }
    Err(Error::Invalid(format!("`{}` is not a valid path in a backup store", key.escape_debug())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use futures_util::{StreamExt as _, stream};

    use super::*;
    use crate::testing::memory;

    #[tokio::test]
    async fn directory_and_bucket_behave_alike() {
        let root = tempfile::tempdir().unwrap();
        let chunk = Bytes::from(vec![7; 5 << 20]);

        for storage in [directory(&root.path().join("new")), memory()] {
            assert!(storage.directories().await.unwrap().is_empty());
            storage.write("a/b/small", "0123".into()).await.unwrap();
            assert_eq!(storage.read("a/b/small", Some(2..9)).await.unwrap().unwrap(), "23");
            assert_eq!(storage.read("a/b/small", Some(7..9)).await.unwrap().unwrap(), "");
            assert_eq!(storage.read("a/absent", None).await.unwrap(), None);
            assert!(storage.read("a/../a/b/small", None).await.is_err());

            let mut chunks = vec![Ok(chunk.clone()), Ok(chunk.clone())];
            storage.upload("a/large", stream::iter(chunks.clone()).boxed()).await.unwrap();
            chunks.push(Err(Error::Invalid(String::new())));
            storage.upload("a/broken", stream::iter(chunks).boxed()).await.unwrap_err();

            let expected = BTreeMap::from([("b/small".to_owned(), 4), ("large".to_owned(), 10 << 20)]);
            assert_eq!(storage.list("a").await.unwrap(), expected);
            assert_eq!(storage.directories().await.unwrap(), ["a"]);
            probe(&*storage, None).await.unwrap();
        }

        let mode = |path: &str| root.path().join(path).metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!([mode("new"), mode("new/a/b"), mode("new/a/b/small")], [0o700, 0o700, 0o600]);
    }
}
