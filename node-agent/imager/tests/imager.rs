//! Runs the imager on files and loop devices against a minimal provider, and inspects the result with `sfdisk` and `blkid`.

#![expect(clippy::unwrap_used, reason = "test helpers")]

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use castrum_imager::{
    Contents, EVENTS_PATH, Event, HARDWARE_PATH, Hardware, IMAGE_PATH, Install, Instruction, KernelArguments,
    SEED_PATH, StaticAddress, required_disk_bytes,
};
use serde_json::Value;
use tempfile::TempDir;

const MIB: usize = 1 << 20;
const IMAGE_BYTES: usize = 16 * MIB;
/// Not a whole number of MiB, like most real disks.
const DISK_BYTES: usize = 40 * MIB + 3 * 512;
const CLUSTER: &str = "0123456789ab";
const SEED: &[u8] = b"the seed";
/// As in Debian's cloud images, partition 1 is the last one on the disk.
const GPT: &str = "label: gpt\n1: start=4096, size=24576, name=root\n14: start=2048, size=2048, name=boot\n";

/// Runs a shell script with `path` as `$1`, and returns its output.
fn shell(script: &str, path: &Path) -> String {
    let script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
    let output = Command::new("sh").args(["-c", &script, "sh"]).arg(path).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{script}: {text}");
    text
}

/// `CARGO_BIN_EXE_castrum-imager` is not available, because `dash` runs the rustc wrapper and drops names with a hyphen.
fn program() -> PathBuf {
    PathBuf::from(env!("CARGO_TARGET_TMPDIR")).with_file_name("debug/castrum-imager")
}

fn partition_table(path: &Path) -> Value {
    serde_json::from_str::<Value>(&shell("sfdisk --json $1", path)).unwrap()["partitiontable"].take()
}

fn arguments(base_url: String) -> KernelArguments {
    KernelArguments { base_url, boot_mac: "52:54:00:AB:00:01".into(), address: None, vlan: None }
}

/// A host with the disk `sda`, and the image that its provider serves.
struct Fixture {
    dir: TempDir,
    compressed: Vec<u8>,
    seed: Vec<u8>,
    install: Install,
    /// The provider sends only this many bytes of the image.
    image_limit: usize,
    /// Kills the imager once it has written the part of the image that it received.
    kill: bool,
}

#[derive(Default)]
struct Outcome {
    hardware: Option<Hardware>,
    events: Vec<Event>,
    success: bool,
    console: String,
}

impl Outcome {
    #[track_caller]
    fn assert_done(&self) {
        assert!(self.success && self.events.last() == Some(&Event::Done), "{}", self.console);
    }

    #[track_caller]
    fn assert_failed(&self, text: &str) {
        let reported =
            matches!(self.events.last(), Some(Event::Failed { message, .. }) if message.contains(text));
        assert!(reported && !self.success && self.console.contains(text), "{}", self.console);
    }
}

impl Fixture {
    /// `layout` is an `sfdisk` script for the image.
    fn new(layout: &str) -> Self {
        Self::customized(layout, "true")
    }

    /// `script` changes the partitioned image, which is `$1`.
    fn customized(layout: &str, script: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("disks")).unwrap();
        let image = dir.path().join("image");
        shell(&format!("head -c {IMAGE_BYTES} /dev/urandom > $1; printf '{layout}' | sfdisk -q $1"), &image);
        shell(script, &image);
        let compressed = zstd::encode_all(File::open(&image).unwrap(), 1).unwrap();
        fs::write(image.with_extension("zst"), &compressed).unwrap();
        let install = Install {
            disk: "sda".into(),
            image_sha256: shell("sha256sum $1.zst", &image)[..64].to_owned(),
            image_bytes: IMAGE_BYTES as u64,
            cluster: CLUSTER.into(),
            keep_partition_guids: false,
        };
        let fixture =
            Self { dir, compressed, seed: SEED.to_vec(), install, image_limit: usize::MAX, kill: false };
        fixture.create_disk("sda", DISK_BYTES as u64);
        fixture
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }

    fn disk(&self, name: &str) -> PathBuf {
        self.dir.path().join("disks").join(name)
    }

    fn create_disk(&self, name: &str, bytes: u64) -> File {
        let file = File::create(self.disk(name)).unwrap();
        file.set_len(bytes).unwrap();
        file
    }

    fn install(&self) -> Outcome {
        self.run(&Instruction::Install(self.install.clone()))
    }

    /// The contents of every disk, as the imager reports them.
    fn contents(&self) -> Vec<Contents> {
        let outcome = self.run(&Instruction::Abort { reason: "inspected".into() });
        outcome.hardware.unwrap().disks.into_iter().map(|disk| disk.contents).collect()
    }

    fn run(&self, instruction: &Instruction) -> Outcome {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let mut imager = Command::new(program())
            .arg("simulate")
            .arg(self.dir.path().join("disks"))
            .arg(arguments(format!("http://{}/token", listener.local_addr().unwrap())).to_string())
            .env("PATH", "/usr/sbin:/sbin:/usr/bin")
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut outcome = Outcome::default();
        while imager.try_wait().unwrap().is_none() {
            match listener.accept() {
                Ok((stream, _)) => self.answer(&stream, instruction, &mut outcome, &mut imager),
                Err(_) => sleep(Duration::from_millis(5)),
            }
        }
        let output = imager.wait_with_output().unwrap();
        let console = String::from_utf8(output.stderr).unwrap();
        assert!(!console.contains("token"), "{console}");
        Outcome { success: output.status.success(), console, ..outcome }
    }

    fn answer(
        &self,
        mut stream: &TcpStream,
        instruction: &Instruction,
        outcome: &mut Outcome,
        imager: &mut Child,
    ) {
        let mut reader = BufReader::new(stream);
        let lines = reader.by_ref().lines().map(Result::unwrap);
        let header: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let length = header.iter().find_map(|line| line.strip_prefix("content-length: "));
        let request = reader.take(length.map_or(0, |length| length.parse().unwrap()));
        let path = header[0].split(' ').nth(1).unwrap().strip_prefix("/token").unwrap();
        let body = match path {
            HARDWARE_PATH => {
                outcome.hardware = Some(serde_json::from_reader(request).unwrap());
                serde_json::to_vec(instruction).unwrap()
            }
            EVENTS_PATH => {
                outcome.events.push(serde_json::from_reader(request).unwrap());
                Vec::new()
            }
            SEED_PATH => self.seed.clone(),
            IMAGE_PATH => self.compressed.clone(),
            other => panic!("unexpected request for {other}"),
        };
        write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len())
            .unwrap();
        // The imager closes the connection when it refuses the image.
        let _ = stream.write_all(&body[..body.len().min(self.image_limit)]);
        if self.kill && path == IMAGE_PATH {
            let image = fs::read(self.image()).unwrap();
            let deadline = Instant::now() + Duration::from_mins(1);
            while fs::read(self.disk("sda")).unwrap()[4 * MIB..8 * MIB] != image[4 * MIB..8 * MIB] {
                assert!(Instant::now() < deadline, "the imager wrote nothing");
                sleep(Duration::from_millis(20));
            }
            imager.kill().unwrap();
            imager.wait().unwrap();
        }
    }
}

/// A loop device with 4096-byte sectors. Needs root.
struct LoopDevice(PathBuf);

impl LoopDevice {
    /// Replaces the disk `sda`, and the seed with a real file system.
    fn attach(fixture: &mut Fixture) -> Self {
        let script = "cd $1; echo hello >user-data; mformat -C -T 2048 -v CIDATA -i seed && mcopy -i seed user-data :: \
            && rm disks/sda && truncate -s 40M backing && losetup --find --show --sector-size 4096 backing";
        let device = Self(shell(script, fixture.dir.path()).trim().into());
        std::os::unix::fs::symlink(&device.0, fixture.disk("sda")).unwrap();
        fixture.seed = fs::read(fixture.dir.path().join("seed")).unwrap();
        device
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        shell("losetup --detach $1", &self.0);
    }
}

fn node() -> Contents {
    Contents::Node { cluster: CLUSTER.into() }
}

#[test]
fn install_writes_the_image_grows_the_last_partition_and_adds_the_seed() {
    let fixture = Fixture::new(GPT);
    fixture.install().assert_done();

    let path = fixture.disk("sda");
    let disk = fs::read(&path).unwrap();
    let image = fs::read(fixture.image()).unwrap();
    assert_eq!(disk.len(), DISK_BYTES);
    assert!(disk[..446] == image[..446] && disk[34 * 512..IMAGE_BYTES] == image[34 * 512..]);
    assert!(disk[38 * MIB..].starts_with(SEED));
    let verdict = shell("sfdisk --verify $1", &path);
    assert!(verdict.contains("No errors detected") && !verdict.contains("GPT"), "{verdict}");
    assert_eq!(shell("blkid -p -o value -s PTTYPE $1", &path), "gpt\n");
    let table = partition_table(&path);
    let describe = |entry: &Value| format!("{} {}+{}", entry["name"], entry["start"], entry["size"]);
    let partitions: Vec<_> = table["partitions"].as_array().unwrap().iter().map(describe).collect();
    assert_eq!(
        partitions,
        [r#""root" 4096+73728"#, r#""castrum:0123456789ab" 77824+2048"#, r#""boot" 2048+2048"#]
    );
    assert_eq!(fixture.contents(), [node()]);
}

#[test]
fn partition_table_and_fat_volumes_are_converted_for_a_4kn_disk() {
    let mut fixture = Fixture::customized(
        "label: gpt\nstart=4096, size=8192, type=U\nstart=12288, size=16385\n",
        "mformat -C -T 8192 -v EFI -N 12345678 -i $1.efi && mmd -i $1.efi EFI && echo hello >$1.txt \
        && mcopy -i $1.efi $1.txt ::EFI/loader && dd if=$1.efi of=$1 bs=1M seek=2 conv=notrunc",
    );
    let device = LoopDevice::attach(&mut fixture);
    fixture.install().assert_done();

    let verdict = shell("sfdisk --verify $1", &device.0);
    assert!(verdict.contains("No errors detected") && !verdict.contains("GPT"), "{verdict}");
    assert_eq!(shell("partx -g -o START,SIZE $1 | xargs", &device.0), "4096 4M 12288 32M 77824 1M\n");
    assert!(
        fs::read(&device.0).unwrap()[6 * MIB..IMAGE_BYTES] == fs::read(fixture.image()).unwrap()[6 * MIB..]
    );
    for (offset, identity, file) in
        [("2M", "UUID=1234-5678", "EFI/loader"), ("38M", "LABEL=CIDATA", "user-data")]
    {
        let found = shell(&format!("blkid -p -o export -O {offset} $1"), &device.0);
        assert!(found.contains(identity) && found.contains("\nBLOCK_SIZE=4096"), "{found}");
        let read = format!("MTOOLS_SKIP_CHECK=1 mtype -i $1/backing@@{offset} ::{file}");
        assert_eq!(shell(&read, fixture.dir.path()), "hello\n");
    }
    assert_eq!(fixture.contents(), [node()]);

    fixture.run(&Instruction::Erase { disk: "sda".into() }).assert_done();
    assert_eq!(fixture.contents(), [Contents::Empty]);
}

#[test]
fn image_that_cannot_boot_from_a_4kn_disk_is_refused() {
    let unaligned = "label: gpt\nstart=2049, size=2048, type=U\nstart=8192\n";
    for (layout, cause) in [(GPT, "no EFI system partition"), (unaligned, "not aligned")] {
        let mut fixture = Fixture::new(layout);
        let device = LoopDevice::attach(&mut fixture);
        fixture.install().assert_failed(cause);
        shell("cmp -n 40M $1 /dev/zero", &device.0);
    }
}

#[test]
fn partition_guids_are_replaced_unless_the_instruction_keeps_them() {
    let mut fixture = Fixture::new(GPT);
    let original = partition_table(&fixture.image());
    for keep in [false, true] {
        fixture.install.keep_partition_guids = keep;
        fixture.install().assert_done();
        let table = partition_table(&fixture.disk("sda"));
        assert_ne!(table["id"], original["id"]);
        assert_eq!(table["partitions"][0]["uuid"] == original["partitions"][0]["uuid"], keep);
    }
}

#[test]
fn disk_is_empty_only_if_its_start_and_end_are_zero() {
    let fixture = Fixture::new(GPT);
    for (name, offset) in [("sdb", 4 * MIB - 1), ("sdc", DISK_BYTES - MIB), ("sdd", 4 * MIB)] {
        fixture.create_disk(name, DISK_BYTES as u64).write_all_at(&[1], offset as u64).unwrap();
    }
    fixture.create_disk("sde", DISK_BYTES as u64);
    shell("echo 'label: gpt' | sfdisk -q $1", &fixture.disk("sde"));
    fixture.create_disk("sdf", DISK_BYTES as u64);
    shell("mkswap $1", &fixture.disk("sdf"));
    let unknown = "data of an unknown type";
    assert_eq!(
        fixture.contents().iter().map(Contents::to_string).collect::<Vec<_>>(),
        ["no data", unknown, unknown, "no data", "a gpt partition table", "data of type swap"]
    );
}

#[test]
fn corrupt_image_leaves_an_empty_disk() {
    let mut fixture = Fixture::new(GPT);
    fixture.install().assert_done();
    fixture.compressed[9 * MIB] ^= 1;
    fixture.install().assert_failed("the image is corrupt");
    assert_eq!(fixture.contents(), [Contents::Empty]);
}

#[test]
fn image_of_another_size_than_announced_is_refused() {
    let mut fixture = Fixture::new(GPT);
    for bytes in [IMAGE_BYTES - 512, IMAGE_BYTES + 512] {
        fixture.install.image_bytes = bytes as u64;
        fixture.install().assert_failed("does not decompress to");
        assert_eq!(fixture.contents(), [Contents::Empty]);
    }
}

#[test]
fn interrupted_download_leaves_an_empty_disk() {
    let fixture = Fixture { image_limit: 10 * MIB, ..Fixture::new(GPT) };
    fixture.install().assert_failed("failed to download the image");
    assert_eq!(fixture.contents(), [Contents::Empty]);
}

#[test]
fn killed_install_leaves_an_empty_disk() {
    let fixture = Fixture { image_limit: 10 * MIB, kill: true, ..Fixture::new(GPT) };
    fs::write(fixture.disk("sda"), vec![1; DISK_BYTES]).unwrap();
    assert!(!fixture.install().success);
    assert_eq!(fixture.contents(), [Contents::Empty]);
}

#[test]
fn image_without_a_gpt_is_refused_before_the_disk_changes() {
    let fixture = Fixture::new("label: dos\n,\n");
    fs::write(fixture.disk("sda"), vec![1; DISK_BYTES]).unwrap();
    fixture.install().assert_failed("the image has no supported partition table");
    assert!(fs::read(fixture.disk("sda")).unwrap() == vec![1; DISK_BYTES]);
}

#[test]
fn disk_must_have_the_required_size() {
    let fixture = Fixture::new(GPT);
    let required = required_disk_bytes(IMAGE_BYTES as u64);
    fixture.create_disk("sda", required - 512);
    fixture.install().assert_failed("disk sda is too small: it has 17 MiB and the image needs 18 MiB");
    fixture.create_disk("sda", required);
    fixture.install().assert_done();
}

#[test]
fn only_a_reported_disk_is_written() {
    let fixture = Fixture::new(GPT);
    fixture
        .run(&Instruction::Erase { disk: "../image".into() })
        .assert_failed("the host has no disk `../image`");
}

#[test]
fn erase_zeroes_one_whole_disk() {
    let fixture = Fixture::new(GPT);
    fixture.install().assert_done();
    fs::copy(fixture.disk("sda"), fixture.disk("sdb")).unwrap();
    fixture.run(&Instruction::Erase { disk: "sda".into() }).assert_done();
    assert!(fs::read(fixture.disk("sda")).unwrap() == vec![0; DISK_BYTES]);
    assert_eq!(fixture.contents(), [Contents::Empty, node()]);
}

#[test]
fn disk_keeps_its_owner_while_only_the_primary_table_is_left() {
    let fixture = Fixture::new(GPT);
    fixture.install().assert_done();
    let table = fs::read(fixture.disk("sda")).unwrap()[512..34 * 512].to_vec();
    fixture.create_disk("sda", DISK_BYTES as u64).write_all_at(&table, 512).unwrap();
    assert_eq!(fixture.contents(), [node()]);
}

#[test]
fn abort_prints_the_reason_and_sends_no_event() {
    let outcome = Fixture::new(GPT).run(&Instruction::Abort { reason: "two disks match".into() });
    assert!(!outcome.success && outcome.events.is_empty() && outcome.console.contains("two disks match"));
    let hardware = outcome.hardware.unwrap();
    assert_eq!(hardware.macs, ["52:54:00:ab:00:01"]);
    assert!(hardware.address.is_loopback() && hardware.memory_bytes > 0);
}

#[test]
fn kernel_arguments_are_parsed_as_rendered() {
    let dhcp = arguments("http://10.0.0.1:8080/token".into());
    let address = StaticAddress { address: "10.0.1.7/24".parse().unwrap(), gateway: "10.0.1.1".parse().ok() };
    let fixed = KernelArguments { address: Some(address), vlan: Some(20), ..dhcp.clone() };
    for arguments in [dhcp, fixed] {
        assert_eq!(format!("BOOT_IMAGE=/vmlinuz {arguments}\n").parse(), Ok(arguments));
    }
    let error = "castrum.url=u castrum.mac=m castrum.vlan=x".parse::<KernelArguments>().unwrap_err();
    assert_eq!(error.to_string(), "the kernel argument `castrum.vlan` is missing or invalid");
}
