//! Runs the first-boot disk script against loop devices on this machine.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

use castrum_config::user_data::{BootDisk, DISKS_SCRIPT};

/// A file-backed loop device that is detached on drop.
struct Device(String);

impl Device {
    fn attach(file: &Path) -> Self {
        fs::File::create(file).and_then(|result| result.set_len(32 << 20)).expect("a file");
        let result =
            Command::new("losetup").args(["--find", "--show"]).arg(file).output().expect("losetup runs");
        assert!(result.status.success(), "{}", String::from_utf8_lossy(&result.stderr));
        Self(String::from_utf8_lossy(&result.stdout).trim().to_owned())
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // The mount namespaces have ended, so the device is no longer in use.
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

/// Runs the script and then the shell command `then`, in a temporary mount namespace.
fn run(dir: &Path, seconds: &str, then: &str) -> Output {
    let script =
        format!("mount --make-rprivate / && python3 disks.py disks.json devices fstab {seconds} && {then}");
    Command::new("unshare")
        .args(["--mount", "sh", "-c", &script])
        .current_dir(dir)
        .output()
        .expect("unshare runs")
}

fn output_text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// The start of a disk with an MBR, one partition and no file system.
fn partitions() -> Vec<u8> {
    let mut disk = vec![0; 4 << 20];
    disk[446 + 4] = 0x83;
    disk[446 + 8..446 + 16].copy_from_slice(&[0, 8, 0, 0, 0, 32, 0, 0]);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

#[test]
fn volume_is_mounted_and_keeps_its_data() {
    let dir = tempfile::tempdir().expect("a directory");
    let (root, mount) = (dir.path(), dir.path().join("data"));
    fs::create_dir(root.join("devices")).expect("a directory");
    fs::write(root.join("disks.py"), DISKS_SCRIPT).expect("the script");
    let disk = BootDisk { volume: "vol-0a1b2c".to_owned(), mount: mount.display().to_string() };
    fs::write(root.join("disks.json"), serde_json::to_vec(&[disk]).expect("plain data")).expect("a file");

    let missing = run(root, "1", "true");
    assert_eq!(missing.status.code(), Some(1), "{}", output_text(&missing));
    assert!(output_text(&missing).contains("cannot mount vol-0a1b2c on"), "{}", output_text(&missing));

    let device = Device::attach(&root.join("image"));
    let link = "devices/nvme-Amazon_Elastic_Block_Store_vol0a1b2c";
    symlink(&device.0, root.join(link)).expect("a link");
    let first = run(root, "5", "mountpoint data && echo kept > data/word");
    assert!(first.status.success(), "{}", output_text(&first));
    let again = run(root, "5", "cat data/word");
    assert!(again.status.success() && output_text(&again).contains("kept"), "{}", output_text(&again));
    let fstab = fs::read_to_string(root.join("fstab")).expect("a file");
    assert_eq!(fstab.lines().count(), 1, "{fstab}");
    assert!(fstab.contains(" ext4 defaults,nofail "), "{fstab}");

    // A disk with other content is left untouched.
    fs::write(&device.0, partitions()).expect("the device can be written");
    let other = run(root, "5", "true");
    assert_eq!(other.status.code(), Some(1), "{}", output_text(&other));
    assert!(output_text(&other).contains("was not formatted"), "{}", output_text(&other));
}
