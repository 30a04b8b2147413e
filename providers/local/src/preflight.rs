//! Checks that this host can run local nodes. Each failure carries a hint.

use std::fs;
use std::path::Path;
use std::process::Command;

use castrum_image::{Recipe, Target};
use castrum_model::os::{Architecture, BUILDABLE};
use castrum_provider::Failure;

use crate::error::{self, Result};
use crate::{LocalOptions, cgroup};

/// The host's `fs.inotify.max_user_instances` that nodes need. Each node's systemd uses several; with the
/// kernel default of 128, the 22nd node exits silently.
const INOTIFY_INSTANCES: u64 = 8192;
const INOTIFY_FILE: &str = "/proc/sys/fs/inotify/max_user_instances";

/// The free space required for the state and image directories. An image takes 0.3 GiB, a node 0.01 GiB.
const FREE_GIB: u64 = 3;

/// Required executables, each with its Debian package.
const PROGRAMS: [(&str, &str); 3] =
    [("ip", "iproute2"), ("setpriv", "util-linux"), ("unshare", "util-linux")];
/// The executables that are required only to build the node image.
const BUILD_PROGRAMS: [(&str, &str); 3] =
    [("apt-get", "apt"), ("dpkg-query", "dpkg"), ("mmdebstrap", "mmdebstrap")];

/// Namespaces that every node has of its own.
const NAMESPACES: [&str; 6] = ["cgroup", "ipc", "mnt", "net", "pid", "uts"];

const OVERLAYFS_MAGIC: u64 = 0x794c_7630;

pub(crate) fn check(options: &LocalOptions) -> Vec<Failure> {
    if !rustix::process::geteuid().is_root() {
        // Skip the other checks, which would only fail for the same reason.
        let message = "provider `local` needs root to create namespaces, bridges and mounts";
        // The `PATH` of `sudo` lacks the directory into which Cargo installs.
        let hint = "run the same command with `sudo`, as in `sudo \"$(command -v castrum)\" apply`";
        return vec![error::unsuitable_host(message, hint)];
    }
    let mut recipes = BUILDABLE
        .iter()
        .filter_map(|(release, _)| Recipe::new(release, Architecture::HOST, Target::Container).ok());
    let has_image = recipes.any(|recipe| options.images().locate(&recipe.digest()).exists());
    let build_programs: &[_] = if has_image { &[] } else { &BUILD_PROGRAMS };
    let programs = PROGRAMS.iter().chain(build_programs);

    let mut found: Vec<Failure> =
        programs.filter_map(|(name, package)| check_program(name, package)).collect();
    found.extend(NAMESPACES.iter().filter_map(|kind| check_namespace(kind)));
    let checks = [
        cgroup::mount_point().map(|_| ()),
        check_overlay(),
        check_dir(&options.state_root),
        check_dir(&options.image_cache),
        raise_inotify_limit(),
    ];
    found.extend(checks.into_iter().filter_map(Result::err));
    found
}

/// Raises the host-wide limit on inotify instances to [`INOTIFY_INSTANCES`], if it is lower.
pub(crate) fn raise_inotify_limit() -> Result<()> {
    let read = || fs::read_to_string(INOTIFY_FILE).ok()?.trim().parse::<u64>().ok();
    let Some(limit) = read().filter(|limit| *limit < INOTIFY_INSTANCES) else { return Ok(()) };
    if fs::write(INOTIFY_FILE, INOTIFY_INSTANCES.to_string()).is_ok() {
        eprintln!(
            "warning: raised `fs.inotify.max_user_instances` of this machine from {limit} to {INOTIFY_INSTANCES}: every node needs several"
        );
        return Ok(());
    }
    Err(error::unsuitable_host(
        format!("`fs.inotify.max_user_instances` is {limit}, which allows only a few nodes"),
        format!("run `sysctl -w fs.inotify.max_user_instances={INOTIFY_INSTANCES}`"),
    ))
}

fn check_program(name: &str, package: &str) -> Option<Failure> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let hint = format!("run `apt-get install {package}` (and have /usr/sbin in PATH)");
    let found = std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
    (!found).then(|| error::unsuitable_host(format!("executable `{name}` is missing"), hint))
}

fn check_namespace(kind: &str) -> Option<Failure> {
    let missing = !Path::new("/proc/self/ns").join(kind).exists();
    let hint = "boot a Debian kernel, or use another provider";
    missing.then(|| error::unsuitable_host(format!("this kernel has no `{kind}` namespaces"), hint))
}

fn check_overlay() -> Result<()> {
    let path = Path::new("/proc/filesystems");
    let has =
        || fs::read_to_string(path).unwrap_or_default().lines().any(|line| line.trim().ends_with("overlay"));
    if has() {
        return Ok(());
    }
    // The kernel module may not be loaded yet.
    let _ = Command::new("modprobe").arg("overlay").output();
    if has() {
        return Ok(());
    }
    let hint = "run `modprobe overlay`, or boot a Debian kernel";
    Err(error::unsuitable_host("this kernel has no overlayfs", hint))
}

fn check_dir(dir: &Path) -> Result<()> {
    let text = dir.to_string_lossy();
    if text.contains([',', ':', '\\']) {
        let message = format!("`{text}` cannot store node disks, because its path contains `,`, `:` or `\\`");
        return Err(error::unsuitable_host(message, "choose another directory"));
    }

    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("/"));
    let stat_error = |errno: rustix::io::Errno| error::file("stat", existing)(errno.into());
    let kind = rustix::fs::statfs(existing).map_err(stat_error)?.f_type;
    if u64::try_from(kind).ok() == Some(OVERLAYFS_MAGIC) {
        let message = format!("`{text}` is on an overlay file system, which cannot store node disks");
        let hint = format!("mount a real file system or a tmpfs at `{text}`");
        return Err(error::unsuitable_host(message, hint));
    }

    let space = rustix::fs::statvfs(existing).map_err(stat_error)?;
    let free = space.f_bavail.saturating_mul(space.f_frsize) >> 30;
    if free < FREE_GIB {
        let message = format!("`{text}` has {free} GiB of free space");
        return Err(error::unsuitable_host(message, format!("free at least {FREE_GIB} GiB there")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_executable_hint_names_its_package() {
        assert!(check_program("sh", "dash").is_none());
        let missing = check_program("no-such-program", "some-package").unwrap();
        assert!(missing.message.contains("no-such-program"));
        assert!(missing.hint.unwrap().contains("apt-get install some-package"));
    }

    #[test]
    fn directory_with_overlay_option_separators_is_rejected() {
        assert!(check_dir(Path::new("/var/lib/a:b")).is_err());
        assert!(check_dir(Path::new("/var/lib/no/such/folder/yet")).is_ok());
    }
}
