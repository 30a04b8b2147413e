//! The provider's records in `stateDir`. A server has no place for a label, so its record is the proof of ownership.
//!
//! ```text
//! hosts/CLUSTER.SITE.HOST.json    one record per host, written before each effect
//! images/CLUSTER.SITE/NAME.json   the spec of an image resource
//! locks/                          `flock` files, which a killed process releases
//! serve/INTERFACE/                the files that hosts boot from, during an installation
//! ```

use std::fs::{self, DirBuilder, File, TryLockError};
use std::net::Ipv4Addr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use castrum_common::atomic;
use castrum_image::{file_error, if_exists};
use castrum_imager::Disk;
use castrum_model::names::{ClusterId, Digest, NodeName, SiteName, Timestamp};
use castrum_provider::{BootLog, Failure, ImageSpec, Progress, now};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::random::random_hex;
use crate::settings::Host;

const LOCK_POLL: Duration = Duration::from_millis(100);
const CONSOLE_LINES: usize = 200;

/// How far a host's installation has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// The host may be powered on. Its disks are unchanged.
    Claimed,
    /// The imager was told to write to the recorded disk, which may now hold anything.
    Writing,
    /// The image is on the disk, and the imager may still run.
    Written,
    /// The imager was stopped, and the host boots from its disk.
    Booting,
    Installed,
    /// The host runs no node. The record only allows the same cluster to overwrite the disk again.
    Released,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    pub cluster: ClusterId,
    pub site: SiteName,
    pub node: NodeName,
    /// The settings that the host was installed with. Secrets appear only as references.
    pub host: Host,
    pub phase: Phase,
    /// False once the provider has refused the host's disks and powered it off. If it runs again, someone else uses it.
    pub controls_power: bool,
    pub spec: Digest,
    pub incarnation: String,
    pub created_at: Timestamp,
    /// The digest of the user data in the seed.
    pub user_data: Option<Digest>,
    pub address: Option<Ipv4Addr>,
    /// The root disk that this cluster wrote to.
    pub disk: Option<Disk>,
    /// Why the latest installation stopped. `None` if it succeeded or was interrupted.
    pub failure: Option<String>,
    pub log: BootLog,
}

impl Record {
    pub fn has_image(&self) -> bool {
        matches!(self.phase, Phase::Written | Phase::Booting | Phase::Installed)
    }

    pub fn add_line(&mut self, line: &str) {
        let console = &mut self.log.console;
        console.push(line.chars().filter(|c| !c.is_control()).take(500).collect());
        console.drain(..console.len().saturating_sub(CONSOLE_LINES));
    }
}

/// The records of one site of one cluster, in a directory that all clusters share.
#[derive(Debug)]
pub struct Store {
    pub dir: PathBuf,
    pub cluster: ClusterId,
    pub site: SiteName,
}

impl Store {
    fn key(cluster: &ClusterId, site: &SiteName, host: &str) -> String {
        format!("{cluster}.{site}.{}", host.replace('/', "%2f"))
    }

    pub fn record_path(&self, record: &Record) -> PathBuf {
        let key = Self::key(&record.cluster, &record.site, &record.host.name);
        self.dir.join(format!("hosts/{key}.json"))
    }

    fn all_records(&self) -> Result<Vec<Record>, Failure> {
        Ok(read_all(&self.dir.join("hosts"))?.into_iter().map(|(_, record)| record).collect())
    }

    fn is_ours(&self, record: &Record) -> bool {
        record.cluster == self.cluster && record.site == self.site
    }

    /// The records of the site's machines, complete or not.
    pub fn machines(&self) -> Result<Vec<Record>, Failure> {
        let mut records = self.all_records()?;
        records.retain(|record| self.is_ours(record) && record.phase != Phase::Released);
        Ok(records)
    }

    pub fn machine(&self, node: &str) -> Result<Option<Record>, Failure> {
        Ok(self.machines()?.into_iter().find(|record| record.node.as_str() == node))
    }

    /// Fails if `host` is recorded for any node but `node`, also under another name.
    pub fn check_owner(&self, node: &NodeName, host: &Host) -> Result<(), Failure> {
        let in_use = |record: &Record| {
            record.phase != Phase::Released
                && self.is_about(record, host)
                && !(self.is_ours(record) && record.node == *node)
        };
        let Some(other) = self.all_records()?.into_iter().find(in_use) else { return Ok(()) };
        let message =
            format!("host `{}` belongs to node {} of cluster {}", host.name, other.node, other.cluster);
        let hint = format!(
            "remove that node first; if its cluster no longer exists, delete `{}`",
            self.record_path(&other).display()
        );
        Err(Failure::not_owned(message).with_hint(hint))
    }

    fn is_about(&self, record: &Record, host: &Host) -> bool {
        record.host.is_same_server(host) || (self.is_ours(record) && record.host.name == host.name)
    }

    /// Records that `host` is being installed as `node`. The new record takes over the disk that this cluster last
    /// wrote to, and replaces all other records of the server.
    pub async fn claim(&self, node: &NodeName, host: &Host, spec: Digest) -> Result<Record, Failure> {
        let _claims = self.lock("claims", "").await?;
        self.check_owner(node, host)?;

        let mut former = self.all_records()?;
        former.retain(|record| self.is_about(record, host));
        let own = former.iter().find(|record| record.cluster == self.cluster);
        let was_writing = own.is_some_and(|record| record.phase == Phase::Writing);

        let record = Record {
            cluster: self.cluster.clone(),
            site: self.site.clone(),
            node: node.clone(),
            host: host.clone(),
            phase: if was_writing { Phase::Writing } else { Phase::Claimed },
            controls_power: true,
            spec,
            incarnation: random_hex::<8>(),
            created_at: now(),
            user_data: None,
            address: None,
            disk: own.and_then(|record| record.disk.clone()),
            failure: None,
            log: BootLog::default(),
        };
        self.save(&record)?;

        for other in former.iter().filter(|other| self.record_path(other) != self.record_path(&record)) {
            delete(&self.record_path(other))?;
        }
        Ok(record)
    }

    pub fn save(&self, record: &Record) -> Result<(), Failure> {
        write(&self.record_path(record), record)
    }

    pub fn release(&self, mut record: Record) -> Result<(), Failure> {
        if record.disk.is_none() {
            return delete(&self.record_path(&record)).map(drop);
        }
        record.phase = Phase::Released;
        self.save(&record)
    }

    fn image_dir(&self) -> PathBuf {
        self.dir.join(format!("images/{}.{}", self.cluster, self.site))
    }

    fn image_path(&self, name: &str) -> PathBuf {
        self.image_dir().join(format!("{name}.json"))
    }

    /// The site's image resources, by name.
    pub fn images(&self) -> Result<Vec<(String, ImageSpec)>, Failure> {
        read_all(&self.image_dir())
    }

    pub fn image(&self, name: &str) -> Result<Option<ImageSpec>, Failure> {
        read(&self.image_path(name))
    }

    pub fn save_image(&self, name: &str, spec: &ImageSpec) -> Result<(), Failure> {
        write(&self.image_path(name), spec)
    }

    /// Returns whether the record existed. The image stays in the cache, which other clusters share.
    pub fn delete_image(&self, name: &str) -> Result<bool, Failure> {
        let existed = delete(&self.image_path(name))?;
        let _ = fs::remove_dir(self.image_dir());
        Ok(existed)
    }

    /// Serializes the calls that change the machine of `node`.
    pub async fn lock_machine(&self, node: &str) -> Result<File, Failure> {
        self.lock(&Self::key(&self.cluster, &self.site, node), "waiting for another call to this host").await
    }

    /// Waits for the lock `name`, and holds it until the file is dropped. Reports `waiting` if the lock is taken.
    pub async fn lock(&self, name: &str, mut waiting: &str) -> Result<File, Failure> {
        let dir = self.dir.join("locks");
        create_private_dir(&dir)?;
        let path = dir.join(name);
        let file = File::create(&path).map_err(file_error("create", &path))?;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::Error(error)) => return Err(file_error("lock", &path)(error)),
                Err(TryLockError::WouldBlock) if waiting.is_empty() => tokio::time::sleep(LOCK_POLL).await,
                Err(TryLockError::WouldBlock) => Progress::current().report(std::mem::take(&mut waiting)),
            }
        }
    }
}

pub fn create_private_dir(dir: &Path) -> Result<(), Failure> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| {
        file_error("create", dir)(error).with_hint("run as root, or set `stateDir` to a writable directory")
    })
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Failure> {
    let Some(json) = if_exists(fs::read(path)).map_err(file_error("read", path))? else { return Ok(None) };
    serde_json::from_slice(&json).map(Some).map_err(|error| {
        let message = format!("the record `{}` is damaged: {error}", path.display());
        Failure::not_owned(message).with_hint("restore the file from a backup")
    })
}

/// The contents of the JSON files in `dir`, by name without the extension.
fn read_all<T: DeserializeOwned>(dir: &Path) -> Result<Vec<(String, T)>, Failure> {
    let entries = if_exists(fs::read_dir(dir)).map_err(file_error("list", dir))?;
    let mut all = Vec::new();
    for entry in entries.into_iter().flatten() {
        let entry = entry.map_err(file_error("list", dir))?;
        if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(".json") {
            all.extend(read(&entry.path())?.map(|value| (name.to_owned(), value)));
        }
    }
    Ok(all)
}

/// Replaces the file atomically and durably. The caller must hold a lock that covers the file.
fn write(path: &Path, value: &impl Serialize) -> Result<(), Failure> {
    create_private_dir(atomic::directory_of(path))?;
    let replace = || atomic::replace(path, &serde_json::to_vec_pretty(value)?, 0o666);
    replace().map_err(file_error("write", path))
}

fn delete(path: &Path) -> Result<bool, Failure> {
    Ok(if_exists(fs::remove_file(path)).map_err(file_error("remove", path))?.is_some())
}

#[cfg(test)]
mod tests {
    use castrum_provider::FailureClass;
    use serde_json::json;

    use super::*;
    use crate::settings::tests::host;

    fn store(dir: &Path, cluster: u8) -> Store {
        let site = "rack".parse().unwrap();
        Store { dir: dir.to_owned(), cluster: ClusterId::from_bytes([cluster; 6]), site }
    }

    async fn claim(store: &Store, host: &Host) -> Result<Record, Failure> {
        store.claim(&"agents-1".parse().unwrap(), host, Digest::of(b"")).await
    }

    #[tokio::test]
    async fn server_of_another_cluster_is_refused_under_any_name() {
        let dir = tempfile::tempdir().unwrap();
        let ours = store(dir.path(), 1);
        let theirs = store(dir.path(), 2);
        claim(&theirs, &host(&json!({}))).await.unwrap();
        let renamed = Host { name: "other".to_owned(), ..host(&json!({})) };
        assert_eq!(claim(&ours, &renamed).await.unwrap_err().class, FailureClass::NotOwned);
        assert!(ours.machines().unwrap().is_empty());
    }

    #[tokio::test]
    async fn released_disk_passes_only_to_the_same_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let ours = store(dir.path(), 1);
        let theirs = store(dir.path(), 2);
        let host = host(&json!({}));
        let record = claim(&ours, &host).await.unwrap();
        ours.release(Record { disk: Some(Disk::default()), ..record }).unwrap();
        assert!(ours.machines().unwrap().is_empty());
        let record = claim(&ours, &host).await.unwrap();
        assert!(record.disk.is_some());
        ours.release(record).unwrap();

        let record = claim(&theirs, &host).await.unwrap();
        assert!(record.disk.is_none());
        theirs.release(record).unwrap();
        assert!(claim(&ours, &host).await.unwrap().disk.is_none());
    }
}
