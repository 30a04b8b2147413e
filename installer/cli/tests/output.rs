//! Tests machine-readable and piped output: it is either complete, or the command fails with an error.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

const SMALL: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 1 }
stack: { name: kubernetes }
";

fn castrum(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_castrum"));
    command.args(args).current_dir(dir).env_clear().env("HOME", dir).stdin(Stdio::null());
    command
}

fn new_project(blueprint: &str) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("cluster.yaml"), blueprint).expect("written");
    dir
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn failing_to_write_stdout_exits_with_an_error() {
    let dir = new_project(SMALL);
    for args in [&["completion", "bash"][..], &["get", "nodes"], &["plan", "-o", "json"], &["graph"]] {
        let full = File::options().write(true).open("/dev/full").expect("a full disk");
        let output = castrum(dir.path(), args).stdout(full).output().expect("castrum runs");
        assert_eq!(output.status.code(), Some(1), "{args:?}: {}", stderr(&output));
        assert!(stderr(&output).contains("failed to write the output: "), "{args:?}: {}", stderr(&output));
    }
}

#[test]
fn closed_stdout_pipe_is_not_an_error() {
    let dir = new_project(SMALL);
    for args in [&["completion", "zsh"][..], &["get", "nodes"], &["graph"]] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let output = castrum(dir.path(), args).stdout(writer).output().expect("castrum runs");
        assert_eq!((output.status.code(), stderr(&output).as_str()), (Some(0), ""), "{args:?}");
    }
}

#[test]
fn graph_supports_json_and_dot_output() {
    let dir = new_project(SMALL);
    let draw = |args: &[&str]| castrum(dir.path(), args).output().expect("castrum runs").stdout;
    let data: serde_json::Value = serde_json::from_slice(&draw(&["graph", "-o", "json"])).expect("JSON");
    assert!(data["format_version"].is_u64() && data["vertices"].is_array(), "{data:#}");
    assert!(draw(&["graph"]).starts_with(b"digraph"));
    assert!(draw(&["graph", "--format", "dot", "-o", "json"]).starts_with(b"digraph"));
}

#[test]
fn json_output_includes_blueprint_errors_for_every_command() {
    let dir = new_project("apiVersion: castrum/v1\nname: [a]\nsites: 3\n");
    for args in [&["plan", "-o", "json"][..], &["apply", "--yes", "-o", "json"], &["graph", "-o", "json"]] {
        let output = castrum(dir.path(), args).output().expect("castrum runs");
        assert_eq!(output.status.code(), Some(10), "{args:?}");
        let text = stderr(&output);
        let last: serde_json::Value =
            serde_json::from_str(text.lines().last().expect("a line")).expect("JSON");
        assert_eq!(last["findings"].as_array().expect("a list").len(), 3, "{args:?}: {last:#}");
        assert!(!text.contains("error: cluster.yaml"), "one `error:` a finding\n{text}");
    }
}

#[test]
fn corrupt_lock_file_is_reported_with_a_hint() {
    let dir = new_project(SMALL);
    std::fs::write(dir.path().join("castrum.lock"), "<<<<<<< HEAD\n").expect("written");
    for args in [&["status"][..], &["apply", "--yes"], &["destroy", "--yes"]] {
        let output = castrum(dir.path(), args).output().expect("castrum runs");
        assert_eq!(output.status.code(), Some(1), "{args:?}");
        assert!(
            stderr(&output).contains("hint: restore the lock file from version control"),
            "{}",
            stderr(&output)
        );
    }
}

#[test]
fn events_reports_skipped_journal_lines_even_with_a_corrupt_lock_file() {
    let dir = new_project(SMALL);
    std::fs::write(dir.path().join("castrum.lock"), "<<<<<<< HEAD\n").expect("written");
    std::fs::create_dir_all(dir.path().join(".castrum")).expect("a directory");
    std::fs::write(dir.path().join(".castrum/journal.jsonl"), "rubbish\n").expect("written");
    let output = castrum(dir.path(), &["run", "events"]).output().expect("castrum runs");
    assert!(stderr(&output).contains("skipped 1 unreadable line of the journal"), "{}", stderr(&output));
}

#[test]
fn unknown_stack_is_reported_with_its_position() {
    for stack in ["nosuch", "./nosuch"] {
        let dir = new_project(&SMALL.replace("kubernetes", stack));
        let output = castrum(dir.path(), &["plan"]).output().expect("castrum runs");
        assert_eq!(output.status.code(), Some(10));
        let prefix = "cluster.yaml:6:16: error: ";
        assert!(stderr(&output).starts_with(prefix), "{}", stderr(&output));
    }
}

#[test]
fn node_logs_rejects_an_unknown_component() {
    let dir = new_project(SMALL);
    let output =
        castrum(dir.path(), &["node", "logs", "masters-1", "nosuch"]).output().expect("castrum runs");
    assert_eq!(output.status.code(), Some(64));
    assert!(stderr(&output).contains("the stack has no component `nosuch`"), "{}", stderr(&output));
}

#[test]
fn node_ssh_refuses_simulated_nodes() {
    let dir = new_project(SMALL);
    assert!(castrum(dir.path(), &["apply", "--yes"]).output().expect("castrum runs").status.success());
    let output = castrum(dir.path(), &["node", "ssh", "masters-1"]).output().expect("castrum runs");
    assert!(!output.status.success());
    assert!(stderr(&output).contains("simulated nodes do not accept SSH logins"), "{}", stderr(&output));
}

/// Runs a bash script in which `castrum` is the program under test.
fn shell(dir: &Path, script: &str) -> Output {
    let script = format!("set -o pipefail; castrum() {{ \"$CASTRUM\" \"$@\"; }}; {script}");
    let mut bash = Command::new("bash");
    bash.args(["-c", &script]).current_dir(dir).env_clear().stdin(Stdio::null());
    bash.env("HOME", dir).env("PATH", "/usr/bin:/bin").env("CASTRUM", env!("CARGO_BIN_EXE_castrum"));
    bash.output().expect("bash runs")
}

#[test]
fn status_prints_its_warnings_last() {
    let dir = new_project(&SMALL.replace("name: kubernetes", "name: kubernetes, version: '1.32'"));
    assert!(castrum(dir.path(), &["apply", "--yes"]).output().expect("castrum runs").status.success());

    let path = dir.path().join("output");
    let file = File::create(&path).expect("a file");
    let mut command = castrum(dir.path(), &["status"]);
    command.stdout(file.try_clone().expect("a handle")).stderr(file).status().expect("castrum runs");

    let text = std::fs::read_to_string(path).expect("the output");
    assert!(text.starts_with("Cluster small") && text.contains("reached its end of life"), "{text}");
}

#[test]
fn only_validate_and_fmt_accept_a_piped_blueprint() {
    let check = "checks: { own: { description: It works., run: own.sh } }\n";
    let dir = new_project(&format!("{SMALL}{check}").replace("name: small", "name:    small"));
    std::fs::write(dir.path().join("own.sh"), "#!/bin/sh\n").expect("written");
    for input in ["- < <(cat cluster.yaml)", "/dev/stdin < cluster.yaml", "<(cat cluster.yaml)"] {
        let run = |command: &str| shell(dir.path(), &format!("castrum {command} {input}"));
        let validated = run("validate");
        assert!(validated.status.success(), "{input}: {}", stderr(&validated));
        let formatted = run("fmt");
        let text = String::from_utf8_lossy(&formatted.stdout);
        assert!(formatted.status.success() && text.contains("\nname: small\n"), "{input}: {text}");
        assert_eq!(run("fmt --check").status.code(), Some(2), "{input}");
        for command in ["plan", "apply --yes", "run events -f", "get nodes -f"] {
            let refused = run(command);
            assert_eq!(refused.status.code(), Some(64), "{command} {input}: {}", stderr(&refused));
            assert!(stderr(&refused).contains("the lock file"), "{}", stderr(&refused));
        }
    }
    assert_eq!(std::fs::read_dir(dir.path()).expect("a directory").count(), 2, "no file was written");
}

#[test]
fn piped_output_is_complete() {
    let group = "agents-with-a-name-that-is-very-long";
    let dir =
        new_project(&SMALL.replace("stack:", &format!("  {group}: {{ role: agent, count: 45 }}\nstack:")));
    let stdout = |args: &[&str]| {
        let output = castrum(dir.path(), args).output().expect("castrum runs");
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let events = stdout(&["apply", "--yes", "-o", "yaml"]);
    assert!(events.lines().count() > 10 && events.lines().all(|line| line.starts_with("--- {")), "{events}");
    for args in [
        &["get", "nodes"][..],
        &["get", "resources"],
        &["get", "checks"],
        &["status", "-v"],
        &["run", "timeline"],
    ] {
        let text = stdout(args);
        assert!(!text.contains('…') && text.contains(&format!("{group}-27 ")), "{args:?}\n{text}");
    }
    assert!(
        stdout(&["get", "nodes"]).contains(" 10.0.0.61 ") && stdout(&["status", "-v"]).contains("10.0.0.61 ")
    );
}

#[test]
fn commands_succeed_when_stdout_and_stderr_are_closed_pipes() {
    let dir = new_project(SMALL);
    for args in [
        &["apply", "--yes", "-vvv"][..],
        &["apply", "--yes", "-o", "json"],
        &["run", "events"],
        &["validate"],
    ] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut command = castrum(dir.path(), args);
        let status = command.stdout(writer.try_clone().expect("a copy")).stderr(writer).status();
        assert_eq!(status.expect("castrum runs").code(), Some(0), "{args:?}");
    }
}

#[test]
fn a_lock_file_in_another_format_is_refused_with_the_next_step() {
    let dir = new_project(SMALL);
    let path = dir.path().join("castrum.lock");
    for (format, cause, hint) in [
        (
            1,
            "an older version of Castrum wrote this file in format 1",
            "run `castrum destroy` with that version",
        ),
        (4, "a newer version of Castrum wrote this file in format 4", "hint: upgrade Castrum"),
    ] {
        let lock = format!(r#"{{ "format_version": {format}, "cluster": "0123456789ab", "name": "small" }}"#);
        std::fs::write(&path, &lock).expect("written");
        let output = castrum(dir.path(), &["apply", "--yes"]).output().expect("castrum runs");
        let text = stderr(&output).split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.contains(cause) && text.contains(hint), "{text}");
        assert_eq!(std::fs::read_to_string(&path).expect("still there"), lock);
    }
}

#[test]
fn json_output_matches_the_published_schema() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/output.schema.json");
    let schema = serde_json::from_slice(&std::fs::read(path).expect("the schema")).expect("JSON");
    let validator = jsonschema::validator_for(&schema).expect("a valid schema");
    assert!(!validator.is_valid(&serde_json::json!({ "format_version": 1, "kind": "status" })));

    let dir = new_project(SMALL);
    let commands = "validate,explain name,plan,apply -y,status,status --node masters-1,preflight,graph,node list,get ports,\
                    get firewall,get checks,get resources,keys list,run list,run timeline,run waits,state recover,\
                    upgrade --check,package describe castrum/app,package install castrum/valkey --dry-run,\
                    node power on masters-1 --dry-run,destroy --dry-run,destroy -y";
    for command in commands.split(',') {
        let args: Vec<_> = command.split(' ').chain(["-o", "json"]).collect();
        let output = castrum(dir.path(), &args).output().expect("castrum runs");
        assert!(!output.stdout.is_empty(), "{command}: {}", stderr(&output));
        for document in serde_json::Deserializer::from_slice(&output.stdout).into_iter() {
            let document: serde_json::Value = document.expect("JSON");
            assert!(validator.is_valid(&document), "{command}: {document}");
        }
    }
}
