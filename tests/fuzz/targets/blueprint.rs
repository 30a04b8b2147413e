//! Parses, composes, validates, formats and scales a blueprint.
//!
//! The input is a blueprint, the file that it extends, a variable file and a `--var`, separated by the byte 0xff.

#![no_main]

use std::fs;
use std::path::Path;

use castrum_config::check::check;
use castrum_config::document::fmt::format;
use castrum_config::document::scale::scaled;
use castrum_config::document::software::{with_release, without_release};
use castrum_config::document::{Document, VariableInputs, compose, read};
use castrum_fuzz::{repository, write_seeds};
use castrum_model::diagnostic::is_unprintable;
use serde_json::json;

const FILE: &str = "cluster.yaml";
const OVERLAY: &str = "extends: base.yaml
name: a-${var.stage}
variables: {stage: {default: dev}, count: {}, labels: {default: {a: b}}}
groups:
  more: {role: agent, count: '${var.count}', labels: '${var.labels}'}
";

libfuzzer_sys::fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| run(input));

fn seeds() -> Vec<Vec<u8>> {
    let dirs = ["blueprints/examples", "blueprints/config/tests/it/invalid"];
    let files = dirs.into_iter().flat_map(|dir| fs::read_dir(repository(dir)).unwrap());
    let paths = files.map(|file| file.unwrap().path());
    let blueprints = paths.filter(|path| path.extension().is_some_and(|extension| extension == "yaml"));
    let base = fs::read(repository("blueprints/examples/sim.yaml")).unwrap();
    let overlay = [OVERLAY.as_bytes(), &base, b"count: 2", b"stage=test"].join(&0xff);
    blueprints.map(|path| fs::read(path).unwrap()).chain([overlay]).collect()
}

fn run(input: &[u8]) {
    let mut parts = input.split(|byte| *byte == 0xff);
    let [text, base, variables, argument] = [(); 4].map(|()| parts.next().unwrap_or_default());
    let argument = String::from_utf8_lossy(argument);
    let inputs = VariableInputs {
        files: vec![("variables.yaml".to_owned(), variables.to_vec())],
        arguments: argument
            .split_once('=')
            .map(|(name, value)| (name.into(), value.into()))
            .into_iter()
            .collect(),
        ..VariableInputs::default()
    };
    let validate = |text: &[u8]| check(&compose(Path::new(FILE), text, &inputs, &|_| Ok(base.to_vec())));

    let validated = validate(text);
    let findings = validated.as_ref().map_or_else(|errors| errors, |valid| &valid.warnings);
    assert_eq!(findings.has_errors(), validated.is_err(), "a blueprint is rejected only with an error");
    let report = findings.render();
    assert!(!report.chars().any(|c| c != '\n' && is_unprintable(c)), "unsafe for a terminal: {report:?}");

    let document = read(FILE, text);
    if let Ok(formatted) = format(&document) {
        let reread = read(FILE, formatted.as_bytes());
        assert_eq!(reread.data(), document.data(), "`fmt` changed the data");
        // A file without keys is not a blueprint, and its comments have no fixed place.
        if document.data().is_some_and(|data| data.as_object().is_some_and(|keys| !keys.is_empty())) {
            assert_eq!(
                format(&reread).ok().as_ref(),
                Some(&formatted),
                "`fmt --check` rejects what `fmt` wrote"
            );
        }
        if let Ok(valid) = &validated {
            assert_eq!(validate(formatted.as_bytes()).unwrap().blueprint, valid.blueprint);
        }
    }
    if validated.is_ok() {
        check_edits(&document);
    }
}

/// The commands that edit a blueprint must change only the value that they name.
fn check_edits(document: &Document) {
    let Some(data) = document.data() else { return };
    let group = data["groups"].as_object().and_then(|groups| groups.keys().next_back());
    if let Some(group) = group
        && let Ok(text) = scaled(document, &[(group.clone(), 7)].into())
    {
        let mut expected = data.clone();
        expected["groups"][group]["count"] = json!(7);
        assert_eq!(read(FILE, text.as_bytes()).data(), Some(expected), "`scale` wrote:\n{text}");
    }

    let added = with_release(document, "fuzzed", &json!({ "package": "redis" }));
    if let Some(text) = added.and_then(|text| without_release(&read(FILE, text.as_bytes()), "fuzzed")) {
        assert_eq!(read(FILE, text.as_bytes()).data().unwrap()["groups"], data["groups"]);
    }
}
