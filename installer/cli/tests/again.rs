//! Tests repeated and interrupted commands and confirmation prompts, with the real binary on simulated nodes.

mod program;

use std::fs::{self, OpenOptions};
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

use program::castrum;

const SMALL: &str = concat!(
    "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim, settings: { newestImage: image-1 } } }
groups:
  masters: { role: master, count: 3 }
  agents: { role: agent, count: 2 }
stack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }
"
);

struct TestDir(tempfile::TempDir);

impl TestDir {
    fn applied() -> Self {
        let cluster = Self(tempfile::tempdir().expect("a directory"));
        cluster.write_blueprint(SMALL);
        cluster.run(&["apply", "--yes"], 0);
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write_blueprint(&self, text: &str) {
        fs::write(self.path("cluster.yaml"), text).expect("written");
    }

    /// Runs `castrum`, asserts its exit code, and returns stdout and stderr.
    fn run(&self, args: &[&str], expected_code: i32) -> (String, String) {
        let ran = castrum(self.0.path(), args);
        let output = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert_eq!(ran.status.code(), Some(expected_code), "{args:?}: {output}");
        (String::from_utf8_lossy(&ran.stdout).into_owned(), output)
    }

    /// The image that all machines were created from.
    fn image(&self) -> String {
        self.run(&["plan", "--detailed-exitcode"], 0);
        let lock = fs::read_to_string(self.path(".castrum/state.json")).expect("a lock file");
        let lock: serde_json::Value = serde_json::from_str(&lock).expect("JSON");
        lock["pins"]["images"]["here/debian-13"]["id"].as_str().expect("an image").to_owned()
    }

    /// Runs `castrum` on a terminal. At the confirmation prompt, calls `meanwhile` and answers yes. Returns
    /// stderr and the exit code.
    fn run_and_confirm(&self, args: &[&str], meanwhile: impl FnOnce()) -> (String, Option<i32>) {
        let pty = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
        grantpt(&pty).and_then(|()| unlockpt(&pty)).expect("the terminal is unlocked");
        let name = ptsname(&pty, Vec::new()).expect("its name").into_string().expect("a path");
        let terminal = OpenOptions::new().read(true).write(true).open(name).expect("its other end");
        let mut command = Command::new(env!("CARGO_BIN_EXE_castrum"));
        command.args(args).current_dir(self.0.path()).env_clear().env("HOME", self.0.path());
        let running = command.stdin(terminal).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut running = running.expect("castrum runs");
        let mut message = Vec::new();
        let mut errors = running.stderr.take().expect("a pipe");
        while !message.ends_with(b"to continue: ") {
            let mut byte = [0];
            assert_eq!(errors.read(&mut byte).expect("read"), 1, "{}", String::from_utf8_lossy(&message));
            message.push(byte[0]);
        }
        meanwhile();
        fs::File::from(pty).write_all(b"yes\n").expect("the answer is written");
        errors.read_to_end(&mut message).expect("read");
        (String::from_utf8_lossy(&message).into_owned(), running.wait().expect("it ends").code())
    }
}

#[test]
fn blueprint_edits_during_the_prompt_are_not_overwritten() {
    let cluster = TestDir::applied();
    let edited = SMALL.replace("count: 3", "count: 1");
    let (output, code) = cluster.run_and_confirm(&["scale", "agents=3"], || cluster.write_blueprint(&edited));
    assert_eq!(code, Some(13), "{output}");
    assert!(output.contains("the blueprint was modified while this command was running"), "{output}");
    assert_eq!(fs::read_to_string(cluster.path("cluster.yaml")).expect("read"), edited);
    cluster.write_blueprint(SMALL);
    assert_eq!(cluster.run_and_confirm(&["scale", "agents=3"], || ()).1, Some(0));
}

#[test]
fn plan_is_shown_before_the_prompt_even_if_the_output_format_is_json() {
    let cluster = TestDir::applied();
    let (output, code) = cluster.run_and_confirm(&["scale", "agents=1", "-o", "json"], || ());
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains("agents-2"), "{output}");
}

#[test]
fn scale_preserves_a_symlinked_blueprint() {
    let cluster = TestDir::applied();
    fs::rename(cluster.path("cluster.yaml"), cluster.path("kept.yaml")).expect("moved");
    std::os::unix::fs::symlink("kept.yaml", cluster.path("cluster.yaml")).expect("a link");
    cluster.run(&["scale", "agents=1", "--yes"], 0);
    assert!(cluster.path("cluster.yaml").is_symlink());
    assert!(fs::read_to_string(cluster.path("kept.yaml")).expect("read").contains("agent, count: 1"));
}

#[test]
fn interrupted_upgrade_and_rollback_resume_in_the_same_direction() {
    let cluster = TestDir::applied();
    // The provider fails to delete agents-1, so its replacement starts but cannot finish.
    let stuck = |text: &str| text.replace("newestImage: ", "faults: { dead: [agents-1] }, newestImage: ");
    let newer = SMALL.replace("image-1", "image-2");
    cluster.write_blueprint(&stuck(&newer));
    let begun = castrum(cluster.0.path(), &["upgrade", "--images", "--yes"]);
    assert_ne!(begun.status.code(), Some(0));
    cluster.write_blueprint(&newer);
    let output = cluster.run(&["upgrade", "--images", "--yes"], 0).1;
    assert!(output.contains("already the newest") && output.contains("agents-2"), "{output}");
    assert_eq!(cluster.image(), "image-2");

    cluster.write_blueprint(&stuck(&newer));
    let begun = castrum(cluster.0.path(), &["rollback", "--images", "--yes"]);
    assert_ne!(begun.status.code(), Some(0));
    cluster.write_blueprint(&newer);
    let output = cluster.run(&["rollback", "--images", "--yes"], 1).1;
    assert!(output.contains("to finish an interrupted rollback, run `castrum apply`"), "{output}");
    cluster.run(&["apply", "--yes"], 0);
    assert_eq!(cluster.image(), "image-1");
}

#[test]
fn rolling_back_a_replacement_uncordons_the_agent() {
    let cluster = TestDir::applied();
    let newer = SMALL.replace("image-1", "image-2");
    cluster.write_blueprint(&newer.replace("newestImage: ", "faults: { dead: [agents-1] }, newestImage: "));
    let begun = castrum(cluster.0.path(), &["upgrade", "--images", "--yes"]);
    assert_ne!(begun.status.code(), Some(0));
    cluster.write_blueprint(&newer);
    let output = cluster.run(&["rollback", "--images", "--yes"], 0).1;
    assert!(output.contains("uncordon agents-1"), "{output}");
    assert_eq!(cluster.image(), "image-1");
    cluster.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn stack_version_moves_one_minor_version_at_a_time_and_rolls_back_only_patches() {
    let cluster = TestDir(tempfile::tempdir().expect("a directory"));
    let versions = ["1.1.0", "1.2.0", "1.3.0", "1.3.1"].map(|version| {
        format!("{version}: {{p: {{file: p-{version}-h0.conda, sha256: {}}}}}", "a".repeat(64))
    });
    let stack = format!(
        "apiVersion: castrum.stack/v2
name: versioned
version: 1.3.1
description: A.
versions: {{{}}}
components:
  app:
    category: storage
    description: A.
    roles: [master, agent]
    source: {{conda: {{package: p}}}}
    unit: unit
    changes: {{versions: {{package: p, forward: minor, back: patch, reason: A.}}}}
",
        versions.join(", ")
    );
    fs::create_dir(cluster.path("stack")).expect("created");
    fs::write(cluster.path("stack/stack.yaml"), stack).expect("written");
    fs::write(cluster.path("stack/unit"), "[Service]\nExecStart={{store}}/bin/p\n").expect("written");
    let lock = || fs::read_to_string(cluster.path(".castrum/state.json")).unwrap_or_default();
    let (head, _) = SMALL.split_once("stack:").expect("a stack");
    for (field, command, code, pinned, message) in [
        ("version: '1.1'", "apply", 0, "1.1.0", ""),
        ("", "apply", 0, "1.1.0", ""),
        ("", "upgrade", 24, "1.1.0", "skips too many versions"),
        ("version: '1.3'", "apply", 24, "1.1.0", "skips too many versions"),
        ("version: '1.2'", "apply", 0, "1.2.0", "irreversible change to `app`"),
        ("version: '1.1'", "apply", 24, "1.2.0", "downgrade is not supported"),
        ("", "rollback", 24, "1.2.0", "downgrade is not supported"),
        ("version: 1.3.0", "upgrade", 0, "1.3.0", "irreversible change to `app`"),
        ("", "upgrade", 0, "1.3.1", ""),
        ("", "rollback", 0, "1.3.0", ""),
    ] {
        cluster.write_blueprint(&format!("{head}stack: {{ name: ./stack, {field} }}\n"));
        let before = lock();
        let output = cluster.run(&[command, "--yes"], code).1;
        assert!(output.contains(message), "{command} with `{field}`: {output}");
        assert!(code == 0 || lock() == before, "the refused {command} changed the lock file");
        let pins = &serde_json::from_str::<serde_json::Value>(&lock()).expect("JSON")["pins"];
        assert_eq!(pins["stack"]["version"], pinned, "{command} with `{field}`");
        assert_eq!(pins["components"]["app"]["packages"][0]["version"], pinned, "{command} with `{field}`");
    }
}

#[test]
fn upgrade_without_newer_images_applies_no_other_changes() {
    let cluster = TestDir::applied();
    cluster.write_blueprint(&SMALL.replace("agent, count: 2", "agent, count: 1"));
    let output = cluster.run(&["upgrade", "--images", "--yes"], 0).1;
    assert!(output.contains("already the newest") && !output.contains("agents-2"), "{output}");
}

#[test]
fn key_rotation_is_refused_while_machine_changes_are_pending() {
    let cluster = TestDir::applied();
    for (count, outcome) in [(1, "delete"), (3, "create")] {
        cluster.write_blueprint(&SMALL.replace("agent, count: 2", &format!("agent, count: {count}")));
        let output = cluster.run(&["keys", "rotate", "--yes"], 24).1;
        assert!(output.contains(&format!("would {outcome} the machine")), "{output}");
    }
    cluster.write_blueprint(SMALL);
    cluster.run(&["keys", "rotate", "--yes"], 0);
}

#[test]
fn destroyed_cluster_can_be_recreated_after_deleting_a_keyring_whose_key_is_lost() {
    let cluster = TestDir::applied();
    cluster.run(&["node", "drain", "agents-1", "--yes"], 0);
    cluster.run(&["destroy", "--yes"], 0);
    cluster.run(&["apply", "--yes"], 0);
    let nodes = cluster.run(&["get", "nodes", "-o", "json"], 0).0;
    assert!(!nodes.contains("drained"), "{nodes}");
    fs::remove_dir_all(cluster.path(".config/castrum/keys")).expect("the keys");
    let output = cluster.run(&["destroy", "--yes"], 0).1;
    assert!(output.contains("this keyring is no longer needed"), "{output}");
    fs::remove_file(cluster.path(".castrum/keyring")).expect("a keyring");
    cluster.run(&["apply", "--yes"], 0);
}

#[test]
fn recover_prints_one_json_value_per_line() {
    let cluster = TestDir::applied();
    let world = fs::read(cluster.path(".castrum/world.json")).expect("the simulator's state file");
    fs::remove_dir_all(cluster.path(".castrum")).expect("it was there");
    fs::create_dir(cluster.path(".castrum")).expect("a directory");
    fs::write(cluster.path(".castrum/world.json"), world).expect("written");
    let output = cluster.run(&["state", "recover", "--yes", "-o", "json"], 0).0;
    let lines: Vec<serde_json::Value> =
        output.lines().map(|line| serde_json::from_str(line).expect("a value a line")).collect();
    assert!(lines.len() > 3 && lines[0]["kind"] == "recover", "{output}");
}

#[test]
fn redeclaring_a_half_decommissioned_agent_uncordons_it() {
    let cluster = TestDir::applied();
    cluster.write_blueprint(
        &SMALL
            .replace("newestImage: ", "faults: { dead: [agents-2] }, newestImage: ")
            .replace("agent, count: 2", "agent, count: 1"),
    );
    let begun = castrum(cluster.0.path(), &["apply", "--yes"]);
    assert_ne!(begun.status.code(), Some(0), "deleting agents-2 should fail");
    cluster.run(&["run", "waits", "agents-2"], 0);
    cluster.write_blueprint(SMALL);
    let output = cluster.run(&["plan"], 0).0;
    assert!(output.contains("uncordon agents-2"), "{output}");
    cluster.run(&["apply", "--yes"], 0);
    cluster.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn log_of_a_crashing_unit_is_shown_by_apply_status_and_explain_wait() {
    let cluster = TestDir(tempfile::tempdir().expect("a directory"));
    let broken =
        SMALL.replace("newestImage: image-1", "components: { web: { start: 0, failingStarts: 1000 } }");
    cluster.write_blueprint(&format!("{broken}timeouts: {{ ready: 1h }}\n"));
    let cause = "\n  log: simulated: the unit did not start\n";
    let log = "\n  | simulated: the unit did not start\n";
    let (stdout, stderr) = cluster.run(&["apply", "--yes"], 22);
    let output = stdout + &stderr;
    assert!(output.contains("web keeps crashing") && output.contains(cause), "{output}");
    for (command, line) in
        [(&["status"][..], cause), (&["status", "--node", "agents-2"], log), (&["run", "waits", "web"], log)]
    {
        let output = String::from_utf8(castrum(cluster.0.path(), command).stdout).expect("text");
        assert_eq!(output.matches(line).count(), 1, "{command:?}: {output}");
    }
    let (events, _) = cluster.run(&["run", "events", "-o", "json"], 0);
    let time = |event: &str| serde_json::from_str::<serde_json::Value>(event).ok()?["at"].as_u64();
    let times: Vec<u64> = events.lines().filter_map(time).collect();
    let simulated_ms = times[times.len() - 1] - times[0];
    assert!(simulated_ms < 300_000, "{simulated_ms}");
}
