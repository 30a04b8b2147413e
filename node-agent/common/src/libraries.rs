//! Finds out whether an OS update has replaced a library that is still in use.

use std::path::Path;
use std::{fs, io};

/// Asks for a reboot, as packages do, if a process of the host still runs the old version of a library. `root` is `/` on a node.
pub fn request_reboot_if_replaced(root: &Path) -> io::Result<()> {
    let namespace = |process: &Path| fs::read_link(process.join("ns/pid")).ok();
    let host = namespace(&root.join("proc/1"));

    // Pods have their own libraries, and must not be able to cause a reboot.
    let processes = fs::read_dir(root.join("proc"))?.flatten().map(|entry| entry.path());
    let of_host = processes.filter(|process| namespace(process) == host);
    let mut maps = of_host.filter_map(|process| fs::read_to_string(process.join("maps")).ok());
    if maps.any(|map| map.lines().any(is_replaced_library)) {
        fs::write(root.join("run/reboot-required"), "")?;
    }
    Ok(())
}

/// `line` is from `/proc/PID/maps`.
fn is_replaced_library(line: &str) -> bool {
    let is_system_file =
        [" /lib/", " /lib64/", " /usr/lib/", " /usr/lib64/"].iter().any(|dir| line.contains(dir));
    is_system_file && line.contains(".so") && line.ends_with(" (deleted)")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_a_replaced_system_library_of_a_host_process_needs_a_reboot() {
        for (namespace, mapped, expected) in [
            ("host", "/usr/lib/x86_64-linux-gnu/libssl.so.3 (deleted)", true),
            ("host", "/usr/lib/x86_64-linux-gnu/libssl.so.3", false),
            ("host", "/opt/castrum/runtime/a/lib/libc.so.6 (deleted)", false),
            ("pod", "/usr/lib/libssl.so.3 (deleted)", false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            for path in ["proc/1/ns", "proc/2/ns", "run"] {
                fs::create_dir_all(root.join(path)).unwrap();
            }
            symlink("host", root.join("proc/1/ns/pid")).unwrap();
            symlink(namespace, root.join("proc/2/ns/pid")).unwrap();
            fs::write(root.join("proc/2/maps"), format!("7f00-7f10 r-xp 0 08:01 12   {mapped}\n")).unwrap();

            request_reboot_if_replaced(root).unwrap();
            assert_eq!(root.join("run/reboot-required").exists(), expected, "{namespace} {mapped}");
        }
    }
}
