//! Creates the files that boot the imager: its initramfs, an iPXE script and a CD image. The functions block.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use castrum_image::{BuiltImage, file_error, run};
use castrum_imager::{KernelArguments, initramfs_files};
use castrum_provider::{Failure, FailureClass};

/// The first iPXE script, which is the same for all hosts. `netX` is the interface that iPXE booted from.
pub fn chain_script(authority: &str) -> String {
    // The URL is absolute, because iPXE would take the text before the MAC address's first colon for a scheme.
    format!("#!ipxe\nchain http://{authority}/boot/${{netX/mac}}\n")
}

/// The iPXE script of a host that is not being installed. UEFI firmware tries its next boot entry after `exit 1`.
pub const LOCAL_BOOT_SCRIPT: &str =
    "#!ipxe\niseq ${platform} efi && exit 1 ||\nsanboot --no-describe --drive 0x80\n";

pub fn imager_script(arguments: &KernelArguments) -> String {
    let base = &arguments.base_url;
    format!("#!ipxe\nkernel {base}/kernel initrd=initrd {arguments}\ninitrd {base}/initrd\nboot\n")
}

/// The `castrum-imager` executable next to this one.
pub fn imager_program() -> Result<PathBuf, Failure> {
    let path = std::env::current_exe().unwrap_or_default().with_file_name("castrum-imager");
    if path.is_file() {
        return Ok(path);
    }
    Err(Failure::invalid(format!("the imager `{}` does not exist", path.display()))
        .with_hint("install `castrum-imager` next to `castrum-provider-metal`"))
}

/// Writes Debian's initramfs, followed by an archive with the imager, to `path`.
pub fn write_initramfs(image: &BuiltImage, path: &Path) -> Result<(), Failure> {
    let program = imager_program()?;
    let base = image.initramfs();
    let imager = fs::read(&program).map_err(file_error("read", &program))?;
    let mut base = File::open(&base).map_err(file_error("open", &base))?;
    let mut write = || {
        let mut output = File::create(path)?;
        let length = io::copy(&mut base, &mut output)?;
        output
            .write_all(&[0; 4][..usize::try_from(length.next_multiple_of(4) - length).unwrap_or_default()])?;
        for (inode, file) in (1..).zip(initramfs_files(&imager)) {
            let size = u32::try_from(file.contents.len()).map_err(io::Error::other)?;
            let mut entry =
                cpio::NewcBuilder::new(file.path).ino(inode).mode(file.mode).write(&mut output, size);
            entry.write_all(file.contents)?;
            entry.finish()?;
        }
        cpio::newc::trailer(output).map(drop)
    };
    write().map_err(file_error("write", path))
}

/// Writes a CD image that boots the imager with BIOS and UEFI to `path`.
pub fn write_iso(
    image: &BuiltImage,
    initramfs: &Path,
    arguments: &KernelArguments,
    path: &Path,
) -> Result<(), Failure> {
    let config = path.with_extension("cfg");
    fs::write(&config, format!("linux /vmlinuz {arguments}\ninitrd /initrd.img\nboot\n"))
        .map_err(file_error("write", &config))?;

    let mut xorriso = Command::new("xorriso");
    xorriso.args(["-as", "mkisofs", "-quiet", "-r", "-V", "CASTRUM", "-graft-points", "-o"]).arg(path);
    xorriso.args(["-b", "bios.img", "-no-emul-boot", "-boot-load-size", "4"]);
    xorriso.args(["-boot-info-table", "--grub2-boot-info"]);
    xorriso.args(["-eltorito-alt-boot", "-e", "efi.img", "-no-emul-boot"]);
    for (name, source) in [
        ("bios.img", image.cd_bios_loader()),
        ("efi.img", image.cd_efi_partition()),
        ("vmlinuz", image.kernel()),
        ("initrd.img", initramfs.to_owned()),
        ("boot/grub/grub.cfg", config.clone()),
        // The UEFI loader finds the CD by this name, and ignores the contents.
        ("castrum-imager", config.clone()),
    ] {
        xorriso.arg(format!("/{name}={}", source.display()));
    }

    let written = run(&mut xorriso, "");
    let _ = fs::remove_file(&config);
    written.map(drop).map_err(|failure| Failure { class: FailureClass::Invalid, ..failure })
}
