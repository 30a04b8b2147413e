//! Restores the kernel parameters that units have registered in [`SYSCTL_DIR`], for example after `sysctl --system`.

use std::fs::{self, DirEntry};
use std::path::PathBuf;
use std::time::Duration;

use castrum_model::manifest::SYSCTL_DIR;

use crate::paths::Paths;

const INTERVAL: Duration = Duration::from_secs(5);

/// Compares and restores the parameters until the node agent stops.
pub(crate) async fn enforce(paths: Paths) {
    loop {
        restore(&paths);
        tokio::time::sleep(INTERVAL).await;
    }
}

fn restore(paths: &Paths) {
    for file in entries(paths.at(SYSCTL_DIR)).flat_map(|unit| entries(unit.path())) {
        let name = file.file_name().to_string_lossy().into_owned();
        let parameter = paths.at(&format!("/proc/sys/{}", name.replace('.', "/")));

        // A unit removes its file before it changes a parameter. Reading in the opposite order never undoes that change.
        let Ok(found) = fs::read_to_string(&parameter) else { continue };
        let Ok(wanted) = fs::read_to_string(file.path()) else { continue };
        // An empty file is still being written. The kernel separates numbers with tabs.
        if wanted.is_empty() || found.split_whitespace().eq(wanted.split_whitespace()) {
            continue;
        }

        match fs::write(&parameter, &wanted) {
            Ok(()) => tracing::warn!(name, found = found.trim(), value = wanted.trim(), "restored a sysctl"),
            Err(error) => tracing::error!(name, %error, "failed to restore a sysctl"),
        }
    }
}

fn entries(directory: PathBuf) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_parameter_that_differs_from_its_complete_file_is_written() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::new(root.path());
        let unit = paths.at(SYSCTL_DIR).join("castrum-web");
        let kernel = paths.at("/proc/sys/net");
        fs::create_dir_all(&unit).unwrap();
        fs::create_dir_all(&kernel).unwrap();
        fs::write(unit.join("net.absent"), "1\n").unwrap();

        for (found, wanted, expected) in
            [("0\n", "1\n", "1\n"), ("1\t2\n", "1 2\n", "1\t2\n"), ("0\n", "", "0\n")]
        {
            fs::write(kernel.join("a"), found).unwrap();
            fs::write(unit.join("net.a"), wanted).unwrap();
            restore(&paths);
            assert_eq!(fs::read_to_string(kernel.join("a")).unwrap(), expected);
        }
        assert!(!kernel.join("absent").exists());
    }
}
