//! The messages between the imager and the provider.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

pub const HARDWARE_PATH: &str = "/hardware";
pub const IMAGE_PATH: &str = "/image";
pub const SEED_PATH: &str = "/seed";
pub const EVENTS_PATH: &str = "/events";

/// The size of the smallest disk that holds an image of `image_bytes`, the seed and the backup partition table.
pub const fn required_disk_bytes(image_bytes: u64) -> u64 {
    image_bytes.next_multiple_of(1 << 20) + (2 << 20)
}

/// The imager's report about its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hardware {
    /// The number of logical CPUs.
    pub cpus: usize,
    pub memory_bytes: u64,
    /// The addresses of all physical network interfaces, in lower case with colons.
    pub macs: Vec<String>,
    /// The address from which the imager reaches the provider.
    pub address: Ipv4Addr,
    /// Whether the host was started by UEFI firmware.
    pub uefi: bool,
    /// Sorted by name. Optical drives, read-only devices and drives without a medium are left out.
    pub disks: Vec<Disk>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Disk {
    /// The kernel's name, such as `sda`. It can change with every boot.
    pub name: String,
    pub size_bytes: u64,
    /// The logical sector size. The imager installs only on disks with 512-byte or 4096-byte sectors.
    pub sector_bytes: u64,
    pub serial: Option<String>,
    /// As `lsblk` prints it, such as `0x5000c500a1b2c3d4` or `eui.0025388b91b2c3d4`.
    pub wwn: Option<String>,
    pub model: Option<String>,
    /// The name below `/dev/disk/by-path/`, such as `pci-0000:00:1f.2-ata-1.0`.
    pub path: Option<String>,
    pub rotational: bool,
    /// Also true for every USB disk, which includes the virtual media of a BMC.
    pub removable: bool,
    pub contents: Contents,
}

/// The data on a disk. Displays as a phrase that completes "the disk holds".
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Contents {
    /// The first 4 MiB and the last MiB are zero.
    #[default]
    #[display("no data")]
    Empty,
    /// The imager installed a node of this [`Install::cluster`]. The node may not be bootable, because a disk keeps
    /// its owner when an erase, or the last step of an installation, is interrupted.
    #[display("a node of cluster {cluster}")]
    Node { cluster: String },
    /// Any other data, or an unreadable disk. The description is a phrase such as `a gpt partition table`.
    #[display("{description}")]
    Other { description: String },
}

/// The provider's answer to [`Hardware`]. The provider alone decides whether a disk may be overwritten.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Instruction {
    Install(Install),
    /// Makes every sector of the disk with this [`Disk::name`] read as zero, and reads back a sample. Remapped
    /// sectors and spare flash cells may keep old data.
    Erase {
        disk: String,
    },
    /// The imager prints the reason on the console and stops. It changes nothing and sends no further event.
    Abort {
        reason: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Install {
    /// The [`Disk::name`] of the root disk.
    pub disk: String,
    /// The hexadecimal SHA-256 digest of the compressed image.
    pub image_sha256: String,
    /// The size of the image after decompression.
    pub image_bytes: u64,
    /// Identifies the cluster in at most 28 ASCII characters. It becomes part of the seed partition's name.
    pub cluster: String,
    /// Set for a vendor's image, which may refer to its partitions by GUID. The disk always gets a new GUID.
    pub keep_partition_guids: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Event {
    /// A line that the imager also printed on the console.
    Log { line: String },
    /// Sent every second while the imager installs or erases.
    Written { bytes: u64, total: u64 },
    /// The instruction was carried out, and all data is on the disk.
    Done,
    /// Can also be the first request. `dmesg` holds the last lines of the kernel log.
    Failed { message: String, dmesg: Vec<String> },
}
