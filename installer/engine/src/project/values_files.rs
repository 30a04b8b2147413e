//! Reads the `valuesFiles` of releases.

use std::path::Path;

use castrum_config::blueprint::Blueprint;
use castrum_config::document::{Code, Document};
use castrum_config::value_path::merge;
use castrum_software::chart::parse_document;
use serde_json::{Map, Value};

use super::problems::{problem_at, refuse_problems};
use crate::error::Error;

/// Merges the files of each release into its `values`. Relative paths start at `dir`.
pub(super) fn merge_values_files(
    document: &Document,
    blueprint: &mut Blueprint,
    dir: &Path,
) -> Result<(), Error> {
    let mut problems = Vec::new();
    for (name, release) in &mut blueprint.software {
        let mut merged = Map::new();
        for file in &release.values_files {
            match read(&dir.join(file)) {
                Ok(values) => {
                    release.value_origins.extend(paths(&values).into_iter().map(|path| (path, file.clone())));
                    merge(&mut merged, values);
                }
                Err(cause) => problems.push(problem_at(
                    &["software", name.as_str(), "valuesFiles"],
                    Code::UnknownReference,
                    format!("cannot use the values file `{file}`: {cause}"),
                    "name a YAML file with a map; a relative path starts at the blueprint's directory",
                )),
            }
        }

        for path in paths(&release.values) {
            release.value_origins.remove(&path);
        }
        merge(&mut merged, std::mem::take(&mut release.values));
        release.values = merged;
    }

    refuse_problems(document, &problems)
}

pub(crate) fn read(path: &Path) -> Result<Map<String, Value>, String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    parse_document(&text).map(Option::unwrap_or_default)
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
