//! The CPU architecture, systemd, C library and programs that a machine needs to run its components.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::os::{Architecture, MIN_SYSTEMD};

/// Defines the shell function `describe_platform`, whose output [`Platform::unmet`] reads.
pub const PLATFORM_SCRIPT: &str = include_str!("platform.sh");

const NEWER_OS_HINT: &str = "use a newer operating system, such as Debian 13";

/// The requirements on a machine's CPU and operating system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    pub architecture: Architecture,
    /// The oldest glibc that runs every bundle. `None` if no bundle uses the machine's C library.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub glibc: Option<(u32, u32)>,
    /// The machine's own programs that the components run.
    pub programs: BTreeSet<String>,
}

impl Platform {
    /// The message and the hint for each requirement that a machine does not meet, given the output of [`PLATFORM_SCRIPT`].
    pub fn unmet(&self, output: &str) -> Vec<(String, String)> {
        let values = |key: &'static str| {
            let lines = output.lines().filter_map(|line| line.strip_prefix("platform ")?.split_once(' '));
            lines.filter(move |(name, _)| *name == key).map(|(_, value)| value)
        };
        let mut unmet = Vec::new();

        let architecture = self.architecture;
        if let Some(machine) = values("machine").find(|machine| *machine != architecture.machine()) {
            let message = format!(
                "the CPU architecture is {machine}, but the group's `architecture` is {architecture}"
            );
            let hint = "list the machine in a group with its `architecture`: `amd64` or `arm64`";
            unmet.push((message, hint.to_owned()));
        }

        // A machine without systemd is refused elsewhere.
        let systemd = values("systemd").find_map(|text| numbers(text).next());
        if let Some(version) = systemd.filter(|version| *version < MIN_SYSTEMD) {
            let message = format!("systemd has version {version}, but at least {MIN_SYSTEMD} is required");
            unmet.push((message, NEWER_OS_HINT.to_owned()));
        }

        let glibc = values("glibc").find_map(|text| numbers(text).next().zip(numbers(text).nth(1)));
        if let Some((major, minor)) = self.glibc.filter(|required| glibc < Some(*required)) {
            let found = glibc.map_or_else(
                || "the C library is not glibc".to_owned(),
                |(major, minor)| format!("glibc has version {major}.{minor}"),
            );
            let message = format!("{found}, but the components need at least glibc {major}.{minor}");
            unmet.push((message, NEWER_OS_HINT.to_owned()));
        }

        unmet.extend(values("missing").map(|program| {
            let package = match program {
                "ip" | "ss" | "bridge" => "`iproute2` (`iproute` on Rocky Linux)".to_owned(),
                "apparmor_parser" => "`apparmor`".to_owned(),
                _ => format!("that provides `{program}`"),
            };
            (format!("the program `{program}` is not installed"), format!("install the package {package}"))
        }));
        unmet
    }
}

/// The numbers in a version such as `252 (252.39-1)` or `2.36`.
fn numbers(text: &str) -> impl Iterator<Item = u32> {
    text.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEBIAN_11: &str = "platform machine x86_64\nplatform systemd 247 (247.3-7)\nplatform glibc 2.31\n";

    fn unmet(glibc: Option<(u32, u32)>, output: &str) -> Vec<String> {
        let platform = Platform { glibc, ..Platform::default() };
        platform.unmet(output).into_iter().map(|(message, _)| message).collect()
    }

    #[test]
    fn each_unmet_requirement_names_the_found_and_the_required_value() {
        assert_eq!(unmet(Some((2, 31)), DEBIAN_11), [""; 0]);
        let old = DEBIAN_11.replace("x86_64", "aarch64").replace("247", "239") + "platform missing perl\n";
        assert_eq!(
            unmet(Some((2, 34)), &old),
            [
                "the CPU architecture is aarch64, but the group's `architecture` is amd64",
                "systemd has version 239, but at least 247 is required",
                "glibc has version 2.31, but the components need at least glibc 2.34",
                "the program `perl` is not installed",
            ]
        );
    }

    #[test]
    fn machine_without_glibc_passes_only_if_no_bundle_needs_it() {
        let musl = DEBIAN_11.replace("glibc 2.31", "");
        assert_eq!(unmet(None, &musl), [""; 0]);
        assert!(unmet(Some((2, 17)), &musl)[0].starts_with("the C library is not glibc"));
    }
}
