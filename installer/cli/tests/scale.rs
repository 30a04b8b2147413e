//! Tests `scale`, `node replace` and other machine replacements with the real binary on simulated nodes.

mod program;
mod state_file;

use std::collections::BTreeMap;

use program::castrum;
use state_file::write_state;

/// The start of both phases of a replacement in the state file.
const REPLACEMENT_MARK: &str = r#""phase": "replac"#;

const SMALL: &str = concat!(
    "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim, settings: { component: { tasks: 2, end: 3000 } } } }
groups:
  masters: { role: master, count: 1 }
  agents:
    role: agent
    count: 3  # sized for the workload
stack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }
"
);

struct TestDir(tempfile::TempDir);

impl TestDir {
    fn run(&self, args: &[&str], expected_code: i32) -> (String, String) {
        let ran = castrum(self.0.path(), args);
        let output = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert_eq!(ran.status.code(), Some(expected_code), "{args:?}: {output}");
        (String::from_utf8_lossy(&ran.stdout).into_owned(), output)
    }

    fn blueprint(&self) -> String {
        std::fs::read_to_string(self.0.path().join("cluster.yaml")).expect("a blueprint")
    }

    fn write_blueprint(&self, blueprint: &str) {
        std::fs::write(self.0.path().join("cluster.yaml"), blueprint).expect("written");
    }

    fn state_file(&self) -> String {
        std::fs::read_to_string(self.0.path().join(".castrum/state.json")).expect("a lock file")
    }

    /// Maps machine names to provider IDs. The ID changes when a machine is replaced.
    fn ids(&self) -> BTreeMap<String, String> {
        let output = self.run(&["get", "resources", "-o", "json"], 0).0;
        let all: serde_json::Value = serde_json::from_str(&output).expect("JSON");
        let items = all["items"].as_array().expect("a list").iter().filter(|item| item["kind"] == "machine");
        items
            .map(|item| (item["name"].as_str().expect("a name").to_owned(), item["id"].to_string()))
            .collect()
    }

    /// The names of all existing nodes.
    fn machines(&self) -> Vec<String> {
        let output = self.run(&["get", "nodes", "-o", "json"], 0).0;
        let nodes: serde_json::Value = serde_json::from_str(&output).expect("JSON");
        let names = nodes["items"].as_array().expect("a list").iter();
        names.map(|item| item["name"].as_str().expect("a name").to_owned()).collect()
    }
}

fn small_cluster() -> TestDir {
    applied(SMALL)
}

fn applied(blueprint: &str) -> TestDir {
    let cluster = TestDir(tempfile::tempdir().expect("a directory"));
    cluster.write_blueprint(blueprint);
    cluster.run(&["apply", "--yes"], 0);
    cluster
}

#[test]
fn percentage_of_the_agents_limits_a_batch() {
    let blueprint = |percent, instance_type| {
        let groups = SMALL.replace("count: 1", "count: 3").replace("count: 3  #", "count: 12  #");
        let typed = groups.replace("settings: {", &format!("settings: {{ instanceType: {instance_type},"));
        format!("{typed}rollout: {{ maxUnavailable: {percent}% }}\n")
    };
    let cluster = applied(&blueprint(1, "small"));

    for (percent, expected) in [(1, 1), (30, 3)] {
        cluster.write_blueprint(&blueprint(percent, "large"));
        let plan: serde_json::Value =
            serde_json::from_str(&cluster.run(&["plan", "-o", "json"], 0).0).expect("JSON");
        let rounds = plan["rounds"].as_array().expect("rounds").iter();
        let batches = rounds.map(|round| {
            let steps = round["steps"].as_array().expect("steps").iter();
            steps.filter(|step| step["area"] == "infrastructure" && step["change"] == "remove").count()
        });
        assert_eq!(batches.max(), Some(expected), "{percent}%");
    }
}

#[test]
fn scale_updates_the_blueprint_and_the_cluster() {
    let cluster = small_cluster();
    for (args, expected_code, expected) in [
        (&["scale", "agents=2"] as &[&str], 64, "pass `--yes`"),
        (&["scale", "agent=2", "--yes"], 64, "agents"),
        (&["scale", "agents=two", "--yes"], 64, "`two` is not a valid node count"),
        (&["scale", "agents", "--yes"], 64, "expected `GROUP=NODES`"),
        (&["scale", "masters=0", "--yes"], 10, "masters"),
    ] {
        let output = cluster.run(args, expected_code).1;
        assert!(output.contains(expected), "{args:?}: {output}");
        assert_eq!(cluster.blueprint(), SMALL, "{args:?} changes nothing");
    }
    for node in ["agents-1", "agents-3"] {
        cluster.run(&["node", "cordon", node], 0);
    }
    let output = cluster.run(&["scale", "agents=1", "--yes"], 0).1;
    for expected in ["cordon agents-2, agents-3", "drain and decommission agents-2, agents-3", "2 to remove"]
    {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    assert_eq!(cluster.blueprint(), SMALL.replace("count: 3 ", "count: 1 "));
    assert_eq!(cluster.machines(), ["masters-1", "agents-1"]);
    let lock: serde_json::Value = serde_json::from_str(&cluster.state_file()).expect("JSON");
    let cordoned = lock["state"]["cordons"].as_object().expect("pins").keys().collect::<Vec<_>>();
    assert_eq!(
        cordoned,
        ["agents-1"],
        "a deleted node's cordon should not apply to a later node with the same name"
    );
    cluster.run(&["scale", "agents=4", "-y"], 0);
    assert_eq!(cluster.machines().len(), 5);
    let output = cluster.run(&["scale", "masters=3", "agents=2", "-y"], 0).1;
    assert!(output.contains("masters-1 will add masters-2"), "{output}");
    assert_eq!(cluster.machines(), ["masters-1", "masters-2", "masters-3", "agents-1", "agents-2"]);
    // The preview includes steps of later rounds, and no step runs without confirmation.
    let output = cluster.run(&["scale", "masters=1", "agents=2"], 64).1;
    assert!(output.contains("masters-1 will remove masters-3"), "{output}");
    assert_eq!(cluster.machines().len(), 5);
    cluster.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn node_replace_recreates_the_machine() {
    let cluster = small_cluster();
    let created = |cluster: &TestDir| cluster.ids()["agents-2"].clone();
    for (args, expected_code, expected) in [
        (&["node", "replace", "agents-2"] as &[&str], 64, "pass `--yes`"),
        (&["node", "replace", "agents-9", "--yes"], 64, "its nodes are agents-1, agents-2"),
        (&["node", "replace", "masters-1", "--yes"], 24, "no other master is a member"),
    ] {
        let output = cluster.run(args, expected_code).1;
        assert!(output.contains(expected), "{args:?}: {output}");
    }
    let before = created(&cluster);
    cluster.run(&["node", "drain", "agents-2", "--yes"], 0);
    let output = cluster.run(&["node", "replace", "agents-2", "--yes"], 0).1;
    for expected in ["is being replaced", "re-create agents-2", "1 resource to create", "1 to remove"] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    assert_ne!(created(&cluster), before);
    let lock = cluster.state_file();
    assert!(!lock.contains(REPLACEMENT_MARK) && !lock.contains("cordons"), "{lock}");
    cluster.run(&["plan", "--detailed-exitcode"], 0);
}

const REPLACEMENT_BLUEPRINT: &str = concat!(
    "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim, settings: { fixed: [memory], newestImage: image-1 } } }
groups:
  masters: { role: master, count: 3 }
  agents: { role: agent, count: 2, size: { cpus: 2, memory: 4GiB } }
stack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }
"
);

/// The names of the machines whose ID changed.
fn replaced(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> Vec<String> {
    assert!(before.keys().eq(after.keys()));
    before.keys().filter(|name| before[*name] != after[*name]).cloned().collect()
}

#[test]
fn machines_are_replaced_if_the_provider_cannot_update_them_in_place() {
    let cluster = applied(REPLACEMENT_BLUEPRINT);
    let before = cluster.ids();
    let cpus = REPLACEMENT_BLUEPRINT.replace("cpus: 2", "cpus: 4");
    cluster.write_blueprint(&cpus);
    let output = cluster.run(&["plan", "-v"], 0).0;
    assert!(output.contains("machines of agents on agents-1, agents-2: live"), "{output}");
    cluster.run(&["apply", "--yes"], 0);
    assert_eq!(replaced(&before, &cluster.ids()), Vec::<String>::new());
    let memory = cpus.replace("4GiB", "8GiB");
    cluster.write_blueprint(&memory);
    let output = cluster.run(&["plan", "-v"], 0).0;
    for expected in
        ["machines of agents on agents-1, agents-2: recreate", "4096 MiB -> 8192 MiB", "re-create agents-1"]
    {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    let json = cluster.run(&["plan", "-o", "json"], 0).0;
    let json: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(json["machines"][0]["class"], "recreate", "{json:#}");
    cluster.run(&["apply", "--yes"], 0);
    assert_eq!(replaced(&before, &cluster.ids()), ["agents-1", "agents-2"]);
    cluster.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn changing_the_role_of_a_group_replaces_its_machines() {
    let declared = |agents: &str, edges: &str| {
        let groups =
            format!("agents: {{ role: {agents}, count: 2 }}\n  edges: {{ role: {edges}, count: 1 }}");
        REPLACEMENT_BLUEPRINT
            .replace("agents: { role: agent, count: 2, size: { cpus: 2, memory: 4GiB } }", &groups)
    };
    let cluster = applied(&declared("agent", "public-agent"));
    let before = cluster.ids();
    let known = cluster.state_file();
    let mut unknown: serde_json::Value = serde_json::from_str(&known).expect("JSON");
    for machines in unknown["state"]["applied_machines"].as_object_mut().expect("machines").values_mut() {
        assert!(machines.as_object_mut().expect("one").remove("role").is_some());
    }
    write_state(cluster.0.path(), &unknown.to_string());
    cluster.run(&["plan", "--detailed-exitcode"], 0);
    write_state(cluster.0.path(), &known);
    cluster.write_blueprint(&declared("public-agent", "agent"));
    let output = cluster.run(&["plan", "-v"], 0).0;
    for expected in
        ["machines of agents on agents-1, agents-2: recreate", "role of its machines, agent -> public-agent"]
    {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    let output = cluster.run(&["keys", "rotate", "--yes"], 24).1;
    assert!(output.contains("would re-create the machines of group agents"), "{output}");
    cluster.run(&["apply", "--yes"], 0);
    assert_eq!(replaced(&before, &cluster.ids()), ["agents-1", "agents-2", "edges-1"]);
    assert!(!cluster.state_file().contains("previous_role"), "{}", cluster.state_file());
    cluster.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn image_upgrade_and_rollback_replace_all_machines() {
    let cluster = applied(REPLACEMENT_BLUEPRINT);
    let before = cluster.ids();
    cluster.write_blueprint(&REPLACEMENT_BLUEPRINT.replace("image-1", "image-2"));
    cluster.run(&["plan", "--detailed-exitcode"], 0);
    assert!(cluster.state_file().contains("image-1"), "a newer image changes nothing by itself");
    let output = cluster.run(&["upgrade", "--images", "--check"], 0).0;
    for expected in [
        "image of the site here/debian-13: image-1 -> image-2",
        "agents-1, agents-2,",
        "masters-1..masters-3",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    cluster.run(&["upgrade", "--images", "--check", "--detailed-exitcode"], 2);
    cluster.run(&["upgrade", "--images"], 64);
    assert!(
        cluster.state_file().contains("image-1") && !cluster.state_file().contains(REPLACEMENT_MARK),
        "an unconfirmed upgrade should pin nothing"
    );
    let output = cluster.run(&["upgrade", "--images", "--yes"], 0).1;
    assert!(output.contains("will remove masters-3"), "{output}");
    let newer = cluster.ids();
    assert_eq!(replaced(&before, &newer).len(), 5);
    assert!(!cluster.state_file().contains(REPLACEMENT_MARK), "{}", cluster.state_file());
    let output = cluster.run(&["upgrade", "--images", "--yes"], 0).1;
    assert!(output.contains("already the newest"), "{output}");
    cluster.run(&["rollback", "--images", "--yes"], 0);
    assert_eq!(replaced(&newer, &cluster.ids()).len(), 5);
    cluster.run(&["plan", "--detailed-exitcode"], 0);
    let alone = applied(&REPLACEMENT_BLUEPRINT.replace("count: 3", "count: 1"));
    alone.write_blueprint(
        &REPLACEMENT_BLUEPRINT.replace("count: 3", "count: 1").replace("image-1", "image-2"),
    );
    let output = alone.run(&["upgrade", "--images", "--yes"], 24).1;
    assert!(output.contains("no other master is a member"), "{output}");
    assert!(alone.state_file().contains("image-1") && !alone.state_file().contains(REPLACEMENT_MARK));
    let output = alone.run(&["rollback", "--images", "--yes"], 1).1;
    assert!(output.contains("error"), "{output}");
}

#[test]
fn unrelated_commands_do_not_start_pending_replacements() {
    let cluster = applied(REPLACEMENT_BLUEPRINT);
    let before = cluster.ids();
    cluster.write_blueprint(&REPLACEMENT_BLUEPRINT.replace("4GiB", "8GiB"));
    cluster.run(&["node", "cordon", "agents-1"], 0);
    assert!(!cluster.state_file().contains(REPLACEMENT_MARK), "{}", cluster.state_file());
    assert!(
        cluster.run(&["plan", "-v"], 0).0.contains("recreate"),
        "`plan` should still show the pending replacement"
    );
    let output = cluster.run(&["keys", "rotate", "--yes"], 24).1;
    assert!(output.contains("would re-create the machines of group agents"), "{output}");
    cluster.write_blueprint(REPLACEMENT_BLUEPRINT);
    cluster.run(&["node", "uncordon", "agents-1"], 0);
    cluster.run(&["apply", "--yes"], 0);
    assert_eq!(replaced(&before, &cluster.ids()), Vec::<String>::new());
}

#[test]
fn machines_move_out_of_zones_removed_from_the_site() {
    let zoned = |zones: &str| {
        let settings = format!("settings: {{ cloud: true, fixed: [zone], zones: {zones} }}");
        let text =
            REPLACEMENT_BLUEPRINT.replace("settings: { fixed: [memory], newestImage: image-1 }", &settings);
        assert_ne!(text, REPLACEMENT_BLUEPRINT);
        text.replace("size: { cpus: 2, memory: 4GiB }", "disks: [{ size: 1GiB, mount: /data }]")
    };
    let cluster = applied(&zoned("[a, b]"));
    let before = cluster.ids();
    cluster.write_blueprint(&zoned("[a, b, c]"));
    let output = cluster.run(&["plan", "-v"], 0).0;
    assert!(output.contains("machines of masters on masters-3: recreate"), "{output}");
    assert!(output.contains("zone of its machines, a, b -> a, b, c (recreate)"), "{output}");
    cluster.write_blueprint(&zoned("[a, c]"));
    let output = cluster.run(&["plan", "-v"], 0).0;
    assert!(output.contains("zone of its machines, a, b -> a, c (recreate)"), "{output}");
    for expected in ["re-create masters-2", "re-create agents-2"] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    cluster.run(&["apply", "--yes"], 24);
    cluster.run(&["apply", "--yes", "--allow-data-loss"], 0);
    assert_eq!(replaced(&before, &cluster.ids()), ["agents-2", "masters-2"]);
    cluster.run(&["plan", "--detailed-exitcode"], 0);
    let resources = cluster.run(&["get", "resources", "-o", "json"], 0).0;
    assert!(resources.contains("agents-2-1-c") && !resources.contains("agents-2-1-b"), "{resources}");
}

/// Records pending replacements in the lock file, as a run does that is killed before its first step.
fn pin_replacements(cluster: &TestDir, requested: bool, nodes: &[&str]) {
    let mut lock: serde_json::Value = serde_json::from_str(&cluster.state_file()).expect("JSON");
    for node in nodes {
        lock["state"]["lifecycles"][node] =
            serde_json::json!({ "phase": "replacement-pending", "requested": requested });
    }
    let text = serde_json::to_string_pretty(&lock).expect("JSON");
    write_state(cluster.0.path(), &text);
}

#[test]
fn pending_replacement_can_be_cancelled() {
    let cluster = applied(REPLACEMENT_BLUEPRINT);
    let before = cluster.ids();
    let cancel =
        |node: &str, expected_code| cluster.run(&["node", "replace", node, "--cancel"], expected_code).1;
    assert!(cancel("agents-9", 64).contains("its nodes are agents-1, agents-2"));
    assert!(cancel("agents-1", 0).contains("agents-1 has no pending replacement"));
    pin_replacements(&cluster, true, &["agents-1", "masters-2"]);
    cluster.run(&["plan", "--detailed-exitcode"], 2);
    assert!(cancel("masters-2", 0).contains("Cancelled the replacement of masters-2"));
    let output = cluster.run(&["node", "replace", "agents-1", "--cancel", "-o", "json"], 0).0;
    let output: serde_json::Value = serde_json::from_str(&output).expect("JSON");
    assert_eq!(
        output,
        serde_json::json!({"format_version": 1, "kind": "cancellation", "node": "agents-1", "cancelled": true})
    );
    assert!(
        !cluster.state_file().contains(REPLACEMENT_MARK) && !cluster.state_file().contains("requested"),
        "{}",
        cluster.state_file()
    );
    cluster.run(&["apply", "--yes"], 0);
    assert_eq!(replaced(&before, &cluster.ids()), Vec::<String>::new());
}

#[test]
fn replacement_cannot_be_cancelled_once_started_or_while_the_blueprint_needs_it() {
    let cluster = applied(REPLACEMENT_BLUEPRINT);
    let cancel = |node: &str| cluster.run(&["node", "replace", node, "--cancel"], 24).1;
    // The provider fails to delete agents-1, so its replacement starts but cannot finish.
    let dead =
        REPLACEMENT_BLUEPRINT.replace("fixed: [memory]", "faults: { dead: [agents-1] }, fixed: [memory]");
    cluster.write_blueprint(&dead);
    let output = castrum(cluster.0.path(), &["node", "replace", "agents-1", "--yes"]);
    assert_ne!(output.status.code(), Some(0), "{output:?}");
    assert!(cluster.state_file().contains(&format!("{REPLACEMENT_MARK}ing")), "{}", cluster.state_file());
    assert!(cancel("agents-1").contains("agents-1 is already being decommissioned"));
    cluster.write_blueprint(REPLACEMENT_BLUEPRINT);
    cluster.run(&["apply", "--yes"], 0);
    assert!(
        !cluster.state_file().contains(REPLACEMENT_MARK) && !cluster.state_file().contains("replacing"),
        "{}",
        cluster.state_file()
    );
    cluster.write_blueprint(&REPLACEMENT_BLUEPRINT.replace("4GiB", "8GiB"));
    pin_replacements(&cluster, false, &["agents-2"]);
    let output = cancel("agents-2");
    assert!(output.contains("does not match the current blueprint"), "{output}");
    cluster.write_blueprint(REPLACEMENT_BLUEPRINT);
    cluster.run(&["node", "replace", "agents-2", "--cancel"], 0);
    cluster.write_blueprint(&REPLACEMENT_BLUEPRINT.replace("count: 2", "count: 3"));
    assert!(cancel("agents-3").contains("was already deleted"));
}

#[test]
fn image_rollback_keeps_requested_replacements() {
    let cluster = applied(REPLACEMENT_BLUEPRINT);
    cluster.write_blueprint(&REPLACEMENT_BLUEPRINT.replace("image-1", "image-2"));
    cluster.run(&["upgrade", "--images", "--yes"], 0);
    let read = |text: String| -> serde_json::Value { serde_json::from_str(&text).expect("JSON") };
    let newer = read(cluster.state_file())["pins"]["images"].clone();
    cluster.run(&["rollback", "--images", "--yes"], 0);
    let before = cluster.ids();
    pin_replacements(&cluster, true, &["agents-2"]);
    let mut lock = read(cluster.state_file());
    // Simulates an upgrade that has replaced no machine yet, so all machines still use the rollback image.
    lock["pins"]["previous_images"] = std::mem::replace(&mut lock["pins"]["images"], newer);
    write_state(cluster.0.path(), &lock.to_string());
    cluster.run(&["rollback", "--images", "--yes"], 0);
    assert_eq!(replaced(&before, &cluster.ids()), ["agents-2"]);
}
