//! `node cordon`, `node drain` and `node uncordon`, run as the real program on simulated nodes.

mod program;

use program::castrum;

const SMALL: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim, settings: { component: { tasks: 2, end: 3000 } } } }
groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: 2 }
stack: { name: swarm }
";

#[test]
fn a_node_is_drained_alone_shown_so_and_called_back() {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("cluster.yaml"), SMALL).expect("written");
    let run = |words: &[&str], wanted: i32| {
        let ran = castrum(folder.path(), words);
        let told = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert_eq!(ran.status.code(), Some(wanted), "{words:?}: {told}");
        (String::from_utf8_lossy(&ran.stdout).into_owned(), told)
    };
    let availability = || {
        let nodes: serde_json::Value =
            serde_json::from_str(&run(&["get", "nodes", "-o", "json"], 0).0).expect("JSON");
        let items = nodes["items"].as_array().expect("a list").iter();
        let of = |item: &serde_json::Value| {
            let availability = &item["availability"];
            (item["name"].to_string(), availability["want"].to_string(), availability["reached"] == true)
        };
        items.map(of).filter(|(_, want, _)| want != "\"active\"").collect::<Vec<_>>()
    };
    run(&["node", "cordon", "agents-1"], 1);
    run(&["apply", "--yes"], 0);
    for (words, wanted, said) in [
        (["node", "drain", "masters-1"], 24, "takes no workload anyway"),
        (["node", "cordon", "agents-3"], 64, "its nodes are agents-1, agents-2"),
        (["node", "drain", "agents-1"], 64, "give `--yes`"),
    ] {
        let told = run(&words, wanted).1;
        assert!(told.contains(said), "{told}");
    }
    assert_eq!(availability(), [], "nobody was asked");
    // Something else is to be done as well, which is no business of a drain.
    let path = folder.path().join("cluster.yaml");
    std::fs::write(&path, SMALL.replace("count: 2", "count: 3")).expect("written");
    let told = run(&["node", "drain", "agents-1", "--yes", "--reason", "a new disk"], 0).1;
    assert!(
        told.contains("agents-1 is drained") && told.contains("castrum node uncordon agents-1"),
        "{told}"
    );
    let drained = ("\"agents-1\"".to_owned(), "\"drained\"".to_owned(), true);
    assert_eq!(availability(), std::slice::from_ref(&drained));
    let status = run(&["status", "--node", "agents-1"], 0).0;
    assert!(status.contains("a new disk") && status.contains("drained"), "{status}");
    run(&["node", "drain", "agents-1"], 0);
    run(&["apply", "--yes"], 0);
    assert_eq!(availability(), [drained], "an apply leaves it as it is");
    run(&["node", "uncordon", "agents-1"], 0);
    assert_eq!(availability(), []);
}

#[test]
fn what_is_otherwise_elsewhere_holds_up_nobody_who_is_drained_and_is_not_begun_by_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name);
    let run = |words: &[&str], wanted: i32| {
        let ran = castrum(folder.path(), words);
        let told = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert_eq!(ran.status.code(), Some(wanted), "{words:?}: {told}");
        told
    };
    let read = |name: &str| std::fs::read_to_string(path(name)).expect("it is there");
    let declare = |settings: &str| {
        let stack = format!("{{ name: swarm, settings: {{ {settings} }} }}");
        let text = SMALL.replace("{ name: swarm }", &stack).replace("count: 2", "count: 3");
        std::fs::write(path("cluster.yaml"), text).expect("written");
    };
    declare("");
    run(&["apply", "--yes"], 0);
    // One that hangs goes on with what it had.
    let mut world: serde_json::Value = serde_json::from_str(&read(".castrum/world.json")).expect("JSON");
    world["place"]["resources"]["here/machine/agents-3"][0]["machine"]["power"] = "paused".into();
    world["nodes"]["agents-3"]["paused"] = true.into();
    std::fs::write(path(".castrum/world.json"), world.to_string()).expect("written");
    declare("docker: { bridge: 172.26.1.1/24 }");
    run(&["apply", "--yes"], 30);
    run(&["node", "drain", "agents-1", "--yes"], 0);
    run(&["node", "uncordon", "agents-1"], 0);

    declare("docker: { bridge: 172.26.1.1/24 }, prometheus: { scrapeSeconds: 7 }");
    let (drained, lock) = (["node", "drain", "agents-1", "--yes"], || read("castrum.lock"));
    run(&drained, 0);
    assert!(lock().contains("drained") && !lock().contains("\"scrapeSeconds\": 7"), "{}", lock());
    declare("docker: { bridge: 172.26.2.1/24 }");
    let told = run(&["node", "uncordon", "agents-1"], 24);
    assert!(told.contains("`docker` is to be otherwise on agents-1"), "{told}");
    assert!(lock().contains("drained"), "{}", lock());
}

#[test]
fn what_does_not_end_in_time_is_told_and_holds_nothing_up_where_somebody_says_so() {
    let folder = tempfile::tempdir().expect("a folder");
    let endless = SMALL.replace("end: 3000", "end: 3600000");
    std::fs::write(folder.path().join("cluster.yaml"), endless).expect("written");
    let run = |words: &[&str]| {
        let ran = castrum(folder.path(), words);
        (ran.status.code(), String::from_utf8_lossy(&ran.stderr).into_owned())
    };
    assert_eq!(run(&["apply", "--yes"]).0, Some(0));
    let (code, told) = run(&["node", "drain", "agents-1", "--yes", "--timeout", "30"]);
    assert_eq!(code, Some(30), "{told}");
    assert!(told.contains("2 tasks"), "{told}");
    let (code, told) = run(&["node", "drain", "agents-1", "--yes", "--timeout", "30", "--force"]);
    assert_eq!(code, Some(0), "{told}");
}
