//! The provider's records, with one directory per resource.
//!
//! `<state root>/<cluster>/<site>/<kind>/<name>/record.json` holds the owner, the desired spec and the names
//! of the resource's host objects. A record is written first and deleted last, so that after a crash it still
//! lists everything that may exist.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use castrum_model::names::{ClusterId, Digest, ResourceKind, ResourcePath, SiteName, Timestamp};
use castrum_provider::ResourceSpec;
use ipnet::Ipv4Net;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use crate::error::LocalError;

const RECORD: &str = "record.json";

/// The record of one resource on this host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub cluster: ClusterId,
    pub path: ResourcePath,
    pub spec: ResourceSpec,
    pub created_at: Timestamp,
    /// Whether the resource was completely created.
    pub complete: bool,
    pub details: ResourceDetails,
}

/// The host objects that belong to a resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ResourceDetails {
    Image {
        digest: Digest,
    },
    Network {
        bridge: String,
        #[serde(with = "crate::cidr")]
        range: Ipv4Net,
    },
    Machine(MachineDetails),
}

/// A machine's names and addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MachineDetails {
    pub image: Digest,
    pub bridge: String,
    pub veth: String,
    pub mac: String,
    pub address: Ipv4Addr,
    pub prefix: u8,
    pub incarnation: String,
}

/// The records of one site of one cluster.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    root: PathBuf,
    pub cluster: ClusterId,
    pub site: SiteName,
}

impl Store {
    pub(crate) fn new(root: PathBuf, cluster: ClusterId, site: SiteName) -> Self {
        Self { root, cluster, site }
    }

    /// The directory of all clusters' records.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// The directory of this site's records.
    pub(crate) fn site_dir(&self) -> PathBuf {
        cluster_dir(&self.root, &self.cluster).join(self.site.as_str())
    }

    /// The directory of one resource. Fails if the resource is in another site or its name could escape the
    /// directory.
    pub(crate) fn dir(&self, path: &ResourcePath) -> Result<PathBuf, LocalError> {
        let plain = |byte: u8| {
            byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.' | b'_')
        };
        let safe = path.name.len() <= 64 && path.name.bytes().all(plain) && !path.name.starts_with('.');
        if safe && path.site == self.site {
            return Ok(self.site_dir().join(path.kind.as_str()).join(&path.name));
        }
        Err(LocalError::Invalid {
            message: format!("`{path}` cannot be a resource of site `{}`", self.site),
            hint: "use a-z, 0-9, `-`, `_` and `.` in names".to_owned(),
        })
    }

    /// Reads the record of `path`. Fails if the record belongs to another cluster or resource.
    pub(crate) fn read(&self, path: &ResourcePath) -> Result<Option<Record>, LocalError> {
        let file = self.dir(path)?.join(RECORD);
        let text = match fs::read(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(LocalError::file("read", &file)(error)),
        };
        let record: Record = serde_json::from_slice(&text)
            .map_err(|source| LocalError::Parse { path: file.clone(), source })?;
        if record.cluster == self.cluster && record.path == *path {
            return Ok(Some(record));
        }
        Err(LocalError::NotOwned { subject: format!("the directory of `{}`", file.display()) })
    }

    /// Writes the record atomically.
    pub(crate) fn write(&self, record: &Record) -> Result<(), LocalError> {
        let text = serde_json::to_vec_pretty(record).expect("a record is plain data");
        write_atomically(&self.dir(&record.path)?.join(RECORD), &text)
    }

    /// The names of all resources of `kind` that have a directory.
    pub(crate) fn names(&self, kind: ResourceKind) -> Result<Vec<String>, LocalError> {
        let dir = self.site_dir().join(kind.as_str());
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(LocalError::file("list", &dir)(error)),
        };
        let mut names: Vec<String> =
            entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        Ok(names)
    }

    /// All readable records of `kind`.
    pub(crate) fn records(&self, kind: ResourceKind) -> Result<Vec<Record>, LocalError> {
        let paths =
            self.names(kind)?.into_iter().map(|name| ResourcePath { site: self.site.clone(), kind, name });
        paths.filter_map(|path| self.read(&path).transpose()).collect()
    }

    /// Removes the resource's directory, with the record last, and then any parents that become empty.
    pub(crate) fn erase(&self, path: &ResourcePath, lock: DirLock) -> Result<(), LocalError> {
        let dir = self.dir(path)?;
        self.clear(path)?;
        let record = dir.join(RECORD);
        match fs::remove_file(&record) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(LocalError::file("remove", &record)(error));
            }
            _ => {}
        }
        lock.remove_dir()?;
        for parent in dir.ancestors().skip(1).take(4) {
            if fs::remove_dir(parent).is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Removes everything in the resource's directory except its record.
    pub(crate) fn clear(&self, path: &ResourcePath) -> Result<(), LocalError> {
        let dir = self.dir(path)?;
        for entry in fs::read_dir(&dir).map_err(LocalError::file("list", &dir))?.flatten() {
            if entry.file_name() == RECORD {
                continue;
            }
            let path = entry.path();
            let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
            let removed = if is_dir { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.map_err(LocalError::file("remove", &path))?;
        }
        Ok(())
    }
}

/// The directory of `cluster` under `root`.
pub(crate) fn cluster_dir(root: &Path, cluster: &ClusterId) -> PathBuf {
    root.join(cluster.as_str())
}

/// The mode of a file that only root may read.
pub(crate) const PRIVATE: u32 = 0o600;

/// Creates or truncates `path`, sets its mode, and only then writes `content`.
pub(crate) fn write_file(path: &Path, content: impl AsRef<[u8]>, mode: u32) -> Result<File, LocalError> {
    let write = || -> io::Result<File> {
        let mut file = File::create(path)?;
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(content.as_ref())?;
        Ok(file)
    };
    write().map_err(LocalError::file("write", path))
}

/// Replaces `path` atomically with a file that only root may read.
pub(crate) fn write_atomically(path: &Path, content: &[u8]) -> Result<(), LocalError> {
    let new = path.with_extension("new");
    let file = write_file(&new, content, PRIVATE)?;
    file.sync_data().and_then(|()| fs::rename(&new, path)).map_err(LocalError::file("write", path))
}

/// An exclusive `flock` on a directory, released when the holder exits.
///
/// A missing directory is created with access for root only, because node disks contain setuid binaries.
#[derive(Debug)]
pub(crate) struct DirLock {
    dir: PathBuf,
    _file: File,
}

impl DirLock {
    /// Waits for the lock on `dir`.
    pub(crate) fn acquire(dir: &Path) -> Result<Self, LocalError> {
        loop {
            let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
            match created {
                // A concurrent removal of another cluster may delete an empty parent.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                created => created.map_err(LocalError::file("create", dir))?,
            }
            if let Some(lock) = Self::existing(dir)? {
                return Ok(lock);
            }
        }
    }

    /// Waits for the lock on `dir`. Returns `None` if the directory does not exist.
    pub(crate) fn existing(dir: &Path) -> Result<Option<Self>, LocalError> {
        let file = match File::open(dir) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(LocalError::file("open", dir)(error)),
        };
        flock(&file, FlockOperation::LockExclusive)
            .map_err(|errno| LocalError::file("lock", dir)(errno.into()))?;
        // The previous holder may have removed the directory, and another process may have re-created it.
        let (ours, theirs) =
            (file.metadata().map_err(LocalError::file("stat", dir))?, fs::metadata(dir).ok());
        let same = theirs.is_some_and(|theirs| (theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino()));
        Ok(same.then(|| Self { dir: dir.to_owned(), _file: file }))
    }

    /// Removes the directory, which must be empty.
    pub(crate) fn remove_dir(self) -> Result<(), LocalError> {
        fs::remove_dir(&self.dir).map_err(LocalError::file("remove", &self.dir))
    }
}
