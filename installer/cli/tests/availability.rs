//! Tests `node cordon`, `node drain` and `node uncordon` with the real binary on simulated nodes.

mod program;

use program::castrum;

const SMALL: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim, settings: { component: { tasks: 2, end: 3000 } } } }
groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: 2 }
stack: { name: kubernetes }
";

#[test]
fn drain_affects_one_node_and_lasts_until_uncordon() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("cluster.yaml"), SMALL).expect("written");
    let run = |args: &[&str], expected_code: i32| {
        let ran = castrum(dir.path(), args);
        let output = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert_eq!(ran.status.code(), Some(expected_code), "{args:?}: {output}");
        (String::from_utf8_lossy(&ran.stdout).into_owned(), output)
    };
    let availability = || {
        let nodes: serde_json::Value =
            serde_json::from_str(&run(&["get", "nodes", "-o", "json"], 0).0).expect("JSON");
        let items = nodes["items"].as_array().expect("a list").iter();
        let summarize = |item: &serde_json::Value| {
            let availability = &item["availability"];
            (item["name"].to_string(), availability["desired"].to_string(), availability["reached"] == true)
        };
        items.map(summarize).filter(|(_, want, _)| want != "\"active\"").collect::<Vec<_>>()
    };
    run(&["node", "cordon", "agents-1"], 1);
    run(&["apply", "--yes"], 0);
    for (args, expected_code, expected) in [
        (["node", "drain", "masters-1"], 24, "a master that runs no workloads"),
        (["node", "cordon", "agents-3"], 64, "its nodes are agents-1, agents-2"),
        (["node", "drain", "agents-1"], 64, "pass `--yes`"),
    ] {
        let output = run(&args, expected_code).1;
        assert!(output.contains(expected), "{output}");
    }
    assert_eq!(availability(), [], "an unconfirmed drain should change nothing");
    // Adds a pending blueprint change, which the drain must not apply.
    let path = dir.path().join("cluster.yaml");
    std::fs::write(&path, SMALL.replace("count: 2", "count: 3")).expect("written");
    let output = run(&["node", "drain", "agents-1", "--yes", "--reason", "a new disk"], 0).1;
    assert!(
        output.contains("agents-1 is drained") && output.contains("castrum node uncordon agents-1"),
        "{output}"
    );
    let drained = ("\"agents-1\"".to_owned(), "\"drained\"".to_owned(), true);
    assert_eq!(availability(), std::slice::from_ref(&drained));
    let status = run(&["status", "--node", "agents-1"], 0).0;
    assert!(status.contains("a new disk") && status.contains("drained"), "{status}");
    run(&["node", "drain", "agents-1"], 0);
    run(&["apply", "--yes"], 0);
    assert_eq!(availability(), [drained], "`apply` should keep the node drained");
    run(&["node", "uncordon", "agents-1"], 0);
    assert_eq!(availability(), []);
}

#[test]
fn drain_neither_waits_for_nor_applies_changes_on_other_nodes() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    let run = |args: &[&str], expected_code: i32| {
        let ran = castrum(dir.path(), args);
        let output = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert_eq!(ran.status.code(), Some(expected_code), "{args:?}: {output}");
        output
    };
    let read = |name: &str| std::fs::read_to_string(path(name)).expect("it exists");
    let declare = |settings: &str| {
        let stack = format!("{{ name: kubernetes, settings: {{ {settings} }} }}");
        let text = SMALL.replace("{ name: kubernetes }", &stack).replace("count: 2", "count: 3");
        std::fs::write(path("cluster.yaml"), text).expect("written");
    };
    declare("");
    run(&["apply", "--yes"], 0);
    // Pauses agents-3, so that it keeps its old configuration.
    let saved = read(".castrum/world.json");
    let (world, agents) = saved.split_once('\n').expect("a line for each node");
    let mut world: serde_json::Value = serde_json::from_str(world).expect("JSON");
    world["resources"]["by_path"]["here/machine/agents-3"][0]["machine"]["power"] = "paused".into();
    world["nodes"]["agents-3"]["paused"] = true.into();
    std::fs::write(path(".castrum/world.json"), format!("{world}\n{agents}")).expect("written");
    declare("containerd: { extraArgs: { log-level: warn } }");
    run(&["apply", "--yes"], 30);
    run(&["node", "drain", "agents-1", "--yes"], 0);
    run(&["node", "uncordon", "agents-1"], 0);

    declare("containerd: { extraArgs: { log-level: warn } }, prometheus: { scrapeSeconds: 7 }");
    let drained = ["node", "drain", "agents-1", "--yes"];
    let lock = || read(".castrum/state.json");
    run(&drained, 0);
    assert!(lock().contains("drained") && !lock().contains("\"scrapeSeconds\": 7"), "{}", lock());
    declare("containerd: { extraArgs: { log-level: error } }");
    let output = run(&["node", "uncordon", "agents-1"], 24);
    assert!(output.contains("`containerd` has an unapplied change on agents-1"), "{output}");
    assert!(lock().contains("drained"), "{}", lock());
}

#[test]
fn drain_timeout_reports_remaining_workloads_and_force_overrides_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let endless = SMALL.replace("end: 3000", "end: 3600000");
    std::fs::write(dir.path().join("cluster.yaml"), endless).expect("written");
    let run = |args: &[&str]| {
        let ran = castrum(dir.path(), args);
        (ran.status.code(), String::from_utf8_lossy(&ran.stderr).into_owned())
    };
    assert_eq!(run(&["apply", "--yes"]).0, Some(0));
    let (code, output) = run(&["node", "drain", "agents-1", "--yes", "--timeout", "30s"]);
    assert_eq!(code, Some(30), "{output}");
    assert!(output.contains("2 workloads"), "{output}");
    let (code, output) = run(&["node", "drain", "agents-1", "--yes", "--timeout", "30", "--force"]);
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn schedulable_master_is_drained_and_uncordoned() {
    let dir = tempfile::tempdir().expect("a directory");
    let blueprint = SMALL.replace("role: master", "role: master, schedulable: true");
    std::fs::write(dir.path().join("cluster.yaml"), blueprint).expect("written");
    assert!(castrum(dir.path(), &["apply", "--yes"]).status.success());
    for (args, expected) in [
        (&["node", "drain", "masters-1", "--yes"][..], "masters-1 is drained"),
        (&["node", "uncordon", "masters-1"], "masters-1 accepts workloads again"),
    ] {
        let ran = castrum(dir.path(), args);
        let output = String::from_utf8_lossy(&ran.stderr);
        assert!(ran.status.success() && output.contains(expected), "{output}");
    }
}
