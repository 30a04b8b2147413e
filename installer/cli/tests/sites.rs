//! Tests adding, removing and renaming sites with the real binary on simulated nodes. Castrum must never lose
//! track of resources in a site.

mod program;
mod state_file;

use serde_json::Value;

use program::castrum;
use state_file::write_state;

const THREE_MASTERS: &str = concat!(
    "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 3 }
  agents: { role: agent, count: 2 }
stack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }
"
);

/// Masters in one site, and agents in another.
const TWO_SITES: &str = concat!(
    "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim }, there: { provider: sim } }
groups:
  masters: { role: master, count: 1, site: here }
  agents: { role: agent, count: 2, site: there }
stack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }
"
);

#[test]
fn new_masters_join_in_the_run_that_switches_to_wireguard() {
    let blueprint = |count: u32, backend: &str| {
        format!(
            "apiVersion: castrum/v1\nname: small\nsites: {{ here: {{ provider: sim }} }}\n\
             groups: {{ servers: {{ role: master, schedulable: true, count: {count} }} }}\n\
             stack: {{ settings: {{ pod-network: {{ backend: {backend} }} }} }}\n"
        )
    };
    let cluster = TestDir::applied(&blueprint(1, "vxlan"));
    cluster.write_blueprint(&blueprint(3, "wireguard"));

    let printed = cluster.run(&["apply", "--yes"], 0);
    assert!(printed.contains("move all traffic between nodes into WireGuard"), "{printed}");
    cluster.run(&["plan"], 0);
}

struct TestDir(tempfile::TempDir);

impl TestDir {
    fn applied(blueprint: &str) -> Self {
        let cluster = Self(tempfile::tempdir().expect("a directory"));
        cluster.write_blueprint(blueprint);
        cluster.run(&["apply", "--yes"], 0);
        cluster
    }

    fn write_blueprint(&self, blueprint: &str) {
        std::fs::write(self.0.path().join("cluster.yaml"), blueprint).expect("written");
    }

    /// Runs `castrum`, asserts its exit code, and returns stdout and stderr joined into one line.
    fn run(&self, args: &[&str], expected_code: i32) -> String {
        let ran = castrum(self.0.path(), args);
        let output =
            [ran.stdout, ran.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
        assert_eq!(ran.status.code(), Some(expected_code), "{args:?}: {output}");
        output.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn state_file(&self) -> Value {
        let text = std::fs::read(self.0.path().join(".castrum/state.json")).expect("a lock file");
        serde_json::from_slice(&text).expect("JSON")
    }

    /// The sites that the lock file pins.
    fn pinned_sites(&self) -> Vec<String> {
        let lock = self.state_file();
        lock["pins"]["sites"].as_object().into_iter().flatten().map(|(name, _)| name.clone()).collect()
    }

    /// The sites that contain resources of the cluster, according to the simulator's state file.
    fn sites_with_resources(&self) -> Vec<&str> {
        let world = std::fs::read_to_string(self.0.path().join(".castrum/world.json")).unwrap_or_default();
        let world = world.lines().next().unwrap_or_default();
        let is_used = |site: &&str| world.contains(&format!("\"{site}/"));
        ["here", "there"].into_iter().filter(is_used).collect()
    }
}

#[test]
fn one_edit_moves_nodes_to_a_new_site_and_removes_the_old_one() {
    let cluster = TestDir::applied(THREE_MASTERS);
    assert_eq!(
        (cluster.pinned_sites(), cluster.sites_with_resources()),
        (vec!["here".to_owned()], vec!["here"])
    );
    cluster.write_blueprint(
        &THREE_MASTERS.replace("here: { provider: sim }", "there: { provider: sim, settings: { seed: 7 } }"),
    );
    let output = cluster.run(&["plan", "-v"], 0);
    assert!(output.contains("remove here/machine/masters-1"), "{output}");
    assert_eq!(cluster.sites_with_resources(), ["here"]);
    cluster.run(&["apply", "--yes"], 0);
    assert_eq!(
        (cluster.pinned_sites(), cluster.sites_with_resources()),
        (vec!["there".to_owned()], vec!["there"])
    );
    cluster.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn only_master_moves_between_clouds_whose_firewalls_admit_both_sites_meanwhile() {
    let in_cloud = |site: &str, range: &str| {
        let declaration =
            format!("{site}: {{ provider: sim, settings: {{ cloud: true, zones: [a], cidr: {range} }} }}");
        THREE_MASTERS.replace("count: 3", "count: 1").replace("here: { provider: sim }", &declaration)
    };
    let cluster = TestDir::applied(&in_cloud("here", "10.1.0.0/16"));
    cluster.write_blueprint(&in_cloud("there", "10.2.0.0/16"));

    let plan = cluster.run(&["plan", "-o", "json"], 0);
    let plan: Value =
        serde_json::Deserializer::from_str(&plan).into_iter().next().expect("a plan").expect("JSON");
    let rounds = plan["rounds"].as_array().expect("a list").iter().map(|round| round["steps"].to_string());
    let rounds: Vec<_> = rounds.collect();
    let first = |text: &str| rounds.iter().position(|round| round.contains(text)).expect(text);
    assert!(first("ensure here/firewall") < first("ensure there/machine/masters-2"), "{rounds:#?}");
    assert!(first("ensure there/machine/masters-2") < first("remove here/machine/masters-1"), "{rounds:#?}");
    assert!(first("ensure there/machine/agents-4") < first("remove here/machine/agents-1"), "{rounds:#?}");
    assert!(first("remove here/machine/agents-2") < first("remove here/machine/masters-1"), "{rounds:#?}");
    assert!(plan["infrastructure"].to_string().contains("API address"), "{}", plan["infrastructure"]);

    cluster.run(&["apply", "--yes"], 0);
    assert_eq!(cluster.sites_with_resources(), ["there"]);
    cluster.run(&["plan", "--detailed-exitcode"], 0);

    // The numbering continues.
    cluster.write_blueprint(&in_cloud("here", "10.1.0.0/16"));
    cluster.run(&["apply", "--yes"], 0);
    assert!(cluster.run(&["status"], 0).contains("masters-3"));
    cluster.write_blueprint(&in_cloud("here", "10.1.0.0/16").replace("count: 2", "count: 3"));
    let plan = cluster.run(&["plan", "-v"], 0);
    assert!(plan.contains("agents-7") && !plan.contains("agents-3"), "{plan}");
}

#[test]
fn sites_with_firewalls_need_known_and_disjoint_ranges() {
    let with_ranges = |here: &str, there: &str| {
        let here =
            format!("here: {{ provider: sim, settings: {{ cloud: true, zones: [a], cidr: {here} }} }}");
        let there = format!("there: {{ provider: sim{there} }}");
        TWO_SITES
            .replace("{ here: { provider: sim }", &format!("{{ {here}"))
            .replace("there: { provider: sim }", &there)
    };
    let there = ", settings: { cidr: 10.2.0.0/24 }";
    let cluster = TestDir::applied(&with_ranges("10.1.0.0/16", there));
    cluster.run(&["plan", "--detailed-exitcode"], 0);
    cluster.write_blueprint(&with_ranges("10.2.0.0/16", there));
    for args in [&["validate"][..], &["plan", "-v"], &["apply", "--yes"]] {
        let output = cluster.run(args, 10);
        assert!(
            output.contains("10.2.0.0/24 of site `there` overlaps the range 10.2.0.0/16 of site `here`"),
            "{output}"
        );
    }
    cluster.write_blueprint(&with_ranges("10.1.0.0/16", ""));
    for args in [&["validate"][..], &["plan", "-v"]] {
        let output = cluster.run(args, 10);
        assert!(output.contains("`sites.there.nodeRanges`"), "{output}");
    }
}

#[test]
fn renamed_site_is_refused_by_plan_and_apply_but_not_by_destroy() {
    let cluster = TestDir::applied(THREE_MASTERS);
    cluster.write_blueprint(&THREE_MASTERS.replace("here:", "there:"));
    for args in [&["plan", "-v"][..], &["apply", "--yes"]] {
        let output = cluster.run(args, 24);
        assert!(
            output.contains("rename the site back to `here`") && !output.contains("are lost"),
            "{args:?}: {output}"
        );
    }
    cluster.run(&["status"], 0);
    assert_eq!(cluster.sites_with_resources(), ["here"]);
    cluster.run(&["destroy", "--yes"], 0);
    assert_eq!((cluster.pinned_sites(), cluster.sites_with_resources()), (Vec::new(), Vec::new()));
}

#[test]
fn removed_site_without_pinned_settings_blocks_destroy() {
    let cluster = TestDir::applied(THREE_MASTERS);
    cluster.write_blueprint(&THREE_MASTERS.replace("here:", "there:"));
    let mut lock = cluster.state_file();
    lock["pins"].as_object_mut().expect("an object").remove("sites").expect("pins");
    write_state(cluster.0.path(), &lock.to_string());
    let output = cluster.run(&["destroy", "--yes"], 24);
    assert!(output.contains("declare the site again"), "{output}");
    cluster.run(&["state", "forget", "here", "--yes"], 0);
    write_state(cluster.0.path(), &lock.to_string());
    cluster.write_blueprint(THREE_MASTERS);
    cluster.run(&["plan", "--detailed-exitcode"], 0);
    cluster.run(&["destroy", "--yes"], 0);
    assert_eq!(cluster.sites_with_resources(), Vec::<&str>::new());
}

#[test]
fn sites_without_a_measured_path_are_listed_and_do_not_fail_preflight() {
    let output = TestDir::applied(TWO_SITES).run(&["preflight"], 0);
    assert!(output.contains("Paths between sites") && output.contains("here there not measured"), "{output}");
}

#[test]
fn removing_a_site_drains_and_deletes_its_machines() {
    let cluster = TestDir::applied(TWO_SITES);
    assert_eq!(cluster.sites_with_resources(), ["here", "there"]);
    let together = TWO_SITES.replace(", there: { provider: sim }", "").replace("site: there", "site: here");
    cluster.write_blueprint(&together);
    let output = cluster.run(&["apply", "--yes"], 0);
    assert!(output.contains("drain and decommission agents-1"), "{output}");
    assert_eq!(
        (cluster.pinned_sites(), cluster.sites_with_resources()),
        (vec!["here".to_owned()], vec!["here"])
    );
}

#[test]
fn unreachable_removed_site_is_reported_until_castrum_forget() {
    let cluster = TestDir::applied(TWO_SITES);
    let alone = TWO_SITES.replace(", there: { provider: sim }", "");
    cluster.write_blueprint(&alone.replace("  agents: { role: agent, count: 2, site: there }\n", ""));
    let pin = |site: Value| {
        let mut lock = cluster.state_file();
        lock["pins"]["sites"]["there"] = site;
        write_state(cluster.0.path(), &lock.to_string());
    };
    pin(serde_json::json!({ "provider": "sim", "settings": { "faults": { "unobserved": 1 } } }));
    for args in [["apply", "--yes"], ["destroy", "--yes"]] {
        let output = cluster.run(&args, 30);
        assert!(
            output.contains("site there") && output.contains("could not be observed"),
            "{args:?}: {output}"
        );
        assert_eq!(
            (cluster.pinned_sites().len(), cluster.sites_with_resources().contains(&"there")),
            (2, true),
            "{args:?}"
        );
    }
    // The provider cannot be opened, because all simulated sites must share one state file.
    pin(serde_json::json!({ "provider": "sim", "settings": { "state": "another-world.json" } }));
    for args in [&["status"][..], &["apply", "--yes"], &["destroy", "--yes"]] {
        let output = cluster.run(args, 10);
        assert!(output.contains("`castrum state forget there`"), "{args:?}: {output}");
    }
    cluster.run(&["state", "forget", "here", "--yes"], 64);
    cluster.run(&["state", "forget", "there"], 64);
    cluster.run(&["state", "forget", "there", "--yes"], 0);
    cluster.run(&["destroy", "--yes"], 0);
    assert_eq!(
        cluster.sites_with_resources(),
        ["there"],
        "`forget` should leave the site's resources in place"
    );
}

#[test]
fn changing_the_provider_or_location_of_a_site_is_refused() {
    let worlds = tempfile::tempdir().expect("a directory");
    let at = |world: &str| {
        let state = worlds.path().join(world).display().to_string();
        THREE_MASTERS.replace("provider: sim", &format!("provider: sim, settings: {{ state: {state} }}"))
    };
    let cluster = TestDir::applied(&at("one"));
    for other in [at("two"), THREE_MASTERS.replace("provider: sim", "provider: local")] {
        cluster.write_blueprint(&other);
        for args in [&["plan", "-v"][..], &["apply", "--yes"], &["destroy", "--yes"]] {
            let output = cluster.run(args, 24);
            assert!(output.contains("a site with another name"), "{args:?}: {output}");
        }
    }
    cluster.write_blueprint(&at("one").replace("state:", "seed: 7, state:"));
    cluster.run(&["apply", "--yes"], 0);
    assert_eq!(
        cluster.state_file()["pins"]["sites"]["here"]["settings"]["seed"],
        7,
        "other site settings should be changeable"
    );
    cluster.run(&["destroy", "--yes"], 0);
    assert!(!worlds.path().join("one").exists());
}

#[test]
fn ssh_site_with_different_hosts_is_not_treated_as_a_rename() {
    let cluster = TestDir(tempfile::tempdir().expect("a directory"));
    let lock = serde_json::json!({
        "format_version": 3,
        "state": { "applied_infrastructure": { "backup": {}, "site rack1": {} } },
        "pins": {
            "cluster_id": "0123456789ab", "cluster_name": "small",
            "sites": { "rack1": { "provider": "ssh", "hosts": { "masters-1": { "address": "127.0.0.1", "port": 1 } } } }
        }
    });
    write_state(cluster.0.path(), &lock.to_string());
    let listed = |port: u16| {
        let machines = format!("machines: [{{ address: 127.0.0.1, port: {port} }}]");
        "apiVersion: castrum/v1\nname: small\nsites: { rack2: { provider: ssh } }\nstack: { version: 1.34.3 }\n"
            .to_owned()
            + &format!("groups: {{ masters: {{ role: master, {machines} }} }}\n")
    };
    cluster.write_blueprint(&listed(1));
    assert!(cluster.run(&["plan", "-v"], 24).contains("rename the site back to `rack1`"));
    cluster.write_blueprint(&listed(2));
    cluster.run(&["plan", "-v"], 0);
}

impl TestDir {
    /// The lock file and the simulated resources, which a refused command must not change.
    fn snapshot(&self) -> (Value, Value) {
        let world = std::fs::read_to_string(self.0.path().join(".castrum/world.json")).expect("it exists");
        let mut world: Value = serde_json::from_str(world.lines().next().expect("a line")).expect("JSON");
        (self.state_file(), world["resources"].take())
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
    THREE_MASTERS.replace("provider: sim", &format!("provider: sim, settings: {{ {settings} }}"))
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
    "state recover --yes",
];

#[test]
fn every_command_refuses_the_lock_file_of_another_cluster() {
    let cluster = TestDir::applied(THREE_MASTERS);
    cluster.run(&["plan", "--out", "saved.plan"], 0);
    cluster.write_blueprint(&THREE_MASTERS.replace("name: small", "name: staging"));
    let others = [
        "apply saved.plan --yes",
        "validate",
        "run events",
        "run timeline",
        "state forget here --yes",
        "keys reseal --yes",
        "rollback --yes",
        "state unlock 1",
    ];
    cluster.refuses(&[&OBSERVING[..], &others].concat(), 24, "belongs to the cluster `small`");
}

#[test]
fn destroy_lists_the_resources_before_it_asks() {
    let cluster = TestDir::applied(&with_settings("account: prod"));
    for line in ["to delete (6)", "here/network/nodes", "here/machine/agents-2", "Site `here`: prod"] {
        cluster.refuses(&["destroy"], 64, line);
    }
}

#[test]
fn site_whose_credentials_reach_another_account_is_refused() {
    let cluster = TestDir::applied(&with_settings("account: prod"));
    assert_eq!(cluster.state_file()["pins"]["sites"]["here"]["identity"], "prod");
    cluster.run(&["state", "forget", "here", "--yes"], 64);
    cluster.write_blueprint(&with_settings("account: staging"));
    cluster.refuses(&OBSERVING, 24, "pins `prod`, but the provider reports `staging`");
    cluster.write_blueprint(THREE_MASTERS);
    cluster.refuses(&["destroy --yes"], 24, "pins `prod`");
    // Simulate changed credentials: restore the applied blueprint, but pin another account.
    cluster.write_blueprint(&with_settings("account: prod"));
    let lock = cluster.state_file().to_string().replace("\"identity\":\"prod\"", "\"identity\":\"closed\"");
    write_state(cluster.0.path(), &lock);
    cluster.refuses(&["destroy --yes"], 24, "pins `closed`");
    // Refuse `forget` too, or wrong credentials could make Castrum lose track of a running cluster.
    cluster.refuses(&["state forget here --yes"], 64, "cannot forget `here`");
}

#[test]
fn no_machine_is_removed_if_its_replacement_cannot_be_created() {
    let cluster = TestDir::applied(&with_settings("newestImage: one"));
    let missing = "newestImage: one, faults: { missingImages: [one] }";
    cluster.write_blueprint(&with_settings(missing));
    cluster.refuses(
        &["node replace agents-1 --yes", "node replace masters-1 --yes"],
        11,
        "`one` does not exist",
    );
    for blueprint in [
        with_settings(&format!("{missing}, instanceType: large")),
        with_settings(missing).replace("agents:", "workers:"),
    ] {
        cluster.write_blueprint(&blueprint);
        cluster.refuses(&["apply --yes"], 11, "`one` does not exist");
    }
    cluster.write_blueprint(&with_settings("newestImage: two, faults: { missingImages: [two] }"));
    cluster.refuses(&["upgrade --images --yes"], 11, "`two` does not exist");
    cluster.write_blueprint(&with_settings("newestImage: two, faults: { missingImages: [one] }"));
    cluster.run(&["upgrade", "--images", "--yes"], 0);
    cluster.refuses(&["rollback --images --yes"], 11, "`one` does not exist");
}

#[test]
fn first_plan_and_apply_check_the_new_machines_with_their_image() {
    let cluster = TestDir(tempfile::tempdir().expect("a directory"));
    cluster.write_blueprint(&with_settings("newestImage: one, faults: { missingImages: [one] }"));
    for args in [&["plan", "-v"][..], &["apply", "--yes"]] {
        let output = cluster.run(args, 11);
        assert!(output.contains("site `here`: simulated: the image `one` does not exist"), "{output}");
        assert!(!cluster.0.path().join("castrum.lock").exists());
    }
}

#[test]
fn additional_machine_that_cannot_be_created_is_refused() {
    let cluster = TestDir::applied(&with_settings("newestImage: one"));
    let blueprint = with_settings("newestImage: one, faults: { missingImages: [one] }");
    cluster.write_blueprint(&blueprint);
    cluster.run(&["plan", "--detailed-exitcode"], 0);
    cluster.write_blueprint(&blueprint.replace("count: 2", "count: 3"));
    cluster.refuses(&["plan", "apply --yes"], 11, "`one` does not exist");
}

#[test]
fn first_plan_names_the_sites_that_it_did_not_contact() {
    let cluster = TestDir(tempfile::tempdir().expect("a directory"));
    cluster.write_blueprint(&THREE_MASTERS.replace("provider: sim", "provider: local"));
    assert!(cluster.run(&["plan", "-v"], 0).contains("site `here` was not contacted"));
}

#[test]
fn changed_private_setting_is_refused_by_name() {
    let cluster = TestDir::applied(&with_settings(&format!("{CLOUD}, account: prod")));
    let mut lock = cluster.state_file();
    lock["pins"]["sites"]["here"]["settings"]["private"] = true.into();
    write_state(cluster.0.path(), &lock.to_string());
    cluster.refuses(&["plan", "apply --yes"], 24, "`sites.here.settings.private` cannot change");
    cluster.refuses(&["destroy --yes"], 24, "restore `private: true`");
}

#[test]
fn load_balancer_address_is_shown() {
    let cluster = TestDir(tempfile::tempdir().expect("a directory"));
    cluster.write_blueprint(&with_settings(CLOUD));
    let applied = cluster.run(&["apply", "--yes"], 0);
    let status = castrum(cluster.0.path(), &["status", "-o", "json"]);
    let status: Value = serde_json::from_slice(&status.stdout).expect("JSON");
    assert_eq!(status["endpoints"][0]["resource"], "here/load-balancer/masters", "{status:#}");
    let address = status["endpoints"][0]["address"].as_str().expect("an address");
    for output in [applied, cluster.run(&["status", "-v"], 0), cluster.run(&["get", "resources"], 0)] {
        assert!(output.contains(address), "{output}");
    }
}

#[test]
fn a_replacement_waits_for_the_resources_that_the_new_machine_needs() {
    let in_zone = |zone: &str| {
        let denied = "[masters-1-1-b, masters-2-1-b, masters-3-1-b]";
        with_settings(&format!("cloud: true, fixed: [zone], zones: [{zone}], faults: {{ denied: {denied} }}"))
            .replace("role: master", "role: master, disks: [{ size: 10GiB, mount: /data }]")
    };
    let cluster = TestDir::applied(&in_zone("a"));
    let members = cluster.state_file()["state"]["members"].take();
    cluster.write_blueprint(&in_zone("b"));
    let output = castrum(cluster.0.path(), &["apply", "--yes", "--allow-data-loss", "-o", "json"]);
    let events = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && events.contains("not allowed to"), "{events}");
    let started = events.lines().filter(|event| event.contains("step-started")).collect::<String>();
    assert!(started.contains("ensure here/volume/masters-1-1-b"), "{started}");
    assert!(!started.contains("remove here/machine") && !started.contains("cordon"), "{started}");
    assert_eq!(cluster.state_file()["state"]["members"], members);
}

#[test]
fn a_changed_machine_setting_replaces_the_machines() {
    let cluster = TestDir::applied(THREE_MASTERS);
    cluster.write_blueprint(&with_settings("instanceType: large"));
    let plan = cluster.run(&["plan", "-v", "--detailed-exitcode"], 2);
    for text in ["instanceType", "- machine in here: agents-1", "- machine in here: masters-1"] {
        assert!(plan.contains(text), "{text}: {plan}");
    }
    cluster.run(&["apply", "--yes"], 0);
    cluster.run(&["plan", "--detailed-exitcode"], 0);
}

/// A blueprint with these site settings and these extra fields for the group `agents`.
fn with_agents(settings: &str, fields: &str) -> String {
    with_settings(settings).replace("count: 2", &format!("count: 2, {fields}"))
}

#[test]
fn a_size_that_the_instance_type_overrides_replaces_no_machine() {
    let settings = "instanceType: large, fixed: [cpus, memory]";
    let cluster = TestDir::applied(&with_agents(settings, "size: { cpus: 2, memory: 4GiB }"));
    cluster.write_blueprint(&with_agents(settings, "size: { cpus: 8, memory: 16GiB }"));
    let plan = cluster.run(&["plan", "-v"], 0);
    assert!(plan.contains("cpus of its machines, 2 -> 8 (live)") && !plan.contains("- machine"), "{plan}");
    let events = cluster.run(&["apply", "--yes", "-o", "json"], 0);
    assert!(!events.contains("remove here/machine"), "{events}");
    cluster.run(&["plan", "--detailed-exitcode"], 0);
}

const CLOUD: &str = "cloud: true, zones: [a]";

#[test]
fn a_root_volume_grows_in_place_and_shrinks_by_replacing_the_machine() {
    let cluster = TestDir::applied(&with_agents(CLOUD, "size: { disk: 30GiB }"));
    for (size, is_replaced) in [(40, false), (20, true)] {
        cluster.write_blueprint(&with_agents(CLOUD, &format!("size: {{ disk: {size}GiB }}")));
        let plan = cluster.run(&["plan", "-v", "--detailed-exitcode"], 2);
        assert_eq!(plan.contains("- machine in here: agents-1"), is_replaced, "{plan}");
    }
}

#[test]
fn a_data_volume_grows_in_place_and_shrinking_it_is_refused() {
    let blueprint = |size: u32| with_agents(CLOUD, &format!("disks: [{{ size: {size}GiB, mount: /data }}]"));
    let cluster = TestDir::applied(&blueprint(10));
    cluster.write_blueprint(&blueprint(20));
    assert!(!cluster.run(&["plan", "--detailed-exitcode"], 2).contains("- machine"));
    cluster.run(&["apply", "--yes"], 0);
    cluster.write_blueprint(&blueprint(10));
    cluster.refuses(&["plan", "apply --yes"], 24, "has 20 GiB and cannot shrink to 10 GiB");
}

#[test]
fn settings_that_a_plan_cannot_apply_are_refused() {
    let cluster = TestDir::applied(&with_settings("newestImage: one"));
    let commands = ["plan", "apply --yes", "keys rotate --yes"];
    cluster.write_blueprint(&with_settings("newestImage: one, cidr: 10.9.0.0/16"));
    cluster.refuses(&commands, 24, "`sites.here.settings.cidr` has changed");
    cluster.write_blueprint(&with_settings("newestImage: one, image: false"));
    cluster.refuses(&commands, 24, "`castrum upgrade --images`");
    cluster.run(&["upgrade", "--images", "--yes"], 0);
    cluster.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn site_that_is_down_does_not_block_the_other_sites() {
    let cluster = TestDir::applied(TWO_SITES);
    let with_dead = |calls: &str| {
        let site = format!("there: {{ provider: sim, settings: {{ faults: {{ dead: [{calls}] }} }} }}");
        let group = "  more: { role: agent, count: 1, site: here }\nstack:";
        TWO_SITES.replace("there: { provider: sim }", &site).replace("stack:", group)
    };
    cluster.write_blueprint(&with_dead("preflight"));
    cluster.run(&["apply", "--yes"], 11);
    cluster.write_blueprint(&with_dead("observe, preflight"));
    let output = cluster.run(&["apply", "--yes"], 30);
    assert!(output.contains("there/machine/agents-1 is marked as failed"), "{output}");
    cluster.write_blueprint(&with_dead(""));
    cluster.run(&["wait-for", "node/more-1/healthy"], 0);
}
