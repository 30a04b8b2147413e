//! Streams the image to the disk.
//!
//! Three threads download and hash, decompress, and write. The start of the image stays in memory until the digest
//! is verified and all other data is on the disk. Until then the disk counts as empty and cannot boot.

use std::fmt::Write as _;
use std::io::{self, PipeReader, PipeWriter, Read, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::Instant;

use castrum_imager::{Install, required_disk_bytes};
use gptman::GPT;
use sha2::{Digest as _, Sha256};

use crate::client::Client;
use crate::disk::{Device, HEAD_BYTES, MIB, buffer};
use crate::error::{Context as _, Error};
use crate::fat;
use crate::table::{self, SECTOR, SEED_BYTES};

/// The offset of the first partition entry in an MBR. The boot code and the disk signature precede it.
const MBR_ENTRIES: usize = 446;
/// Some BIOSes boot only a disk whose first MBR entry starts with this flag.
const MBR_ACTIVE: u8 = 0x80;

/// The first [`HEAD_BYTES`] of the image, with the partition table that was adapted to the disk.
struct Head {
    data: Vec<u8>,
    table: GPT,
}

/// Returns the number of the EFI system partition, if the image has one.
pub fn install(client: &Client, device: &Device, install: &Install) -> Result<Option<u32>, Error> {
    let required = required_disk_bytes(install.image_bytes.max(HEAD_BYTES));
    if device.size < required {
        let disk = device.name.clone();
        return Err(Error::TooSmall { disk, has: device.size / MIB, needs: required / MIB });
    }
    let mut seed = client.seed()?;
    if seed.len() > SEED_BYTES {
        return Err(Error::Protocol("a seed that is larger than 1 MiB"));
    }
    seed.resize(SEED_BYTES, 0);
    if device.sector_bytes != SECTOR {
        seed = fat::with_sector_size(seed, device.sector_bytes)
            .context("convert the seed to the disk's sector size")?;
    }

    client.log(format!("writing the image ({} MiB) to disk {}", install.image_bytes / MIB, device.name));
    let started = Instant::now();
    let image = client.image()?;
    let efi_partition = client.with_progress(install.image_bytes, |written| {
        let head = stream(image, device, install, written)?;
        device.write(table::seed_offset(device), &seed)?;
        device.sync()?;
        let efi_partition = table::efi_partition(&head.table).map(|(number, _)| number);
        commit(device, head).map(|()| efi_partition)
    })?;
    client.log(format!("wrote and verified the image in {:.1} s", started.elapsed().as_secs_f64()));
    Ok(efi_partition)
}

/// Writes all of the image except its head, and verifies its size and digest.
fn stream(
    image: impl Read + Send,
    device: &Device,
    install: &Install,
    written: &AtomicU64,
) -> Result<Head, Error> {
    let (compressed, pipe) = io::pipe().context("create a pipe")?;
    let _ = rustix::pipe::fcntl_setpipe_size(&pipe, 1 << 20);
    let (sender, chunks) = mpsc::sync_channel(2);
    thread::scope(|scope| {
        let downloader = scope.spawn(move || download(image, pipe));
        let decompressor = scope.spawn(move || decompress(compressed, &sender, install.image_bytes));
        // A stage stops without an error when the next one stops, so the first error here is the cause.
        let head = write(chunks, device, install, written)?;
        let digest = downloader.join().expect("the download does not panic")?;
        decompressor.join().expect("the decompression does not panic")?;
        if !digest.eq_ignore_ascii_case(&install.image_sha256) {
            let expected = &install.image_sha256;
            return Err(Error::CorruptImage(format!("its SHA-256 digest is {digest} instead of {expected}")));
        }
        head.ok_or(Error::UnsupportedImage("is empty"))
    })
}

/// Copies the image into `pipe`, and returns its hexadecimal digest.
fn download(mut image: impl Read, mut pipe: PipeWriter) -> Result<String, Error> {
    let mut hasher = Sha256::new();
    let mut data = vec![0; 128 << 10];
    loop {
        let length = image.read(&mut data).context("download the image")?;
        if length == 0 || pipe.write_all(&data[..length]).is_err() {
            break;
        }
        hasher.update(&data[..length]);
    }
    Ok(hasher.finalize().iter().fold(String::new(), |mut hex, byte| {
        let _ = write!(hex, "{byte:02x}");
        hex
    }))
}

/// Sends the image in chunks of [`HEAD_BYTES`], and never more than `image_bytes` in total.
fn decompress(compressed: PipeReader, chunks: &SyncSender<Vec<u8>>, image_bytes: u64) -> Result<(), Error> {
    let corrupt = |error: io::Error| Error::CorruptImage(error.to_string());
    let wrong_size = || Error::CorruptImage(format!("it does not decompress to {image_bytes} bytes"));
    let mut decoder = zstd::Decoder::new(compressed).context("start the decompression")?;
    let mut left = image_bytes;
    while left > 0 {
        let mut chunk = buffer(left.min(HEAD_BYTES));
        decoder.read_exact(&mut chunk).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => wrong_size(),
            _ => corrupt(error),
        })?;
        left -= chunk.len() as u64;
        if chunks.send(chunk).is_err() {
            return Ok(());
        }
    }
    if decoder.read(&mut [0]).map_err(corrupt)? > 0 {
        return Err(wrong_size());
    }
    Ok(())
}

/// Writes every chunk but the first. Changes nothing if the first chunk is missing or has no usable table.
fn write(
    chunks: Receiver<Vec<u8>>,
    device: &Device,
    install: &Install,
    written: &AtomicU64,
) -> Result<Option<Head>, Error> {
    let Ok(mut data) = chunks.recv() else { return Ok(None) };
    let table = table::adapt(&mut data, device, install)?;
    device.clear()?;
    let mut offset = data.len() as u64;
    for chunk in chunks {
        device.write(offset, &chunk)?;
        offset += chunk.len() as u64;
        written.store(offset, Ordering::Relaxed);
    }
    Ok(Some(Head { data, table }))
}

/// Writes the primary table first, because it names the owner, and the MBR last, because it makes the disk bootable.
fn commit(device: &Device, Head { data, mut table }: Head) -> Result<(), Error> {
    let action = format!("write the partition table of disk {}", device.name);
    let sector = device.sector_bytes;
    let primary = table::primary(sector);

    device.write(primary.start as u64, &data[primary.clone()])?;
    device.sync()?;
    device.write(primary.end as u64, &data[primary.end..])?;

    if sector != SECTOR
        && let Some((_, entry)) = table::efi_partition(&table)
    {
        let start = entry.starting_lba * sector;
        let volume = device.read(start..(entry.ending_lba + 1) * sector)?;
        let volume = fat::with_sector_size(volume, sector)
            .context("convert the EFI system partition to the disk's sector size")?;
        device.write(start, &volume)?;
    }

    device.write(0, &data[..MBR_ENTRIES])?;
    table.write_into(&mut &device.file).context(&action)?;
    device.sync()?;

    if data[MBR_ENTRIES] == MBR_ACTIVE {
        GPT::write_bootable_protective_mbr_into(&mut &device.file, sector).context(&action)?;
    } else {
        GPT::write_protective_mbr_into(&mut &device.file, sector).context(&action)?;
    }
    device.sync()
}
