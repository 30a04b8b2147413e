//! Tests downloads against a loopback HTTP server, conversions with `qemu-img`, and the seed with `blkid` and `mtools`.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread;

use castrum_image::{BuiltImage, DiskFile, DiskFormat, ImageCache, Recipe, Seed, Target, run, sha256_of};
use castrum_model::names::Digest;
use castrum_model::os::Architecture;
use castrum_provider::{Failure, FailureClass, ImageSource, ImageSpec, UserData};
use serde_json::json;
use tempfile::TempDir;

const DISK_BYTES: usize = 1 << 18;

/// A raw disk with a boot signature.
fn raw_disk() -> Vec<u8> {
    let mut disk: Vec<u8> = (0..=250).cycle().take(DISK_BYTES).collect();
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

/// How the server answers one request.
#[derive(Clone, Copy)]
enum Answer {
    Range,
    /// Sends half of the requested range, then closes the connection.
    Cut,
    IgnoreRange,
    Status(u16),
}

/// Serves [`raw_disk`].
struct Server {
    url: String,
    /// The first byte that each request asked for.
    offsets: Arc<Mutex<Vec<usize>>>,
}

impl Server {
    /// Gives the `answers` in order, and then refuses connections.
    fn start(answers: &'static [Answer]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!(
            "http://user:secret@{}/disk.raw?token=secret",
            listener.local_addr().expect("an address")
        );
        let offsets = Arc::<Mutex<Vec<usize>>>::default();
        let requested = Arc::clone(&offsets);
        thread::spawn(move || {
            for answer in answers {
                let (mut stream, _) = listener.accept().expect("a connection");
                let offset = read_offset(&stream);
                requested.lock().expect("no panic").push(offset);
                let disk = raw_disk();
                let (status, body) = match *answer {
                    Answer::Range | Answer::Cut => (206, &disk[offset..]),
                    Answer::IgnoreRange => (200, &disk[..]),
                    Answer::Status(status) => (status, &disk[..0]),
                };
                let head = format!("HTTP/1.1 {status} Test\r\nContent-Length: {}\r\n\r\n", body.len());
                let sent = if matches!(answer, Answer::Cut) { body.len() / 2 } else { body.len() };
                stream.write_all(&[head.as_bytes(), &body[..sent]].concat()).expect("sent");
            }
        });
        Self { url, offsets }
    }

    fn source(&self) -> ImageSource {
        ImageSource { location: self.url.clone(), sha256: Digest::of(&raw_disk()) }
    }

    fn offsets(&self) -> Vec<usize> {
        self.offsets.lock().expect("no panic").clone()
    }
}

fn read_offset(stream: &TcpStream) -> usize {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let offset = head.iter().find_map(|line| line.strip_circumfix("range: bytes=", '-')?.parse().ok());
    offset.unwrap_or_default()
}

/// A temporary directory that holds an image cache.
struct Host(TempDir);

impl Host {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn cache(&self) -> ImageCache {
        ImageCache::new(self.path("cache"))
    }

    fn disk(&self, source: ImageSource, format: DiskFormat) -> Result<DiskFile, Failure> {
        let spec = ImageSpec { source: Some(source), ..ImageSpec::of_release("debian-12") };
        self.cache().disk(&spec, Target::Vm, format, &|_| {})
    }

    fn download(&self, server: &Server) -> Result<DiskFile, Failure> {
        self.disk(server.source(), DiskFormat::RawZstd)
    }

    fn convert(&self, path: &Path, format: DiskFormat) -> Result<DiskFile, Failure> {
        let sha256 = sha256_of(path).expect("a digest");
        self.disk(ImageSource { location: path.display().to_string(), sha256 }, format)
    }

    fn write(&self, name: &str, contents: &[u8]) -> PathBuf {
        fs::write(self.path(name), contents).expect("written");
        self.path(name)
    }

    /// Runs a command in the directory, and returns its output.
    fn run(&self, command: &str) -> String {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("PATH=$PATH:/usr/sbin:/sbin; {command}")]).current_dir(self.0.path());
        run(&mut shell, "").expect("the command succeeds")
    }
}

#[track_caller]
fn assert_holds_the_disk(disk: &DiskFile) {
    let compressed = fs::read(&disk.path).expect("the file exists");
    assert!(zstd::decode_all(&compressed[..]).expect("zstd") == raw_disk());
    assert_eq!(disk.sha256, Digest::of(&compressed));
    assert_eq!(disk.disk_bytes, DISK_BYTES as u64);
}

#[track_caller]
fn assert_fails(result: Result<DiskFile, Failure>, class: FailureClass, expected: &str) {
    let failure = result.expect_err("a failure");
    assert_eq!(failure.class, class, "{failure:?}");
    assert!(failure.message.contains(expected) && !failure.message.contains("secret"), "{failure:?}");
}

#[test]
fn download_resumes_after_a_cut_connection() {
    let host = Host::new();
    let server = Server::start(&[Answer::Cut, Answer::Range]);
    assert_fails(host.download(&server), FailureClass::Transient, "failed to download the image `disk.raw`");
    assert_holds_the_disk(&host.download(&server).expect("a disk"));
    assert_eq!(server.offsets(), [0, DISK_BYTES / 2]);
}

#[test]
fn download_starts_over_if_the_server_ignores_ranges() {
    let host = Host::new();
    let server = Server::start(&[Answer::Cut, Answer::IgnoreRange]);
    assert!(host.download(&server).is_err());
    assert_holds_the_disk(&host.download(&server).expect("a disk"));
}

#[test]
fn only_server_errors_are_retried() {
    let host = Host::new();
    let server = Server::start(&[Answer::Status(404), Answer::Status(503)]);
    assert_fails(host.download(&server), FailureClass::Invalid, "404 Not Found");
    assert_fails(host.download(&server), FailureClass::Transient, "503");
}

#[test]
fn file_with_the_wrong_digest_is_refused_and_not_kept() {
    let host = Host::new();
    let server = Server::start(&[Answer::Range, Answer::Range]);
    let sha256 = Digest::of(b"another image");
    let local = host.write("disk.raw", &raw_disk()).display().to_string();
    for location in [&server.url, &server.url, &local] {
        let source = ImageSource { location: location.clone(), sha256: sha256.clone() };
        assert_fails(host.disk(source, DiskFormat::Qcow2), FailureClass::Invalid, "has the SHA-256 digest");
    }
    assert_eq!(server.offsets(), [0, 0]);
}

#[test]
fn concurrent_and_later_callers_share_one_download() {
    let host = Host::new();
    let server = Server::start(&[Answer::Range]);
    thread::scope(|scope| {
        for format in [DiskFormat::Qcow2, DiskFormat::RawZstd].repeat(3) {
            let host = &host;
            let server = &server;
            scope.spawn(move || host.disk(server.source(), format).expect("a disk"));
        }
    });
    let report = |activity: &str| panic!("a cached image needs no work: {activity}");
    assert_holds_the_disk(
        &host.cache().vendor_disk(&server.source(), DiskFormat::RawZstd, &report).expect("a disk"),
    );
    assert_eq!(server.offsets(), [0]);
}

#[test]
fn conversion_to_qcow2_and_back_keeps_the_contents() {
    let host = Host::new();
    let qcow2 = host.convert(&host.write("disk.raw", &raw_disk()), DiskFormat::Qcow2).expect("a disk");
    assert!(fs::read(&qcow2.path).expect("the file exists").starts_with(b"QFI"));
    assert_holds_the_disk(&host.convert(&qcow2.path, DiskFormat::RawZstd).expect("a disk"));
}

#[test]
fn incomplete_compressed_and_damaged_images_are_refused() {
    let host = Host::new();
    host.write("disk.raw", &raw_disk());
    host.run("qemu-img create -f qcow2 -b disk.raw -F raw overlay.qcow2");
    host.run(&format!(
        "qemu-img create -f qcow2 -o data_file={} split.qcow2 1M",
        host.path("data").display()
    ));
    host.write("disk.raw.zst", &zstd::encode_all(&raw_disk()[..], 0).expect("compressed"));
    host.write("damaged.qcow2", b"QFI\xfb and nothing else");
    for (name, expected) in [
        ("overlay.qcow2", "depends on a backing file"),
        ("split.qcow2", "external data file"),
        ("disk.raw.zst", "is neither a qcow2 file nor a raw disk"),
        ("damaged.qcow2", "cannot be read"),
    ] {
        assert_fails(host.convert(&host.path(name), DiskFormat::Qcow2), FailureClass::Invalid, expected);
    }
}

#[test]
fn export_has_valid_checksums_and_replaces_only_an_earlier_export() {
    let host = Host::new();
    let recipe = |target| Recipe::new("debian-12", Architecture::HOST, target).expect("a recipe");
    // Filling the cache avoids a build, which needs root and a mirror.
    for target in [Target::Vm, Target::Metal] {
        let cached = host.cache().locate(&recipe(target).digest());
        fs::create_dir_all(cached.raw_disk().parent().expect("a directory")).expect("created");
        let boot_files =
            [cached.kernel(), cached.initramfs(), cached.cd_bios_loader(), cached.cd_efi_partition()];
        for file in boot_files.into_iter().chain([cached.raw_disk(), cached.package_list()]) {
            fs::write(file, raw_disk()).expect("written");
        }
    }
    let out = host.path("out");
    let export = |target| host.cache().export(&recipe(target), &out, &|_| {});

    let image = export(Target::Metal).expect("an export");
    assert_eq!(host.run("cd out && sha256sum --check SHA256SUMS").lines().count(), 7);
    assert_holds_the_disk(&host.convert(&image.qcow2_disk().0, DiskFormat::RawZstd).expect("a disk"));
    assert!(BuiltImage::open(&out).expect("an imager").kernel().is_file());

    export(Target::Vm).expect("an export");
    assert_eq!(host.run("ls out"), "SHA256SUMS\ndisk.qcow2\ndisk.raw\npackages\n");
    assert!(BuiltImage::open(&out).is_err());

    let notes = host.write("out/notes.txt", b"mine");
    assert!(export(Target::Vm).expect_err("a refusal").message.contains("notes.txt"));
    assert!(notes.exists() && out.join("disk.raw").exists());
}

#[test]
fn empty_cache_neither_reads_nor_changes_the_shared_one() {
    let host = Host::new();
    let digest = Digest::of(b"recipe");
    let store = |cache: &ImageCache, packages: &str| {
        let path = cache.locate(&digest).package_list();
        assert!(!path.exists());
        fs::create_dir_all(path.parent().expect("a directory")).expect("created");
        fs::write(&path, packages).expect("written");
        path
    };

    let shared = store(&host.cache(), "old");
    let temporary = host.cache().with_empty(|empty| store(empty, "new"));
    assert_eq!(fs::read_to_string(shared).expect("the entry stays"), "old");
    assert!(!temporary.exists());
}

#[test]
fn seed_is_a_fat_volume_with_the_label_and_files_of_nocloud() {
    let host = Host::new();
    let user_data = UserData::new("#cloud-config\n{}\n".to_owned());
    let seed = Seed {
        instance_id: "i-1",
        hostname: "agents-1",
        user_data: Some(&user_data),
        network_config: json!({ "version": 2 }),
    };
    host.write("seed", &seed.to_volume().expect("a volume"));
    assert_eq!(
        host.run("blkid --probe --output value --match-tag LABEL --match-tag TYPE seed"),
        "CIDATA\nvfat\n"
    );
    let read = |name: &str| host.run(&format!("MTOOLS_SKIP_CHECK=1 mtype -i seed ::{name}"));
    assert_eq!(read("user-data"), user_data.expose());
    assert_eq!(read("meta-data"), r#"{"instance-id":"i-1","local-hostname":"agents-1"}"#);
    assert_eq!(read("network-config"), r#"{"version":2}"#);
}
