//! The files of a restic repository in a backup store. They have restic's usual layout, so restic can also read them directly.
//!
//! Each claim has its own repository and password, so that a node can read the backups only of the volumes that it has had.
//! See <https://restic.readthedocs.io/en/stable/100_references.html#repository-layout>.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use castrum_model::backup::BackupSubject;
use castrum_model::names::Digest;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use zeroize::Zeroizing;

use crate::{Error, Result, Store, blocking, names, sha256};

/// The directories whose files are stored. Restic's locks are not.
const DIRECTORIES: [&str; 4] = ["data", "index", "keys", "snapshots"];
const CONCURRENT_REMOVALS: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RepositoryFile {
    Config,
    /// A file whose name is the SHA-256 of its content.
    Hashed {
        directory: &'static str,
        digest: Digest,
    },
}

impl RepositoryFile {
    /// Parses `config` or `DIRECTORY/DIGEST`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if text == "config" {
            return Some(Self::Config);
        }
        let (directory, digest) = text.split_once('/')?;
        let directory = DIRECTORIES.into_iter().find(|known| *known == directory)?;
        Some(Self::Hashed { directory, digest: digest.parse().ok()? })
    }

    /// Whether `bytes` can be this file's content.
    pub(crate) async fn matches(&self, bytes: Bytes) -> bool {
        match self {
            Self::Config => !bytes.is_empty(),
            Self::Hashed { digest, .. } => blocking(move || sha256(&bytes)).await == *digest,
        }
    }

    fn path(&self) -> String {
        match self {
            Self::Config => "config".to_owned(),
            Self::Hashed { directory: "data", digest } => format!("data/{}/{digest}", &digest.as_str()[..2]),
            Self::Hashed { directory, digest } => format!("{directory}/{digest}"),
        }
    }
}

/// Nothing here excludes other users. The caller must not remove data while restic runs on the same repository.
#[derive(Clone)]
pub struct Repository {
    store: Store,
    /// The storage key of the repository's directory.
    prefix: String,
    generation: u32,
    password: Zeroizing<String>,
}

impl Repository {
    pub(crate) fn new(store: Store, subject: &BackupSubject, key_id: &str, generation: u32) -> Result<Self> {
        let stem = names::stem(subject);
        let name = match subject {
            BackupSubject::Images => format!("{stem}-{key_id}"),
            BackupSubject::Claim { uid, .. } if names::is_plain(uid) => format!("{stem}-{uid}-{key_id}"),
            _ => return Err(Error::Invalid(format!("{subject} has no restic repository"))),
        };
        let name = if generation == 0 { name } else { format!("{name}-{generation}") };

        let password = store.keys().get(key_id)?.derive(&format!("restic {name}"));
        Ok(Self { prefix: store.key(&format!("restic/{name}")), store, generation, password })
    }

    pub fn generation(&self) -> u32 {
        self.generation
    }

    pub fn password(&self) -> &str {
        &self.password
    }

    /// The URL or path, for messages.
    pub fn location(&self) -> String {
        format!("{}/{}", self.store.location().trim_end_matches('/'), self.prefix)
    }

    pub async fn exists(&self) -> Result<bool> {
        Ok(self.size(&RepositoryFile::Config).await?.is_some())
    }

    /// A damaged repository is neither extended nor pruned, so that `restic repair` can still save its data.
    pub async fn is_damaged(&self) -> Result<bool> {
        let has_lost_config = !self.exists().await? && !self.list("data").await?.is_empty();
        Ok(has_lost_config || self.has_damage_marker().await?)
    }

    pub async fn mark_damaged(&self) -> Result<()> {
        self.store.check_epoch().await?;
        let text = Bytes::from("restic has found damage, so this repository gets no further backups\n");
        self.store.storage().write(&self.damage_marker(), text).await
    }

    async fn has_damage_marker(&self) -> Result<bool> {
        Ok(self.store.storage().size(&self.damage_marker()).await?.is_some())
    }

    fn damage_marker(&self) -> String {
        format!("{}/damaged", self.prefix)
    }

    /// Removes the key that an interrupted `restic init` has left, because restic would refuse to run again.
    pub async fn prepare_init(&self) -> Result<()> {
        if self.exists().await? || self.is_damaged().await? {
            return Ok(());
        }
        self.clear("keys").await
    }

    pub async fn has_snapshot(&self, id: &Digest) -> Result<bool> {
        Ok(self.size(&RepositoryFile::Hashed { directory: "snapshots", digest: id.clone() }).await?.is_some())
    }

    /// Removes all snapshots but `kept`. Returns whether there were any; `restic prune` then frees their space.
    pub async fn forget_others(&self, kept: &BTreeSet<Digest>) -> Result<bool> {
        let mut others = self.list("snapshots").await?;
        others.retain(|id, _| !kept.contains(id));
        if others.is_empty() {
            return Ok(false);
        }

        self.store.check_epoch().await?;
        self.remove_files("snapshots", others).await?;
        Ok(true)
    }

    /// Deletes the repository, in an order that lets a later backup use whatever an interruption leaves.
    pub async fn remove_all(&self) -> Result<()> {
        self.store.check_epoch().await?;
        self.clear("snapshots").await?;
        self.clear("index").await?;
        self.clear("data").await?;
        self.remove(&RepositoryFile::Config).await?;
        self.clear("keys").await?;

        if self.has_damage_marker().await? {
            self.store.storage().remove(&self.damage_marker()).await?;
        }
        Ok(())
    }

    async fn clear(&self, directory: &'static str) -> Result<()> {
        let files = self.list(directory).await?;
        self.remove_files(directory, files).await
    }

    fn remove_files(
        &self,
        directory: &'static str,
        files: BTreeMap<Digest, u64>,
    ) -> BoxFuture<'_, Result<()>> {
        let remove = move |digest: Digest| async move {
            self.remove(&RepositoryFile::Hashed { directory, digest }).await
        };
        Box::pin(
            stream::iter(files.into_keys())
                .map(remove)
                .buffer_unordered(CONCURRENT_REMOVALS)
                .try_collect::<()>(),
        )
    }

    fn key(&self, file: &RepositoryFile) -> String {
        format!("{}/{}", self.prefix, file.path())
    }

    /// The files in one of restic's directories, such as `snapshots`, each with its size in bytes.
    pub(crate) async fn list(&self, directory: &str) -> Result<BTreeMap<Digest, u64>> {
        if !DIRECTORIES.contains(&directory) {
            return Ok(BTreeMap::new());
        }
        let sizes = self.store.storage().list(&format!("{}/{directory}", self.prefix)).await?;
        Ok(sizes
            .iter()
            .filter_map(|(path, size)| Some((path.rsplit('/').next()?.parse().ok()?, *size)))
            .collect())
    }

    pub(crate) async fn size(&self, file: &RepositoryFile) -> Result<Option<u64>> {
        self.store.storage().size(&self.key(file)).await
    }

    pub(crate) async fn read(
        &self,
        file: &RepositoryFile,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>> {
        self.store.storage().read(&self.key(file), range).await
    }

    /// Durably creates a file. An existing one stays as it is.
    pub(crate) async fn create(&self, file: &RepositoryFile, bytes: Bytes) -> Result<()> {
        if self.size(file).await?.is_some() {
            return Ok(());
        }
        self.store.check_recent_epoch().await?;
        self.store.storage().write(&self.key(file), bytes).await
    }

    pub(crate) async fn remove(&self, file: &RepositoryFile) -> Result<()> {
        self.store.check_recent_epoch().await?;
        self.store.storage().remove(&self.key(file)).await
    }
}
