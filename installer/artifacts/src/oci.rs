//! Packs files as a container image, reproducibly. The archive follows "OCI Image Layout" of the OCI Image Format
//! Specification 1.1.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use castrum_config::stack::OciImage;
use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use castrum_model::os::Architecture;
use castrum_model::package::LockedPackage;
use serde_json::{Value, json};
use tar::{Builder, EntryType};

use super::cache::{Staging, digest_of};
use super::tree::{Node, Spool};
use super::{ArtifactError, Cache, Result, pack};

/// The path of the archive in a bundle.
pub(crate) const FILE_NAME: &str = "image.tar";

const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const TAR_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
const ZSTD_LAYER: &str = "application/vnd.oci.image.layer.v1.tar+zstd";

const USER: &str = "10001:10001";
const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\napp:x:10001:10001:app:/tmp:/bin/sh\n";
const GROUP: &str = "root:x:0:\napp:x:10001:\n";

/// A container image for one or more architectures.
#[derive(Debug, Default)]
pub struct ContainerImage {
    platforms: BTreeMap<Architecture, PlatformImage>,
}

/// The image for one architecture: any number of cached bundles as its lower layers, and a top layer in memory.
#[derive(Debug)]
struct PlatformImage {
    lower_layers: Vec<CachedLayer>,
    /// An uncompressed tar.
    top_layer: Vec<u8>,
    config: Vec<u8>,
    manifest: Vec<u8>,
}

#[derive(Debug)]
struct CachedLayer {
    path: PathBuf,
    blob: Blob,
    /// The digest of the uncompressed tar.
    diff_id: Digest,
}

/// An OCI archive in a temporary file, which is removed on drop.
#[derive(Debug)]
pub struct ImageArchive {
    path: PathBuf,
    _staging: Staging,
}

impl AsRef<Path> for ImageArchive {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

impl ContainerImage {
    /// Adds the image of a package: the cached bundles `layers`, lowest first, and a layer with the files that every such
    /// image has. That layer lists `packages`. It is on top, so that images can share their unpacked lower layers.
    pub fn with_layers(
        mut self,
        architecture: Architecture,
        cache: &Cache,
        layers: &[Blob],
        packages: &[LockedPackage],
    ) -> Result<Self> {
        let lower_layers = layers.iter().map(|blob| CachedLayer::new(cache, blob)).collect::<Result<_>>()?;
        let top_layer = common_layer(packages).expect("a tar with valid paths can be written to memory");
        let process = json!({ "Env": [PATH], "User": USER });
        self.platforms
            .insert(architecture, PlatformImage::new(architecture, lower_layers, top_layer, &process));
        Ok(self)
    }

    /// The digest of the manifest, by which registries identify the image.
    pub fn digest(&self) -> Digest {
        Digest::of(&self.root_manifest().1)
    }

    /// The media type and the content of the only manifest, or else of the index of all manifests.
    fn root_manifest(&self) -> (&'static str, Vec<u8>) {
        if let [only] = self.platforms.values().collect::<Vec<_>>()[..] {
            return (MANIFEST, only.manifest.clone());
        }
        let manifests = self.platforms.iter().map(|(architecture, image)| {
            let mut manifest = descriptor(MANIFEST, &blob_of(&image.manifest));
            manifest["platform"] = json!({ "architecture": architecture, "os": "linux" });
            manifest
        });
        let index =
            json!({ "manifests": manifests.collect::<Value>(), "mediaType": INDEX, "schemaVersion": 2 });
        (INDEX, index.to_string().into_bytes())
    }

    /// Writes an archive from which a container runtime imports the image as `name`.
    pub fn archive(&self, cache: &Cache, name: &str) -> Result<ImageArchive> {
        let staging = cache.staging()?;
        let path = staging.path().join(FILE_NAME);
        let write = || self.write(name, BufWriter::with_capacity(1 << 18, File::create(&path)?))?.flush();
        write().map_err(ArtifactError::file("write", &path))?;
        Ok(ImageArchive { path, _staging: staging })
    }

    fn write<W: Write>(&self, name: &str, out: W) -> io::Result<W> {
        let mut tar = Builder::new(out);
        let (media_type, root) = self.root_manifest();

        let mut written = BTreeSet::new();
        for image in self.platforms.values() {
            for layer in &image.lower_layers {
                if written.insert(layer.blob.digest.clone()) {
                    add_blob(&mut tar, &layer.blob, File::open(&layer.path)?)?;
                }
            }
            for bytes in [&image.top_layer, &image.config, &image.manifest, &root] {
                let blob = blob_of(bytes);
                if written.insert(blob.digest.clone()) {
                    add_blob(&mut tar, &blob, bytes.as_slice())?;
                }
            }
        }

        let mut manifest = descriptor(media_type, &blob_of(&root));
        manifest["annotations"] = json!({ "io.containerd.image.name": name });
        let index = json!({ "manifests": [manifest], "schemaVersion": 2 });
        add_file(&mut tar, "index.json", &index.to_string())?;
        add_file(&mut tar, "oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#)?;
        tar.into_inner()
    }
}

impl PlatformImage {
    fn new(
        architecture: Architecture,
        lower_layers: Vec<CachedLayer>,
        top_layer: Vec<u8>,
        process: &Value,
    ) -> Self {
        let top = blob_of(&top_layer);
        let diff_ids = lower_layers.iter().map(|layer| &layer.diff_id).chain([&top.digest]);
        let diff_ids: Vec<_> = diff_ids.map(|digest| format!("sha256:{digest}")).collect();
        let rootfs = json!({ "diff_ids": diff_ids, "type": "layers" });
        let config =
            json!({ "architecture": architecture, "config": process, "os": "linux", "rootfs": rootfs });
        let config = config.to_string().into_bytes();
        let layers = lower_layers.iter().map(|layer| descriptor(ZSTD_LAYER, &layer.blob));
        let layers: Vec<_> = layers.chain([descriptor(TAR_LAYER, &top)]).collect();
        let manifest = json!({
            "config": descriptor(CONFIG, &blob_of(&config)),
            "layers": layers,
            "mediaType": MANIFEST,
            "schemaVersion": 2,
        });
        Self { lower_layers, top_layer, config, manifest: manifest.to_string().into_bytes() }
    }
}

impl CachedLayer {
    fn new(cache: &Cache, blob: &Blob) -> Result<Self> {
        let path = cache.blob_path(&blob.digest);
        let key = Digest::of_json(&("diff id", &blob.digest));
        if let Some(diff_id) = cache.cached_result(&key) {
            return Ok(Self { path, blob: blob.clone(), diff_id });
        }
        let hash = || digest_of(&mut zstd::Decoder::new(File::open(&path)?)?);
        let (diff_id, _) = hash().map_err(ArtifactError::file("read", &path))?;
        cache.record_result(&key, &diff_id)?;
        Ok(Self { path, blob: blob.clone(), diff_id })
    }
}

/// Returns the archive of an image whose only layer holds `nodes`. The layer is not compressed, because the
/// bundle is.
pub(crate) fn archive(
    image: &OciImage,
    architecture: Architecture,
    nodes: &BTreeMap<String, Node>,
    spool: &Spool,
) -> io::Result<Vec<u8>> {
    let layer = pack::write_tar(nodes, spool, Vec::new(), &mut |_| Ok(()))?;
    let process = json!({ "Entrypoint": image.entrypoint, "Env": [PATH], "User": image.user });
    let platforms = [(architecture, PlatformImage::new(architecture, Vec::new(), layer, &process))].into();
    ContainerImage { platforms }.write(&image.name, Vec::new())
}

/// The files that the image of every package has. Any change to them changes the digests that lock files pin.
fn common_layer(packages: &[LockedPackage]) -> io::Result<Vec<u8>> {
    let mut tar = Builder::new(Vec::new());
    let mut add_dir = |path: &str, mode| {
        tar.append_data(&mut pack::header(EntryType::Directory, mode, 0)?, format!("{path}/"), io::empty())
    };
    add_dir("tmp", 0o1777)?;
    for path in
        ["etc", "usr", "usr/bin", "usr/lib", "usr/lib64", "usr/sbin", "usr/share", "usr/share/castrum"]
    {
        add_dir(path, 0o755)?;
    }
    for path in ["bin", "lib", "lib64", "sbin"] {
        tar.append_link(&mut pack::header(EntryType::Symlink, 0o777, 0)?, path, format!("usr/{path}"))?;
    }
    add_file(&mut tar, "etc/group", GROUP)?;
    add_file(&mut tar, "etc/passwd", PASSWD)?;
    let list = packages.iter().map(|LockedPackage { name, version, sha256, .. }| {
        json!({ "name": name, "sha256": sha256, "version": version })
    });
    add_file(&mut tar, "usr/share/castrum/packages.json", &list.collect::<Value>().to_string())?;
    tar.into_inner()
}

fn blob_of(bytes: &[u8]) -> Blob {
    Blob { digest: Digest::of(bytes), size: bytes.len() as u64 }
}

fn descriptor(media_type: &str, blob: &Blob) -> Value {
    json!({ "digest": format!("sha256:{}", blob.digest), "mediaType": media_type, "size": blob.size })
}

fn add_blob(tar: &mut Builder<impl Write>, blob: &Blob, content: impl Read) -> io::Result<()> {
    let mut header = pack::header(EntryType::Regular, 0o644, blob.size)?;
    tar.append_data(&mut header, format!("blobs/sha256/{}", blob.digest), content)
}

fn add_file(tar: &mut Builder<impl Write>, path: &str, text: &str) -> io::Result<()> {
    tar.append_data(&mut pack::header(EntryType::Regular, 0o644, text.len() as u64)?, path, text.as_bytes())
}
