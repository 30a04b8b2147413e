//! The connection to one hypervisor, and the volumes in its storage pool.

use std::io::Read;
use std::sync::{Arc, Mutex, PoisonError};

use castrum_model::names::ResourcePath;
use castrum_provider::Failure;
use quick_xml::escape::escape;
use virt::connect::Connect;
use virt::error::{Error, ErrorNumber};
use virt::storage_pool::StoragePool;
use virt::storage_vol::StorageVol;
use virt::stream::Stream;
use virt_sys as sys;

use crate::error::{FREE_SPACE_HINT, Result, from_libvirt, invalid};
use crate::names::{OwnedVolume, Owner};
use crate::record::{parse, text};
use crate::settings::Endpoint;

/// Disks are thin-provisioned, so this is only the space without which no machine can finish its first boot.
const RESERVED_BYTES: u64 = 512 << 20;
/// The largest stream message that every libvirt version accepts is just below 256 KiB.
const CHUNK_BYTES: usize = 255 << 10;

/// A connection that closes when it is dropped, which [`Connect`] does not.
#[derive(derive_more::Deref)]
pub(crate) struct Connection(Connect);

impl Drop for Connection {
    fn drop(&mut self) {
        let _ = self.0.close();
    }
}

/// Keeps the connection to a hypervisor between calls, because `qemu+ssh` would otherwise log in for each one.
pub(crate) struct Connector {
    pub endpoint: Endpoint,
    connection: Mutex<Option<Arc<Connection>>>,
}

impl Connector {
    pub(crate) fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, connection: Mutex::default() }
    }

    fn connect(&self) -> Result<Arc<Connection>, Error> {
        let mut cached = self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(connection) = cached.as_ref().filter(|connection| connection.get_lib_version().is_ok()) {
            return Ok(connection.clone());
        }
        let mut uri = self.endpoint.uri.clone();
        if uri.starts_with("qemu+ssh:") {
            // Fail instead of prompting for a password or a host key.
            uri += if uri.contains('?') { "&no_tty=1" } else { "?no_tty=1" };
        }
        Ok(cached.insert(Arc::new(Connection(Connect::open(Some(&uri))?))).clone())
    }

    pub(crate) fn open<'a>(&'a self, owner: &'a Owner) -> Result<Hypervisor<'a>> {
        let Endpoint { zone, uri, pool: pool_name } = &self.endpoint;
        let label = if zone.is_empty() {
            format!("hypervisor `{uri}`")
        } else {
            format!("hypervisor `{zone}` (`{uri}`)")
        };
        let connection =
            self.connect().map_err(|error| from_libvirt(&label, "connect to libvirtd", &error))?;

        let failed = |error| from_libvirt(&label, &format!("open the storage pool `{pool_name}`"), &error);
        let pool = StoragePool::lookup_by_name(&connection, pool_name).map_err(failed)?;
        if !pool.is_active().map_err(failed)? {
            let message = format!("the storage pool `{pool_name}` on {label} is not active");
            return Err(invalid(message, format!("run `virsh pool-start {pool_name}`")));
        }

        let xml = pool.get_xml_desc(0).map_err(failed)?;
        let xml = parse(&xml)?;
        let has_files = matches!(xml.root_element().attribute("type"), Some("dir" | "fs" | "netfs"));
        let directory = if has_files { text(&xml, &["target", "path"]) } else { None };
        let Some(directory) = directory.map(str::to_owned) else {
            let message = format!("the storage pool `{pool_name}` on {label} cannot hold qcow2 files");
            return Err(invalid(message, "set `pool` to a pool of type `dir`, `fs` or `netfs`"));
        };

        let pool_uuid = pool.get_uuid_string().map_err(failed)?;
        Ok(Hypervisor { owner, endpoint: &self.endpoint, label, connection, pool, pool_uuid, directory })
    }
}

/// A connected hypervisor whose storage pool is usable.
pub(crate) struct Hypervisor<'a> {
    pub owner: &'a Owner,
    pub endpoint: &'a Endpoint,
    /// Names the hypervisor in messages.
    pub label: String,
    pub connection: Arc<Connection>,
    pool: StoragePool,
    pub pool_uuid: String,
    directory: String,
}

impl Hypervisor<'_> {
    /// Converts the error of `action`, for use with `map_err`.
    pub(crate) fn failed(&self, action: &str) -> impl Fn(Error) -> Failure + Copy {
        move |error| from_libvirt(&self.label, action, &error)
    }

    /// The path of the volume `name` on the hypervisor.
    pub(crate) fn file(&self, name: &str) -> String {
        format!("{}/{name}", self.directory.trim_end_matches('/'))
    }

    /// Makes libvirt notice the files that it did not create, and the current free space.
    pub(crate) fn refresh(&self) -> Result<()> {
        self.pool.refresh(0).map(drop).map_err(self.failed("refresh the storage pool"))
    }

    /// Fails unless the pool has room for `bytes` and a reserve.
    pub(crate) fn require_space(&self, bytes: u64, action: &str) -> Result<()> {
        // A refresh is refused while another client builds a volume. The last known value is good enough then.
        let _ = self.refresh();
        let available = self.pool.get_info().map_err(self.failed(action))?.available;
        if available >= bytes + RESERVED_BYTES {
            return Ok(());
        }
        let message = format!(
            "failed to {action} on {}: the storage pool `{}` has {} MiB free, but {} MiB are needed",
            self.label,
            self.endpoint.pool,
            available >> 20,
            (bytes + RESERVED_BYTES) >> 20
        );
        Err(Failure::exhausted(message).with_hint(FREE_SPACE_HINT))
    }

    pub(crate) fn owned_volumes(&self) -> Result<Vec<OwnedVolume>> {
        let failed = self.failed("list the volumes");
        let mut owned = Vec::new();
        for volume in self.pool.list_all_volumes(0).map_err(failed)? {
            owned.extend(self.owner.parse_volume(&volume.get_name().map_err(failed)?));
        }
        Ok(owned)
    }

    pub(crate) fn volumes_of(&self, path: &ResourcePath) -> Result<Vec<OwnedVolume>> {
        Ok(self.owned_volumes()?.into_iter().filter(|volume| volume.path == *path).collect())
    }

    pub(crate) fn volume(&self, name: &str) -> Result<Option<StorageVol>> {
        optional(StorageVol::lookup_by_name(&self.pool, name)).map_err(self.failed("look up a volume"))
    }

    /// The size of the disk that the volume `name` describes.
    pub(crate) fn capacity(&self, name: &str) -> Result<Option<u64>> {
        let info =
            optional(StorageVol::lookup_by_name(&self.pool, name).and_then(|volume| volume.get_info()));
        Ok(info.map_err(self.failed("read the size of a volume"))?.map(|info| info.capacity))
    }

    pub(crate) fn delete_volume(&self, name: &str) -> Result<()> {
        let deleted =
            optional(StorageVol::lookup_by_name(&self.pool, name).and_then(|volume| volume.delete(0)));
        deleted.map(drop).map_err(self.failed(&format!("delete the volume `{name}`")))
    }

    fn create_volume(&self, name: &str, format: &str, bytes: u64, extra: &str) -> Result<StorageVol> {
        let xml = format!(
            "<volume><name>{}</name><capacity>{bytes}</capacity><allocation>0</allocation><target>\
             <format type='{format}'/>{}<permissions><mode>0600</mode></permissions></target>{extra}</volume>",
            escape(name),
            if format == "qcow2" { "<compat>1.1</compat>" } else { "" },
        );
        StorageVol::create_xml(&self.pool, &xml, 0)
            .map_err(self.failed(&format!("create the volume `{name}`")))
    }

    pub(crate) fn create_empty_file(&self, name: &str) -> Result<StorageVol> {
        self.create_volume(name, "raw", 0, "")
    }

    /// Creates a qcow2 disk, as a copy-on-write overlay if `base` names a volume.
    pub(crate) fn create_disk(&self, name: &str, bytes: u64, base: Option<&str>) -> Result<()> {
        let backing = base.map(|base| {
            let path = escape(self.file(base));
            format!("<backingStore><path>{path}</path><format type='qcow2'/></backingStore>")
        });
        self.create_volume(name, "qcow2", bytes, &backing.unwrap_or_default()).map(drop)
    }

    /// Creates the volume `name` from `content`, and deletes it again on failure. `sent` receives the running total.
    pub(crate) fn upload(&self, name: &str, mut content: impl Read, mut sent: impl FnMut(u64)) -> Result<()> {
        let action = format!("upload the volume `{name}`");
        let failed = self.failed(&action);
        let interrupted =
            |cause: &str| Failure::transient(format!("failed to {action} on {}: {cause}", self.label));

        let volume = self.create_empty_file(name)?;
        let mut transfer = || {
            let stream = Stream::new(&self.connection, 0).map_err(failed)?;
            volume.upload(&stream, 0, 0, 0).map_err(failed)?;

            let mut chunk = vec![0; CHUNK_BYTES];
            let mut total = 0;
            let copied = loop {
                let length = match content.read(&mut chunk) {
                    Ok(0) => break Ok(()),
                    Ok(length) => length,
                    Err(error) => break Err(interrupted(&error.to_string())),
                };
                if let Err(error) = stream.send(&chunk[..length]) {
                    break Err(failed(error));
                }
                total += length as u64;
                sent(total);
            };
            if copied.is_err() {
                let _ = stream.abort();
                return copied;
            }
            stream.finish().map_err(failed)?;

            let stored = volume.get_info_flags(sys::VIR_STORAGE_VOL_GET_PHYSICAL).map_err(failed)?.allocation;
            if stored == total {
                Ok(())
            } else {
                Err(interrupted(&format!("{stored} of {total} bytes arrived")))
            }
        };

        transfer().inspect_err(|_| drop(self.delete_volume(name)))
    }

    /// The last `limit` bytes of the volume `name`. Empty if the volume does not exist.
    pub(crate) fn download_tail(&self, name: &str, limit: u64) -> Result<Vec<u8>> {
        let Some(volume) = self.volume(name)? else { return Ok(Vec::new()) };
        let failed = self.failed("download the console log");
        let size = volume.get_info_flags(sys::VIR_STORAGE_VOL_GET_PHYSICAL).map_err(failed)?.allocation;
        let stream = Stream::new(&self.connection, 0).map_err(failed)?;
        volume.download(&stream, size.saturating_sub(limit), limit, 0).map_err(failed)?;
        let mut content = Vec::new();
        let mut chunk = vec![0; CHUNK_BYTES];
        while let length @ 1.. = stream.recv(&mut chunk).map_err(failed)? {
            content.extend_from_slice(&chunk[..length]);
        }
        stream.finish().map_err(failed)?;
        Ok(content)
    }
}

/// Turns the error that a domain, network or volume does not exist into `None`.
pub(crate) fn optional<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    use ErrorNumber::{NoDomain, NoNetwork, NoStorageVolume};
    match result {
        Err(error) if matches!(error.code(), NoDomain | NoNetwork | NoStorageVolume) => Ok(None),
        other => other.map(Some),
    }
}
