//! The kernel arguments and the files that turn Debian's initramfs into the imager.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;

/// The absolute path of the script that `udhcpc` runs.
pub const DHCP_SCRIPT: &str = "/castrum-dhcp";

/// A regular file in the root directory of the initramfs.
#[derive(Debug, Clone, Copy)]
pub struct InitramfsFile<'a> {
    /// The name in the archive, which has no leading slash.
    pub path: &'static str,
    /// The file type and the permissions, as in `st_mode`.
    pub mode: u32,
    pub contents: &'a [u8],
}

/// The files to append to the initramfs as a `newc` cpio archive. `imager` is the `castrum-imager` executable.
///
/// The kernel finds an uncompressed archive only at an offset that is a multiple of four, so pad the initramfs with
/// zeros first.
pub fn initramfs_files(imager: &[u8]) -> [InitramfsFile<'_>; 3] {
    let executable = |path, contents| InitramfsFile { path, mode: 0o100_755, contents };
    [
        executable("castrum-init", include_bytes!("scripts/init.sh").as_slice()),
        executable("castrum-dhcp", include_bytes!("scripts/dhcp.sh").as_slice()),
        executable("castrum-imager", imager),
    ]
}

/// The imager's settings. `Display` renders a complete kernel command line, including `rdinit` and the consoles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelArguments {
    /// Such as `http://10.0.0.1:8080/TOKEN`, with an IPv4 address and without a trailing slash. The imager never
    /// prints it.
    pub base_url: String,
    /// Selects the network interface. Written with colons.
    pub boot_mac: String,
    /// `None` uses DHCP.
    pub address: Option<StaticAddress>,
    pub vlan: Option<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StaticAddress {
    pub address: Ipv4Net,
    pub gateway: Option<Ipv4Addr>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the kernel argument `castrum.{0}` is missing or invalid")]
pub struct ArgumentError(&'static str);

impl fmt::Display for KernelArguments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `net.ifnames=0` stops udev from renaming an interface while the imager configures it.
        // Without `no_timer_check`, a virtual machine on a busy host can panic at boot.
        f.write_str("rdinit=/castrum-init net.ifnames=0 no_timer_check")?;
        f.write_str(" console=tty0 console=ttyS0,115200 loglevel=4")?;
        write!(f, " castrum.url={} castrum.mac={}", self.base_url, self.boot_mac)?;
        if let Some(StaticAddress { address, gateway }) = self.address {
            write!(f, " castrum.address={address}")?;
            if let Some(gateway) = gateway {
                write!(f, " castrum.gateway={gateway}")?;
            }
        }
        self.vlan.map_or(Ok(()), |vlan| write!(f, " castrum.vlan={vlan}"))
    }
}

impl FromStr for KernelArguments {
    type Err = ArgumentError;

    /// Parses a kernel command line, and ignores the arguments of other programs.
    fn from_str(line: &str) -> Result<Self, ArgumentError> {
        let required = |name| argument::<String>(line, name)?.ok_or(ArgumentError(name));
        let gateway = argument(line, "gateway")?;
        Ok(Self {
            base_url: required("url")?,
            boot_mac: required("mac")?,
            address: argument(line, "address")?.map(|address| StaticAddress { address, gateway }),
            vlan: argument(line, "vlan")?,
        })
    }
}

fn argument<T: FromStr>(line: &str, name: &'static str) -> Result<Option<T>, ArgumentError> {
    let prefix = format!("castrum.{name}=");
    let value = line.split_whitespace().find_map(|word| word.strip_prefix(&prefix));
    value.map(|value| value.parse().map_err(|_| ArgumentError(name))).transpose()
}
