//! Measures bare-metal installation: the imager's speed, and the installer's memory while it serves a rack.

use std::error::Error;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use castrum_imager::{HARDWARE_PATH, IMAGE_PATH, Install, Instruction, KernelArguments, required_disk_bytes};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// About the size of the node image.
const IMAGE_BYTES: u64 = 1 << 30;
const RUNS: usize = 5;

/// The fastest of several runs, in seconds.
#[derive(Debug, Clone, Copy)]
pub struct WriteTimes {
    /// The whole process, including the download over the loopback interface and the digest.
    pub imager: f64,
    /// `zstd -d | dd conv=fsync`.
    pub pipeline: f64,
}

/// Writes an image with the contents of `/usr` to a file, alternately with the imager and with standard tools.
pub fn write_times(imager: &Path) -> Outcome<WriteTimes> {
    // `/tmp` may be in memory.
    let dir = tempfile::tempdir_in("/var/tmp")?;
    let shell = |script: &str| run(Command::new("sh").args(["-ec", script]).current_dir(&dir));
    let digest = shell(&format!(
        "mkdir disks
        tar -c /usr 2>/dev/null | head -c {IMAGE_BYTES} >image
        truncate -s {IMAGE_BYTES} image
        printf 'label: gpt\\n,\\n' | /usr/sbin/sfdisk --quiet image
        zstd --quiet --rm image
        sync image.zst
        sha256sum image.zst | cut -c1-64"
    ))?;
    let install = Install {
        disk: "sda".to_owned(),
        image_sha256: digest.trim().to_owned(),
        image_bytes: IMAGE_BYTES,
        cluster: "bench".to_owned(),
        keep_partition_guids: false,
    };
    let base_url = serve(&Instruction::Install(install), dir.path().join("image.zst"))?;
    let arguments =
        KernelArguments { base_url, boot_mac: "52:54:00:00:00:01".to_owned(), address: None, vlan: None };

    let mut imager = Command::new(imager);
    imager.args(["simulate", "disks", &arguments.to_string()]);
    let mut pipeline = Command::new("sh");
    pipeline.args(["-c", "zstd -dc image.zst | dd of=disks/sda bs=1M iflag=fullblock conv=fsync,notrunc"]);
    let time = |command: &mut Command| -> Outcome<f64> {
        let disk = File::create(dir.path().join("disks/sda"))?;
        disk.set_len(required_disk_bytes(IMAGE_BYTES))?;
        disk.sync_all()?;
        let begun = Instant::now();
        run(command.current_dir(&dir))?;
        Ok(begun.elapsed().as_secs_f64())
    };
    let mut fastest = WriteTimes { imager: f64::INFINITY, pipeline: f64::INFINITY };
    for _ in 0..RUNS {
        fastest.imager = fastest.imager.min(time(&mut imager)?);
        fastest.pipeline = fastest.pipeline.min(time(&mut pipeline)?);
    }
    Ok(fastest)
}

/// Answers the imager's requests until this process exits. Returns the base URL.
fn serve(instruction: &Instruction, image: PathBuf) -> Outcome<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    let instruction = serde_json::to_vec(instruction)?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let instruction = instruction.clone();
            let image = image.clone();
            std::thread::spawn(move || answer(stream, &instruction, &image));
        }
    });
    Ok(format!("http://{address}"))
}

fn answer(mut stream: TcpStream, instruction: &[u8], image: &Path) -> io::Result<()> {
    let mut reader = BufReader::new(&stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let header: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let length = header.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    io::copy(&mut reader.take(length.unwrap_or(0)), &mut io::sink())?;
    stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n")?;
    match header.first().and_then(|line| line.split(' ').nth(1)) {
        Some(HARDWARE_PATH) => stream.write_all(instruction),
        Some(IMAGE_PATH) => {
            io::copy(&mut BufReader::with_capacity(1 << 20, File::open(image)?), &mut stream).map(drop)
        }
        _ => Ok(()),
    }
}

/// The peak resident memory of `castrum apply`, the `metal` provider and dnsmasq while `hosts` hosts are installed at
/// once, in MiB. Needs root.
pub fn installer_memory(castrum: &Path, hosts: u32) -> Outcome<f64> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("bench/rack-memory.sh");
    let kib: f64 = run(Command::new(script).arg(castrum).arg(hosts.to_string()))?.trim().parse()?;
    Ok(kib / 1024.0)
}

fn run(command: &mut Command) -> Outcome<String> {
    let output = command.output()?;
    if !output.status.success() {
        return Err(format!("{command:?} failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}
