//! Runs in the initramfs of a bare-metal host and writes the node image to its disk.
//!
//! The library documents the protocol.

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
