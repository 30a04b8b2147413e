//! Tests `node power`, `node console`, boot diagnostics and `image build` with the real binary on simulated nodes.

mod program;

use serde_json::{Value, json};
use tempfile::TempDir;

struct Project(TempDir);

struct Printed {
    stdout: String,
    stderr: String,
}

impl Project {
    fn new(masters: u32, settings: &str) -> Self {
        let blueprint = format!(
            "apiVersion: castrum/v1\nname: small\nsites: {{ here: {{ provider: sim, settings: {settings} }} }}\n\
             groups:\n  masters: {{ role: master, count: {masters} }}\n  agents: {{ role: agent, count: 2 }}\n\
             stack: {{ name: kubernetes }}\n"
        );
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("cluster.yaml"), blueprint).expect("written");
        Self(dir)
    }

    #[track_caller]
    fn run(&self, command: &str, expected_code: i32) -> Printed {
        let output = program::castrum(self.0.path(), &command.split(' ').collect::<Vec<_>>());
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        assert_eq!(output.status.code(), Some(expected_code), "{command}: {stderr}");
        Printed { stdout, stderr }
    }

    #[track_caller]
    fn expect_message(&self, command: &str, expected_code: i32, expected: &str) {
        let stderr = self.run(command, expected_code).stderr;
        assert!(stderr.contains(expected), "{command}: {stderr}");
    }

    #[track_caller]
    fn json(&self, command: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{command} -o json"), 0).stdout).expect("JSON")
    }

    fn edit(&self, from: &str, to: &str) {
        let path = self.0.path().join("cluster.yaml");
        let blueprint = std::fs::read_to_string(&path).expect("it exists");
        std::fs::write(&path, blueprint.replace(from, to)).expect("written");
    }

    fn power(&self, node: &str) -> Value {
        let output = program::castrum(self.0.path(), &["status", "--node", node, "-o", "json"]);
        let status: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!(output.status.code(), Some(if status["healthy"] == true { 0 } else { 22 }), "{status:#}");
        status["resource"]["machine"]["power"].clone()
    }
}

/// The events of one kind in a stream of JSON lines.
fn events(stream: &str, kind: &str) -> Vec<Value> {
    let events = stream.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    events.filter(|event| event["event"] == kind).collect()
}

#[test]
fn power_off_needs_confirmation_and_lasts_until_the_next_apply() {
    let project = Project::new(1, "{}");
    project.run("apply --yes", 0);
    project.expect_message("node power off agents-1", 64, "pass `--yes`");
    assert_eq!(project.power("agents-1"), "on");
    project.expect_message("node power off agents-1 --yes", 0, "the next `castrum apply` powers it on again");
    assert_eq!(project.power("agents-1"), "off");
    project.run("apply --yes", 0);
    project.expect_message("node power on agents-1", 0, "already on");
    let cycled = project.json("node power cycle agents-1 --force --yes");
    assert_eq!([&cycled["action"], &cycled["before"], &cycled["power"]], ["cycle", "on", "on"]);
    project.run("wait-for node/agents-1/healthy", 0);
}

#[test]
fn power_off_that_would_lose_quorum_is_refused() {
    let project = Project::new(3, "{ console: true }");
    project.run("apply --yes", 0);
    assert!(!project.run("node power off masters-1 --yes", 0).stderr.contains("warning"));
    project.expect_message("node power cycle masters-2 --yes", 24, "loses its quorum: 1 of 3 members remain");
    assert_eq!(project.power("masters-2"), "on");
    project.expect_message(
        "node power off masters-2 --yes --allow-quorum-loss",
        0,
        "warning: without masters-2",
    );
    project.expect_message("node power off masters-3 --yes", 0, "has no quorum");

    // The platform is down now.
    assert!(project.run("node console agents-1", 0).stdout.contains("agents-1 login:"));
    for master in ["masters-1", "masters-2", "masters-3"] {
        assert_eq!(project.json(&format!("node power on {master}"))["before"], "off");
    }
    project.run("wait-for healthy", 0);
}

#[test]
fn stopping_the_only_master_prints_a_warning() {
    let project = Project::new(1, "{}");
    project.run("apply --yes", 0);
    project.expect_message("node power cycle masters-1 --yes", 0, "warning: without masters-1");
}

#[test]
fn boot_device_is_selected_for_only_the_named_node() {
    let project = Project::new(1, "{ console: true }");
    project.run("apply --yes", 0);
    let console = |node: &str| project.run(&format!("node console {node}"), 0).stdout;
    project.expect_message(
        "node power cycle agents-1 --yes --boot-device network",
        0,
        "agents-1 is starting",
    );
    assert!(console("agents-1").contains("booting from the network"));
    assert!(console("agents-2").contains("booting from the root disk"));
    project.expect_message("node power on agents-1 --boot-device cd", 0, "applies to its next boot");
    assert!(console("agents-1").contains("booting from the CD"));
}

#[test]
fn overwrite_and_erase_warnings_are_shown_before_approval() {
    let warnings = "{ create: overwrites its disk, remove: erases its disk }";
    let project = Project::new(1, &format!("{{ warnings: {{ agents-2: {warnings} }} }}"));
    let unapproved = |command: &str| {
        let Printed { stdout, stderr } = project.run(command, 64);
        stdout + &stderr
    };
    let assert_warns = |plan: &str, warning: &str| {
        let (before, after) = plan.split_once(warning).unwrap_or_else(|| panic!("{plan}"));
        let step = before.trim_end().lines().last().expect("a step");
        assert!(
            step.contains("agents-2") && !step.contains("agents-1") && !after.contains("its disk"),
            "{plan}"
        );
    };
    assert_warns(&project.run("plan", 0).stdout, "warning: overwrites its disk");
    assert_warns(&unapproved("apply"), "warning: overwrites its disk");
    assert!(project.json("plan").to_string().contains(r#""warning":"overwrites its disk""#));

    project.run("apply --yes", 0);
    assert!(!project.run("plan", 0).stdout.contains("its disk"));
    assert!(unapproved("destroy").contains("warning: removing `here/machine/agents-2` erases its disk"));
    project.edit("count: 2", "count: 1");
    assert_warns(&project.run("plan", 0).stdout, "warning: erases its disk");
}

#[test]
fn missing_capabilities_and_unknown_nodes_are_usage_errors() {
    let project = Project::new(1, "{}");
    project.run("apply --yes", 0);
    project.expect_message("node console agents-1", 64, "the provider `sim` cannot read the console");
    project.expect_message(
        "node power cycle agents-1 --yes --boot-device cd",
        64,
        "cannot select the boot device",
    );
    project.expect_message("node power on agents-9", 64, "declares no node `agents-9`");
    project.run("node power on agents-1 --force", 64);
    assert_eq!(project.json("status --node agents-1")["boot"], Value::Null);
}

#[test]
fn stages_appear_in_the_terminal_the_journal_and_the_status() {
    let project = Project::new(1, "{ console: true }");
    project.expect_message("apply --yes", 0, "agents-1 reached stage `power`");
    let stages = events(&project.run("run events --node agents-1 -o json", 0).stdout, "boot-stage");
    assert_eq!(stages.iter().map(|event| &event["stage"]).collect::<Vec<_>>(), ["power"]);

    let boot = &project.json("status --node agents-1")["boot"];
    let stages = boot["stages"].as_array().expect("a list");
    assert_eq!(
        stages.iter().map(|stage| &stage["stage"]).collect::<Vec<_>>(),
        ["power", "cloud-init", "agent"]
    );
    assert!(stages.iter().all(|stage| stage["at"].is_u64()) && boot["stopped_at"].is_null(), "{boot}");
    assert!(project.run("status --node agents-1", 0).stdout.contains("Boot of agents-1\n"));

    assert_eq!(project.run("node console agents-1 --lines 1", 0).stdout, "agents-1 login:\n");
    assert_eq!(project.json("node console agents-1 --lines 1")["lines"], json!(["agents-1 login:"]));
}

#[test]
fn node_that_does_not_boot_is_diagnosed_with_its_stage_console_and_a_hint() {
    let project = Project::new(1, "{ console: true, faults: { neverBoots: [agents-2] } }");
    let summary = project.run("apply --yes", 30).stderr;
    let status = project.run("status --node agents-2", 22).stdout;
    for expected in [
        "Boot of agents-2: stopped at stage `cloud-init`",
        "| simulated: booting from the root disk",
        "hint: the installed system did not start",
    ] {
        assert!(summary.contains(expected) && status.contains(expected), "{expected}\n{summary}\n{status}");
    }
    assert!(
        summary.contains("castrum node console agents-2") && !summary.contains("Boot of agents-1"),
        "{summary}"
    );

    let stream = project.run("apply --yes -o json", 30).stdout;
    let [failed] = &events(&stream, "boot-failed")[..] else { panic!("{stream}") };
    assert_eq!([&failed["node"], &failed["boot"]["stopped_at"]], ["agents-2", "cloud-init"]);
    assert!(stream.lines().last().expect("an event").contains("run-finished"));
}

#[test]
fn machine_whose_creation_fails_permanently_is_diagnosed() {
    let project = Project::new(1, "{ console: true, faults: { neverBoots: [agents-2] } }");
    project.run("apply --yes", 30);
    project.run("node power off agents-2 --yes", 0);
    project.edit("neverBoots", "denied: [agents-2], neverBoots");
    let summary = project.run("apply --yes", 30).stderr;
    assert!(summary.contains("not allowed to") && summary.contains("Boot of agents-2: stopped"), "{summary}");
}

#[test]
fn image_build_rejects_bad_input_before_it_builds() {
    let project = Project::new(1, "{}");
    project.expect_message("image build --package ./own.deb", 64, "is not the name of a Debian package");
    project.expect_message("image build --release arch", 1, "cannot build an image of release `arch`");
    project.expect_message("image build --out .", 1, "which is not from an image build");
}

#[test]
fn plan_fails_if_it_updates_a_machine_that_its_provider_will_refuse() {
    let project = Project::new(1, "{ warnings: { agents-2: { refusal: its network cannot change } } }");
    project.run("apply --yes", 0);
    project.run("node power off agents-1 --yes", 0);
    project.run("plan", 0);
    project.run("node power off agents-2 --yes", 0);
    project.expect_message("plan", 11, "site `here`: its network cannot change");
}

#[test]
fn power_and_console_find_machines_that_are_no_longer_declared() {
    let project = Project::new(3, "{ console: true }");
    project.run("apply --yes", 0);
    project.edit("count: 2", "count: 1");
    project.edit("count: 3", "count: 1");

    assert!(project.run("node console agents-2", 0).stdout.contains("agents-2 login:"));
    project.run("node power off agents-2 --yes", 0);
    assert_eq!(project.json("node power on agents-2")["before"], "off");
    project.expect_message("node console agents-3", 64, "declares no node `agents-3`");

    project.run("node power off masters-3 --yes", 0);
    project.expect_message("node power off masters-2 --yes", 24, "loses its quorum: 1 of 3 members remain");
}
