//! The image cache: one directory per entry, named after the digest of its input.
//!
//! An entry is filled in a temporary directory under a lock, and renamed when it is complete. Concurrent callers
//! therefore do the work once, and a killed process leaves nothing that looks complete.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use castrum_model::names::Digest;
use castrum_model::resource::{ImageSource, ImageSpec};
use castrum_provider::{Failure, FailureClass};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::host::{file_error, run, sha256_of};
use crate::{BuiltImage, Recipe, Reporter, Target, build, download};

/// A directory of images that all clusters of a host share. Any entry that is not in use can be deleted.
#[derive(Debug, Clone)]
pub struct ImageCache {
    dir: PathBuf,
}

/// The file format of a disk image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFormat {
    /// For hypervisors.
    Qcow2,
    /// A raw image compressed with zstd, for streaming to a physical disk.
    RawZstd,
}

impl DiskFormat {
    /// The file name extension, without the leading dot.
    pub fn extension(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::RawZstd => "raw.zst",
        }
    }
}

/// A disk image in the cache.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DiskFile {
    #[serde(skip)]
    pub path: PathBuf,
    /// The digest of the file as stored.
    pub sha256: Digest,
    /// The size of the disk that the image describes. A machine's root disk must be at least this large.
    pub disk_bytes: u64,
}

/// The fields of `qemu-img info --output=json` that matter here.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct ImageInfo {
    virtual_size: u64,
    backing_filename: Option<String>,
    #[serde(default)]
    format_specific: Value,
}

impl ImageInfo {
    /// Whether converting the image would read another file of this host into the disk.
    fn refers_to_another_file(&self) -> bool {
        self.backing_filename.is_some() || !self.format_specific["data"]["data-file"].is_null()
    }
}

impl Default for ImageCache {
    /// `$CASTRUM_IMAGE_CACHE` if set, `/var/cache/castrum/images` for root, and `~/.cache/castrum/images` otherwise.
    fn default() -> Self {
        let home = if rustix::process::geteuid().is_root() { None } else { std::env::home_dir() };
        let base = home.map_or_else(|| "/var/cache".into(), |home| home.join(".cache"));
        let configured = std::env::var_os("CASTRUM_IMAGE_CACHE");
        Self::new(configured.map_or_else(|| base.join("castrum/images"), PathBuf::from))
    }
}

impl ImageCache {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// Runs `work` with an empty cache on the same file system, which is deleted afterwards. The entries of this cache stay,
    /// because a provider may be using them.
    pub fn with_empty<T>(&self, work: impl FnOnce(&Self) -> T) -> T {
        let empty = Self::new(self.dir.join(format!(".temporary-{}", std::process::id())));
        // A killed process with the same id may have left the directory behind.
        let _ = fs::remove_dir_all(&empty.dir);
        let result = work(&empty);
        let _ = fs::remove_dir_all(&empty.dir);
        result
    }

    /// The location of the image whose recipe has `digest`. The image may not be built yet.
    pub fn locate(&self, digest: &Digest) -> BuiltImage {
        BuiltImage { dir: self.dir.join(digest.as_str()) }
    }

    /// Builds the image unless it is cached. Building needs root, `mmdebstrap`, and apt sources for the release.
    pub fn build(&self, recipe: &Recipe, report: Reporter<'_>) -> Result<BuiltImage, Failure> {
        let dir = self.entry(recipe.digest().as_str(), |dir| build::build(recipe, dir, report))?;
        Ok(BuiltImage { dir })
    }

    /// The disk image that `spec` describes: the vendor's file if it names one, and otherwise Debian built for `target`.
    pub fn disk(
        &self,
        spec: &ImageSpec,
        target: Target,
        format: DiskFormat,
        report: Reporter<'_>,
    ) -> Result<DiskFile, Failure> {
        if let Some(source) = &spec.source {
            return self.vendor_disk(source, format, report);
        }

        let recipe = Recipe::new(&spec.release, spec.architecture, target)?;
        self.convert(&recipe.digest(), format, report, || Ok(self.build(&recipe, report)?.raw_disk()))
    }

    /// A vendor's disk image. The file is downloaded if necessary, and always verified before it is converted.
    pub fn vendor_disk(
        &self,
        source: &ImageSource,
        format: DiskFormat,
        report: Reporter<'_>,
    ) -> Result<DiskFile, Failure> {
        self.convert(&source.sha256, format, report, || {
            if source.location.starts_with('/') {
                download::verify(Path::new(&source.location), source)?;
                return Ok(source.location.clone().into());
            }
            // The partial file is outside the entry, so that it survives a failure and the download can resume.
            let partial = self.dir.join(format!(".{}.partial", source.sha256));
            let dir = self.entry(source.sha256.as_str(), |dir| {
                download::download(source, &partial, report)?;
                fs::rename(&partial, dir.join("image")).map_err(file_error("rename", &partial))
            })?;
            Ok(dir.join("image"))
        })
    }

    /// Converts the file that `input` returns, unless the result is cached under `key`.
    fn convert(
        &self,
        key: &Digest,
        format: DiskFormat,
        report: Reporter<'_>,
        input: impl FnOnce() -> Result<PathBuf, Failure>,
    ) -> Result<DiskFile, Failure> {
        let name = format!("disk.{}", format.extension());
        let dir = self.entry(&format!("{key}.{}", format.extension()), |dir| {
            let input = input()?;
            let path = dir.join(&name);
            report(&format!("converting the image to {}", format.extension()));
            let disk_bytes = convert(&input, &path, format)?;
            let disk = DiskFile { sha256: sha256_of(&path)?, disk_bytes, path };
            let json = serde_json::to_vec(&disk).expect("a disk file serializes to JSON");
            fs::write(dir.join("disk.json"), json).map_err(file_error("write to", dir))
        })?;
        let metadata = dir.join("disk.json");
        let disk = fs::read(&metadata).and_then(|json| Ok(serde_json::from_slice::<DiskFile>(&json)?));
        let hint = format!("delete `{}` and try again", dir.display());
        let disk = disk.map_err(|error| file_error("read", &metadata)(error).with_hint(hint))?;
        Ok(DiskFile { path: dir.join(name), ..disk })
    }

    /// Returns the directory of the entry `name`. If the entry does not exist, `fill` creates its contents.
    pub(crate) fn entry(
        &self,
        name: &str,
        fill: impl FnOnce(&Path) -> Result<(), Failure>,
    ) -> Result<PathBuf, Failure> {
        let complete = self.dir.join(name);
        if complete.is_dir() {
            return Ok(complete);
        }

        fs::create_dir_all(&self.dir).map_err(file_error("create", &self.dir))?;
        let lock_path = self.dir.join(format!(".{name}.lock"));
        let lock = File::create(&lock_path).map_err(file_error("create", &lock_path))?;
        lock.lock().map_err(file_error("lock", &lock_path))?;

        if !complete.is_dir() {
            let work = self.dir.join(format!(".{name}.new"));
            if work.exists() {
                fs::remove_dir_all(&work).map_err(file_error("remove", &work))?;
            }
            fs::create_dir(&work).map_err(file_error("create", &work))?;
            fill(&work).inspect_err(|_| drop(fs::remove_dir_all(&work)))?;
            #[cfg(target_os = "linux")]
            rustix::fs::syncfs(&lock).map_err(|errno| file_error("sync", &work)(errno.into()))?;
            #[cfg(not(target_os = "linux"))]
            rustix::fs::sync();
            fs::rename(&work, &complete).map_err(file_error("rename", &work))?;
        }

        // Safe to remove only now: any process that locks a new file finds the complete entry.
        let _ = fs::remove_file(&lock_path);
        Ok(complete)
    }
}

/// Writes `input` to `output` in `format`, and returns the size of the disk in bytes.
fn convert(input: &Path, output: &Path, format: DiskFormat) -> Result<u64, Failure> {
    let input_format = detect_format(input)?;
    let info =
        run(Command::new("qemu-img").args(["info", "--output=json", "-f", input_format]).arg(input), "");
    // A damaged header stays damaged, so the engine must not retry.
    let info = info.map_err(|failure| match failure.class {
        FailureClass::Transient => unusable(input, &format!("cannot be read: {}", failure.message)),
        _ => failure,
    })?;
    let info = serde_json::from_str::<ImageInfo>(&info).map_err(|_| unusable(input, "has no known size"))?;
    if info.refers_to_another_file() {
        return Err(unusable(input, "depends on a backing file or an external data file"));
    }

    let qemu_convert = |to: &str, path: &Path| {
        run(Command::new("qemu-img").args(["convert", "-f", input_format, "-O", to]).args([input, path]), "")
    };
    match format {
        DiskFormat::Qcow2 => drop(qemu_convert("qcow2", output)?),
        DiskFormat::RawZstd if input_format == "raw" => {
            compress(input, output).map_err(file_error("write", output))?;
        }
        DiskFormat::RawZstd => {
            let raw = output.with_extension("");
            qemu_convert("raw", &raw)?;
            compress(&raw, output)
                .and_then(|()| fs::remove_file(&raw))
                .map_err(file_error("write", output))?;
        }
    }
    Ok(info.virtual_size)
}

pub(crate) fn compress(input: &Path, output: &Path) -> io::Result<()> {
    zstd::stream::copy_encode(File::open(input)?, File::create(output)?, zstd::DEFAULT_COMPRESSION_LEVEL)
}

/// Returns the `qemu-img` name of the file's format. `qemu-img` itself would take any unknown file for a raw image.
fn detect_format(path: &Path) -> Result<&'static str, Failure> {
    let mut sector = Vec::new();
    File::open(path)
        .and_then(|file| file.take(512).read_to_end(&mut sector))
        .map_err(file_error("read", path))?;
    if sector.starts_with(b"QFI\xfb") {
        Ok("qcow2")
    } else if sector.get(510..) == Some(&[0x55, 0xaa]) {
        Ok("raw")
    } else {
        Err(unusable(path, "is neither a qcow2 file nor a raw disk with a partition table"))
    }
}

fn unusable(path: &Path, problem: &str) -> Failure {
    Failure::invalid(format!("the image `{}` {problem}", path.display()))
        .with_hint("use a standalone qcow2 or raw file; unpack compressed files and archives first")
}
