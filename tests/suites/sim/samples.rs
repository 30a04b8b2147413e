//! This version must read everything that earlier releases have stored in `tests/samples/`.

mod backups;
mod bundles;
mod inputs;
mod nodes;
mod projects;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use castrum_planner::record::ClusterRecord;
use castrum_tests::cloud::castrum;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tempfile::TempDir;

/// The releases that have a sample of every format.
const RELEASES: [&str; 1] = ["0.2.0"];
/// This release has only a project and its backups.
const FIRST_RELEASE: &str = "0.1.0";

/// A copy of a directory of samples, which is also the home directory of its commands.
struct Sample(TempDir);

impl Sample {
    /// The subdirectory `name` of each of the [`RELEASES`].
    fn each(name: &str) -> [Self; RELEASES.len()] {
        RELEASES.map(|release| Self::copy(release, name))
    }

    fn copy(release: &str, name: &str) -> Self {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("samples").join(release).join(name);
        let dir = tempfile::tempdir().expect("a directory");
        // Git ignores `.castrum`, and keeps no private file modes.
        let script = r#"cp -R "$1/." . && { [ ! -d state ] || mv state .castrum; } && chmod -R go= ."#;
        let copied = Command::new("sh").args(["-c", script, "sh"]).arg(source).current_dir(&dir).status();
        assert!(copied.expect("`sh` runs").success());
        Self(dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect(name)
    }

    fn json(&self, name: &str) -> Value {
        serde_json::from_str(&self.read(name)).expect(name)
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.0).env_clear().env("PATH", "/usr/bin:/bin");
        command.env("HOME", self.0.path()).env("XDG_CONFIG_HOME", self.path("config"));
        command
    }

    /// Returns the standard output of a command, which must succeed.
    #[track_caller]
    fn run(&self, arguments: &str) -> String {
        stdout_of(&self.command(&castrum()).args(arguments.split(' ')).output().expect("`castrum` runs"))
    }

    /// Returns the standard output of a shell script, which must succeed.
    #[track_caller]
    fn shell(&self, script: &str) -> String {
        stdout_of(&self.command(Path::new("sh")).args(["-ec", script]).output().expect("`sh` runs"))
    }

    fn record(&self) -> ClusterRecord {
        ClusterRecord::from_text(&self.read(".castrum/state.json")).expect("a readable state")
    }
}

#[track_caller]
fn stdout_of(ran: &Output) -> String {
    let stdout = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success(), "{stdout}{}", String::from_utf8_lossy(&ran.stderr));
    stdout.into_owned()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries: Vec<_> =
        fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path()).collect();
    assert!(!entries.is_empty(), "`{}` is empty", dir.display());
    entries
}

/// Parses `stored`, and checks that no value is lost, as that of a renamed field with a default would be.
#[track_caller]
fn parse_whole<T: Serialize + DeserializeOwned>(stored: &Value) -> T {
    let parsed = T::deserialize(stored).expect("the sample parses");
    assert_contains(&serde_json::to_value(&parsed).expect("JSON"), stored, "");
    parsed
}

/// Checks that `whole` has each value of `part`. It may have further fields.
#[track_caller]
fn assert_contains(whole: &Value, part: &Value, path: &str) {
    match (whole, part) {
        (Value::Object(_), Value::Object(fields)) => {
            for (key, value) in fields {
                assert_contains(&whole[key], value, &format!("{path}.{key}"));
            }
        }
        (Value::Array(all), Value::Array(items)) if all.len() == items.len() => {
            for (index, item) in items.iter().enumerate() {
                assert_contains(&all[index], item, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(whole, part, "at `{path}`"),
    }
}
