//! Maintains the node's entry in the UEFI boot order, with `efibootmgr`.
//!
//! Some BMCs override the boot device for one boot only. Without an entry, later boots depend on the firmware's own
//! search for a boot loader.

use std::path::Path;

use crate::error::Error;
use crate::system::run;

const LABEL: &str = "Castrum";
/// The default boot loader (UEFI 2.10, section 3.5.1.1). A disk image cannot rely on any other path.
const LOADER: &str = r"\EFI\BOOT\BOOTX64.EFI";

/// Puts the EFI system partition with the number `partition` first in the boot order, in place of any earlier node.
pub fn replace(disk: &Path, partition: u32) -> Result<(), Error> {
    remove()?;
    // udev re-creates the partition devices after a disk was written.
    run("udevadm", &["settle"])?;
    let disk = disk.to_string_lossy();
    let partition = partition.to_string();
    let arguments = ["--create", "--disk", &disk, "--part", &partition, "--label", LABEL, "--loader", LOADER];
    run("efibootmgr", &arguments).map(drop)
}

/// Removes the entries that the imager has created.
pub fn remove() -> Result<(), Error> {
    for number in own_entries(&run("efibootmgr", &[])?) {
        run("efibootmgr", &["--bootnum", number, "--delete-bootnum"])?;
    }
    Ok(())
}

/// The numbers of the entries with [`LABEL`]. Since version 18, `efibootmgr` adds a tab and the device to each line.
fn own_entries(listing: &str) -> impl Iterator<Item = &str> {
    listing.lines().filter_map(|line| {
        let (number, rest) = line.strip_prefix("Boot")?.split_at_checked(4)?;
        let label = rest.trim_start_matches(['*', ' ']).split('\t').next()?;
        (label == LABEL).then_some(number)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_other_systems_are_kept() {
        let listing = "BootOrder: 000A,0001\nBoot0001* Castrum rescue\nBoot0002  Castrum\n\
            Boot0003* debian\tHD(1)/Castrum\nBoot000A* Castrum\tHD(2)\n";
        assert_eq!(own_entries(listing).collect::<Vec<_>>(), ["0002", "000A"]);
    }
}
