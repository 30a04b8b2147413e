//! Packs files as a container image, reproducibly. The archive follows "OCI Image Layout" of the OCI Image Format
//! Specification 1.1.

use std::collections::BTreeMap;
use std::io;

use castrum_config::stack::OciImage;
use castrum_model::names::Digest;
use serde_json::{Value, json};
use tar::{Builder, EntryType};

use super::pack;
use super::spec::ARCHITECTURE;
use super::tree::{Node, Spool};

/// The path of the archive in a bundle.
pub(crate) const FILE_NAME: &str = "image.tar";

const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// Returns the archive of an image whose only layer holds `nodes`. The layer is not compressed, because the
/// bundle is.
pub(crate) fn archive(
    image: &OciImage,
    nodes: &BTreeMap<String, Node>,
    spool: &Spool,
) -> io::Result<Vec<u8>> {
    let mut tar = Builder::new(Vec::new());
    let layer = pack::write_tar(nodes, spool, Vec::new(), &mut |_| Ok(()))?;
    let layer = add_blob(&mut tar, "application/vnd.oci.image.layer.v1.tar", &layer)?;
    let config = json!({
        "architecture": ARCHITECTURE,
        "config": { "Entrypoint": image.entrypoint, "Env": [PATH], "User": image.user },
        "os": "linux",
        "rootfs": { "diff_ids": [layer["digest"]], "type": "layers" },
    });
    let config =
        add_blob(&mut tar, "application/vnd.oci.image.config.v1+json", config.to_string().as_bytes())?;
    let manifest = json!({ "config": config, "layers": [layer], "mediaType": MANIFEST, "schemaVersion": 2 });
    let mut manifest = add_blob(&mut tar, MANIFEST, manifest.to_string().as_bytes())?;
    manifest["annotations"] = json!({ "io.containerd.image.name": image.name });
    let index = json!({ "manifests": [manifest], "schemaVersion": 2 });
    add_file(&mut tar, "index.json", index.to_string().as_bytes())?;
    add_file(&mut tar, "oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
    tar.into_inner()
}

/// Adds a blob and returns its descriptor.
fn add_blob(tar: &mut Builder<Vec<u8>>, media_type: &str, bytes: &[u8]) -> io::Result<Value> {
    let digest = Digest::of(bytes);
    add_file(tar, &format!("blobs/sha256/{}", digest.as_str()), bytes)?;
    Ok(
        json!({ "digest": format!("sha256:{}", digest.as_str()), "mediaType": media_type, "size": bytes.len() }),
    )
}

fn add_file(tar: &mut Builder<Vec<u8>>, path: &str, bytes: &[u8]) -> io::Result<()> {
    tar.append_data(&mut pack::header(EntryType::Regular, 0o644, bytes.len() as u64)?, path, bytes)
}
