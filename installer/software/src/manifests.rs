//! Wraps plain Kubernetes objects in a chart that installs them unchanged.
//!
//! The chart is written to a disk, and its digest to the lock file. So it has only the ciphertext of an encrypted file, whose
//! objects reach Helm as values.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use castrum_config::hints;
use castrum_planner::diff::scalars;
use serde_json::{Map, Value};

use crate::chart::{Chart, Files, documents, kind_of, parse_document, read_file_or_directory};
use crate::kubernetes::manifest::{display_name, string};
use crate::sops::{self, Mac, Plaintexts};
use crate::{Error, kustomize};

/// The chart's directory for encrypted files.
const ENCRYPTED_FILES: &str = "encrypted/";
/// The chart's directory for encrypted objects from Kustomize. It edits and reorders their fields, which invalidates their MAC.
const ENCRYPTED_OBJECTS: &str = "encrypted-objects/";

/// Reads a YAML or JSON file, or those of a directory.
pub(crate) fn read(location: &Path) -> Result<Chart, Error> {
    let origin = location.display().to_string();
    let failed = |cause: String| Error::other(format!("cannot read the manifests in `{origin}`: {cause}"));
    let is_manifest =
        |path: &str| path.rsplit_once('.').is_some_and(|(_, end)| matches!(end, "yaml" | "yml" | "json"));

    let mut found = read_file_or_directory(location).map_err(|error| failed(error.to_string()))?;
    if let Some(path) = found.keys().find(|path| kustomize::is_kustomization_file(Path::new(path))) {
        return Err(failed(format!("it has `{path}`, but no kustomization of its own")).hint(
            "name the directory of one overlay, or add a `kustomization.yaml` that lists the resources",
        ));
    }
    found.retain(|path, _| is_manifest(path) && !Path::new(path).ends_with(".sops.yaml"));
    if found.is_empty() {
        return Err(failed("there is no `.yaml`, `.yml` or `.json` file".to_owned()));
    }

    let mut files = Files::new();
    for (path, content) in found {
        let text = String::from_utf8_lossy(&content);
        if let Some(hint) = hints::lookup("a manifest file", &path)
            && documents(&text).all(|document| kind_of(document).is_none())
        {
            return Err(failed(format!("`{path}` has no Kubernetes objects")).hint(hint));
        }

        let is_encrypted = |document| parse_document(document).is_ok_and(|object| needs_decryption(&object));
        if sops::has_ciphertext(&text) && documents(&text).any(is_encrypted) {
            add_encrypted(&mut files, ENCRYPTED_FILES, &path, &text);
        } else if let Some(name) = documents(&text).find_map(with_stray_ciphertext) {
            return Err(failed(format!("{name} in `{path}` has SOPS ciphertext, but lacks the key `sops`"))
                .hint("use the whole file as `sops --encrypt` has written it"));
        } else {
            add_plain(&mut files, &path, documents(&text));
        }
    }
    into_chart(files)
}

/// Refuses a URL that others could answer, or that would put a secret in the lock file.
pub(crate) fn check_url(url: &str) -> Result<(), Error> {
    let is_loopback = ["http://localhost:", "http://127.0.0.1:"].iter().any(|start| url.starts_with(start));
    if (url.starts_with("https://") || is_loopback) && !url.contains(['@', '?']) {
        return Ok(());
    }
    Err(Error::other("a URL in `manifests` must use HTTPS, and have neither a login nor a query")
        .hint("put a login in `~/.netrc`; or download the file, and name its path"))
}

/// Wraps the file that `url` has returned.
pub(crate) fn from_download(url: &str, file: &Path) -> Result<Chart, Error> {
    let failed = |cause: &str| Error::other(format!("cannot read the manifests at {url}: {cause}"));
    let text = std::fs::read_to_string(file).map_err(|error| failed(&error.to_string()))?;
    if documents(&text).all(|document| kind_of(document).is_none()) {
        return Err(failed("there are no Kubernetes objects").hint("name the raw file, not a page about it"));
    }
    if documents(&text).any(|document| parse_document(document).is_ok_and(|object| needs_decryption(&object)))
    {
        return Err(failed("the file is encrypted").hint("download it, and name its path"));
    }

    let mut files = Files::new();
    add_plain(&mut files, "downloaded.yaml", documents(&text));
    into_chart(files)
}

/// Wraps the output of Kustomize.
pub(crate) fn from_kustomize(output: &str) -> Result<Chart, Error> {
    let mut files = Files::new();
    let mut plain = Vec::new();
    for document in documents(output) {
        let object: Value = parse_document(document).map_err(Error::other)?;
        let name = display_name(&object);

        if needs_decryption(&object) {
            let path = format!("{}/{name}", string(&object, "/metadata/namespace"));
            add_encrypted(
                &mut files,
                ENCRYPTED_OBJECTS,
                &path.trim_start_matches('/').replace('/', "."),
                document,
            );
        } else if is_generated_from_ciphertext(&object) || with_stray_ciphertext(document).is_some() {
            return Err(Error::other(format!("{name} would contain SOPS ciphertext")).hint(
                "Kustomize cannot decrypt for a generator, a patch or a `List`; name each encrypted object under `resources`",
            ));
        } else {
            plain.push(document);
        }
    }

    add_plain(&mut files, "kustomized.yaml", plain.into_iter());
    into_chart(files)
}

/// The values that a chart from this module needs: the objects of each encrypted file.
pub fn decrypt(chart: &Chart, plaintexts: &mut Plaintexts) -> Result<Map<String, Value>, Error> {
    let mut values = Map::new();
    for (path, content) in &chart.files {
        for (directory, mac) in [(ENCRYPTED_FILES, Mac::Verify), (ENCRYPTED_OBJECTS, Mac::Ignore)] {
            if let Some(name) = path.strip_prefix(directory) {
                let objects = plaintexts.decrypt(name, &String::from_utf8_lossy(content), mac)?;
                values.insert(name.to_owned(), objects.into());
            }
        }
    }
    Ok(values)
}

/// An operator in the cluster decrypts a `SopsSecret`.
fn needs_decryption(object: &Value) -> bool {
    sops::is_encrypted(object) && object["kind"] != "SopsSecret"
}

/// The name of the object in `document`, if it has encrypted values but not the key to them.
fn with_stray_ciphertext(document: &str) -> Option<String> {
    if !sops::has_ciphertext(document) {
        return None;
    }
    let object: Value = parse_document(document).ok()?;
    let is_stray = !sops::is_encrypted(&object) && !sops::ciphertexts(&object).is_empty();
    is_stray.then(|| display_name(&object))
}

fn is_generated_from_ciphertext(object: &Value) -> bool {
    // Kustomize wraps long base64 text.
    let mut data =
        scalars(&object["data"]).into_iter().filter_map(|text| BASE64.decode(text.replace('\n', "")).ok());
    object["kind"] == "Secret" && data.any(|bytes| sops::has_ciphertext(&String::from_utf8_lossy(&bytes)))
}

fn add_plain<'a>(files: &mut Files, path: &str, documents: impl Iterator<Item = &'a str>) {
    // Helm must know a custom resource's definition before it can read the other objects.
    let (definitions, others): (Vec<_>, Vec<_>) =
        documents.partition(|document| kind_of(document).as_deref() == Some("CustomResourceDefinition"));
    if !definitions.is_empty() {
        files.insert(format!("crds/{path}"), definitions.join("\n---\n").into());
    }

    // As a plain file, the text is not treated as a template.
    let source = format!("objects/{path}");
    let template = format!("{{{{ .Files.Get {} }}}}", Value::from(source.as_str()));
    files.insert(format!("templates/{path}/objects.yaml"), template.into());
    files.insert(source, others.join("\n---\n").into());
}

/// `toYaml` would remove the line break at the end of an object's last value.
fn add_encrypted(files: &mut Files, directory: &str, path: &str, text: &str) {
    let template = "{{ range index .Values PATH }}\n---\n{{ toJson . }}\n{{ end }}";
    let template = template.replace("PATH", &Value::from(path).to_string());
    files.insert(format!("templates/{path}/objects.yaml"), template.into());
    files.insert(format!("{directory}{path}"), text.into());
}

fn into_chart(mut files: Files) -> Result<Chart, Error> {
    files.insert("Chart.yaml".into(), b"{apiVersion: v2, name: manifests, version: 0.0.0}".into());
    Chart::new("manifests", files)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ciphertext_is_installed_only_for_a_program_that_decrypts_it() {
        let ciphertext = "ENC[AES256_GCM,data:aa,iv:bb,tag:cc,type:str]";
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("object.json");

        for (object, is_accepted) in [
            (json!({ "kind": "Secret", "stringData": { "token": ciphertext } }), false),
            (json!({ "kind": "ConfigMap", "data": { "TOKEN": ciphertext, "sops_mac": ciphertext } }), false),
            (json!({ "kind": "ConfigMap", "data": { "app.yaml": format!("token: {ciphertext}") } }), true),
            (json!({ "kind": "SopsSecret", "spec": ciphertext, "sops": { "mac": ciphertext } }), true),
        ] {
            std::fs::write(&file, object.to_string()).unwrap();
            assert_eq!(read(&file).is_ok(), is_accepted, "{object}");
            assert_eq!(from_kustomize(&object.to_string()).is_ok(), is_accepted, "{object}");
        }
    }
}
