//! Tests `watch` with the real binary on simulated nodes.

mod program;

use std::fs::{self, File};
use std::process::{Child, Command};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

const BLUEPRINT: &str = concat!(
    "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: 2 }
stack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }
"
);

struct Project(tempfile::TempDir);

/// Kills the process if a test fails.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Project {
    fn applied() -> Self {
        let project = Self(tempfile::tempdir().expect("a directory"));
        fs::write(project.0.path().join("cluster.yaml"), BLUEPRINT).expect("written");
        project.run("apply --yes", 0);
        project
    }

    #[track_caller]
    fn run(&self, command: &str, expected_code: i32) {
        let output = program::castrum(self.0.path(), &command.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(expected_code), "{}", String::from_utf8_lossy(&output.stderr));
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.path().join(file)).expect("the file exists")
    }

    /// Watches until `expected` is printed and for a few more passes, then sends SIGTERM. Returns the output.
    fn watch_until(&self, expected: &str) -> String {
        let log = File::create(self.0.path().join("log")).expect("a file");
        let mut command = Command::new(env!("CARGO_BIN_EXE_castrum"));
        command.args(["watch", "--interval", "1s", "--alert-command"]);
        command.arg("echo \"sent $CASTRUM_ALERT $CASTRUM_ALERT_STATUS\"").current_dir(self.0.path());
        command.env_clear().env("HOME", self.0.path()).env("PATH", "/usr/bin:/bin").stderr(log);
        let mut running = Running(command.spawn().expect("castrum runs"));
        let started = Instant::now();
        while !self.read("log").contains(expected) {
            assert!(started.elapsed() < Duration::from_mins(2), "{}", self.read("log"));
            sleep(Duration::from_millis(100));
        }
        sleep(Duration::from_secs(3));
        let output = self.read("log");
        kill_process(Pid::from_child(&running.0), Signal::TERM).expect("the process is running");
        assert_eq!(running.0.wait().expect("an exit status").code(), Some(0), "{output}");
        output
    }
}

#[test]
fn watch_starts_a_stopped_machine_and_then_starts_no_more_runs() {
    let project = Project::applied();
    project.run("node power off agents-1 --yes", 0);
    let runs = || project.read(".castrum/journal.jsonl").matches("\"run-started\"").count();
    let before = runs();
    let output = project.watch_until("repaired the cluster");
    assert_eq!(runs(), before + 1, "{output}");
    project.run("plan --detailed-exitcode", 0);
}

#[test]
fn watch_reports_an_edited_blueprint_once_and_does_not_apply_it() {
    let project = Project::applied();
    let lock = project.read(".castrum/state.json");
    fs::write(project.0.path().join("cluster.yaml"), BLUEPRINT.replace("count: 2", "count: 3"))
        .expect("written");
    let output = project.watch_until("sent waiting firing");
    assert_eq!(output.matches("sent ").count(), 1, "{output}");
    assert!(output.ends_with("sent waiting firing\n"), "{output}");
    assert_eq!(project.read(".castrum/state.json"), lock);
}

#[test]
fn watch_pauses_while_the_master_is_down() {
    let project = Project::applied();
    project.run("node power off masters-1 --yes", 0);
    let journal = project.read(".castrum/journal.jsonl");
    let output = project.watch_until("sent paused firing");
    assert!(output.contains("only 0 of 1 masters are reachable"), "{output}");
    assert_eq!(project.read(".castrum/journal.jsonl"), journal);
}

#[test]
fn watch_leaves_a_cordoned_node_off_and_still_reports_nodes_that_are_down() {
    let project = Project::applied();
    project.run("node cordon agents-1", 0);
    project.run("node power off agents-1 --yes", 0);
    let output = project.watch_until("sent node-down firing");
    assert!(output.contains("sent waiting firing") && !output.contains("repaired"), "{output}");
}

#[test]
fn watch_rejects_options_that_it_would_ignore() {
    let project = Project::applied();
    for command in ["watch --yes", "apply --yes --interval 5m", "watch --interval 5"] {
        project.run(command, 64);
    }
}
