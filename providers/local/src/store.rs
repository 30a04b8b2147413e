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

use castrum_common::atomic;
use castrum_image::if_exists;
use castrum_model::names::{ClusterId, Digest, ResourceKind, ResourcePath, SiteName, Timestamp};
use castrum_provider::{EnsureRequest, ResourceSpec, now};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::LocalOptions;
use crate::error::{self, Result};

const RECORD: &str = "record.json";

/// The record of one resource on this host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub cluster: ClusterId,
    pub path: ResourcePath,
    pub spec: ResourceSpec,
    pub created_at: Timestamp,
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
        range: Ipv4Net,
        /// Whether the host refused the packet filter rules. The network then counts as complete without them.
        #[serde(default)]
        rules_failed: bool,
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
    /// The router and DNS server. `None` if the node has no outbound access.
    pub gateway: Option<Ipv4Addr>,
    pub incarnation: String,
}

/// The records of one site of one cluster, and the host directories that the site uses.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    pub options: LocalOptions,
    pub cluster: ClusterId,
    pub site: SiteName,
}

impl Store {
    /// Builds a record that is marked complete, without saving it. It keeps the creation time of `old`.
    pub(crate) fn new_record(
        &self,
        request: &EnsureRequest,
        old: Option<&Record>,
        details: ResourceDetails,
    ) -> Record {
        Record {
            cluster: self.cluster.clone(),
            path: request.path.clone(),
            spec: request.spec.clone(),
            created_at: old.map_or_else(now, |old| old.created_at),
            complete: true,
            details,
        }
    }

    pub(crate) fn site_dir(&self) -> PathBuf {
        cluster_dir(&self.options.state_root, &self.cluster).join(self.site.as_str())
    }

    /// The directory of one resource. Fails if the resource is in another site or its name could escape the
    /// directory.
    pub(crate) fn dir(&self, path: &ResourcePath) -> Result<PathBuf> {
        let plain = |byte: u8| {
            byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.' | b'_')
        };
        let safe = path.name.len() <= 64 && path.name.bytes().all(plain) && !path.name.starts_with('.');
        if safe && path.site == self.site {
            return Ok(self.site_dir().join(path.kind.as_str()).join(&path.name));
        }
        Err(error::invalid(
            format!("resource `{path}` has an invalid name, or is not in site `{}`", self.site),
            "use a-z, 0-9, `-`, `_` and `.` in names",
        ))
    }

    /// Reads the record of `path`; `None` if there is none. Fails if it names another cluster or resource.
    pub(crate) fn read(&self, path: &ResourcePath) -> Result<Option<Record>> {
        let file = self.dir(path)?.join(RECORD);
        let Some(text) = if_exists(fs::read(&file)).map_err(error::file("read", &file))? else {
            return Ok(None);
        };
        let record: Record =
            serde_json::from_slice(&text).map_err(|error| error::parse(&file.to_string_lossy(), &error))?;
        if record.cluster == self.cluster && record.path == *path {
            return Ok(Some(record));
        }
        Err(error::not_owned(&format!("the directory of `{}`", file.display())))
    }

    pub(crate) fn write(&self, record: &Record) -> Result<()> {
        let text = serde_json::to_vec_pretty(record).expect("a record is plain data");
        write_atomically(&self.dir(&record.path)?.join(RECORD), &text)
    }

    /// The names of all resources of `kind` that have a directory.
    pub(crate) fn names(&self, kind: ResourceKind) -> Result<Vec<String>> {
        let dir = self.site_dir().join(kind.as_str());
        let entries = if_exists(fs::read_dir(&dir)).map_err(error::file("list", &dir))?;
        let entries = entries.into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        Ok(names)
    }

    pub(crate) fn records(&self, kind: ResourceKind) -> Result<Vec<Record>> {
        let paths =
            self.names(kind)?.into_iter().map(|name| ResourcePath { site: self.site.clone(), kind, name });
        paths.filter_map(|path| self.read(&path).transpose()).collect()
    }

    /// Removes the resource's directory, with the record last, and then any parents that become empty.
    pub(crate) fn erase(&self, path: &ResourcePath, lock: DirLock) -> Result<()> {
        let dir = self.dir(path)?;
        self.clear(path)?;
        let record = dir.join(RECORD);
        if_exists(fs::remove_file(&record)).map_err(error::file("remove", &record))?;
        fs::remove_dir(&dir).map_err(error::file("remove", &dir))?;
        drop(lock);
        remove_empty_dirs(dir.ancestors().skip(1).take(4));
        Ok(())
    }

    /// Removes everything in the resource's directory except its record.
    pub(crate) fn clear(&self, path: &ResourcePath) -> Result<()> {
        let dir = self.dir(path)?;
        for entry in fs::read_dir(&dir).map_err(error::file("list", &dir))?.flatten() {
            if entry.file_name() == RECORD {
                continue;
            }
            let path = entry.path();
            let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
            let removed = if is_dir { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.map_err(error::file("remove", &path))?;
        }
        Ok(())
    }
}

/// Removes `dirs` in order, and stops at the first one that is not empty.
pub(crate) fn remove_empty_dirs<'a>(mut dirs: impl Iterator<Item = &'a Path>) {
    let _ = dirs.try_for_each(fs::remove_dir);
}

pub(crate) fn cluster_dir(root: &Path, cluster: &ClusterId) -> PathBuf {
    root.join(cluster.as_str())
}

pub(crate) const PRIVATE: u32 = 0o600;

/// Creates or truncates `path`, sets its mode, and only then writes `content`.
pub(crate) fn write_file(path: &Path, content: impl AsRef<[u8]>, mode: u32) -> Result<()> {
    let write = || -> io::Result<()> {
        let mut file = File::create(path)?;
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(content.as_ref())
    };
    write().map_err(error::file("write", path))
}

/// Replaces `path` atomically with a file that only root may read.
pub(crate) fn write_atomically(path: &Path, content: &[u8]) -> Result<()> {
    atomic::replace(path, content, PRIVATE).map_err(error::file("write", path))
}

/// An exclusive `flock` on a directory, released on drop or when the process exits.
///
/// A missing directory is created with access for root only, because node disks contain setuid binaries.
#[derive(Debug)]
pub(crate) struct DirLock {
    _file: File,
}

impl DirLock {
    pub(crate) fn acquire(dir: &Path) -> Result<Self> {
        loop {
            // Retry on `NotFound`: a concurrent removal of another cluster deleted an empty parent.
            let created = if_exists(fs::DirBuilder::new().recursive(true).mode(0o700).create(dir));
            if created.map_err(error::file("create", dir))?.is_some()
                && let Some(lock) = Self::existing(dir)?
            {
                return Ok(lock);
            }
        }
    }

    /// Waits for the lock on `dir`. Returns `None` if the directory does not exist or is removed meanwhile.
    pub(crate) fn existing(dir: &Path) -> Result<Option<Self>> {
        let Some(file) = if_exists(File::open(dir)).map_err(error::file("open", dir))? else {
            return Ok(None);
        };
        file.lock().map_err(error::file("lock", dir))?;
        // Check that the path still names the locked directory: the previous holder may have removed it.
        let ours = file.metadata().map_err(error::file("stat", dir))?;
        let theirs = fs::metadata(dir).ok();
        let same = theirs.is_some_and(|theirs| (theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino()));
        Ok(same.then_some(Self { _file: file }))
    }
}
