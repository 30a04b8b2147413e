//! Detects kernel features: file systems, sysctls, and modules that are loaded, built in or loadable.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use castrum_model::preflight::KernelDemand;

use crate::paths::Paths;

/// What the kernel has of `demands`; what cannot be told is left out.
pub(super) fn look(paths: &Paths, demands: &BTreeSet<KernelDemand>) -> BTreeMap<KernelDemand, u64> {
    let kernel = Kernel { paths, release: rustix::system::uname().release().to_string_lossy().into_owned() };
    let seen = |demand: &KernelDemand| Some((demand.clone(), kernel.value(demand)?));
    demands.iter().filter_map(seen).collect()
}

struct Kernel<'a> {
    paths: &'a Paths,
    release: String,
}

impl Kernel<'_> {
    fn value(&self, demand: &KernelDemand) -> Option<u64> {
        match demand {
            KernelDemand::Filesystem(name) => {
                let known = fs::read_to_string(self.paths.at("/proc/filesystems")).ok()?;
                let known = known.lines().any(|line| line.split_ascii_whitespace().next_back() == Some(name));
                Some(u64::from(known || self.has(name)))
            }
            KernelDemand::Module(name) => Some(u64::from(self.has(name))),
            KernelDemand::Sysctl(name, _) => {
                let path = self.paths.at(&format!("/proc/sys/{}", name.replace('.', "/")));
                // Some have several values: the first is the one that is set.
                fs::read_to_string(path).ok()?.split_ascii_whitespace().next()?.parse().ok()
            }
        }
    }

    fn has(&self, name: &str) -> bool {
        self.paths.at(&format!("/sys/module/{name}")).is_dir()
            || self.is_listed(name)
            || self.is_configured(name)
    }

    /// Whether it is among the modules of this kernel, or what is built into it.
    fn is_listed(&self, name: &str) -> bool {
        let lists = ["modules.builtin", "modules.dep"].map(|list| {
            fs::read_to_string(self.paths.at(&format!("/lib/modules/{}/{list}", self.release)))
                .unwrap_or_default()
        });
        let same = |file: &str| {
            let file = file.rsplit('/').next().unwrap_or_default();
            file.split_once(".ko").is_some_and(|(module, _)| module.replace('-', "_") == name)
        };
        lists
            .iter()
            .flat_map(|list| list.lines())
            .any(|line| same(line.split(':').next().unwrap_or_default()))
    }

    /// Whether it was built into the kernel, where that shows its configuration.
    fn is_configured(&self, name: &str) -> bool {
        let option = format!("CONFIG_{}", name.to_ascii_uppercase());
        let built_in = |config: &str| {
            // File systems have a suffix there.
            config.lines().any(|line| line == format!("{option}=y") || line == format!("{option}_FS=y"))
        };
        let beside = fs::read_to_string(self.paths.at(&format!("/boot/config-{}", self.release)));
        if beside.is_ok_and(|config| built_in(&config)) {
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
    fn each_place_that_a_kernel_tells_by_is_believed() {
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
        let demands = [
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
        for (text, value) in demands {
            let demand: KernelDemand = text.parse().unwrap();
            let seen = look(&paths, &[demand.clone()].into());
            assert_eq!(seen.get(&demand).copied(), value, "{text}");
        }
    }
}
