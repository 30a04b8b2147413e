//! Packs a root file system into a raw disk that boots with both BIOS and UEFI, without loop devices or mounts.
//!
//! ```text
//! MBR: GRUB boot.img | GPT | 1: BIOS boot (core.img) | 2: EFI system partition | 3: root (ext4)
//! ```
//!
//! The root partition is last, so that it can grow to the size of the machine's disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use castrum_model::names::Digest;
use castrum_model::os::Architecture;
use castrum_provider::Failure;
use gptman::{GPT, GPTPartitionEntry};

use crate::host::{file_error, run};
use crate::{BuiltImage, Recipe, fat};

const SECTOR: u64 = 512;
const MIB: u64 = 1 << 20;
const BIOS_START: u64 = MIB;
const EFI_START: u64 = 2 * MIB;
const EFI_BYTES: usize = 16 << 20;
const ROOT_START: u64 = EFI_START + EFI_BYTES as u64;

/// Partition type GUIDs, in their on-disk byte order.
const BIOS_BOOT: [u8; 16] = *b"Hah!IdontNeedEFI";
const EFI_SYSTEM: [u8; 16] = 0x2873_2ac1_1ff8_d211_ba4b_00a0_c93e_c93b_u128.to_be_bytes();
const LINUX_DATA: [u8; 16] = 0xaf3d_c60f_8384_7247_8e79_3d69_d847_7de4_u128.to_be_bytes();

/// Where `boot.img` stores the first sector of `core.img` (`GRUB_BOOT_MACHINE_KERNEL_SECTOR`).
const CORE_SECTOR_OFFSET: u64 = 0x5c;
/// Where the first sector of `core.img` stores the position of its remaining sectors.
const BLOCK_LIST_OFFSET: u64 = 0x1f4;
/// The length of the boot code in an MBR.
const BOOT_CODE_BYTES: usize = 440;

/// Creates the raw disk and the EFI system partition of `image` from its root file system.
pub(crate) fn write(image: &BuiltImage, recipe: &Recipe) -> Result<(), Failure> {
    let root = image.rootfs();
    let disk = image.raw_disk();
    let usage = run(Command::new("du").args(["--summarize", "--block-size=1M"]).arg(&root), "")?;
    let used_mib: u64 = usage.split_whitespace().next().and_then(|mib| mib.parse().ok()).unwrap_or_default();
    // Room for the journal, the inode tables and the first boot.
    let root_bytes = (used_mib + used_mib / 8 + 96) * MIB;
    write_boot_area(image, root_bytes, recipe).map_err(file_error("write", &disk))?;
    let mut mke2fs = Command::new("mke2fs");
    // GRUB 2.06 cannot read these two features. The usage type keeps 4 KiB blocks although the file system is small.
    mke2fs.args(["-q", "-t", "ext4", "-T", "default"]);
    mke2fs.args(["-O", "^metadata_csum_seed,^orphan_file", "-L", "root"]);
    mke2fs.args(["-E", &format!("offset={ROOT_START},nodiscard"), "-d"]).args([root, disk]);
    run(mke2fs.arg(format!("{}k", root_bytes >> 10)), "").map(drop)
}

/// Writes the partition table and both boot loaders.
fn write_boot_area(image: &BuiltImage, root_bytes: u64, recipe: &Recipe) -> io::Result<()> {
    let mut disk = File::options().read(true).write(true).create_new(true).open(image.raw_disk())?;
    // The last MiB holds the backup partition table.
    disk.set_len(ROOT_START + root_bytes + MIB)?;
    let guid = |name: &str| {
        let digest = Digest::of(format!("{}/{name}", recipe.digest()).as_bytes());
        u128::from_str_radix(&digest.as_str()[..32], 16).expect("a digest is hexadecimal").to_be_bytes()
    };
    let partition = |name: &str, partition_type_guid, start: u64, end: u64| GPTPartitionEntry {
        partition_type_guid,
        unique_partition_guid: guid(name),
        starting_lba: start / SECTOR,
        ending_lba: end / SECTOR - 1,
        attribute_bits: 0,
        partition_name: name.into(),
    };
    let mut table = GPT::new_from(&mut disk, SECTOR, guid("disk")).map_err(io::Error::other)?;
    table[1] = partition("bios", BIOS_BOOT, BIOS_START, EFI_START);
    table[2] = partition("efi", EFI_SYSTEM, EFI_START, ROOT_START);
    table[3] = partition("root", LINUX_DATA, ROOT_START, ROOT_START + root_bytes);
    table.write_into(&mut disk).map_err(io::Error::other)?;
    GPT::write_protective_mbr_into(&mut disk, SECTOR).map_err(io::Error::other)?;

    let loader = |name: &str| fs::read(image.rootfs().join("boot/grub").join(name));
    disk.write_all_at(&efi_partition(&loader("disk.efi")?, recipe.architecture, EFI_BYTES)?, EFI_START)?;
    if recipe.architecture != Architecture::Amd64 {
        return Ok(());
    }

    disk.write_all_at(&loader("boot.img")?[..BOOT_CODE_BYTES], 0)?;
    disk.write_all_at(&(BIOS_START / SECTOR).to_le_bytes(), CORE_SECTOR_OFFSET)?;
    disk.write_all_at(&loader("core.img")?, BIOS_START)?;
    disk.write_all_at(&(BIOS_START / SECTOR + 1).to_le_bytes(), BIOS_START + BLOCK_LIST_OFFSET)?;
    fs::write(image.cd_efi_partition(), efi_partition(&loader("cd.efi")?, recipe.architecture, 2 << 20)?)
}

/// An EFI system partition with `loader` at the path that firmware boots without a boot entry.
fn efi_partition(loader: &[u8], architecture: Architecture, size: usize) -> io::Result<Vec<u8>> {
    let path = match architecture {
        Architecture::Amd64 => "EFI/BOOT/BOOTX64.EFI",
        Architecture::Arm64 => "EFI/BOOT/BOOTAA64.EFI",
    };
    fat::volume(*b"EFI        ", size, &[(path, loader)])
}

/// Copies the files that boot a machine from the network or a CD out of the root file system, and deletes the rest.
pub(crate) fn keep_boot_files(image: &BuiltImage, architecture: Architecture) -> Result<(), Failure> {
    let root = image.rootfs();
    let copy = |from: &str, to: &Path| fs::copy(root.join(from), to).map_err(file_error("write", to));
    copy("vmlinuz", &image.kernel())?;
    copy("initrd.img", &image.initramfs())?;
    if architecture == Architecture::Amd64 {
        copy("boot/grub/cd.img", &image.cd_bios_loader())?;
    }
    fs::remove_dir_all(&root).map_err(file_error("remove", &root))
}
