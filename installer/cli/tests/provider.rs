//! Tests external provider executables through the CLI: listing, conformance checks and use in a blueprint.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

/// A blueprint whose site uses an external provider.
const EXTERNAL_PROVIDER_BLUEPRINT: &str = concat!(
    "\
apiVersion: castrum/v1
name: small
sites:
  here:
    provider: example
    settings: { state: state.json }
groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: 1 }
stack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }
"
);

/// Creates a directory with a blueprint and with the example provider in `bin`.
fn new_project(blueprint: &str) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("cluster.yaml"), blueprint).expect("written");
    let bin = dir.path().join("bin");
    std::fs::create_dir(&bin).expect("a directory");
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../providers/examples/provider.py");
    symlink(example, bin.join("castrum-provider-example")).expect("a link");
    dir
}

fn write_executable(dir: &TempDir, name: &str, text: &str) {
    let path = dir.path().join("bin").join(name);
    std::fs::write(&path, text).expect("written");
    std::fs::set_permissions(&path, Permissions::from_mode(0o755)).expect("executable");
}

fn castrum(dir: &TempDir, args: &[&str]) -> Output {
    let path = format!("bin:{}:/usr/local/bin:/usr/bin:/bin", dir.path().join("bin").display());
    Command::new(env!("CARGO_BIN_EXE_castrum"))
        .args(args)
        .current_dir(dir.path())
        .env_clear()
        .env("HOME", dir.path())
        .env("PATH", path)
        .stdin(Stdio::null())
        .output()
        .expect("castrum runs")
}

fn code(output: &Output) -> Option<i32> {
    output.status.code()
}

fn out(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn err(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {}", err(output)))
}

#[test]
fn provider_list_shows_builtin_and_external_providers_with_capabilities() {
    let dir = new_project(EXTERNAL_PROVIDER_BLUEPRINT);
    write_executable(&dir, "castrum-provider-broken", "#!/bin/sh\necho no library >&2\nexit 1\n");
    write_executable(&dir, "castrum-provider-Loud!", "#!/bin/sh\nexit 1\n");
    std::fs::write(dir.path().join("bin/castrum-provider-notes"), "no program").expect("written");
    let listed = castrum(&dir, &["provider", "list", "-o", "json"]);
    assert_eq!(code(&listed), Some(0), "{}", err(&listed));
    let listed = json(&listed);
    let provider = |name: &str| {
        let all = listed["providers"].as_array().expect("a list");
        all.iter().find(|provider| provider["name"] == name).cloned().unwrap_or_default()
    };
    assert_eq!(provider("sim")["path"], Value::Null);
    assert_eq!(provider("example")["version"], "1");
    assert_eq!(provider("example")["capabilities"]["kinds"], serde_json::json!(["network", "machine"]));
    let path = dir.path().join("bin/castrum-provider-example");
    assert_eq!(provider("example")["path"], path.display().to_string());
    let broken = provider("broken")["failure"]["message"].to_string();
    assert!(broken.contains("no library"), "{broken}");
    assert_eq!((provider("notes"), provider("Loud!")), (Value::Null, Value::Null));
    let table = out(&castrum(&dir, &["provider", "list"]));
    assert!(table.contains("built in") && table.contains("castrum-provider-"), "{table}");
}

#[test]
fn provider_check_reports_each_conformance_check() {
    let dir = new_project(EXTERNAL_PROVIDER_BLUEPRINT);
    let args = ["provider", "check", "sim", "--yes", "--unreachable", "faults={\"before\":1}"];
    let sim = castrum(&dir, &args);
    assert_eq!(code(&sim), Some(0), "{}", out(&sim));
    assert!(out(&sim).lines().count() >= 20 && !out(&sim).contains("skipped"), "{}", out(&sim));
    assert!(err(&sim).contains("`sim` conforms to the provider contract"), "{}", err(&sim));
    let args = ["provider", "check", "example", "--file", "cluster.yaml", "--site", "here", "-y"];
    let example = castrum(&dir, &[&args[..], &["-o", "json"]].concat());
    assert_eq!(code(&example), Some(0), "{}", err(&example));
    let example = json(&example);
    let verdict = |name: &str| {
        let checks = example["checks"].as_array().expect("a list");
        let check = checks.iter().find(|check| check["check"] == name).expect("the check");
        (check["verdict"].clone(), check["reason"].clone())
    };
    assert_eq!(verdict("interrupted-create"), ("ok".into(), Value::Null));
    assert_eq!(verdict("unobserved").0, "skipped", "the check needs `--unreachable`");
    assert_eq!(example["cleanup_error"], Value::Null);
    let state = std::fs::read_to_string(dir.path().join("state.json")).expect("the provider's state file");
    assert!(!state.contains("machine"), "everything is removed: {state}");
}

#[test]
fn nonconforming_provider_fails_provider_check() {
    let dir = new_project(EXTERNAL_PROVIDER_BLUEPRINT);
    let good = std::fs::read_to_string(dir.path().join("bin/castrum-provider-example")).expect("a text");
    let forgetful = good.replace("\"changed\"", "\"unchanged\"");
    assert_ne!(good, forgetful);
    write_executable(&dir, "castrum-provider-forgetful", &forgetful);
    let args = ["provider", "check", "forgetful", "--setting", "state=here.json", "--yes"];
    let checked = castrum(&dir, &args);
    assert_eq!(code(&checked), Some(1), "{}", out(&checked));
    let failed: Vec<String> = out(&checked)
        .lines()
        .filter_map(|line| line.strip_prefix("failed")?.split_whitespace().next().map(str::to_owned))
        .collect();
    assert_eq!(failed, ["update-in-place", "ensure-powers-on"], "{}", out(&checked));
    assert!(err(&checked).contains("does not conform to the provider contract"));
}

#[test]
fn provider_check_creates_nothing_if_unconfirmed_or_given_bad_arguments() {
    let dir = new_project(EXTERNAL_PROVIDER_BLUEPRINT);
    let state = ["--setting", "state=state.json"];
    let check = |args: &[&str]| castrum(&dir, &[&["provider", "check"], args].concat());
    let unconfirmed = check(&[&["example"], &state[..]].concat());
    assert_eq!(code(&unconfirmed), Some(64), "{}", err(&unconfirmed));
    assert!(err(&unconfirmed).contains("--yes"));
    for (args, expected_code) in [
        (&["nowhere", "--yes"][..], 1),
        (&["../bin/castrum", "--yes"], 64),
        (&["example", "--yes", "--setting", "state"], 64),
        (&["example", "--yes", "--file", "cluster.yaml"], 64),
        (&["example", "--yes", "--file", "cluster.yaml", "--site", "there"], 64),
        (&["sim", "--yes", "--file", "cluster.yaml", "--site", "here"], 64),
        (&["sim", "--yes", "--setting", "sede=1"], 10),
    ] {
        let output = check(args);
        assert_eq!(code(&output), Some(expected_code), "{args:?}: {}", err(&output));
    }
    assert!(!dir.path().join("state.json").exists());
}

#[test]
fn interrupted_provider_check_deletes_its_resources() {
    for signal in [Signal::INT, Signal::TERM] {
        stopped_by(signal);
    }
}

fn stopped_by(signal: Signal) {
    let dir = new_project(EXTERNAL_PROVIDER_BLUEPRINT);
    let bin = dir.path().join("bin");
    let child = Command::new(env!("CARGO_BIN_EXE_castrum"))
        .args(["provider", "check", "example", "--yes"])
        .args(["--setting", "state=state.json", "--setting", "seconds=0.5"])
        .current_dir(dir.path())
        .env("PATH", format!("{}:/usr/local/bin:/usr/bin:/bin", bin.display()))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("castrum runs");
    let state = || std::fs::read_to_string(dir.path().join("state.json")).unwrap_or_default();
    let began = Instant::now();
    while !state().contains("check/machine") {
        assert!(began.elapsed() < Duration::from_secs(30), "no machine was created");
        std::thread::sleep(Duration::from_millis(5));
    }
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, signal).expect("a signal");
    let output = child.wait_with_output().expect("it ends");
    assert_eq!(code(&output), Some(130), "{}", err(&output));
    assert!(!state().contains("machine") && !state().contains("network"), "{}", state());
}

#[test]
fn external_provider_receives_its_blueprint_settings() {
    let dir = new_project(EXTERNAL_PROVIDER_BLUEPRINT);
    let plan = castrum(&dir, &["plan"]);
    assert_eq!(code(&plan), Some(0), "{}", err(&plan));
    assert!(out(&plan).contains("machine masters-1 in here"), "{}", out(&plan));
    assert_eq!(code(&castrum(&dir, &["graph"])), Some(0));
    let args = ["provider", "check", "example", "--file", "cluster.yaml", "--site", "here", "--yes"];
    let without = EXTERNAL_PROVIDER_BLUEPRINT.replace("    settings: { state: state.json }\n", "");
    std::fs::write(dir.path().join("cluster.yaml"), without).expect("written");
    let checked = castrum(&dir, &args);
    assert_eq!(code(&checked), Some(1), "{}", out(&checked));
    assert!(out(&checked).contains("no state file"), "{}", out(&checked));
}

#[test]
fn missing_provider_error_shows_the_position_and_search_path() {
    let dir = new_project(&EXTERNAL_PROVIDER_BLUEPRINT.replace("provider: example", "provider: nowhere"));
    for command in ["plan", "apply", "graph"] {
        let output = castrum(&dir, &[command]);
        assert_eq!(code(&output), Some(10), "{command}: {}", err(&output));
        let message = err(&output);
        assert!(message.contains("cluster.yaml:5:15") && message.contains("provider: nowhere"), "{message}");
        let bin = dir.path().join("bin").display().to_string();
        assert!(
            message.contains("`castrum-provider-nowhere` was not found in") && message.contains(&bin),
            "{message}"
        );
        assert!(
            !message.contains("`bin`"),
            "relative `PATH` entries are untrusted and should be ignored: {message}"
        );
    }
    assert_eq!(
        code(&castrum(&dir, &["validate"])),
        Some(0),
        "`validate` should not need the provider executable"
    );
    let both = EXTERNAL_PROVIDER_BLUEPRINT
        .replace("groups:", "  there: { provider: sim }\ngroups:")
        .replace("1 }", "1, site: here }");
    std::fs::write(dir.path().join("cluster.yaml"), both).expect("written");
    let mixed = castrum(&dir, &["plan"]);
    assert!(
        code(&mixed) == Some(10) && err(&mixed).contains("cannot run in simulated time"),
        "{}",
        err(&mixed)
    );
}
