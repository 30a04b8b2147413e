//! Unpacks packages and tarballs into a [`Tree`]. Ignores maintainer scripts and rejects entries that could
//! escape the tree.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bzip2::read::MultiBzDecoder;
use flate2::read::MultiGzDecoder;
use tar::{Entry, EntryType};
use zip::ZipArchive;

use super::tree::{EntryError, Tree};
use super::{Archive, ArtifactError, Result, paths};

/// How an archive's entry paths map to bundle paths.
#[derive(Clone, Copy)]
enum PathMapping<'a> {
    /// Paths are relative to the root of a Debian system.
    Debian,
    /// The archive's `strip`, `files` and `into` apply.
    Archive(&'a Archive),
}

/// Adds the files of the Debian package at `path`.
pub(crate) fn add_deb(tree: &mut Tree, package: &str, path: &Path) -> Result<()> {
    let mut command = Command::new("dpkg-deb");
    command.arg("--fsys-tarfile").arg(path).stdin(Stdio::null());
    add_stream(tree, package, Stream::from_program(command)?, PathMapping::Debian)
}

/// Adds the files of `archive`, which is stored at `path`: a `.conda` package, or a tar that is plain or
/// compressed with gzip, xz, bzip2 or zstd.
pub(crate) fn add_archive(tree: &mut Tree, package: &str, path: &Path, archive: &Archive) -> Result<()> {
    let unreadable = |source| ArtifactError::File { action: "read", path: path.to_owned(), source };
    let mut file = File::open(path).map_err(unreadable)?;
    let mut magic = Vec::new();
    file.by_ref().take(6).read_to_end(&mut magic).map_err(unreadable)?;
    file.rewind().map_err(unreadable)?;
    let mapping = PathMapping::Archive(archive);
    let stream = match magic.as_slice() {
        [b'P', b'K', 3, 4, ..] => return add_conda(tree, package, file, mapping),
        [0x1f, 0x8b, ..] => Stream::from_reader(MultiGzDecoder::new(file)),
        [b'B', b'Z', b'h', ..] => Stream::from_reader(MultiBzDecoder::new(file)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Stream::from_reader(zstd::Decoder::new(file).map_err(unreadable)?),
        [0xfd, b'7', b'z', b'X', b'Z', 0] => {
            let mut command = Command::new("xz");
            command.arg("-dc").stdin(file);
            Stream::from_program(command)?
        }
        _ => Stream::from_reader(file),
    };
    add_stream(tree, package, stream, mapping)
}

/// Adds the files of a `.conda` package, which is an uncompressed zip with the files in `pkg-*.tar.zst`
/// (conda's package specification).
fn add_conda(tree: &mut Tree, package: &str, file: File, mapping: PathMapping<'_>) -> Result<()> {
    let corrupt = |detail: String| ArtifactError::Corrupt { package: package.to_owned(), detail };
    let mut zip = ZipArchive::new(file).map_err(|error| corrupt(error.to_string()))?;
    let index = zip.file_names().position(|name| name.is_ok_and(|name| name.starts_with("pkg-")));
    let index = index.ok_or_else(|| corrupt("the zip file is not a conda package".to_owned()))?;
    let payload = zip.by_index(index).map_err(|error| corrupt(error.to_string()))?;
    let tar = zstd::Decoder::new(payload).map_err(|error| corrupt(error.to_string()))?;
    add_stream(tree, package, Stream::from_reader(tar), mapping)
}

/// An uncompressed tar stream, and the child process that produces it, if any.
struct Stream<'a> {
    reader: Box<dyn Read + 'a>,
    child: Option<ChildGuard>,
}

impl<'a> Stream<'a> {
    fn from_reader(reader: impl Read + 'a) -> Self {
        Self { reader: Box::new(reader), child: None }
    }

    fn from_program(mut command: Command) -> Result<Self> {
        let program = command.get_program().to_string_lossy().into_owned();
        let failed = |source| ArtifactError::Spawn { program, source };
        let spawned = command.env("LC_ALL", "C").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.map_err(failed)?;
        let reader = Box::new(child.stdout.take().expect("stdout is piped"));
        Ok(Self { reader, child: Some(ChildGuard(child)) })
    }

    /// Drains the stream so that the child process can exit. Returns an error message if reading or the
    /// process failed.
    fn finish(mut self) -> Option<String> {
        let drained = io::copy(&mut self.reader, &mut io::sink());
        let Some(mut child) = self.child.take() else { return drained.err().map(|error| error.to_string()) };
        child.wait_for_error()
    }
}

/// A child process that is killed on drop.
struct ChildGuard(Child);

impl ChildGuard {
    fn wait_for_error(&mut self) -> Option<String> {
        let mut stderr = String::new();
        if let Some(pipe) = self.0.stderr.take() {
            // If stderr is unreadable, the exit status is reported instead.
            let _ = pipe.take(4096).read_to_string(&mut stderr);
        }
        match self.0.wait() {
            Ok(status) if status.success() => None,
            Ok(status) if stderr.trim().is_empty() => Some(status.to_string()),
            Ok(_) => Some(stderr.trim().replace('\n', "; ")),
            Err(error) => Some(error.to_string()),
        }
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // Ignore both errors, which occur only if the process has already been reaped.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn add_stream(
    tree: &mut Tree,
    package: &str,
    mut stream: Stream<'_>,
    mapping: PathMapping<'_>,
) -> Result<()> {
    tree.begin(package);
    let detail = match add_entries(tree, package, &mut stream.reader, mapping) {
        Ok(()) => stream.finish(),
        Err(ArtifactError::Corrupt { detail, .. }) => {
            // For a truncated stream, the child's stderr is more informative than the tar reader's error.
            drop(stream.reader);
            stream.child.and_then(|mut child| child.wait_for_error()).or(Some(detail))
        }
        Err(error) => return Err(error),
    };
    detail.map_or(Ok(()), |detail| Err(ArtifactError::Corrupt { package: package.to_owned(), detail }))
}

fn add_entries(
    tree: &mut Tree,
    package: &str,
    reader: &mut dyn Read,
    mapping: PathMapping<'_>,
) -> Result<()> {
    let corrupt =
        |error: io::Error| ArtifactError::Corrupt { package: package.to_owned(), detail: error.to_string() };
    let mut archive = tar::Archive::new(reader);
    let mut members = 0_u64;
    for entry in archive.entries().map_err(corrupt)? {
        let mut entry = entry.map_err(corrupt)?;
        members += 1;
        if entry.header().entry_type() == EntryType::XGlobalHeader {
            continue;
        }
        let shown = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        add_entry(tree, &mut entry, mapping).map_err(|entry_error| match entry_error {
            EntryError::Read(error) => corrupt(error),
            EntryError::Spool(source) => ArtifactError::Spool { source },
            EntryError::Rule(why) => {
                ArtifactError::ForbiddenEntry { package: package.to_owned(), path: shown, why }
            }
            EntryError::Conflict(first) => {
                ArtifactError::Conflict { path: shown, first, second: package.to_owned() }
            }
        })?;
    }
    if members == 0 {
        return Err(corrupt(io::Error::other("the file contains no tar entries")));
    }
    Ok(())
}

fn add_entry(
    tree: &mut Tree,
    entry: &mut Entry<'_, impl Read>,
    mapping: PathMapping<'_>,
) -> Result<(), EntryError> {
    let Some(original) = mapping.path(&entry.path_bytes())? else { return Ok(()) };
    let path = mapping.bundle_path(&original);
    let is_debian = matches!(mapping, PathMapping::Debian);
    // An archive may hold hundreds of megabytes that the component does not keep, so those are not spooled.
    if !is_debian && !tree.includes(&path) {
        return Ok(());
    }
    let mode = entry.header().mode().map_err(EntryError::Read)?;
    match entry.header().entry_type() {
        // Skips top-level symlinks such as `bin -> usr/bin`, which every node already has.
        EntryType::Symlink if is_debian && path != original && !original.contains('/') => Ok(()),
        EntryType::Directory => tree.add_dir(path, mode),
        EntryType::Symlink => {
            let target = link_target(entry)?;
            let target = std::str::from_utf8(&target).map_err(|_| EntryError::Rule("is not UTF-8"))?;
            let destination = paths::destination(&original, target).map_err(EntryError::Rule)?;
            tree.add_link(path, mapping.bundle_path(&destination))
        }
        EntryType::Link => {
            let target = mapping.path(&link_target(entry)?)?;
            let target = target.ok_or(EntryError::Rule("is a hard link without a target"))?;
            let target = mapping.bundle_path(&target);
            if !is_debian && !tree.includes(&target) {
                return Err(EntryError::Rule("is a hard link to a file that `keep` omits"));
            }
            tree.add_hard_link(path, &target)
        }
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
            let size = entry.size();
            if tree.add_file(path, mode, entry)? == size {
                Ok(())
            } else {
                Err(EntryError::Read(io::ErrorKind::UnexpectedEof.into()))
            }
        }
        _ => Err(EntryError::Rule("is a device, a pipe or an unknown file type")),
    }
}

impl PathMapping<'_> {
    fn path(self, name: &[u8]) -> Result<Option<String>, EntryError> {
        let strip = match self {
            Self::Debian => 0,
            Self::Archive(archive) => archive.strip,
        };
        paths::normalize_entry_path(name, strip).map_err(EntryError::Rule)
    }

    fn bundle_path(self, path: &str) -> String {
        match self {
            Self::Debian => paths::merged_usr(path),
            Self::Archive(archive) => {
                let moved = archive.files.iter().find_map(|(to, from)| {
                    let rest = path.strip_prefix(from.as_str())?;
                    (rest.is_empty() || rest.starts_with('/')).then(|| format!("{to}{rest}"))
                });
                let path = moved.unwrap_or_else(|| path.to_owned());
                match &archive.into {
                    Some(directory) => format!("{directory}/{path}"),
                    None => path,
                }
            }
        }
    }
}

fn link_target(entry: &Entry<'_, impl Read>) -> Result<Vec<u8>, EntryError> {
    entry.link_name_bytes().map(Cow::into_owned).ok_or(EntryError::Rule("is a link without a target"))
}
