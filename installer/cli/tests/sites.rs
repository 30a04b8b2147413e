//! Sites that come, go and get other names, run as the real program on simulated nodes: what was made somewhere is never out of sight.

mod program;

use serde_json::Value;

use program::castrum;

const THREE: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 3 }
  agents: { role: agent, count: 2 }
stack: { name: swarm }
";

/// Masters in one site, and agents in another.
const APART: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim }, there: { provider: sim } }
groups:
  masters: { role: master, count: 1, site: here }
  agents: { role: agent, count: 2, site: there }
stack: { name: swarm }
";

struct Place(tempfile::TempDir);

impl Place {
    fn applied(blueprint: &str) -> Self {
        let place = Self(tempfile::tempdir().expect("a folder"));
        place.declare(blueprint);
        place.run(&["apply", "--yes"], 0);
        place
    }

    fn declare(&self, blueprint: &str) {
        std::fs::write(self.0.path().join("cluster.yaml"), blueprint).expect("written");
    }

    /// Everything that it said, as one line.
    fn run(&self, words: &[&str], wanted: i32) -> String {
        let ran = castrum(self.0.path(), words);
        let told = [ran.stdout, ran.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
        assert_eq!(ran.status.code(), Some(wanted), "{words:?}: {told}");
        told.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn lock(&self) -> Value {
        let text = std::fs::read(self.0.path().join("castrum.lock")).expect("a lock file");
        serde_json::from_slice(&text).expect("JSON")
    }

    /// The sites that are looked at.
    fn sites(&self) -> Vec<String> {
        let lock = self.lock();
        lock["pins"]["sites"].as_object().into_iter().flatten().map(|(name, _)| name.clone()).collect()
    }

    /// The sites that something of the cluster is in, by the simulated world itself.
    fn used(&self) -> Vec<&str> {
        let world = std::fs::read_to_string(self.0.path().join(".castrum/world.json")).unwrap_or_default();
        let is_used = |site: &&str| world.contains(&format!("\"{site}/"));
        ["here", "there"].into_iter().filter(is_used).collect()
    }
}

#[test]
fn nodes_move_to_another_site_in_the_edit_that_declares_the_former_no_more() {
    let place = Place::applied(THREE);
    assert_eq!((place.sites(), place.used()), (vec!["here".to_owned()], vec!["here"]));
    place.declare(
        &THREE.replace("here: { provider: sim }", "there: { provider: sim, settings: { seed: 7 } }"),
    );
    let told = place.run(&["plan"], 0);
    assert!(told.contains("remove here/machine/masters-1"), "{told}");
    assert_eq!(place.used(), ["here"]);
    place.run(&["apply", "--yes"], 0);
    assert_eq!((place.sites(), place.used()), (vec!["there".to_owned()], vec!["there"]));
    place.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn a_cluster_whose_only_site_got_another_name_is_neither_made_anew_nor_taken_for_destroyed() {
    let place = Place::applied(THREE);
    place.declare(&THREE.replace("here:", "there:"));
    for words in [&["plan"][..], &["apply", "--yes"]] {
        let told = place.run(words, 24);
        assert!(told.contains("call it `here` again") && !told.contains("are gone"), "{words:?}: {told}");
    }
    place.run(&["status"], 0);
    assert_eq!(place.used(), ["here"]);
    place.run(&["destroy", "--yes"], 0);
    assert_eq!((place.sites(), place.used()), (Vec::new(), Vec::new()));
}

#[test]
fn a_lock_file_that_tells_of_a_site_and_not_how_it_is_reached_is_no_reason_to_forget_it() {
    let place = Place::applied(THREE);
    place.declare(&THREE.replace("here:", "there:"));
    let mut lock = place.lock();
    lock["pins"].as_object_mut().expect("an object").remove("sites").expect("pins");
    std::fs::write(place.0.path().join("castrum.lock"), lock.to_string()).expect("written");
    let told = place.run(&["destroy", "--yes"], 24);
    assert!(told.contains("declare it again"), "{told}");
    place.run(&["forget", "here", "--yes"], 0);
    std::fs::write(place.0.path().join("castrum.lock"), lock.to_string()).expect("written");
    place.declare(THREE);
    place.run(&["plan", "--detailed-exitcode"], 0);
    place.run(&["destroy", "--yes"], 0);
    assert_eq!(place.used(), Vec::<&str>::new());
}

#[test]
fn a_site_is_left_in_the_edit_that_declares_it_no_more() {
    let place = Place::applied(APART);
    assert_eq!(place.used(), ["here", "there"]);
    let together = APART.replace(", there: { provider: sim }", "").replace("site: there", "site: here");
    place.declare(&together);
    let told = place.run(&["apply", "--yes"], 0);
    assert!(told.contains("drain agents-1"), "{told}");
    assert_eq!((place.sites(), place.used()), (vec!["here".to_owned()], vec!["here"]));
}

#[test]
fn a_former_site_that_cannot_be_seen_or_had_is_told_until_somebody_forgets_it() {
    let place = Place::applied(APART);
    let alone = APART.replace(", there: { provider: sim }", "");
    place.declare(&alone.replace("  agents: { role: agent, count: 2, site: there }\n", ""));
    let pin = |site: Value| {
        let mut lock = place.lock();
        lock["pins"]["sites"]["there"] = site;
        std::fs::write(place.0.path().join("castrum.lock"), lock.to_string()).expect("written");
    };
    pin(serde_json::json!({ "provider": "sim", "settings": { "faults": { "blind": 1 } } }));
    for words in [["apply", "--yes"], ["destroy", "--yes"]] {
        let told = place.run(&words, 30);
        assert!(told.contains("site there") && told.contains("could not be looked at"), "{words:?}: {told}");
        assert_eq!((place.sites().len(), place.used().contains(&"there")), (2, true), "{words:?}");
    }
    pin(serde_json::json!({ "provider": "sim", "settings": { "unheard": "of" } }));
    for words in [&["status"][..], &["apply", "--yes"], &["destroy", "--yes"]] {
        let told = place.run(words, 10);
        assert!(told.contains("`castrum forget there`"), "{words:?}: {told}");
    }
    place.run(&["forget", "here", "--yes"], 64);
    place.run(&["forget", "there"], 64);
    place.run(&["forget", "there", "--yes"], 0);
    place.run(&["destroy", "--yes"], 0);
    assert_eq!(place.used(), ["there"], "that was somebody's word");
}

#[test]
fn another_place_under_the_name_of_a_site_is_refused() {
    let worlds = tempfile::tempdir().expect("a folder");
    let at = |world: &str| {
        let state = worlds.path().join(world).display().to_string();
        THREE.replace("provider: sim", &format!("provider: sim, settings: {{ state: {state} }}"))
    };
    let place = Place::applied(&at("one"));
    for other in [at("two"), THREE.replace("provider: sim", "provider: local")] {
        place.declare(&other);
        for words in [&["plan"][..], &["apply", "--yes"], &["destroy", "--yes"]] {
            let told = place.run(words, 24);
            assert!(told.contains("a site of another name"), "{words:?}: {told}");
        }
    }
    place.declare(&at("one").replace("state:", "seed: 7, state:"));
    place.run(&["apply", "--yes"], 0);
    assert_eq!(
        place.lock()["pins"]["sites"]["here"]["settings"]["seed"],
        7,
        "other settings of the place are a change"
    );
    place.run(&["destroy", "--yes"], 0);
    assert!(!worlds.path().join("one").exists());
}

#[test]
fn a_site_of_other_machines_that_were_lent_is_not_the_former_one_under_another_name() {
    let place = Place(tempfile::tempdir().expect("a folder"));
    let lock = serde_json::json!({
        "format_version": 2,
        "pins": {
            "cluster_id": "0123456789ab", "cluster_name": "small",
            "sites": { "rack1": { "provider": "ssh", "hosts": { "masters-1": { "address": "127.0.0.1", "port": 1 } } } }
        }
    });
    std::fs::write(place.0.path().join("castrum.lock"), lock.to_string()).expect("written");
    let listed = |port: u16| {
        let machines = format!("machines: [{{ address: 127.0.0.1, port: {port} }}]");
        "apiVersion: castrum/v1\nname: small\nsites: { rack2: { provider: ssh } }\nstack: { name: swarm }\n"
            .to_owned()
            + &format!("groups: {{ masters: {{ role: master, {machines} }} }}\n")
    };
    place.declare(&listed(1));
    assert!(place.run(&["plan"], 24).contains("call it `rack1` again"));
    place.declare(&listed(2));
    place.run(&["plan"], 0);
}

impl Place {
    /// The lock file and the simulated resources, which a refused command must not change.
    fn snapshot(&self) -> (Value, Value) {
        let world = std::fs::read(self.0.path().join(".castrum/world.json")).expect("a world");
        let mut world: Value = serde_json::from_slice(&world).expect("JSON");
        (self.lock(), world["place"].take())
    }

    /// Asserts that each command exits with `code`, prints `message` and changes nothing.
    fn refuses(&self, commands: &[&str], code: i32, message: &str) {
        let before = self.snapshot();
        for command in commands {
            let output = self.run(&command.split(' ').collect::<Vec<_>>(), code);
            assert!(output.contains(message), "{command}: {output}");
            assert_eq!(self.snapshot(), before, "{command}");
        }
    }
}

fn with_settings(settings: &str) -> String {
    THREE.replace("provider: sim", &format!("provider: sim, settings: {{ {settings} }}"))
}

/// Commands that observe the sites.
const OBSERVING: [&str; 13] = [
    "plan",
    "apply --yes",
    "destroy --yes",
    "status",
    "get nodes",
    "preflight",
    "scale agents=1 --yes",
    "upgrade --images --yes",
    "node replace agents-1 --yes",
    "node drain agents-1 --yes",
    "node ssh agents-1 -- true",
    "keys rotate --yes",
    "recover --yes",
];

#[test]
fn every_command_refuses_the_lock_file_of_another_cluster() {
    let place = Place::applied(THREE);
    place.run(&["plan", "--out", "saved.plan"], 0);
    place.declare(&THREE.replace("name: small", "name: staging"));
    let others = [
        "apply saved.plan --yes",
        "validate",
        "events",
        "timeline",
        "forget here --yes",
        "keys reseal --yes",
        "rollback --yes",
        "unlock 1",
    ];
    place.refuses(&[&OBSERVING[..], &others].concat(), 24, "belongs to the cluster `small`");
}

#[test]
fn destroy_lists_the_resources_before_it_asks() {
    let place = Place::applied(&with_settings("account: prod"));
    for line in ["to delete (6)", "here/network/nodes", "here/machine/agents-2", "Site `here`: prod"] {
        place.refuses(&["destroy"], 64, line);
    }
}

#[test]
fn a_site_with_another_identity_is_refused() {
    let place = Place::applied(&with_settings("account: prod"));
    assert_eq!(place.lock()["pins"]["sites"]["here"]["identity"], "prod");
    place.run(&["forget", "here", "--yes"], 64);
    place.declare(&with_settings("account: staging"));
    place.refuses(&OBSERVING, 24, "pins `prod`, but the provider reports `staging`");
    place.declare(THREE);
    place.refuses(&["destroy --yes"], 24, "pins `prod`");
    // The same blueprint as applied, as when only the credentials have changed.
    place.declare(&with_settings("account: prod"));
    let lock = place.lock().to_string().replace("\"identity\":\"prod\"", "\"identity\":\"closed\"");
    std::fs::write(place.0.path().join("castrum.lock"), lock).expect("written");
    place.refuses(&["destroy --yes"], 24, "pins `closed`");
    // Otherwise wrong credentials could make Castrum lose track of a running cluster.
    place.refuses(&["forget here --yes"], 64, "cannot forget `here`");
}

#[test]
fn no_machine_is_removed_if_its_replacement_cannot_be_created() {
    let place = Place::applied(&with_settings("newestImage: one"));
    let missing = "newestImage: one, faults: { missingImages: [one] }";
    place.declare(&with_settings(missing));
    place.refuses(
        &["node replace agents-1 --yes", "node replace masters-1 --yes"],
        11,
        "`one` does not exist",
    );
    for blueprint in [
        with_settings(&format!("{missing}, instanceType: large")),
        with_settings(missing).replace("agents:", "workers:"),
    ] {
        place.declare(&blueprint);
        place.refuses(&["apply --yes"], 11, "`one` does not exist");
    }
    place.declare(&with_settings("newestImage: two, faults: { missingImages: [two] }"));
    place.refuses(&["upgrade --images --yes"], 11, "`two` does not exist");
    place.declare(&with_settings("newestImage: two, faults: { missingImages: [one] }"));
    place.run(&["upgrade", "--images", "--yes"], 0);
    place.refuses(&["rollback --images --yes"], 11, "`one` does not exist");
}

#[test]
fn a_replacement_waits_for_the_resources_that_the_new_machine_needs() {
    let in_zone = |zone: &str| {
        with_settings(&format!(
            "cloud: true, fixed: [zone], zones: [{zone}], faults: {{ denied: [public-b] }}"
        ))
    };
    let place = Place::applied(&in_zone("a"));
    let members = place.lock()["state"]["members"].take();
    place.declare(&in_zone("b"));
    let output = castrum(place.0.path(), &["apply", "--yes", "-o", "json"]);
    let events = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && events.contains("not allowed to"), "{events}");
    let started = events.lines().filter(|event| event.contains("step-started")).collect::<String>();
    assert!(started.contains("ensure here/subnet/public-b"), "{started}");
    assert!(!started.contains("remove here/machine") && !started.contains("cordon"), "{started}");
    assert_eq!(place.lock()["state"]["members"], members);
}

#[test]
fn a_changed_machine_setting_replaces_the_machines() {
    let place = Place::applied(THREE);
    place.declare(&with_settings("instanceType: large"));
    let plan = place.run(&["plan", "--detailed-exitcode"], 2);
    for text in ["instanceType", "- machine in here: agents-1", "- machine in here: masters-1"] {
        assert!(plan.contains(text), "{text}: {plan}");
    }
    place.run(&["apply", "--yes"], 0);
    place.run(&["plan", "--detailed-exitcode"], 0);
}

/// A blueprint with these site settings and these extra fields for the group `agents`.
fn with_agents(settings: &str, fields: &str) -> String {
    with_settings(settings).replace("count: 2", &format!("count: 2, {fields}"))
}

#[test]
fn a_size_that_the_instance_type_overrides_replaces_no_machine() {
    let settings = "instanceType: large, fixed: [cpus, memory]";
    let place = Place::applied(&with_agents(settings, "size: { cpus: 2, memory: 4GiB }"));
    place.declare(&with_agents(settings, "size: { cpus: 8, memory: 16GiB }"));
    let plan = place.run(&["plan"], 0);
    assert!(plan.contains("cpus of its machines, 2 -> 8 (live)") && !plan.contains("- machine"), "{plan}");
    let events = place.run(&["apply", "--yes", "-o", "json"], 0);
    assert!(!events.contains("remove here/machine"), "{events}");
    place.run(&["plan", "--detailed-exitcode"], 0);
}

const CLOUD: &str = "cloud: true, zones: [a]";

#[test]
fn a_root_volume_grows_in_place_and_shrinks_by_replacing_the_machine() {
    let place = Place::applied(&with_agents(CLOUD, "size: { disk: 30GiB }"));
    for (size, is_replaced) in [(40, false), (20, true)] {
        place.declare(&with_agents(CLOUD, &format!("size: {{ disk: {size}GiB }}")));
        let plan = place.run(&["plan", "--detailed-exitcode"], 2);
        assert_eq!(plan.contains("- machine in here: agents-1"), is_replaced, "{plan}");
    }
}

#[test]
fn a_data_volume_grows_in_place_and_shrinking_it_is_refused() {
    let blueprint = |size: u32| with_agents(CLOUD, &format!("disks: [{{ size: {size}GiB, mount: /data }}]"));
    let place = Place::applied(&blueprint(10));
    place.declare(&blueprint(20));
    assert!(!place.run(&["plan", "--detailed-exitcode"], 2).contains("- machine"));
    place.run(&["apply", "--yes"], 0);
    place.declare(&blueprint(10));
    place.refuses(&["plan", "apply --yes"], 24, "has 20 GiB and cannot shrink to 10 GiB");
}

#[test]
fn settings_that_a_plan_cannot_apply_are_refused() {
    let place = Place::applied(&with_settings("newestImage: one"));
    let commands = ["plan", "apply --yes", "keys rotate --yes"];
    place.declare(&with_settings("newestImage: one, cidr: 10.9.0.0/16"));
    place.refuses(&commands, 24, "`sites.here.settings.cidr` has changed");
    place.declare(&with_settings("newestImage: one, image: false"));
    place.refuses(&commands, 24, "`castrum upgrade --images`");
    place.run(&["upgrade", "--images", "--yes"], 0);
    place.run(&["plan", "--detailed-exitcode"], 0);
}
