//! The blobs and manifests that are not part of a tagged image yet. Each belongs to one repository.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use axum::body::Body;
use bytes::Bytes;
use castrum_kube_runtime::status::describe;
use castrum_model::names::Digest;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use ring::digest::{Context, SHA256};
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::protocol::Failure;
use crate::writer::Storage;

/// The longest silence of a client.
pub const IDLE_TIMEOUT: Duration = Duration::from_mins(2);
/// A file is deleted this long after its last write.
const LIFETIME: Duration = Duration::from_hours(2);
const EXPIRY_INTERVAL: Duration = Duration::from_mins(5);
/// Each file or tag counts as at least this large, which limits their number.
pub const MIN_FILE_BYTES: u64 = 256 << 10;
/// The most that is written between two measurements of the disk, which may be days apart.
const MAX_ALLOWANCE_BYTES: u64 = 256 << 20;
/// Users leave a tenth of the limit, but at most this much, for the images that `apply` stores.
const MAX_HEADROOM_BYTES: u64 = 1 << 30;
const READ_BYTES: usize = 256 << 10;

pub struct Uploads {
    storage: Storage,
    directory: PathBuf,
    /// The limit on the stored images and the uploads together.
    max_bytes: u64,
    /// The bytes that these uploads leave free.
    headroom: u64,
    /// The bytes that may be written before the disk is measured again.
    allowance: Mutex<u64>,
}

/// In bytes.
struct Usage {
    stored: u64,
    /// How much more may be uploaded.
    room: u64,
}

impl Uploads {
    pub fn of_users(storage: Storage, max_bytes: u64) -> Result<Self> {
        Self::open(storage, "uploads", max_bytes, MAX_HEADROOM_BYTES.min(max_bytes / 10))
    }

    /// These uploads may use the headroom, and those of users do not count against their limit.
    pub fn of_keyring(storage: Storage, max_bytes: u64) -> Result<Self> {
        Self::open(storage, "keyring-uploads", max_bytes, 0)
    }

    fn open(storage: Storage, directory: &str, max_bytes: u64, headroom: u64) -> Result<Self> {
        let directory = storage.root.join(directory);
        std::fs::create_dir_all(&directory)
            .with_context(|| format!("failed to create {}", directory.display()))?;
        Ok(Self { storage, directory, max_bytes, headroom, allowance: Mutex::new(0) })
    }

    /// The file with the complete content of `digest`.
    pub fn path(&self, repository: &str, digest: &Digest) -> PathBuf {
        self.directory.join(format!("{}-{digest}", Digest::of(repository.as_bytes())))
    }

    fn partial_path(&self, repository: &str, id: &Digest) -> PathBuf {
        self.path(repository, id).with_extension("partial")
    }

    /// `None` unless the upload of `digest` is complete.
    pub fn size(&self, repository: &str, digest: &Digest) -> Option<u64> {
        Some(self.path(repository, digest).metadata().ok()?.len())
    }

    /// Returns the ID of a new upload.
    pub async fn begin(&self, repository: &str) -> Result<Digest, Failure> {
        self.reserve(MIN_FILE_BYTES).await?;
        let random = ring::rand::generate(&ring::rand::SystemRandom::new());
        let id = Digest::from_bytes(random.map_err(|_| anyhow!("failed to generate an ID"))?.expose());
        File::create(self.partial_path(repository, &id)).await.context("failed to begin the upload")?;
        Ok(id)
    }

    /// Returns the new size of the upload. An upload that does not fit is deleted.
    pub async fn append(&self, repository: &str, id: &Digest, body: Body) -> Result<u64, Failure> {
        let opened = File::options().append(true).open(self.partial_path(repository, id)).await;
        let mut file = opened.map_err(|_| Failure::UnknownUpload)?;

        let mut chunks = body.into_data_stream();
        while let Some(chunk) = timeout(IDLE_TIMEOUT, chunks.next()).await.context("the upload stalled")? {
            let chunk = chunk.context("the upload broke off")?;
            if let Err(failure) = self.reserve(chunk.len() as u64).await {
                drop(file);
                self.cancel(repository, id);
                // A client reads the answer only after it has sent everything.
                while let Ok(Some(Ok(_))) = timeout(IDLE_TIMEOUT, chunks.next()).await {}
                return Err(failure);
            }
            file.write_all(&chunk).await.context("failed to write the upload")?;
        }

        file.flush().await.context("failed to write the upload")?;
        Ok(file.metadata().await.context("failed to measure the upload")?.len())
    }

    pub async fn finish(&self, repository: &str, id: &Digest, digest: &Digest) -> Result<(), Failure> {
        let partial = self.partial_path(repository, id);
        if hash(&partial).await.context("failed to read the upload")? != *digest {
            self.cancel(repository, id);
            return Err(Failure::InvalidDigest);
        }
        Ok(std::fs::rename(partial, self.path(repository, digest)).context("failed to finish the upload")?)
    }

    pub fn cancel(&self, repository: &str, id: &Digest) {
        remove(&self.partial_path(repository, id));
    }

    pub fn discard(&self, repository: &str, digest: &Digest) {
        remove(&self.path(repository, digest));
    }

    /// Takes `bytes` from the space that all uploads share.
    pub async fn reserve(&self, bytes: u64) -> Result<(), Failure> {
        let mut allowance = self.allowance.lock().await;
        if *allowance < bytes {
            // Other writers share the space, so only a part of it is used between two measurements.
            let room = self.measure().await?.room;
            *allowance = room.min(bytes.max(MAX_ALLOWANCE_BYTES.min(room / 8)));
        }
        *allowance = allowance.checked_sub(bytes).ok_or(Failure::Full)?;
        Ok(())
    }

    /// The use of the registry's space, in the text format of Prometheus.
    pub async fn metrics(&self) -> Result<String> {
        let Usage { stored, room } = self.measure().await?;
        Ok(format!("castrum_registry_used_bytes {stored}\ncastrum_registry_free_bytes {room}\n"))
    }

    async fn measure(&self) -> Result<Usage> {
        let storage = self.storage.clone();
        let directory = self.directory.clone();
        let max_bytes = self.max_bytes;
        let headroom = self.headroom;

        tokio::task::spawn_blocking(move || {
            let files = directory.read_dir()?.flatten().flat_map(|entry| entry.metadata());
            let uploaded: u64 = files.map(|file| file.len().max(MIN_FILE_BYTES)).sum();
            let stored = storage.used_bytes();

            let within_limit = max_bytes.saturating_sub(stored + uploaded + headroom);
            // An upload and its copy in the registry exist at the same time.
            let on_disk = storage.spare_bytes()?.saturating_sub(uploaded + headroom) / 2;
            Ok(Usage { stored, room: within_limit.min(on_disk) })
        })
        .await?
    }

    pub async fn expire_periodically(&self) {
        loop {
            if let Err(error) = self.expire() {
                tracing::warn!("failed to delete abandoned uploads: {}", describe(&error));
            }
            sleep(EXPIRY_INTERVAL).await;
        }
    }

    fn expire(&self) -> Result<()> {
        for entry in self.directory.read_dir()? {
            let entry = entry?;
            if entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > LIFETIME) {
                remove(&entry.path());
            }
        }
        Ok(())
    }
}

fn remove(path: &Path) {
    if let Err(error) = std::fs::remove_file(path)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!("failed to delete {}: {error}", path.display());
    }
}

pub fn chunks(file: File) -> impl Stream<Item = std::io::Result<Bytes>> + Send + 'static {
    stream::try_unfold(file, |mut file| async move {
        let mut chunk = Vec::with_capacity(READ_BYTES);
        let count = file.read_buf(&mut chunk).await?;
        Ok((count > 0).then(|| (chunk.into(), file)))
    })
}

async fn hash(path: &Path) -> Result<Digest> {
    let mut context = Context::new(&SHA256);
    let mut chunks = std::pin::pin!(chunks(File::open(path).await?));
    while let Some(chunk) = chunks.try_next().await? {
        context.update(&chunk);
    }
    Ok(Digest::from_bytes(context.finish().as_ref().try_into()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn upload(uploads: &Uploads, repository: &str, content: Vec<u8>) -> Result<Digest, Failure> {
        let digest = Digest::of(&content);
        let id = uploads.begin(repository).await?;
        uploads.append(repository, &id, content.into()).await?;
        uploads.finish(repository, &id, &digest).await?;
        Ok(digest)
    }

    #[tokio::test]
    async fn uploads_share_the_limit_but_not_their_content() {
        let root = tempfile::tempdir().unwrap();
        let storage = Storage { program: PathBuf::new(), root: root.path().to_owned() };
        let uploads = Uploads::of_users(storage, 4 << 20).unwrap();

        let first = upload(&uploads, "shop/web", vec![1; 3 << 20]).await.unwrap();
        assert_eq!(uploads.size("shop/web", &first), Some(3 << 20));
        assert_eq!(uploads.size("rival/web", &first), None);
        assert!(matches!(upload(&uploads, "rival/web", vec![2; 2 << 20]).await, Err(Failure::Full)));

        uploads.discard("shop/web", &first);
        upload(&uploads, "rival/web", vec![2; 2 << 20]).await.unwrap();

        let id = uploads.begin("rival/web").await.unwrap();
        assert!(matches!(uploads.append("shop/web", &id, Body::empty()).await, Err(Failure::UnknownUpload)));
        assert!(matches!(uploads.finish("rival/web", &id, &first).await, Err(Failure::InvalidDigest)));
    }

    #[tokio::test]
    async fn users_leave_a_tenth_of_the_limit() {
        let root = tempfile::tempdir().unwrap();
        let storage = Storage { program: PathBuf::new(), root: root.path().to_owned() };
        let uploads = Uploads::of_users(storage, 10 << 20).unwrap();

        assert!(matches!(uploads.reserve((9 << 20) + 1).await, Err(Failure::Full)));
        uploads.reserve(9 << 20).await.unwrap();
    }

    #[tokio::test]
    async fn users_cannot_take_the_room_of_the_keyring() {
        let root = tempfile::tempdir().unwrap();
        let storage = Storage { program: PathBuf::new(), root: root.path().to_owned() };
        let users = Uploads::of_users(storage.clone(), 4 << 20).unwrap();
        let keyring = Uploads::of_keyring(storage, 4 << 20).unwrap();
        let pending = upload(&users, "shop/web", vec![1; 3 << 20]).await.unwrap();

        assert_eq!(keyring.size("shop/web", &pending), None);
        assert!(matches!(keyring.reserve((4 << 20) + 1).await, Err(Failure::Full)));
        keyring.reserve(4 << 20).await.unwrap();
    }

    #[tokio::test]
    async fn metrics_show_the_room_that_is_left_for_users() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("docker"), [0; 800]).unwrap();
        let storage = Storage { program: PathBuf::new(), root: root.path().to_owned() };

        let metrics = Uploads::of_users(storage, 1000).unwrap().metrics().await.unwrap();
        assert_eq!(metrics, "castrum_registry_used_bytes 800\ncastrum_registry_free_bytes 100\n");
    }
}
