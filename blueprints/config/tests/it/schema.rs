//! Tests that the committed schema matches the field table, and that the examples reference and satisfy it.

#![expect(clippy::disallowed_methods, reason = "a test reads and, when asked to, writes committed files")]

use std::path::{Path, PathBuf};
use std::{env, fs};

use castrum_config::document::{read, schema};

fn blueprints_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name)
}

/// Set `UPDATE_SCHEMA=1` to regenerate the committed schema.
#[test]
fn committed_schema_matches_the_generated_one() {
    let path = blueprints_path("schema/blueprint.schema.json");
    if env::var_os("UPDATE_SCHEMA").is_some_and(|value| value == "1") {
        fs::write(&path, schema::text()).expect("writing the schema");
    }
    let committed = fs::read_to_string(&path).expect("the committed schema");
    assert!(
        committed == schema::text(),
        "the schema is stale: run this test with UPDATE_SCHEMA=1 and commit it"
    );
}

#[test]
fn examples_reference_and_satisfy_the_schema() {
    let validator = jsonschema::validator_for(&schema::schema()).expect("a schema");
    let mut checked = 0;
    for entry in fs::read_dir(blueprints_path("examples")).expect("the examples") {
        let path = entry.expect("an example").path();
        // Skip the lock file and state directory of a cluster created from an example.
        if path.extension().is_none_or(|extension| extension != "yaml") {
            continue;
        }
        let text = fs::read_to_string(&path).expect("an example");
        let first = text.lines().next().unwrap_or_default();
        let named = first.strip_prefix("# yaml-language-server: $schema=").expect("the schema's name");
        assert!(blueprints_path("examples").join(named).is_file(), "{named}");
        let data = read("example.yaml", text.as_bytes()).data().expect("YAML");
        let errors: Vec<String> = validator.iter_errors(&data).map(|error| error.to_string()).collect();
        assert_eq!(errors, Vec::<String>::new(), "{}", path.display());
        checked += 1;
    }
    assert!(checked >= 3, "examples are missing");
}
