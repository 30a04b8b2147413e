//! Detects kernel features: file systems, cgroup controllers, sysctls, and modules that are loaded, built in or loadable.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use castrum_model::preflight::KernelRequirement;

use crate::paths::Paths;

/// Maps each requirement to its sysctl value, or to 1 or 0 for present or absent. Omits unreadable values.
pub(super) fn measure_kernel(
    paths: &Paths,
    requirements: &BTreeSet<KernelRequirement>,
) -> BTreeMap<KernelRequirement, u64> {
    let kernel = Kernel { paths, release: rustix::system::uname().release().to_string_lossy().into_owned() };
    let measured = |requirement: &KernelRequirement| Some((requirement.clone(), kernel.value(requirement)?));
    requirements.iter().filter_map(measured).collect()
}

struct Kernel<'a> {
    paths: &'a Paths,
    release: String,
}

impl Kernel<'_> {
    fn value(&self, requirement: &KernelRequirement) -> Option<u64> {
        match requirement {
            KernelRequirement::Filesystem(name) => {
                let registered = fs::read_to_string(self.paths.at("/proc/filesystems")).ok()?;
                let registered =
                    registered.lines().any(|line| line.split_ascii_whitespace().next_back() == Some(name));
                Some(u64::from(registered || self.has(name)))
            }
            KernelRequirement::Module(name) => Some(u64::from(self.has(name))),
            KernelRequirement::Cgroup(name) => {
                // The file is missing if the machine uses cgroup v1.
                let controllers = fs::read_to_string(self.paths.at("/sys/fs/cgroup/cgroup.controllers"));
                Some(u64::from(controllers.unwrap_or_default().split_ascii_whitespace().any(|it| it == name)))
            }
            KernelRequirement::Sysctl(name, _) => {
                let path = self.paths.at(&format!("/proc/sys/{}", name.replace('.', "/")));
                // Some sysctls have several values; only the first is compared.
                fs::read_to_string(path).ok()?.split_ascii_whitespace().next()?.parse().ok()
            }
        }
    }

    fn has(&self, name: &str) -> bool {
        self.paths.at(&format!("/sys/module/{name}")).is_dir()
            || self.is_listed(name)
            || self.is_configured(name)
    }

    /// Whether the module is listed as built in or loadable for this kernel.
    fn is_listed(&self, name: &str) -> bool {
        ["modules.builtin", "modules.dep"].iter().any(|list| {
            let list = fs::read_to_string(self.paths.at(&format!("/lib/modules/{}/{list}", self.release)));
            list.unwrap_or_default().lines().any(|line| {
                let file =
                    line.split(':').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
                file.split_once(".ko").is_some_and(|(module, _)| module.replace('-', "_") == name)
            })
        })
    }

    /// Whether the kernel's build configuration, if available, shows the feature as built in.
    fn is_configured(&self, name: &str) -> bool {
        // The option has the module's name, with this exception (Linux, net/bridge/Makefile).
        let name = if name == "br_netfilter" { "bridge_netfilter" } else { name };
        let option = format!("CONFIG_{}", name.to_ascii_uppercase());
        let built_in = |config: &str| {
            // The options of file systems have an `_FS` suffix.
            config.lines().any(|line| line == format!("{option}=y") || line == format!("{option}_FS=y"))
        };
        let boot_config = fs::read_to_string(self.paths.at(&format!("/boot/config-{}", self.release)));
        if boot_config.is_ok_and(|config| built_in(&config)) {
            return true;
        }
        let unpacked = Command::new("zcat").arg(self.paths.at("/proc/config.gz")).output();
        unpacked.is_ok_and(|config| built_in(&String::from_utf8_lossy(&config.stdout)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_features_are_detected_from_every_source() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(dir.path());
        let release = rustix::system::uname().release().to_string_lossy().into_owned();
        let put = |path: String, text: &str| {
            let path = paths.at(&path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        put("/proc/filesystems".into(), "nodev\toverlay\n\text4\n");
        put("/sys/module/bridge/refcnt".into(), "0");
        put(format!("/lib/modules/{release}/modules.builtin"), "kernel/drivers/net/veth.ko\n");
        put(format!("/lib/modules/{release}/modules.dep"), "kernel/net/nf-nat.ko.xz: kernel/net/core.ko\n");
        put(format!("/boot/config-{release}"), "CONFIG_VXLAN=y\nCONFIG_IP_VS=m\nCONFIG_FUSE_FS=y\n");
        put("/proc/sys/fs/inotify/max_user_instances".into(), "128\n");
        put("/sys/fs/cgroup/cgroup.controllers".into(), "cpuset memory\n");
        let requirements = [
            ("cgroup:memory", Some(1)),
            ("cgroup:cpu", Some(0)),
            ("filesystem:overlay", Some(1)),
            ("filesystem:ext4", Some(1)),
            ("filesystem:fuse", Some(1)),
            ("filesystem:ext", Some(0)),
            ("module:bridge", Some(1)),
            ("module:veth", Some(1)),
            ("module:nf_nat", Some(1)),
            ("module:core", Some(0)),
            ("module:vxlan", Some(1)),
            ("module:ip_vs", Some(0)),
            ("sysctl:fs.inotify.max_user_instances>=256", Some(128)),
            ("sysctl:fs.nothing>=1", None),
        ];
        for (text, value) in requirements {
            let requirement: KernelRequirement = text.parse().unwrap();
            let measured = measure_kernel(&paths, &[requirement.clone()].into());
            assert_eq!(measured.get(&requirement).copied(), value, "{text}");
        }
    }
}
