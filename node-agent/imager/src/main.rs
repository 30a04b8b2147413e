//! Runs in the initramfs of a bare-metal host and writes the node image to its disk.
//!
//! The library documents the protocol. The imager configures the interface with the boot MAC address, reports the
//! hardware, and carries out the provider's one instruction. It prints its steps on the screen and on the first serial
//! port, and sends errors to the provider with the last lines of the kernel log.
//!
//! # Disk contents
//!
//! - A disk is empty if its first 4 MiB and its last MiB are zero.
//! - It is a node's disk if the name of a partition is `castrum:` followed by a cluster's identifier.
//! - Every other disk holds other data, including one with an empty partition table and one that cannot be read.
//!
//! # Installing
//!
//! The image needs a GUID partition table. The disk needs logical sectors of 512 or 4096 bytes, and 2 MiB more than the
//! image. A refusal leaves the disk unchanged.
//!
//! The imager zeroes both ends of the disk, and writes the image's first 4 MiB last, after it has verified the digest.
//! A corrupt image or an interruption therefore leaves an empty disk. During the last few writes, an interruption
//! leaves a disk that belongs to the cluster but may not boot.
//!
//! The installed disk differs from the image in these ways:
//!
//! - The backup partition table is at the end of the disk.
//! - A partition of 1 MiB before that table holds the cloud-init seed. Its name identifies the cluster.
//! - The image's last partition extends to the seed. Cloud-init grows its file system at the first boot.
//! - The disk has a new GUID, and so do the partitions of Castrum's own image. A vendor's image keeps those of its
//!   partitions, because it may refer to them.
//! - For 4096-byte sectors, the partition table is converted, and the EFI system partition and the seed are created
//!   again with the same files. The partitions must be aligned to 4 KiB. Other file systems are not converted.
//!
//! On a UEFI host, the imager puts the entry `Castrum`, which starts `\EFI\BOOT\BOOTX64.EFI`, first in the boot order.
//! It replaces earlier entries of that name, and an erase removes it. A failure to create the entry is only a warning.
//!
//! # Erasing
//!
//! The imager lets the device unmap or zero its blocks if the kernel reports that they will read as zero. Otherwise it
//! writes zeros. It then reads back the first 4 MiB, the last MiB, and up to 256 evenly spaced samples of 64 KiB.

mod boot_entry;
mod client;
mod disk;
mod error;
mod fat;
mod hardware;
mod install;
mod network;
mod system;
mod table;

use std::fs;
use std::path::Path;
use std::process::ExitCode;

use castrum_imager::{Event, Instruction, KernelArguments};

use crate::client::Client;
use crate::disk::Device;
use crate::error::{Context as _, Error};
use crate::hardware::Host;

const USAGE: &str = "usage: castrum-imager boot
       castrum-imager simulate DIR KERNEL_ARGUMENT...
The `metal` provider runs `boot` on the hosts that it installs. `simulate` uses the files in DIR as disks.";

fn main() -> ExitCode {
    castrum_common::nss::use_built_in_sources();

    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.as_slice() {
        [mode] if mode == "boot" => boot(),
        [mode, dir, arguments @ ..] if mode == "simulate" => simulate(Path::new(dir), &arguments.join(" ")),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    if let Err(error) = result {
        print(&format!("error: {error}"));
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn print(line: &str) {
    eprintln!("castrum-imager: {line}");
}

fn boot() -> Result<(), Error> {
    let command_line = fs::read_to_string("/proc/cmdline").context("read the kernel arguments")?;
    let arguments: KernelArguments = command_line.parse()?;
    network::configure(&arguments)
        .inspect_err(|_| system::kernel_log().iter().for_each(|line| print(line)))?;
    run(Host::Physical, &arguments)
}

fn simulate(dir: &Path, command_line: &str) -> Result<(), Error> {
    let arguments: KernelArguments = command_line.parse()?;
    run(Host::Simulated { dir, mac: &arguments.boot_mac }, &arguments)
}

/// Carries out the provider's instruction and reports the result.
fn run(host: Host<'_>, arguments: &KernelArguments) -> Result<(), Error> {
    let client = Client::new(&arguments.base_url);
    match follow_instruction(host, &client) {
        Ok(()) => {
            client.report(&Event::Done)?;
            print("done; waiting for the provider to restart or power off this host");
            Ok(())
        }
        Err(error @ Error::Aborted(_)) => Err(error),
        Err(error) => {
            let dmesg = if matches!(host, Host::Physical) { system::kernel_log() } else { Vec::new() };
            let _ = client.report(&Event::Failed { message: error.to_string(), dmesg });
            Err(error)
        }
    }
}

fn follow_instruction(host: Host<'_>, client: &Client) -> Result<(), Error> {
    let hardware = host.inspect(client.local_address()?)?;
    for disk in &hardware.disks {
        print(&format!("disk {} ({} MiB) holds {}", disk.name, disk.size_bytes >> 20, disk.contents));
    }
    print(&format!("contacting the provider from {}", hardware.address));

    let find = |name: &str| {
        let disk = hardware.disks.iter().find(|disk| disk.name == name);
        disk.ok_or_else(|| Error::UnknownDisk(name.to_owned()))
    };
    // A simulated host must not change the boot order of the machine that it runs on.
    let is_physical = matches!(host, Host::Physical);
    let has_boot_entries = is_physical && hardware.uefi;

    match client.instruction(&hardware)? {
        Instruction::Install(install) => {
            let disk = find(&install.disk)?;
            if !table::SECTOR_SIZES.contains(&disk.sector_bytes) {
                return Err(Error::SectorSize { disk: install.disk, bytes: disk.sector_bytes });
            }
            if is_physical && !hardware.uefi && disk.sector_bytes != table::SECTOR {
                return Err(Error::NeedsSmallSectors("the host booted with BIOS instead of UEFI"));
            }

            let efi_partition =
                install::install(client, &Device::open_writable(host.disk_dir(), &disk.name)?, &install)?;

            if has_boot_entries && let Some(partition) = efi_partition {
                // Most firmware also boots the disk without an entry.
                client.log(match boot_entry::replace(&host.disk_dir().join(&disk.name), partition) {
                    Ok(()) => "created the UEFI boot entry".to_owned(),
                    Err(error) => {
                        format!("warning: {error}; put the root disk first in the firmware's boot order")
                    }
                });
            }
            Ok(())
        }
        Instruction::Erase { disk } => {
            let device = Device::open_writable(host.disk_dir(), &find(&disk)?.name)?;
            client.log(format!("erasing disk {disk}"));
            client.with_progress(device.size, |erased| device.erase(erased))?;

            if has_boot_entries && let Err(error) = boot_entry::remove() {
                client.log(format!("warning: {error}; remove the node's boot entry in the firmware"));
            }
            Ok(())
        }
        Instruction::Abort { reason } => Err(Error::Aborted(reason)),
    }
}
