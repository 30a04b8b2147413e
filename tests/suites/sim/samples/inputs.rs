//! The stored inputs of `apply`.

use std::fs;
use std::path::Path;
use std::process::Command;

use castrum_config::blueprint::Blueprint;
use castrum_config::document::VariableInputs;
use castrum_config::spelling::Spellings;
use castrum_project::applied_inputs::StateLocation;
use castrum_project::context::Context;
use castrum_state::store::Project;
use castrum_tests::cloud::castrum;
use serde_json::{Value, json};

use super::{Sample, assert_contains, stdout_of};

const BLUEPRINT: &str = "cluster.yaml";
const CHILD_VARIABLE: &str = "CASTRUM_TEST_IN_SAMPLE";

/// Runs `check` in a child process for each sample, because the environment selects the key of the keyring.
fn in_each_sample(check: fn()) {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        return check();
    }

    let test = std::thread::current().name().expect("a test thread has the test's name").to_owned();
    for sample in Sample::each("unattended") {
        let mut command = sample.command(&std::env::current_exe().expect("this program"));
        command.args(["--exact", &test]).env(CHILD_VARIABLE, "1");
        command.env("CASTRUM_BIN", castrum());
        assert!(stdout_of(&command.output().expect("the test starts")).contains("1 passed"));
    }
}

fn location() -> StateLocation {
    StateLocation::of_blueprint(Path::new(BLUEPRINT), &VariableInputs::default()).expect("a location")
}

fn stored_json() -> Value {
    let cluster = location().record().expect("a state").pins.cluster_id;
    let stored = Project::for_blueprint(Path::new(BLUEPRINT)).read_inputs(&cluster).expect("a keyring");
    serde_json::from_slice(&stored.expect("inputs").plaintext).expect("JSON")
}

/// The blueprint without the fields that serve only its validation.
fn as_stored(mut blueprint: Blueprint) -> Blueprint {
    for release in blueprint.software.values_mut() {
        release.has_own_namespace = false;
        release.value_origins.clear();
        release.spellings = Spellings::default();
    }
    blueprint
}

#[test]
fn inputs_restore_the_applied_blueprint() {
    in_each_sample(|| {
        let restored = location().load().expect("the inputs are readable");
        let declared = Context::load(Path::new(BLUEPRINT), &VariableInputs::default()).expect("a blueprint");
        assert_eq!(restored.blueprint, as_stored(declared.blueprint));
    });
}

#[test]
fn same_blueprint_is_stored_under_the_same_names_with_a_format_number() {
    in_each_sample(|| {
        let before = stored_json();
        assert_eq!(before["secrets"]["file:password"], "from-a-file");

        fs::remove_dir_all(".castrum").expect("the state is deleted");
        fs::remove_file("castrum.lock").expect("the lock file is deleted");
        stdout_of(&Command::new(castrum()).args(["apply", "--yes"]).output().expect("`castrum` runs"));

        let after = stored_json();
        assert_eq!(after["format_version"], 1);
        for part in ["blueprint", "variables", "secrets"] {
            assert_contains(&after[part], &before[part], part);
        }
    });
}

#[test]
fn inputs_of_a_newer_format_are_refused() {
    in_each_sample(|| {
        let cluster = location().record().expect("a state").pins.cluster_id;
        let newer = json!({ "format_version": 1000, "blueprint": "of another form" }).to_string();
        Project::for_blueprint(Path::new(BLUEPRINT))
            .write_inputs(&cluster, newer.as_bytes())
            .expect("written");

        let error = location().load().err().expect("a refusal");
        assert!(error.message.contains("format 1000"), "{}", error.message);
        assert_eq!(error.hints, ["upgrade Castrum"]);
    });
}
