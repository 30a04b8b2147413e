//! The local content-addressed cache. A file is stored under its sha256 only after its content is verified.
//!
//! ```text
//! blobs/<sha256>        complete, verified packages, archives and bundles
//! recipes/<sha256>      digest and size of the bundle built from the inputs with this digest
//! results/<sha256>      as JSON, a result that is slow to compute from the inputs with this digest
//! programs/<sha256>/    programs extracted from the blob with this digest, to run on this machine
//! substitutes/<sha256>  digest of a blob that may be used while this one is missing
//! staging/<random>/     work in progress, locked by its process; the next run removes it if unlocked
//! ```

use std::env;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use castrum_common::atomic;
use castrum_input::Limit;
use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use ring::digest::{Context, SHA256};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::{NamedTempFile, TempDir, TempPath};

use super::download::download;
use super::{ArtifactError, Result};

/// A content-addressed cache directory on the local machine.
#[derive(Debug, Clone)]
pub struct Cache {
    root: PathBuf,
}

impl Cache {
    /// Opens or creates the cache in `root`, and removes staging directories left by killed runs.
    pub fn open(root: impl Into<PathBuf>) -> Result<Self> {
        let cache = Self { root: root.into() };
        for dir in ["blobs", "recipes", "results", "staging", "substitutes"] {
            let path = cache.root.join(dir);
            fs::create_dir_all(&path).map_err(ArtifactError::file("create", &path))?;
        }
        cache.remove_stale_staging().map_err(ArtifactError::file("clean up", cache.root.join("staging")))?;
        Ok(cache)
    }

    /// `$XDG_CACHE_HOME/castrum`, else `~/.cache/castrum`, else `/var/cache/castrum`.
    pub fn default_root() -> PathBuf {
        let absolute = |name: &str| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        absolute("XDG_CACHE_HOME")
            .or_else(|| absolute("HOME").map(|home| home.join(".cache")))
            .unwrap_or_else(|| PathBuf::from("/var/cache"))
            .join("castrum")
    }

    /// Returns the digest and size of the cached file with this digest, if it exists. It is not re-hashed.
    pub fn blob(&self, digest: &Digest) -> Option<Blob> {
        let size = fs::metadata(self.blob_path(digest)).ok().filter(fs::Metadata::is_file)?.len();
        Some(Blob { digest: digest.clone(), size })
    }

    /// The path of the blob with this digest. The file may not exist.
    pub fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("blobs").join(digest.as_str())
    }

    /// Copies the file at `path` into the cache, unless its content is already cached.
    pub fn import_file(&self, path: &Path) -> Result<Blob> {
        let mut source = File::open(path).map_err(ArtifactError::file("read", path))?;
        let (digest, size) = digest_of(&mut source).map_err(ArtifactError::file("read", path))?;
        if self.blob(&digest).is_none() {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let staging = self.staging()?;
            let copy = staging.path().join("adopted");
            fs::copy(path, &copy).map_err(ArtifactError::file("copy", path))?;
            self.verify_and_store(&name, &copy, &digest)?;
        }
        Ok(Blob { digest, size })
    }

    /// Downloads a file whose digest is not known yet.
    pub async fn import_url(&self, url: &str, limit: Limit) -> Result<Blob> {
        let staging = self.staging()?;
        let path = staging.path().join("download");
        download(url, None, &path, limit).await?;
        self.import_file(&path)
    }

    /// Copies the rest of `source` into the cache.
    pub fn import(&self, source: &mut impl Read) -> Result<Blob> {
        let staging = self.staging()?;
        let mut staged = staging.file()?;
        let mut writer = HashingWriter::new(&mut staged);
        let copied = io::copy(&mut BufReader::with_capacity(1 << 18, source), &mut writer);
        copied.map_err(ArtifactError::file("copy a file to", &self.root))?;
        let (digest, size) = writer.finish();
        self.store(staged, digest, size)
    }

    pub(crate) fn program_path(&self, blob: &Digest, path: &str) -> PathBuf {
        self.root.join("programs").join(blob.as_str()).join(path)
    }

    /// Creates a private staging directory. It is removed on drop, or by the next run if this process is
    /// killed.
    pub(crate) fn staging(&self) -> Result<Staging> {
        let parent = self.root.join("staging");
        let create = || {
            let _parent_lock = lock_dir(&parent)?;
            let dir = tempfile::Builder::new().prefix("").tempdir_in(&parent)?;
            let lock = lock_dir(dir.path())?;
            Ok(Staging { dir, _lock: lock })
        };
        create().map_err(ArtifactError::file("create a staging directory in", &parent))
    }

    /// Verifies that the staged file at `path` has the digest `expected`, then stores the file as a blob.
    pub(crate) fn verify_and_store(&self, name: &str, path: &Path, expected: &Digest) -> Result<Blob> {
        let mut file = File::open(path).map_err(ArtifactError::file("read", path))?;
        let (found, size) = digest_of(&mut file).map_err(ArtifactError::file("read", path))?;
        if found != *expected {
            let name = name.to_owned();
            let expected = expected.clone();
            return Err(ArtifactError::WrongDigest { name, expected, found });
        }
        let staged = TempPath::try_from_path(path).map_err(ArtifactError::file("read", path))?;
        self.store(NamedTempFile::from_parts(file, staged), found, size)
    }

    /// Stores a staged file as a blob. The caller has computed its digest and size.
    pub(crate) fn store(&self, staged: NamedTempFile, digest: Digest, size: u64) -> Result<Blob> {
        let path = self.blob_path(&digest);
        atomic::persist(staged, &path).map_err(ArtifactError::file("write", &path))?;
        Ok(Blob { digest, size })
    }

    /// Records that the blob `substitute`, such as another build of a program, may be used while `wanted` is not cached.
    pub fn set_substitute(&self, wanted: &Digest, substitute: &Digest) -> Result<()> {
        self.write_record("substitutes", wanted, substitute.as_str())
    }

    /// The cached substitute for `wanted`; `None` if there is none, or if `wanted` itself is cached.
    pub fn substitute(&self, wanted: &Digest) -> Option<Digest> {
        if self.blob(wanted).is_some() {
            return None;
        }
        let text = fs::read_to_string(self.root.join("substitutes").join(wanted.as_str())).ok()?;
        Some(self.blob(&text.trim_end().parse().ok()?)?.digest)
    }

    /// Returns the bundle cached under `cache_key` if its blob still exists and has the recorded size.
    pub(crate) fn cached_bundle(&self, cache_key: &Digest) -> Option<Blob> {
        let text = fs::read_to_string(self.root.join("recipes").join(cache_key.as_str())).ok()?;
        let (digest, size) = text.trim_end().split_once(' ')?;
        let blob = self.blob(&digest.parse().ok()?)?;
        (size.parse() == Ok(blob.size)).then_some(blob)
    }

    pub(crate) fn record_bundle(&self, cache_key: &Digest, blob: &Blob) -> Result<()> {
        self.write_record("recipes", cache_key, &format!("{} {}", blob.digest, blob.size))
    }

    /// Returns the result recorded under `cache_key`; `None` if there is none or it cannot be read.
    pub(crate) fn cached_result<T: DeserializeOwned>(&self, cache_key: &Digest) -> Option<T> {
        serde_json::from_slice(&fs::read(self.root.join("results").join(cache_key.as_str())).ok()?).ok()
    }

    pub(crate) fn record_result(&self, cache_key: &Digest, result: &impl Serialize) -> Result<()> {
        self.write_record("results", cache_key, &serde_json::json!(result).to_string())
    }

    fn write_record(&self, dir: &str, cache_key: &Digest, line: &str) -> Result<()> {
        let path = self.root.join(dir).join(cache_key.as_str());
        let staging = self.staging()?;
        let mut file = staging.file()?;
        let written = writeln!(file, "{line}");
        written.and_then(|()| atomic::persist(file, &path)).map_err(ArtifactError::file("write", &path))
    }

    /// Removes unlocked staging directories. The kernel releases a lock when its process exits or is killed.
    fn remove_stale_staging(&self) -> io::Result<()> {
        let parent = self.root.join("staging");
        let _parent_lock = lock_dir(&parent)?;
        for entry in fs::read_dir(&parent)? {
            let path = entry?.path();
            let Ok(dir) = File::open(&path) else { continue };
            if dir.try_lock().is_ok()
                && let Err(error) = fs::remove_dir_all(&path)
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(error);
            }
        }
        Ok(())
    }
}

/// A locked temporary directory for work in progress.
#[derive(Debug)]
pub(crate) struct Staging {
    dir: TempDir,
    _lock: File,
}

impl Staging {
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn file(&self) -> Result<NamedTempFile> {
        NamedTempFile::new_in(self.path())
            .map_err(ArtifactError::file("create a staging file in", self.path()))
    }
}

/// Blocks until `dir` is exclusively locked. Dropping the returned file releases the lock.
fn lock_dir(dir: &Path) -> io::Result<File> {
    let file = File::open(dir)?;
    file.lock()?;
    Ok(file)
}

/// Reads `file` from its current position and returns the sha256 and the number of bytes read.
pub fn digest_of(file: &mut impl Read) -> io::Result<(Digest, u64)> {
    let mut hasher = HashingWriter::new(io::sink());
    io::copy(&mut BufReader::with_capacity(1 << 18, file), &mut hasher)?;
    Ok(hasher.finish())
}

/// A writer that hashes and counts the bytes written through it.
pub(crate) struct HashingWriter<W> {
    inner: W,
    context: Context,
    size: u64,
}

impl<W: Write> HashingWriter<W> {
    pub(crate) fn new(inner: W) -> Self {
        Self { inner, context: Context::new(&SHA256), size: 0 }
    }

    /// Returns the sha256 and the number of bytes written.
    pub(crate) fn finish(self) -> (Digest, u64) {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(self.context.finish().as_ref());
        (Digest::from_bytes(bytes), self.size)
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.context.update(&bytes[..count]);
        self.size += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
