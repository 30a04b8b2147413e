//! Reads the image in an archive, as the parts that a registry stores. Nothing is extracted.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use castrum_artifacts::digest_of;
use castrum_input::limits::{ARCHIVE_HEADERS, IMAGE};
use castrum_model::names::Digest;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const ZSTD_MAGIC: [u8; 2] = [0x28, 0xb5];

/// The parts of an image, in the order in which a registry needs them. They stay readable if the archive is deleted.
pub(crate) struct ImageParts {
    pub(crate) blobs: Vec<Blob>,
    /// The entries of `root`, if that is an index.
    pub(crate) entries: Vec<Manifest>,
    pub(crate) root: Manifest,
}

impl ImageParts {
    pub(crate) fn digest(&self) -> Digest {
        Digest::of(&self.root.bytes)
    }
}

pub(crate) struct Manifest {
    pub(crate) media_type: String,
    pub(crate) bytes: Vec<u8>,
}

pub(crate) struct Blob {
    pub(crate) digest: Digest,
    pub(crate) content: Section,
}

/// A range of an open file.
pub(crate) struct Section {
    file: Arc<File>,
    offset: u64,
    pub(crate) size: u64,
}

impl Section {
    /// Only one section of a file can be read at a time.
    pub(crate) fn reader(&self) -> io::Result<impl Read> {
        let mut file = &*self.file;
        file.seek(SeekFrom::Start(self.offset))?;
        Ok(file.take(self.size))
    }

    fn document(&self) -> io::Result<Vec<u8>> {
        if self.size > MAX_DOCUMENT_BYTES {
            return Err(io::Error::other("one of its manifests is too large"));
        }
        let mut bytes = Vec::new();
        self.reader()?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn parse<T: DeserializeOwned>(&self) -> io::Result<T> {
        Ok(serde_json::from_slice(&self.document()?)?)
    }

    fn into_blob(self) -> io::Result<Blob> {
        let (digest, _) = digest_of(&mut self.reader()?)?;
        Ok(Blob { digest, content: self })
    }

    fn compress(&self) -> io::Result<Self> {
        let mut encoder = GzEncoder::new(tempfile::tempfile()?, Compression::fast());
        io::copy(&mut self.reader()?, &mut encoder)?;
        let file = encoder.finish()?;
        Ok(Self { size: file.metadata()?.len(), file: file.into(), offset: 0 })
    }
}

impl Blob {
    fn descriptor(&self, media_type: &str) -> Value {
        json!({ "mediaType": media_type, "digest": format!("sha256:{}", self.digest), "size": self.content.size })
    }
}

/// An entry of the `manifest.json` that `docker save` writes.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedImage {
    config: PathBuf,
    layers: Vec<PathBuf>,
}

/// An OCI manifest or index, or one of Docker's.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    media_type: Option<String>,
    config: Option<Descriptor>,
    #[serde(default)]
    layers: Vec<Descriptor>,
    #[serde(default)]
    manifests: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
}

impl Descriptor {
    fn path(&self) -> PathBuf {
        Path::new("blobs").join(self.digest.replace(':', "/"))
    }
}

struct Archive {
    file: Arc<File>,
    /// Where the content of each regular file is.
    ranges: BTreeMap<PathBuf, Range<u64>>,
    /// Older versions of Docker store a repeated layer as a symbolic link.
    links: BTreeMap<PathBuf, PathBuf>,
}

/// Reads the output of `docker save`, or an OCI archive.
pub(crate) async fn read_image(path: &Path) -> Result<ImageParts, Error> {
    let archive = path.to_owned();
    let parts =
        tokio::task::spawn_blocking(move || read_parts(&archive)).await.with_class(ErrorClass::Other)?;
    parts.map_err(|error| Error::usage(format!("cannot read the image in `{}`: {error}", path.display())))
}

/// Blocks while it compresses and hashes layers.
fn read_parts(path: &Path) -> io::Result<ImageParts> {
    let unknown =
        || io::Error::other("it is neither the uncompressed output of `docker save` nor an OCI archive");
    IMAGE.check(path.metadata()?.len())?;
    let archive = Archive::index(File::open(path)?)
        .map_err(|error| if error.kind() == io::ErrorKind::FileTooLarge { error } else { unknown() })?;

    // Docker also writes an index, which may name platforms whose layers it does not have.
    if let Ok(saved) = archive.section(Path::new("manifest.json")) {
        return archive.saved_image(&only(saved.parse()?)?);
    }
    let index: Document = archive.section(Path::new("index.json")).map_err(|_| unknown())?.parse()?;
    archive.oci_image(&only(index.manifests)?)
}

fn only<T>(mut images: Vec<T>) -> io::Result<T> {
    match images.len() {
        1 => Ok(images.remove(0)),
        count => Err(io::Error::other(format!("it has {count} images instead of one"))),
    }
}

/// Limits the bytes that are read and not skipped, because the `tar` crate reads a long name of any size into memory.
struct Headers<'a> {
    file: &'a File,
    size: u64,
}

impl Read for Headers<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.size > ARCHIVE_HEADERS.bytes {
            let message = format!("its list of files is larger than the limit of {ARCHIVE_HEADERS}");
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
        }
        self.file.read(buffer).inspect(|length| self.size += *length as u64)
    }
}

impl Seek for Headers<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

impl Archive {
    fn index(file: File) -> io::Result<Self> {
        let mut ranges = BTreeMap::new();
        let mut links = BTreeMap::new();
        for entry in tar::Archive::new(Headers { file: &file, size: 0 }).entries_with_seek()? {
            let entry = entry?;
            let path = normalize(&entry.path()?);
            if let Some(target) = entry.link_name()? {
                let is_relative = entry.header().entry_type().is_symlink();
                let target = if is_relative { path.with_file_name(&*target) } else { target.into_owned() };
                links.insert(path, normalize(&target));
            } else {
                ranges.insert(path, entry.raw_file_position()..entry.raw_file_position() + entry.size());
            }
        }
        Ok(Self { file: file.into(), ranges, links })
    }

    fn section(&self, path: &Path) -> io::Result<Section> {
        let path = normalize(path);
        let range = self.ranges.get(self.links.get(&path).unwrap_or(&path));
        let range = range.ok_or_else(|| io::Error::other(format!("it lacks the file {}", path.display())))?;
        Ok(Section { file: self.file.clone(), offset: range.start, size: range.end - range.start })
    }

    fn saved_image(&self, image: &SavedImage) -> io::Result<ImageParts> {
        let mut blobs = Vec::new();
        let mut layers = Vec::new();
        for path in &image.layers {
            let section = self.section(path)?;
            let mut magic = [0; 2];
            section.reader()?.read_exact(&mut magic)?;
            let (compressed, format) = match magic {
                GZIP_MAGIC => (section, "gzip"),
                ZSTD_MAGIC => (section, "zstd"),
                _ => (section.compress()?, "gzip"),
            };

            let blob = compressed.into_blob()?;
            layers.push(blob.descriptor(&format!("{OCI_LAYER}+{format}")));
            blobs.push(blob);
        }

        let config = self.section(&image.config)?.into_blob()?;
        let manifest = json!({ "schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config.descriptor(OCI_CONFIG), "layers": layers });
        blobs.push(config);
        let root = Manifest { media_type: OCI_MANIFEST.to_owned(), bytes: manifest.to_string().into_bytes() };
        Ok(ImageParts { blobs, entries: Vec::new(), root })
    }

    /// The manifests keep their bytes, and so their digests.
    fn oci_image(&self, root: &Descriptor) -> io::Result<ImageParts> {
        let mut blobs = Vec::new();
        let mut read = |descriptor: &Descriptor| {
            let bytes = self.section(&descriptor.path())?.document()?;
            let document: Document = serde_json::from_slice(&bytes)?;
            for blob in document.layers.iter().chain(&document.config) {
                blobs.push(self.section(&blob.path())?.into_blob()?);
            }

            let implied = if document.config.is_some() { OCI_MANIFEST } else { OCI_INDEX };
            let media_type = document.media_type.unwrap_or_else(|| implied.to_owned());
            io::Result::Ok((Manifest { media_type, bytes }, document.manifests))
        };

        let (root, children) = read(root)?;
        let entries = children.iter().map(|child| Ok(read(child)?.0)).collect::<io::Result<_>>()?;
        Ok(ImageParts { blobs, entries, root })
    }
}

/// Resolves `.` and `..` within the archive.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => {
                normal.pop();
            }
            _ => {}
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn oversized_archive_and_endless_name_are_refused_unread() {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::GNULongName);
        header.set_size(4 << 30);
        header.set_cksum();
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(header.as_bytes()).unwrap();

        for (size, expected) in [
            (5 << 30, "its list of files is larger than the limit of 16 MiB"),
            (IMAGE.bytes + 1, "it is larger than the limit of 128 GiB"),
        ] {
            file.as_file().set_len(size).unwrap();
            assert_eq!(read_parts(file.path()).err().unwrap().to_string(), expected);
        }
    }
}
