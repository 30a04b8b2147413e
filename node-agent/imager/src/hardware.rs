//! Collects the hardware report.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use castrum_imager::{Contents, Disk, Hardware};

use crate::disk::Device;
use crate::error::Error;
use crate::network;
use crate::system::{attribute, list, properties, run, wait_for};

const BLOCK_DEVICES: &str = "/sys/block";
/// Controllers announce their disks one by one. The list counts as complete when it has not changed for this long.
const DISKS_STABLE: Duration = Duration::from_secs(3);
const DISKS_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Clone, Copy)]
pub enum Host<'a> {
    Physical,
    /// The files and block devices in `dir` are the disks.
    Simulated {
        dir: &'a Path,
        mac: &'a str,
    },
}

impl<'a> Host<'a> {
    /// The directory that has a file for each disk.
    pub fn disk_dir(self) -> &'a Path {
        match self {
            Self::Physical => Path::new("/dev"),
            Self::Simulated { dir, .. } => dir,
        }
    }

    pub fn inspect(self, address: Ipv4Addr) -> Result<Hardware, Error> {
        let (mut disks, macs) = match self {
            Self::Physical => {
                let macs = network::interfaces().into_iter().map(|interface| interface.mac);
                (physical_disks()?, macs.collect())
            }
            Self::Simulated { dir, mac } => (simulated_disks(dir)?, vec![mac.to_ascii_lowercase()]),
        };
        for disk in &mut disks {
            let contents = Device::open(self.disk_dir(), &disk.name).and_then(|device| device.contents());
            disk.contents = contents.unwrap_or_else(|error| Contents::Other {
                description: format!("unreadable data ({error})"),
            });
        }
        let memory = rustix::system::sysinfo();
        Ok(Hardware {
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: memory.totalram * u64::from(memory.mem_unit),
            macs,
            address,
            uefi: Path::new("/sys/firmware/efi").exists(),
            disks,
        })
    }
}

fn simulated_disks(dir: &Path) -> Result<Vec<Disk>, Error> {
    let describe = |name: String| {
        let device = Device::open(dir, &name)?;
        Ok(Disk {
            serial: Some(name.clone()),
            name,
            size_bytes: device.size,
            sector_bytes: device.sector_bytes,
            ..Disk::default()
        })
    };
    list(dir, |path| !path.is_dir())?.into_iter().map(describe).collect()
}

fn physical_disks() -> Result<Vec<Disk>, Error> {
    let mut names = Vec::new();
    let mut changed = Instant::now();
    wait_for(DISKS_TIMEOUT, || {
        let current = list(Path::new(BLOCK_DEVICES), is_disk).ok()?;
        if current != names {
            names = current;
            changed = Instant::now();
        }
        (!names.is_empty() && changed.elapsed() >= DISKS_STABLE).then_some(())
    });
    run("udevadm", &["settle"])?;
    Ok(names.into_iter().map(describe_disk).collect())
}

fn number(dir: &Path, name: &str) -> u64 {
    attribute(dir, name).and_then(|value| value.parse().ok()).unwrap_or_default()
}

fn is_disk(dir: &Path) -> bool {
    /// The SCSI device type of an optical drive.
    const CD_ROM: u64 = 5;
    /// The major device number of floppy drives.
    const FLOPPY: &str = "2:";
    // The individual paths to a multipath NVMe namespace are hidden.
    dir.join("device").exists()
        && number(dir, "size") > 0
        && number(dir, "ro") == 0
        && number(dir, "hidden") == 0
        && number(dir, "device/type") != CD_ROM
        && attribute(dir, "dev").is_some_and(|device| !device.starts_with(FLOPPY))
}

fn describe_disk(name: String) -> Disk {
    let dir = Path::new(BLOCK_DEVICES).join(&name);
    let udev = properties("udevadm", &["info", "--query=property", "--name", &name]);
    let first = |keys: &[&str]| keys.iter().find_map(|&key| udev.get(key).cloned());
    Disk {
        // sysfs counts in units of 512 bytes, whatever the sector size.
        size_bytes: number(&dir, "size") * 512,
        sector_bytes: number(&dir, "queue/logical_block_size"),
        // The same order of preference as `lsblk`.
        serial: first(&["ID_SCSI_SERIAL", "ID_SERIAL_SHORT", "ID_SERIAL"]),
        wwn: first(&["ID_WWN_WITH_EXTENSION", "ID_WWN"]),
        // udev replaces spaces with underscores in `ID_MODEL`, and sysfs truncates the model of a SATA disk.
        model: first(&["ID_MODEL_ENC"])
            .map(|model| model.replace(r"\x20", " ").trim().to_owned())
            .or_else(|| attribute(&dir, "device/model")),
        path: first(&["ID_PATH"]),
        rotational: number(&dir, "queue/rotational") == 1,
        removable: number(&dir, "removable") == 1 || udev.contains_key("ID_USB_DRIVER"),
        contents: Contents::Empty,
        name,
    }
}
