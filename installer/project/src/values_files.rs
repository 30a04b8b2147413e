//! Reads the `valuesFiles` of releases, and decrypts those that SOPS has encrypted.

use std::path::Path;

use castrum_config::blueprint::Blueprint;
use castrum_config::document::{Code, Document, Problem};
use castrum_config::software::{Release, ReleaseSource};
use castrum_config::value_path::merge;
use castrum_model::diagnostic::quote;
use castrum_software::chart::{Chart, documents, parse_document};
use castrum_software::manifests;
use castrum_software::sops::{self, Mac, Plaintexts};
use serde_json::{Map, Value};

use crate::error::{Error, ErrorClass};
use crate::problems::refuse_problems;

const FILE_HINT: &str = "name a YAML file with a map; a relative path starts at the blueprint's directory";
const CIPHERTEXT_HINT: &str =
    "name the whole encrypted file, with its key `sops`, in the release's `valuesFiles`";

/// Merges the files of each release into its `values`. Relative paths start at `dir`.
pub(crate) fn merge_values_files(
    document: &Document,
    blueprint: &mut Blueprint,
    dir: &Path,
) -> Result<(), Error> {
    let mut problems = Vec::new();
    for (name, release) in &mut blueprint.software {
        let mut merged = Map::new();
        for file in &release.values_files {
            match read(&dir.join(file)) {
                Ok(ValuesFile { values, encrypted_text }) => {
                    release.encrypted_files.extend(encrypted_text.map(|text| (file.clone(), text)));
                    release.value_origins.extend(paths(&values).into_iter().map(|path| (path, file.clone())));
                    merge(&mut merged, values);
                }
                Err(cause) => {
                    let message = format!("cannot use the values file `{file}`: {cause}");
                    let keys = ["software", name.as_str(), "valuesFiles"];
                    problems.push(Problem::new(&keys, Code::UnknownReference, message, FILE_HINT));
                }
            }
        }

        for path in paths(&release.values) {
            release.value_origins.remove(&path);
        }
        merge(&mut merged, std::mem::take(&mut release.values));
        release.values = merged;

        let is_decryptable =
            |ciphertext: &String| release.encrypted_files.values().any(|text| text.contains(ciphertext));
        for (key, value) in &release.values {
            if !sops::ciphertexts(value).iter().all(is_decryptable) {
                let message =
                    format!("the value {} has SOPS ciphertext that cannot be decrypted", quote(key));
                let keys = ["software", name.as_str()];
                problems.push(Problem::new(&keys, Code::BadValue, message, CIPHERTEXT_HINT));
            }
        }
    }

    refuse_problems(document, &problems)
}

pub struct ValuesFile {
    pub values: Map<String, Value>,
    /// The file's text, if it is encrypted. `values` then has ciphertexts.
    encrypted_text: Option<String>,
}

pub fn read(path: &Path) -> Result<ValuesFile, String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;

    // As in Helm, a later document overrides an earlier one.
    let mut values = Map::new();
    let mut is_encrypted = false;
    for document in documents(&text) {
        let mut document = Value::Object(parse_document::<Option<_>>(document)?.unwrap_or_default());
        if sops::is_encrypted(&document) {
            is_encrypted = true;
            sops::remove_metadata(&mut document);
        }
        merge(&mut values, document.as_object_mut().map_or_default(std::mem::take));
    }
    Ok(ValuesFile { values, encrypted_text: is_encrypted.then_some(text) })
}

/// Replaces the ciphertexts in the release's values, and adds the objects of encrypted manifests. Returns the secrets.
pub fn decrypt(release: &mut Release, chart: Option<&Chart>) -> Result<Vec<String>, Error> {
    decrypt_with(&mut Plaintexts::default(), release, chart)
}

/// Like [`decrypt`], but `plaintexts` may be [placeholders](Plaintexts::placeholders).
pub fn decrypt_with(
    plaintexts: &mut Plaintexts,
    release: &mut Release,
    chart: Option<&Chart>,
) -> Result<Vec<String>, Error> {
    let failed = |error: castrum_software::Error| Error { class: ErrorClass::Preflight, ..error.into() };
    for (file, text) in &release.encrypted_files {
        plaintexts.decrypt(file, text, Mac::Verify).map_err(failed)?;
    }
    if let (ReleaseSource::Manifests(_), Some(chart)) = (&release.source, chart) {
        release.values = manifests::decrypt(chart, plaintexts).map_err(failed)?;
    }

    for (key, value) in &mut release.values {
        plaintexts.substitute(value);
        // SOPS skips the keys that the file's own rules leave unencrypted.
        if !sops::ciphertexts(value).is_empty() {
            return Err(leftover_ciphertext(&quote(key)));
        }
    }
    Ok(plaintexts.secrets())
}

pub fn leftover_ciphertext(subject: &str) -> Error {
    Error::new(ErrorClass::Preflight, format!("{subject} has SOPS ciphertext that cannot be decrypted"))
        .hint(CIPHERTEXT_HINT)
}

/// The dotted path of every key, at any depth.
fn paths(values: &Map<String, Value>) -> Vec<String> {
    let mut all = Vec::new();
    for (key, value) in values {
        all.push(key.clone());
        all.extend(value.as_object().into_iter().flat_map(paths).map(|inner| format!("{key}.{inner}")));
    }
    all
}
