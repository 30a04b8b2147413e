//! Adapts an image's GUID partition table to the disk.
//!
//! ```text
//! MBR | GPT | the image's partitions, the last one grown | seed (1 MiB) | backup GPT, in the last MiB
//! ```

use std::fs::File;
use std::io::{Cursor, Read as _};
use std::ops::Range;

use castrum_imager::Install;
use gptman::{GPT, GPTHeader, GPTPartitionEntry};

use crate::disk::{Device, MIB};
use crate::error::{Context as _, Error};

/// The sector size of every image, and the length of an MBR.
pub const SECTOR: u64 = 512;
/// The supported logical sector sizes of disks.
pub const SECTOR_SIZES: [u64; 2] = [SECTOR, 4096];
pub const SEED_BYTES: usize = 1 << 20;

/// The seed partition's name is this prefix and the cluster.
const SEED_PREFIX: &str = "castrum:";
const MAX_NAME_LENGTH: usize = 36;
/// The partition type "Linux filesystem data", in its on-disk byte order.
const LINUX_DATA: [u8; 16] = 0xaf3d_c60f_8384_7247_8e79_3d69_d847_7de4_u128.to_be_bytes();
/// The partition type "EFI system partition", in its on-disk byte order.
const EFI_SYSTEM: [u8; 16] = 0x2873_2ac1_1ff8_d211_ba4b_00a0_c93e_c93b_u128.to_be_bytes();

/// The bytes of the primary table: a header and up to 128 entries.
pub fn primary(sector_bytes: u64) -> Range<usize> {
    let sector = usize::try_from(sector_bytes).expect("a sector has a few KiB");
    sector..2 * sector + 128 * 128
}

/// The number and the entry of the EFI system partition.
pub fn efi_partition(table: &GPT) -> Option<(u32, &GPTPartitionEntry)> {
    table.iter().find(|(_, entry)| entry.partition_type_guid == EFI_SYSTEM)
}

/// Parses the primary table in the first bytes of a disk, if it is valid and lies within [`primary`].
fn parse(head: &[u8], sector_bytes: u64) -> Option<GPT> {
    let header = GPTHeader::read_from(&mut Cursor::new(head.get(primary(sector_bytes))?)).ok()?;
    // `gptman` panics on other entry sizes.
    let standard = header.partition_entry_lba == 2
        && header.size_of_partition_entry == 128
        && (1..=128).contains(&header.number_of_partition_entries);
    standard.then(|| GPT::read_from(&mut Cursor::new(head), sector_bytes).ok())?.filter(GPT::is_primary)
}

/// The cluster that the name of the seed partition identifies.
pub fn cluster(head: &[u8], sector_bytes: u64) -> Option<String> {
    let table = parse(head, sector_bytes)?;
    let mut used = table.iter().map(|(_, entry)| entry).filter(|entry| entry.is_used());
    used.find_map(|entry| entry.partition_name.as_str().strip_prefix(SEED_PREFIX)).map(str::to_owned)
}

pub fn seed_offset(device: &Device) -> u64 {
    (device.size / MIB - 2) * MIB
}

/// Returns the table for `device`, and replaces the image's primary table in `head` with it.
pub fn adapt(head: &mut [u8], device: &Device, install: &Install) -> Result<GPT, Error> {
    let name = format!("{SEED_PREFIX}{}", install.cluster);
    if name.len() > MAX_NAME_LENGTH {
        return Err(Error::Protocol("a cluster identifier that is too long for a partition name"));
    }
    if cluster(head, SECTOR).is_some() {
        return Err(Error::UnsupportedImage("is a copy of an installed node"));
    }
    let mut table = parse(head, SECTOR).ok_or(Error::UnsupportedImage("has no supported partition table"))?;
    let sector = device.sector_bytes;
    table.header.update_from(&mut &device.file, sector).context("move the backup partition table")?;
    table.header.disk_guid = random_guid()?;
    if !install.keep_partition_guids {
        for (_, entry) in table.iter_mut().filter(|(_, entry)| entry.is_used()) {
            entry.unique_partition_guid = random_guid()?;
        }
    }

    let seed_start = seed_offset(device) / SECTOR;
    let used = table.iter_mut().map(|(_, entry)| entry).filter(|entry| entry.is_used());
    let last =
        used.max_by_key(|entry| entry.ending_lba).ok_or(Error::UnsupportedImage("has no partitions"))?;
    if last.ending_lba >= install.image_bytes / SECTOR {
        return Err(Error::UnsupportedImage("is shorter than its last partition"));
    }
    last.ending_lba = seed_start - 1;
    let unused = table.iter_mut().map(|(_, entry)| entry).find(|entry| entry.is_unused());
    *unused.ok_or(Error::UnsupportedImage("has no free partition entry"))? = GPTPartitionEntry {
        partition_type_guid: LINUX_DATA,
        unique_partition_guid: random_guid()?,
        starting_lba: seed_start,
        ending_lba: seed_start + SEED_BYTES as u64 / SECTOR - 1,
        attribute_bits: 0,
        partition_name: name.as_str().into(),
    };

    if sector != SECTOR {
        convert(&mut table, sector)?;
        head[primary(SECTOR).start..primary(sector).end].fill(0);
    }

    let entries: Vec<_> = table.iter().map(|(_, entry)| entry.clone()).collect();
    table
        .header
        .write_into(&mut Cursor::new(head), sector, &entries)
        .context("encode the partition table")?;
    Ok(table)
}

/// Expresses the partitions in larger sectors, without moving them.
fn convert(table: &mut GPT, sector_bytes: u64) -> Result<(), Error> {
    if efi_partition(table).is_none() {
        return Err(Error::NeedsSmallSectors("the image has no EFI system partition"));
    }
    let ratio = sector_bytes / SECTOR;
    for (_, entry) in table.iter_mut().filter(|(_, entry)| entry.is_used()) {
        let end = entry.ending_lba + 1;
        if !entry.starting_lba.is_multiple_of(ratio) || !end.is_multiple_of(ratio) {
            return Err(Error::NeedsSmallSectors("the image's partitions are not aligned to them"));
        }
        if entry.starting_lba < primary(sector_bytes).end as u64 / SECTOR {
            return Err(Error::NeedsSmallSectors("the image has no room for the larger partition table"));
        }
        entry.starting_lba /= ratio;
        entry.ending_lba = end / ratio - 1;
    }
    table.sector_size = sector_bytes;
    Ok(())
}

/// A version 4 GUID, in its on-disk byte order.
fn random_guid() -> Result<[u8; 16], Error> {
    let mut guid = [0; 16];
    // Unlike `/dev/urandom`, this device waits until the kernel's generator is seeded, which matters early in a boot.
    File::open("/dev/random")
        .and_then(|mut random| random.read_exact(&mut guid))
        .context("read /dev/random")?;
    guid[7] = guid[7] & 0x0f | 0x40;
    guid[8] = guid[8] & 0x3f | 0x80;
    Ok(guid)
}
