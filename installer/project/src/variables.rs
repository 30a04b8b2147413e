//! Reads a blueprint with its bases and variables, and refuses a command that omits a value of the last `apply`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use castrum_config::document::{Document, ENV_PREFIX, Variable, VariableInputs, compose};
use castrum_model::names::Digest;
use castrum_planner::record::Pins;
use castrum_state::store::{is_stream, read_blueprint};
use serde_json::Value;

use crate::checkout::{Checkout, NOT_IN_CHECKOUT};
use crate::error::Error;

/// Collects the values of variables from the environment, `files` and `arguments`.
pub fn read_variables(files: &[PathBuf], arguments: &[(String, String)]) -> Result<VariableInputs, Error> {
    let read = |path: &PathBuf| Ok((path.display().to_string(), read_variable_file(path)?));
    let files = files.iter().map(read).collect::<Result<_, Error>>()?;
    let environment = std::env::vars_os().filter_map(|(name, value)| {
        Some((name.to_str()?.strip_prefix(ENV_PREFIX)?.to_owned(), value.to_string_lossy().into_owned()))
    });
    Ok(VariableInputs { environment: environment.collect(), files, arguments: arguments.to_vec() })
}

/// Reads the variable files of `earlier` again. A pipe can be read only once, so it keeps its values.
pub fn reread_variables(earlier: &VariableInputs) -> Result<VariableInputs, Error> {
    let mut inputs = earlier.clone();
    for (name, bytes) in &mut inputs.files {
        let path = Path::new(name);
        if !is_stream(path) {
            *bytes = read_variable_file(path)?;
        }
    }
    Ok(inputs)
}

pub(crate) fn read_variable_file(path: &Path) -> Result<Vec<u8>, Error> {
    read_blueprint(path).map_err(|error| {
        Error::usage(format!("cannot read the variable file `{}`: {}", path.display(), error.source))
    })
}

/// Parses `bytes` as the blueprint at `path`, merges it into its bases and expands its variables.
/// With a `checkout`, the bases must be inside it.
pub fn composed_document(
    path: &Path,
    bytes: &[u8],
    inputs: &VariableInputs,
    checkout: Option<&Checkout>,
) -> Document {
    let read_base = |base: &Path| {
        if checkout.is_some_and(|checkout| !checkout.has(base)) {
            return Err(io::Error::other(NOT_IN_CHECKOUT));
        }
        if is_stream(base) {
            return Err(io::Error::other("it is not a regular file"));
        }
        read_blueprint(base).map_err(|error| error.source)
    };
    compose(path, bytes, inputs, &read_base)
}

/// The state file is not encrypted, so it records no value.
fn value_digest(pins: &Pins, value: &Value) -> Digest {
    Digest::of_json(&(&pins.cluster_id, value))
}

/// The digests of the inputs that differ from their variable's default, for the state file.
pub fn overridden_variables(document: &Document, pins: &Pins) -> BTreeMap<String, Digest> {
    let overridden = document.variables.iter().filter(|(_, variable)| variable.input != variable.default);
    overridden
        .filter_map(|(name, variable)| Some((name.clone(), value_digest(pins, variable.input.as_ref()?))))
        .collect()
}

/// Fails if a variable would return to its default only because the command gives no value for it.
pub fn refuse_omitted_variables(document: &Document, pins: &Pins) -> Result<(), Error> {
    for (name, applied) in &pins.variables {
        if let Some(Variable { default: Some(default), input: None }) = document.variables.get(name)
            && value_digest(pins, default) != *applied
        {
            let text = format!(
                "the cluster was applied with a value for the variable `{name}`, but this command does not set it"
            );
            return Err(Error::refused(text)
                .hint(format!("to keep the value, pass it again with `--var`, `--var-file` or `{ENV_PREFIX}{name}`, or make it the default"))
                .hint("to return to the default, pass the default value to `castrum apply` once"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_again_but_pipes_keep_their_values() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("values.yaml");
        std::fs::write(&path, "agents: 1").unwrap();
        let mut earlier = read_variables(std::slice::from_ref(&path), &[]).unwrap();
        earlier.files.push(("/dev/fd/63".to_owned(), b"token: a".to_vec()));

        std::fs::write(&path, "agents: 2").unwrap();
        let files = reread_variables(&earlier).unwrap().files;
        assert_eq!(files[0].1, b"agents: 2");
        assert_eq!(files[1].1, b"token: a");

        std::fs::remove_file(&path).unwrap();
        assert!(reread_variables(&earlier).is_err());
    }
}
