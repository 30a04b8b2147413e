//! `scale`, `node replace`, and all else that replaces machines, run as the real program on simulated nodes.

mod program;

use std::collections::BTreeMap;

use program::castrum;

const SMALL: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim, settings: { component: { tasks: 2, end: 3000 } } } }
groups:
  masters: { role: master, count: 1 }
  agents:
    role: agent
    count: 3  # as many as there is work for
stack: { name: swarm }
";

struct Place(tempfile::TempDir);

impl Place {
    fn run(&self, words: &[&str], wanted: i32) -> (String, String) {
        let ran = castrum(self.0.path(), words);
        let told = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert_eq!(ran.status.code(), Some(wanted), "{words:?}: {told}");
        (String::from_utf8_lossy(&ran.stdout).into_owned(), told)
    }

    fn blueprint(&self) -> String {
        std::fs::read_to_string(self.0.path().join("cluster.yaml")).expect("a blueprint")
    }

    fn declare(&self, blueprint: &str) {
        std::fs::write(self.0.path().join("cluster.yaml"), blueprint).expect("written");
    }

    fn lock(&self) -> String {
        std::fs::read_to_string(self.0.path().join("castrum.lock")).expect("a lock file")
    }

    /// What tells each machine from an earlier one of its name.
    fn ids(&self) -> BTreeMap<String, String> {
        let told = self.run(&["get", "resources", "-o", "json"], 0).0;
        let all: serde_json::Value = serde_json::from_str(&told).expect("JSON");
        let items = all["items"].as_array().expect("a list").iter().filter(|item| item["kind"] == "machine");
        items
            .map(|item| (item["name"].as_str().expect("a name").to_owned(), item["id"].to_string()))
            .collect()
    }

    /// The names of all nodes that are there.
    fn machines(&self) -> Vec<String> {
        let told = self.run(&["get", "nodes", "-o", "json"], 0).0;
        let nodes: serde_json::Value = serde_json::from_str(&told).expect("JSON");
        let names = nodes["items"].as_array().expect("a list").iter();
        names.map(|item| item["name"].as_str().expect("a name").to_owned()).collect()
    }
}

fn place() -> Place {
    applied(SMALL)
}

fn applied(blueprint: &str) -> Place {
    let place = Place(tempfile::tempdir().expect("a folder"));
    place.declare(blueprint);
    place.run(&["apply", "--yes"], 0);
    place
}

#[test]
fn a_group_is_scaled_in_the_blueprint_and_in_the_cluster() {
    let place = place();
    for (words, wanted, said) in [
        (&["scale", "agents=2"] as &[&str], 64, "give `--yes`"),
        (&["scale", "agent=2", "--yes"], 64, "agents"),
        (&["scale", "agents=two", "--yes"], 64, "`two` is no number of nodes"),
        (&["scale", "agents", "--yes"], 64, "no `GROUP=NODES`"),
        (&["scale", "masters=0", "--yes"], 10, "masters"),
    ] {
        let told = place.run(words, wanted).1;
        assert!(told.contains(said), "{words:?}: {told}");
        assert_eq!(place.blueprint(), SMALL, "{words:?} changes nothing");
    }
    for node in ["agents-1", "agents-3"] {
        place.run(&["node", "cordon", node], 0);
    }
    let told = place.run(&["scale", "agents=1", "--yes"], 0).1;
    for said in ["give agents-2, agents-3 nothing more to do", "drain agents-2, agents-3", "2 to remove"] {
        assert!(told.contains(said), "{said}: {told}");
    }
    assert_eq!(place.blueprint(), SMALL.replace("count: 3 ", "count: 1 "));
    assert_eq!(place.machines(), ["masters-1", "agents-1"]);
    let lock: serde_json::Value = serde_json::from_str(&place.lock()).expect("JSON");
    let wanted = lock["state"]["cordons"].as_object().expect("pins").keys().collect::<Vec<_>>();
    assert_eq!(wanted, ["agents-1"], "what was wanted of who is gone is no wish about the next of its name");
    place.run(&["scale", "agents=4", "-y"], 0);
    assert_eq!(place.machines().len(), 5);
    let told = place.run(&["scale", "masters=3", "agents=2", "-y"], 0).1;
    assert!(told.contains("masters-1 is asked to admit masters-2"), "{told}");
    assert_eq!(place.machines(), ["masters-1", "masters-2", "masters-3", "agents-1", "agents-2"]);
    // What is only awaited at first is foreseen as well, and nothing is done before somebody said yes.
    let told = place.run(&["scale", "masters=1", "agents=2"], 64).1;
    assert!(told.contains("masters-1 is asked to expel masters-3"), "{told}");
    assert_eq!(place.machines().len(), 5);
    place.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn a_node_gets_another_machine() {
    let place = place();
    let created = |place: &Place| place.ids()["agents-2"].clone();
    for (words, wanted, said) in [
        (&["node", "replace", "agents-2"] as &[&str], 64, "give `--yes`"),
        (&["node", "replace", "agents-9", "--yes"], 64, "its nodes are agents-1, agents-2"),
        (&["node", "replace", "masters-1", "--yes"], 24, "no other master is a member"),
    ] {
        let told = place.run(words, wanted).1;
        assert!(told.contains(said), "{words:?}: {told}");
    }
    let before = created(&place);
    place.run(&["node", "drain", "agents-2", "--yes"], 0);
    let told = place.run(&["node", "replace", "agents-2", "--yes"], 0).1;
    for said in ["is replaced", "make agents-2 anew", "1 resource to make", "1 to remove"] {
        assert!(told.contains(said), "{said}: {told}");
    }
    assert_ne!(created(&place), before);
    let lock = place.lock();
    assert!(!lock.contains("replac") && !lock.contains("cordons"), "{lock}");
    place.run(&["plan", "--detailed-exitcode"], 0);
}

const PLACE: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim, settings: { fixed: [memory], newestImage: image-1 } } }
groups:
  masters: { role: master, count: 3 }
  agents: { role: agent, count: 2, size: { cpus: 2, memory: 4GiB } }
stack: { name: swarm }
";

/// Which of them are others than before.
fn others(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> Vec<String> {
    assert!(before.keys().eq(after.keys()));
    before.keys().filter(|name| before[*name] != after[*name]).cloned().collect()
}

#[test]
fn machines_are_replaced_where_their_place_cannot_change_what_is_otherwise() {
    let place = applied(PLACE);
    let before = place.ids();
    let cpus = PLACE.replace("cpus: 2", "cpus: 4");
    place.declare(&cpus);
    let told = place.run(&["plan"], 0).0;
    assert!(told.contains("machines of agents on agents-1, agents-2: live"), "{told}");
    place.run(&["apply", "--yes"], 0);
    assert_eq!(others(&before, &place.ids()), Vec::<String>::new());
    let memory = cpus.replace("4GiB", "8GiB");
    place.declare(&memory);
    let told = place.run(&["plan"], 0).0;
    for said in
        ["machines of agents on agents-1, agents-2: recreate", "4096 MiB -> 8192 MiB", "make agents-1 anew"]
    {
        assert!(told.contains(said), "{said}: {told}");
    }
    let json = place.run(&["plan", "-o", "json"], 0).0;
    let json: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(json["machines"][0]["class"], "recreate", "{json:#}");
    place.run(&["apply", "--yes"], 0);
    assert_eq!(others(&before, &place.ids()), ["agents-1", "agents-2"]);
    place.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn machines_are_replaced_for_another_role_where_it_is_known_which_they_have() {
    let declared = |agents: &str, edges: &str| {
        let groups =
            format!("agents: {{ role: {agents}, count: 2 }}\n  edges: {{ role: {edges}, count: 1 }}");
        PLACE.replace("agents: { role: agent, count: 2, size: { cpus: 2, memory: 4GiB } }", &groups)
    };
    let place = applied(&declared("agent", "public-agent"));
    let before = place.ids();
    let (path, known) = (place.0.path().join("castrum.lock"), place.lock());
    let mut unknown: serde_json::Value = serde_json::from_str(&known).expect("JSON");
    for machines in unknown["state"]["applied_machines"].as_object_mut().expect("machines").values_mut() {
        assert!(machines.as_object_mut().expect("one").remove("role").is_some());
    }
    std::fs::write(&path, unknown.to_string()).expect("written");
    place.run(&["plan", "--detailed-exitcode"], 0);
    std::fs::write(&path, known).expect("written");
    place.declare(&declared("public-agent", "agent"));
    let told = place.run(&["plan"], 0).0;
    for said in
        ["machines of agents on agents-1, agents-2: recreate", "role of its machines, agent -> public-agent"]
    {
        assert!(told.contains(said), "{said}: {told}");
    }
    let told = place.run(&["keys", "rotate", "--yes"], 24).1;
    assert!(told.contains("machines of agents that would have to be made anew"), "{told}");
    place.run(&["apply", "--yes"], 0);
    assert_eq!(others(&before, &place.ids()), ["agents-1", "agents-2", "edges-1"]);
    assert!(!place.lock().contains("previous_role"), "{}", place.lock());
    place.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn machines_are_replaced_by_such_of_newer_images_and_of_the_former_again() {
    let place = applied(PLACE);
    let before = place.ids();
    place.declare(&PLACE.replace("image-1", "image-2"));
    place.run(&["plan", "--detailed-exitcode"], 0);
    assert!(place.lock().contains("image-1"), "a newer image changes nothing by itself");
    let told = place.run(&["upgrade", "--images", "--check"], 0).0;
    for said in ["image of the site here: image-1 -> image-2", "agents-1, agents-2,", "masters-1..masters-3"]
    {
        assert!(told.contains(said), "{said}: {told}");
    }
    place.run(&["upgrade", "--images", "--check", "--detailed-exitcode"], 2);
    place.run(&["upgrade", "--images"], 64);
    assert!(place.lock().contains("image-1") && !place.lock().contains("replac"), "nobody said yes");
    let told = place.run(&["upgrade", "--images", "--yes"], 0).1;
    assert!(told.contains("is asked to expel masters-3"), "{told}");
    let newer = place.ids();
    assert_eq!(others(&before, &newer).len(), 5);
    assert!(!place.lock().contains("replac"), "{}", place.lock());
    let told = place.run(&["upgrade", "--images", "--yes"], 0).1;
    assert!(told.contains("Nothing is newer"), "{told}");
    place.run(&["rollback", "--images", "--yes"], 0);
    assert_eq!(others(&newer, &place.ids()).len(), 5);
    place.run(&["plan", "--detailed-exitcode"], 0);
    let alone = applied(&PLACE.replace("count: 3", "count: 1"));
    alone.declare(&PLACE.replace("count: 3", "count: 1").replace("image-1", "image-2"));
    let told = alone.run(&["upgrade", "--images", "--yes"], 24).1;
    assert!(told.contains("no other master is a member"), "{told}");
    assert!(alone.lock().contains("image-1") && !alone.lock().contains("replac"));
    let told = alone.run(&["rollback", "--images", "--yes"], 1).1;
    assert!(told.contains("error"), "{told}");
}

#[test]
fn machines_are_replaced_by_what_somebody_said_yes_to_and_by_nothing_else() {
    let place = applied(PLACE);
    let before = place.ids();
    place.declare(&PLACE.replace("4GiB", "8GiB"));
    place.run(&["node", "cordon", "agents-1"], 0);
    assert!(!place.lock().contains("replac"), "{}", place.lock());
    assert!(place.run(&["plan"], 0).0.contains("recreate"), "it is told as long as it is not done");
    let told = place.run(&["keys", "rotate", "--yes"], 24).1;
    assert!(told.contains("machines of agents that would have to be made anew"), "{told}");
    place.declare(PLACE);
    place.run(&["node", "uncordon", "agents-1"], 0);
    place.run(&["apply", "--yes"], 0);
    assert_eq!(others(&before, &place.ids()), Vec::<String>::new());
}

#[test]
fn zones_of_a_site_that_are_listed_no_more_are_left_by_the_machines_in_them() {
    let zoned = |zones: &str| {
        let settings = format!("settings: {{ cloud: true, fixed: [zone], zones: {zones} }}");
        let text = PLACE.replace("settings: { fixed: [memory], newestImage: image-1 }", &settings);
        assert_ne!(text, PLACE);
        text.replace("size: { cpus: 2, memory: 4GiB }", "disks: [{ size: 1GiB, mount: /data }]")
    };
    let place = applied(&zoned("[a, b]"));
    let before = place.ids();
    place.declare(&zoned("[a, b, c]"));
    let told = place.run(&["plan"], 0).0;
    assert!(told.contains("machines of masters on masters-3: recreate"), "{told}");
    assert!(told.contains("zone of its machines, a, b -> a, b, c (recreate)"), "{told}");
    place.declare(&zoned("[a, c]"));
    let told = place.run(&["plan"], 0).0;
    assert!(told.contains("zone of its machines, a, b -> a, c (recreate)"), "{told}");
    for said in ["make masters-2 anew", "make agents-2 anew"] {
        assert!(told.contains(said), "{said}: {told}");
    }
    place.run(&["apply", "--yes"], 0);
    assert_eq!(others(&before, &place.ids()), ["agents-2", "masters-2"]);
    place.run(&["plan", "--detailed-exitcode"], 0);
    let there = place.run(&["get", "resources", "-o", "json"], 0).0;
    assert!(there.contains("agents-2-1-c") && !there.contains("agents-2-1-b"), "{there}");
    assert!(there.contains("public-c") && !there.contains("public-b"), "{there}");
}

/// Pins in the lock file that machines are replaced, as a run leaves it that ends before it does anything.
fn pin(place: &Place, requested: bool, nodes: &[&str]) {
    let mut lock: serde_json::Value = serde_json::from_str(&place.lock()).expect("JSON");
    for node in nodes {
        lock["state"]["lifecycles"][node] =
            serde_json::json!({ "phase": "replacement-pending", "requested": requested });
    }
    let text = serde_json::to_string_pretty(&lock).expect("JSON");
    std::fs::write(place.0.path().join("castrum.lock"), text).expect("written");
}

#[test]
fn a_replacement_that_has_not_begun_is_taken_back() {
    let place = applied(PLACE);
    let before = place.ids();
    let cancel = |node: &str, wanted| place.run(&["node", "replace", node, "--cancel"], wanted).1;
    assert!(cancel("agents-9", 64).contains("its nodes are agents-1, agents-2"));
    assert!(cancel("agents-1", 0).contains("No replacement of agents-1 is pinned"));
    pin(&place, true, &["agents-1", "masters-2"]);
    place.run(&["plan", "--detailed-exitcode"], 2);
    assert!(cancel("masters-2", 0).contains("masters-2 keeps its machine"));
    let told = place.run(&["node", "replace", "agents-1", "--cancel", "-o", "json"], 0).0;
    let told: serde_json::Value = serde_json::from_str(&told).expect("JSON");
    assert_eq!(told, serde_json::json!({"format_version": 1, "node": "agents-1", "cancelled": true}));
    assert!(!place.lock().contains("replac") && !place.lock().contains("requested"), "{}", place.lock());
    place.run(&["apply", "--yes"], 0);
    assert_eq!(others(&before, &place.ids()), Vec::<String>::new());
}

#[test]
fn a_replacement_that_has_begun_or_is_due_anyway_is_not_taken_back() {
    let place = applied(PLACE);
    let cancel = |node: &str| place.run(&["node", "replace", node, "--cancel"], 24).1;
    // A place that removes nothing lets a replacement begin, and no more.
    let dead = PLACE.replace("fixed: [memory]", "faults: { dead: [agents-1] }, fixed: [memory]");
    place.declare(&dead);
    let told = castrum(place.0.path(), &["node", "replace", "agents-1", "--yes"]);
    assert_ne!(told.status.code(), Some(0), "{told:?}");
    assert!(place.lock().contains("replacing"), "{}", place.lock());
    assert!(cancel("agents-1").contains("agents-1 has begun to leave"));
    place.declare(PLACE);
    place.run(&["apply", "--yes"], 0);
    assert!(!place.lock().contains("replac") && !place.lock().contains("replacing"), "{}", place.lock());
    place.declare(&PLACE.replace("4GiB", "8GiB"));
    pin(&place, false, &["agents-2"]);
    let told = cancel("agents-2");
    assert!(told.contains("made otherwise than is declared"), "{told}");
    place.declare(PLACE);
    place.run(&["node", "replace", "agents-2", "--cancel"], 0);
    place.declare(&PLACE.replace("count: 2", "count: 3"));
    assert!(cancel("agents-3").contains("is gone already"));
}

#[test]
fn images_gone_back_to_forget_nobody_who_was_named() {
    let place = applied(PLACE);
    place.declare(&PLACE.replace("image-1", "image-2"));
    place.run(&["upgrade", "--images", "--yes"], 0);
    let read = |text: String| -> serde_json::Value { serde_json::from_str(&text).expect("JSON") };
    let newer = read(place.lock())["pins"]["images"].clone();
    place.run(&["rollback", "--images", "--yes"], 0);
    let before = place.ids();
    pin(&place, true, &["agents-2"]);
    let mut lock = read(place.lock());
    // As it is where nobody was replaced since the upgrade: all are made from the image that is gone back to.
    lock["pins"]["previous_images"] = std::mem::replace(&mut lock["pins"]["images"], newer);
    std::fs::write(place.0.path().join("castrum.lock"), lock.to_string()).expect("written");
    place.run(&["rollback", "--images", "--yes"], 0);
    assert_eq!(others(&before, &place.ids()), ["agents-2"]);
}
