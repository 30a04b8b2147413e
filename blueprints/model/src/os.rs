//! The operating system that nodes run.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The OS release of a new cluster's nodes, unless their group or site chooses one.
pub const RELEASE: &str = "debian-13";

/// The default OS release of a cluster whose lock file or state records none.
pub fn unrecorded_release() -> String {
    "debian-12".to_owned()
}

/// The Debian suite of the packages whose source names none. Bundles bring their libraries, so it is independent of [`RELEASE`].
pub const SUITE: &str = "bookworm";

/// The environment variable that, if it is `1`, accepts Debian package lists that are signed but have expired.
pub const ACCEPT_EXPIRED_LISTS: &str = "CASTRUM_ACCEPT_EXPIRED_LISTS";

/// The values of a blueprint's `os` field.
pub const RELEASES: [&str; 8] = [
    "debian-11",
    "debian-12",
    "debian-13",
    "ubuntu-22.04",
    "ubuntu-24.04",
    "ubuntu-26.04",
    "rocky-9",
    "rocky-10",
];

/// The releases that Castrum can build an image of, each with its Debian suite.
pub const BUILDABLE: [(&str, &str); 3] =
    [("debian-11", "bullseye"), ("debian-12", "bookworm"), ("debian-13", "trixie")];

/// How many seconds a node may take to install its distribution's updates.
pub const OS_UPDATE_SECONDS: u32 = 3600;

/// The oldest systemd that runs the stacks' units. It introduced `LoadCredential=`.
pub const MIN_SYSTEMD: u32 = 247;

/// The Debian suite name in the text of `/etc/os-release`.
pub fn suite_in(os_release: &str) -> Option<&str> {
    os_release.lines().find_map(|line| Some(line.strip_prefix("VERSION_CODENAME=")?.trim_matches('"')))
}

/// The CPU architecture that bundles and the node agent are built for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[derive(strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase", const_into_str)]
pub enum Architecture {
    #[default]
    Amd64,
    Arm64,
}

impl Architecture {
    pub const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];
    /// The architecture of this program.
    pub const HOST: Self = if cfg!(target_arch = "aarch64") { Self::Arm64 } else { Self::Amd64 };

    /// The inverse of [`Self::as_str`].
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|architecture| architecture.as_str() == name)
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The directory of shared libraries in Debian packages, below `/` or `/usr`.
    pub const fn library_dir(self) -> &'static str {
        match self {
            Self::Amd64 => "lib/x86_64-linux-gnu",
            Self::Arm64 => "lib/aarch64-linux-gnu",
        }
    }

    /// The name that Debian packages and container images use.
    pub const fn as_str(self) -> &'static str {
        self.into_str()
    }

    /// The name that `uname -m` prints.
    pub const fn machine(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Whether a file that starts with `header` is an ELF file for another architecture.
    pub fn is_foreign_elf(self, header: &[u8]) -> bool {
        // `e_machine`, from the System V ABI.
        let machine: u16 = match self {
            Self::Amd64 => 62,
            Self::Arm64 => 183,
        };
        header.starts_with(b"\x7fELF") && header.get(18..20) != Some(&machine.to_le_bytes()[..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elf_header_names_the_architecture() {
        let header = |machine: u8| [&b"\x7fELF"[..], &[0; 14], &[machine, 0]].concat();
        assert!(!Architecture::Amd64.is_foreign_elf(&header(62)));
        assert!(Architecture::Amd64.is_foreign_elf(&header(183)));
    }
}
