//! Runs the scripts that mount and grow disks against loop devices on this machine.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::{Command, Output};

use castrum_config::user_data::{BootDisk, DISKS_SCRIPT, GROW_SCRIPT};

/// A file-backed loop device that is detached on drop.
struct Device(String);

impl Device {
    fn attach(file: &Path, mib: u64) -> Self {
        fs::File::create(file).and_then(|result| result.set_len(mib << 20)).expect("a file");
        let result = Command::new("losetup")
            .args(["--find", "--show", "--partscan"])
            .arg(file)
            .output()
            .expect("losetup runs");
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
        format!("mount --make-rprivate / && python3 disks.py disks.json ./devices fstab {seconds} && {then}");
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

/// A directory with the scripts, in which each of `volumes` is to be mounted on `data-N`.
fn machine_with(volumes: &[&str]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let disks = volumes.iter().enumerate().map(|(index, volume)| BootDisk {
        volume: (*volume).to_owned(),
        mount: dir.path().join(format!("data-{index}")).display().to_string(),
    });
    let disks = serde_json::to_string(&disks.collect::<Vec<_>>()).expect("plain data");
    for (name, text) in [("disks.py", DISKS_SCRIPT), ("grow.py", GROW_SCRIPT), ("disks.json", &disks)] {
        fs::write(dir.path().join(name), text).expect("a file");
    }
    for name in ["devices", "azure/scsi1", "azure/data/by-lun", "sizes"] {
        fs::create_dir_all(dir.path().join(name)).expect("a directory");
    }
    dir
}

#[test]
fn volumes_are_found_by_the_link_names_of_every_cloud() {
    let uuid = "3f2a1c9e-77b0-4c1d-9a55-0e6f8d2b4a10";
    let volumes = [
        ("/subscriptions/s/disks/a", "azure/scsi1/lun0"),
        ("/subscriptions/s/disks/b", "azure/data/by-lun/1"),
        (
            "castrum-0123456789ab-1f3a-x-partner-1-1",
            "devices/scsi-0Google_PersistentDisk_castrum-0123456789ab-1f3a-x-partner-1-1",
        ),
        (
            "castrum-0123456789ab-1f3a-x-partner-1-10",
            "devices/google-castrum-0123456789ab-1f3a-x-partner-1-10",
        ),
        (uuid, "devices/virtio-3f2a1c9e-77b0-4c1d-9"),
    ];
    let dir = machine_with(&volumes.map(|(volume, _)| volume));
    let mut devices = Vec::new();
    for (index, (_, link)) in volumes.iter().enumerate() {
        devices.push(Device::attach(&dir.path().join(format!("image-{index}")), 8));
        symlink(&devices[index].0, dir.path().join(link)).expect("a link");
    }
    let mounted = run(dir.path(), "1", "for mount in data-*; do findmnt -no SOURCE $mount; done");
    let expected: Vec<_> = devices.iter().map(|device| device.0.as_str()).collect();
    assert_eq!(String::from_utf8_lossy(&mounted.stdout).lines().collect::<Vec<_>>(), expected);
}

/// Doubles the disk behind `data-0` while it is mounted, and asserts that the file system follows and keeps its data.
fn assert_grows(dir: &Path, device: &Device) {
    let script = format!(
        "size() {{ df --output=size -m data-0 | tail -1; }} && echo kept > data-0/word && \
         export PATH=$PWD/bin:$PATH && python3 grow.py sizes data-0 && before=$(size) && \
         truncate --size=800M image && losetup --set-capacity {} && python3 grow.py sizes data-0 && \
         echo $before $(size) && [ $(size) -gt $((before + 350)) ] && grep kept data-0/word",
        device.0
    );
    let grown = run(dir, "1", &script);
    assert!(grown.status.success(), "{}", output_text(&grown));
}

/// Growing a mounted ext4 file system needs `CAP_SYS_RESOURCE`, which containers lack. This `resize2fs` unmounts it first.
const OFFLINE_RESIZE: &str = "#!/bin/sh -e
umount data-0; e2fsck -fp $1; /sbin/resize2fs $1; mount $1 data-0
";

#[test]
fn new_volume_has_reflinks_and_grows() {
    let dir = machine_with(&["one"]);
    let device = Device::attach(&dir.path().join("image"), 400);
    symlink(&device.0, dir.path().join("devices/virtio-one")).expect("a link");

    let cloned = run(dir.path(), "1", "echo a > data-0/a && cp --reflink=always data-0/a data-0/b");
    assert!(cloned.status.success(), "{}", output_text(&cloned));
    assert_grows(dir.path(), &device);
}

#[test]
fn existing_ext4_file_system_is_kept_and_grows() {
    let dir = machine_with(&["one"]);
    let device = Device::attach(&dir.path().join("image"), 400);
    symlink(&device.0, dir.path().join("devices/virtio-one")).expect("a link");
    assert!(Command::new("mkfs.ext4").args(["-q", &device.0]).status().expect("mkfs runs").success());
    assert_eq!(output_text(&run(dir.path(), "1", "findmnt -no FSTYPE data-0")), "ext4\n");

    let capabilities = rustix::thread::capabilities(None).expect("the capabilities");
    if !capabilities.effective.contains(rustix::thread::CapabilitySet::SYS_RESOURCE) {
        let wrapper = dir.path().join("bin/resize2fs");
        fs::create_dir(dir.path().join("bin")).expect("a directory");
        fs::write(&wrapper, OFFLINE_RESIZE).expect("a file");
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("an executable");
    }
    assert_grows(dir.path(), &device);
}

/// A root disk has this layout.
#[test]
fn mounted_xfs_partition_grows_with_its_disk() {
    let dir = machine_with(&["one"]);
    let device = Device::attach(&dir.path().join("image"), 400);
    let script = format!(
        "echo , | sfdisk --quiet --label gpt {0} && partx --update {0} && mkfs.xfs -q {0}p1",
        device.0
    );
    let prepared = Command::new("sh").args(["-c", &script]).output().expect("`sh` runs");
    assert!(prepared.status.success(), "{}", output_text(&prepared));
    symlink(format!("{}p1", device.0), dir.path().join("devices/virtio-one")).expect("a link");
    assert_grows(dir.path(), &device);
}

#[test]
fn volume_is_mounted_and_keeps_its_data() {
    let dir = tempfile::tempdir().expect("a directory");
    let root = dir.path();
    let mount = dir.path().join("data");
    fs::create_dir(root.join("devices")).expect("a directory");
    fs::write(root.join("disks.py"), DISKS_SCRIPT).expect("the script");
    let disk = BootDisk { volume: "vol-0a1b2c".to_owned(), mount: mount.display().to_string() };
    fs::write(root.join("disks.json"), serde_json::to_vec(&[disk]).expect("plain data")).expect("a file");

    let missing = run(root, "1", "true");
    assert_eq!(missing.status.code(), Some(1), "{}", output_text(&missing));
    assert!(output_text(&missing).contains("cannot mount vol-0a1b2c on"), "{}", output_text(&missing));

    // This size is too small for XFS.
    let device = Device::attach(&root.join("image"), 8);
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
