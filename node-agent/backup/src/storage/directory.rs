//! A storage in a local directory that only its owner can read.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use castrum_common::atomic;
use futures_util::{StreamExt as _, stream};
use tempfile::NamedTempFile;

use super::{ByteStream, MAX_OBJECT_BYTES, Storage, check_key, is_key};
use crate::{Error, Result, blocking};

/// Holds the unfinished files of a top-level directory.
const DRAFTS: &str = ".drafts";
/// A draft that has not changed for this long was left by a killed process.
const DRAFT_LIFETIME: Duration = Duration::from_hours(2);

/// The first write creates the directory.
pub fn directory(path: &Path) -> Arc<dyn Storage> {
    // With the dot, every directory that may be missing has a parent.
    Arc::new(Directory { root: Path::new(".").join(path), location: path.display().to_string() })
}

struct Directory {
    root: PathBuf,
    location: String,
}

impl Directory {
    async fn access<T: Send + 'static>(
        &self,
        key: &str,
        work: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        check_key(key)?;
        let path = self.root.join(key);
        blocking(move || work(path))
            .await
            .map_err(|error| Error::storage(&self.location, format!("`{key}`: {error}")))
    }
}

#[async_trait]
impl Storage for Directory {
    fn location(&self) -> &str {
        &self.location
    }

    async fn directories(&self) -> Result<Vec<String>> {
        let root = self.root.clone();
        let found = blocking(move || entries(&root)).await;
        let found = found.map_err(|error| Error::storage(&self.location, error.to_string()))?;
        Ok(found.into_iter().filter(|(_, metadata)| metadata.is_dir()).map(|(name, _)| name).collect())
    }

    async fn list(&self, directory: &str) -> Result<BTreeMap<String, u64>> {
        self.access(directory, |path| sizes_below(&path, "")).await
    }

    async fn size(&self, key: &str) -> Result<Option<u64>> {
        self.access(key, |path| if_present(path.metadata().map(|metadata| metadata.len()))).await
    }

    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        self.access(key, move |path| if_present(read_range(&path, &range.unwrap_or(0..u64::MAX)))).await
    }

    async fn write(&self, key: &str, bytes: Bytes) -> Result<()> {
        self.upload(key, stream::iter([Ok(bytes)]).boxed()).await
    }

    async fn upload(&self, key: &str, mut chunks: ByteStream<'_>) -> Result<()> {
        let drafts = self.root.join(key.split_once('/').unwrap_or_default().0).join(DRAFTS);
        let mut draft = self.access(key, move |_| new_draft(&drafts)).await?;

        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            draft = self.access(key, move |_| draft.write_all(&chunk).map(|()| draft)).await?;
        }
        self.access(key, move |path| persist(draft, &path)).await
    }

    async fn remove(&self, key: &str) -> Result<()> {
        // A record must not return after a power loss, when its data is gone.
        self.access(key, |path| if_present(fs::remove_file(&path).and_then(|()| sync_parent(&path)))).await?;
        Ok(())
    }
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Leaves out hidden files, and those that are deleted meanwhile.
fn entries(directory: &Path) -> io::Result<Vec<(String, Metadata)>> {
    let mut found = Vec::new();
    for entry in if_present(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if is_key(&name)
            && let Some(metadata) = if_present(entry.path().metadata())?
        {
            found.push((name, metadata));
        }
    }
    Ok(found)
}

fn sizes_below(directory: &Path, prefix: &str) -> io::Result<BTreeMap<String, u64>> {
    let mut sizes = BTreeMap::new();
    for (name, metadata) in entries(directory)? {
        if metadata.is_dir() {
            sizes.extend(sizes_below(&directory.join(&name), &format!("{prefix}{name}/"))?);
        } else {
            sizes.insert(format!("{prefix}{name}"), metadata.len());
        }
    }
    Ok(sizes)
}

fn read_range(path: &Path, range: &Range<u64>) -> io::Result<Bytes> {
    let mut file = File::open(path)?;
    let end = range.end.min(file.metadata()?.len());
    let start = range.start.min(end);
    let length = usize::try_from(end - start).unwrap_or(usize::MAX);
    if length > MAX_OBJECT_BYTES {
        return Err(ErrorKind::FileTooLarge.into());
    }

    let mut bytes = vec![0; length];
    file.seek(SeekFrom::Start(start))?;
    file.read_exact(&mut bytes)?;
    Ok(bytes.into())
}

/// Also removes abandoned drafts.
fn new_draft(drafts: &Path) -> io::Result<NamedTempFile> {
    create_directory(drafts)?;
    for (name, metadata) in entries(drafts)? {
        if metadata.modified()?.elapsed().is_ok_and(|age| age > DRAFT_LIFETIME) {
            if_present(fs::remove_file(drafts.join(name)))?;
        }
    }
    NamedTempFile::with_prefix_in("draft-", drafts)
}

fn persist(draft: NamedTempFile, path: &Path) -> io::Result<()> {
    create_directory(parent(path)?)?;
    atomic::persist(draft, path)
}

/// Creates a directory and its parents durably.
fn create_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    create_directory(parent(path)?)?;
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    sync_parent(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    atomic::sync_directory(parent(path)?)
}

fn parent(path: &Path) -> io::Result<&Path> {
    path.parent().ok_or_else(|| ErrorKind::NotFound.into())
}
