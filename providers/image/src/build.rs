//! Builds Debian node images with `mmdebstrap`.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use castrum_model::names::Digest;
use castrum_model::os::{Architecture, BUILDABLE};
use castrum_provider::Failure;
use schemars::JsonSchema;
use serde::Serialize;

use crate::host::{file_error, run};
use crate::{Reporter, apt, disk};

const BASE_PACKAGES: &str = "ca-certificates cloud-init dbus iproute2 iputils-ping libpam-systemd netbase \
    openssh-server procps sudo systemd-sysv";
/// Debian's kernels enable `AppArmor`, and Docker then starts no container without `apparmor_parser`.
const BOOTABLE_PACKAGES: &str = "apparmor cloud-guest-utils e2fsprogs \
    initramfs-tools kmod systemd-resolved systemd-timesyncd udev zstd";
const AMD64_VM_PACKAGES: &str = "grub-efi-amd64-bin grub-pc-bin linux-image-cloud-amd64 xfsprogs";
const ARM64_VM_PACKAGES: &str = "grub-efi-arm64-bin linux-image-cloud-arm64 xfsprogs";
/// The imager runs in this image's initramfs and needs `busybox` and `efibootmgr`. Cloud-init needs netplan for bonds
/// and VLANs.
const METAL_PACKAGES: &str = "busybox efibootmgr grub-efi-amd64-bin grub-pc-bin linux-image-amd64 netplan.io";
/// CPU microcode, and the firmware that the drivers of common network cards load.
const FIRMWARE_PACKAGES: &str = "amd64-microcode firmware-bnx2 firmware-bnx2x firmware-misc-nonfree \
    firmware-qlogic firmware-realtek intel-microcode";

const EXCLUDED_PATHS: [&str; 4] =
    ["/usr/share/man/*", "/usr/share/doc/*", "/usr/share/locale/*", "/usr/share/info/*"];

/// The kind of machine that an image is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// A root file system without a kernel, for the `local` provider.
    Container,
    /// A bootable disk with Debian's small cloud kernel.
    Vm,
    /// A bootable disk with drivers for physical hardware. It also boots as a virtual machine.
    Metal,
}

/// All inputs that determine an image, except the package versions that the mirror currently serves.
#[derive(Debug, Clone, Serialize)]
pub struct Recipe {
    suite: String,
    pub(crate) architecture: Architecture,
    pub(crate) target: Target,
    packages: BTreeSet<String>,
    /// Run in order, each with the root directory and the target's name as arguments.
    scripts: Vec<&'static str>,
}

impl Recipe {
    /// The recipe for `release`, which is one of [`BUILDABLE`] or `host`.
    pub fn new(release: &str, architecture: Architecture, target: Target) -> Result<Self, Failure> {
        let suite = match BUILDABLE.iter().find(|(name, _)| *name == release) {
            Some((_, suite)) => (*suite).to_owned(),
            None if release == "host" => apt::host_suite()?,
            None => {
                let message = format!("cannot build an image of release `{release}`");
                return Err(Failure::invalid(message)
                    .with_hint("use `debian-11`, `debian-12`, `debian-13` or `host`"));
            }
        };

        let setup = include_str!("scripts/setup.sh");
        let bootable = include_str!("scripts/bootable.sh");
        let (packages, mut scripts) = match (target, architecture) {
            (Target::Container, _) => (vec![BASE_PACKAGES], vec![setup]),
            (Target::Vm, Architecture::Amd64) => {
                (vec![BASE_PACKAGES, BOOTABLE_PACKAGES, AMD64_VM_PACKAGES], vec![setup, bootable])
            }
            (Target::Vm, Architecture::Arm64) => {
                (vec![BASE_PACKAGES, BOOTABLE_PACKAGES, ARM64_VM_PACKAGES], vec![setup, bootable])
            }
            (Target::Metal, Architecture::Amd64) => {
                let mut packages = vec![BASE_PACKAGES, BOOTABLE_PACKAGES, METAL_PACKAGES, FIRMWARE_PACKAGES];
                // Debian 13 moved the firmware of Intel's E810 cards out of `firmware-misc-nonfree`.
                if !matches!(suite.as_str(), "bullseye" | "bookworm") {
                    packages.push("firmware-intel-misc");
                }
                (packages, vec![setup, include_str!("scripts/metal.sh"), bootable])
            }
            (Target::Metal, Architecture::Arm64) => {
                let message = "images for physical servers exist only for amd64";
                return Err(Failure::unsupported(message)
                    .with_hint("install the server yourself, and add it with the provider `ssh`"));
            }
        };

        let mut packages: BTreeSet<_> =
            packages.into_iter().flat_map(str::split_whitespace).map(str::to_owned).collect();
        if suite == "bullseye" {
            scripts.push(include_str!("scripts/bullseye.sh"));
            // The package `systemd` still contains the resolver.
            packages.remove("systemd-resolved");
            packages.insert(if target == Target::Container { "ifupdown" } else { "netplan.io" }.to_owned());
        }
        Ok(Self { suite, architecture, target, packages, scripts })
    }

    /// Adds Debian packages to the image.
    #[must_use]
    pub fn with_packages(mut self, packages: impl IntoIterator<Item = String>) -> Self {
        self.packages.extend(packages);
        self
    }

    /// The components of Debian's archive that the image needs besides `main`.
    fn extra_components(&self) -> &'static [&'static str] {
        match self.target {
            Target::Container | Target::Vm => &[],
            Target::Metal if self.suite == "bullseye" => &["contrib", "non-free"],
            Target::Metal => &["non-free-firmware"],
        }
    }

    /// The image's key in the cache.
    pub fn digest(&self) -> Digest {
        Digest::of_json(self)
    }
}

/// The files of a built image. [`Target::Container`] has only the root file system and the package list; the
/// other targets have everything except the root file system.
#[derive(Debug, Clone)]
pub struct BuiltImage {
    pub(crate) dir: PathBuf,
}

impl BuiltImage {
    /// Opens a directory that [`crate::ImageCache::export`] wrote for [`Target::Metal`].
    pub fn open(dir: &Path) -> Result<Self, Failure> {
        let image = Self { dir: dir.to_owned() };
        if let Some(missing) = image.boot_files().into_iter().find(|file| !file.is_file()) {
            let message = format!("the imager's boot file `{}` does not exist", missing.display());
            let hint = format!("run `sudo castrum image build --target metal --out {}`", dir.display());
            return Err(Failure::invalid(message).with_hint(hint));
        }
        Ok(image)
    }

    /// The files that boot the imager from the network or from a CD.
    pub(crate) fn boot_files(&self) -> [PathBuf; 4] {
        [self.kernel(), self.initramfs(), self.cd_bios_loader(), self.cd_efi_partition()]
    }

    pub fn exists(&self) -> bool {
        self.dir.is_dir()
    }

    pub fn rootfs(&self) -> PathBuf {
        self.dir.join("rootfs")
    }

    /// One line per installed package: `NAME VERSION`.
    pub fn package_list(&self) -> PathBuf {
        self.dir.join("packages")
    }

    /// A sparse file with a GPT, which boots with BIOS and UEFI.
    pub fn raw_disk(&self) -> PathBuf {
        self.dir.join("disk.raw")
    }

    pub fn kernel(&self) -> PathBuf {
        self.dir.join("vmlinuz")
    }

    /// The initramfs that `initramfs-tools` created for [`BuiltImage::kernel`].
    pub fn initramfs(&self) -> PathBuf {
        self.dir.join("initrd.img")
    }

    /// The El Torito boot image for BIOS: a GRUB that reads `/boot/grub/grub.cfg` from the CD.
    pub fn cd_bios_loader(&self) -> PathBuf {
        self.dir.join("cd-bios.img")
    }

    /// The El Torito boot image for UEFI: a FAT volume with a GRUB that finds the CD by its file `/castrum-imager`,
    /// and reads `/boot/grub/grub.cfg` from it.
    pub fn cd_efi_partition(&self) -> PathBuf {
        self.dir.join("cd-efi.img")
    }
}

/// Builds the image into the empty directory `dir`.
pub(crate) fn build(recipe: &Recipe, dir: &Path, report: Reporter<'_>) -> Result<(), Failure> {
    let bootable = recipe.target != Target::Container;
    if !cfg!(target_os = "linux") {
        return Err(Failure::unsupported("node images can be built only on Linux")
            .with_hint("run `castrum image build` on a Debian or Ubuntu machine, or use a vendor's image"));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::denied("building the node image needs root")
            .with_hint("run as root, or set the site's `image` to a file from `sudo castrum image build`"));
    }

    let architecture = recipe.architecture;
    let emulator = Path::new("/proc/sys/fs/binfmt_misc").join(format!("qemu-{}", architecture.machine()));
    if architecture != Architecture::HOST && !emulator.exists() {
        let message = format!("this machine cannot run {architecture} programs");
        let hint = "install the package `qemu-user-static`, or set the group's `image` to a vendor's image";
        return Err(Failure::unsupported(message).with_hint(hint));
    }

    let image = BuiltImage { dir: dir.to_owned() };
    report(&format!("building the Debian {} node image, which takes a few minutes", recipe.suite));
    bootstrap(recipe, dir, &image.rootfs())?;

    let mut query = Command::new("dpkg-query");
    query.arg("--admindir").arg(image.rootfs().join("var/lib/dpkg"));
    let packages = run(query.args(["--show", "--showformat=${Package} ${Version}\n"]), "")?;
    fs::write(image.package_list(), packages).map_err(file_error("write to", dir))?;

    if bootable {
        report("creating the bootable disk");
        disk::write(&image, recipe)?;
        disk::keep_boot_files(&image, architecture)?;
    }
    Ok(())
}

/// Runs `mmdebstrap` in a PID namespace that dies with this process, so that a killed build leaves no processes or
/// mounts.
fn bootstrap(recipe: &Recipe, dir: &Path, root: &Path) -> Result<(), Failure> {
    let sources = apt::host_sources(&recipe.suite, recipe.extra_components())?;

    let inputs = dir.join("inputs");
    fs::create_dir(&inputs).map_err(file_error("create", &inputs))?;
    // Private, because the apt options may contain a proxy password.
    let write_input = |name: &str, text: &str| {
        let path = inputs.join(name);
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(text.as_bytes())).map_err(file_error("write", &path))?;
        Ok::<_, Failure>(path.clone())
    };
    write_input("sources.list", &sources.for_image)?;

    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]);
    command.args(["unshare", "--mount", "--pid", "--fork", "--kill-child=KILL", "--mount-proc"]);

    // With `--quiet`, a failure would omit apt's errors.
    command.args(["mmdebstrap", "--variant=minbase", "--mode=root", "--format=directory"]);
    if recipe.architecture == Architecture::Arm64 {
        // Debian 13 uses pointer authentication if the CPU has it, which makes emulation ten times slower.
        command.env("QEMU_CPU", "cortex-a57");
    }
    // The new `/proc` hides the registered emulators from mmdebstrap.
    command.arg(format!("--architectures={}", recipe.architecture)).arg("--skip=check/qemu");

    command.args(recipe.packages.iter().map(|package| format!("--include={package}")));
    command.args(["--aptopt=APT::Install-Recommends \"false\"", "--aptopt=Acquire::Languages \"none\""]);
    command.arg("--aptopt").arg(write_input("apt.conf", &sources.options)?);
    command.args(EXCLUDED_PATHS.map(|path| format!("--dpkgopt=path-exclude={path}")));
    command.arg("--dpkgopt=force-unsafe-io");

    // The package scripts would create the initramfs several times. `bootable.sh` creates it once.
    command.env("INITRD", "No").env("CASTRUM_INPUTS", &inputs).env_remove("APT_CONFIG");
    let target = format!("{:?}", recipe.target).to_lowercase();
    for (number, script) in recipe.scripts.iter().enumerate() {
        write_input(&format!("{number}.sh"), script)?;
        command.arg(format!(r#"--customize-hook=sh "$CASTRUM_INPUTS/{number}.sh" "$1" {target}"#));
    }

    run(command.arg(&recipe.suite).arg(root).arg("-"), &sources.lines).map_err(|failure| Failure {
        message: failure.message.replace("`setpriv`", "`mmdebstrap`"),
        ..failure
    })?;
    fs::remove_dir_all(&inputs).map_err(file_error("remove", &inputs))
}
