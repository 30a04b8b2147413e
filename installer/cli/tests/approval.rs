//! No command changes or deletes more than was approved. Runs the real binary on a simulated cloud.

mod program;

use std::collections::BTreeSet;
use std::fs;

use castrum_model::names::Digest;
use serde_json::{Value, json};

const STATE: &str = ".castrum/state.json";
const STALE: i32 = 13;
const REFUSED: i32 = 24;

struct Project(tempfile::TempDir);

impl Project {
    /// Two agents, of which the first has the claim of a database.
    fn applied(disks: &Value) -> Self {
        let project = Self(tempfile::tempdir().expect("a directory"));
        project.edit(|blueprint| {
            *blueprint = json!({
                "apiVersion": "castrum/v1",
                "name": "small",
                "sites": { "here": { "provider": "sim", "settings": { "cloud": true } } },
                "groups": { "masters": { "role": "master" }, "agents": { "role": "agent", "count": 2, "disks": disks } },
                "software": { "db": { "chart": "castrum/postgresql" } },
            });
        });
        project.run("apply --yes", 0);
        project
    }

    fn read(&self, file: &str) -> Vec<u8> {
        fs::read(self.0.path().join(file)).unwrap_or_default()
    }

    fn edit(&self, change: impl FnOnce(&mut Value)) {
        let mut blueprint = serde_json::from_slice(&self.read("cluster.yaml")).unwrap_or_default();
        change(&mut blueprint);
        fs::write(self.0.path().join("cluster.yaml"), format!("{blueprint:#}")).expect("written");
    }

    /// Returns standard output and standard error.
    #[track_caller]
    fn run(&self, command: &str, expected_code: i32) -> [String; 2] {
        let ran = program::castrum(self.0.path(), &command.split(' ').collect::<Vec<_>>());
        let output = [ran.stdout, ran.stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
        assert_eq!(ran.status.code(), Some(expected_code), "{command}: {}", output[1]);
        output
    }

    fn json(&self, command: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{command} -o json"), 0)[0]).expect("JSON")
    }

    /// The name of each data disk and claim, with the id of the resource that holds its data.
    fn data(&self) -> BTreeSet<(String, String)> {
        let listed = self.json("get resources");
        let resources =
            listed["items"].as_array().expect("a list").iter().filter(|resource| resource["id"].is_string());
        let resources: Vec<_> =
            resources.map(|resource| (text(&resource["path"]), text(&resource["id"]))).collect();
        let mut data: BTreeSet<_> =
            resources.iter().filter(|(path, _)| path.contains("/volume/")).cloned().collect();

        let software: Value = serde_json::from_slice(&self.read(".castrum/releases.json")).expect("JSON");
        for volume in software["volumes"].as_object().expect("a map").values() {
            let kind = if volume["disk"] == "Root" { "machine" } else { "volume" };
            let prefix = format!("here/{kind}/{}", text(&volume["node"]));
            let holder = resources.iter().find(|(path, _)| path.starts_with(&prefix));
            data.extend(holder.map(|(_, id)| (text(&volume["claim"]["name"]), id.clone())));
        }
        data
    }

    /// Runs `command`, and returns the data that it deleted. Asserts that its dry run names exactly that data, and that
    /// `--yes` alone deletes none.
    fn change(&self, command: &str) -> Vec<String> {
        let [named, lost] = self.named_and_lost(command);
        assert_eq!(lost, named, "{command}");
        lost.into_iter().collect()
    }

    /// Runs `command`, and returns the data that its dry run named and the data that it deleted.
    fn named_and_lost(&self, command: &str) -> [BTreeSet<String>; 2] {
        let before = self.data();
        let plan = self.json(&format!("{command} --dry-run"));
        let losses = plan["data_loss"]["losses"].as_array().expect("a list").iter();
        let named: BTreeSet<_> =
            losses.map(|loss| text(loss.get("resource").unwrap_or(&loss["name"]))).collect();

        self.run(&format!("{command} --yes"), if named.is_empty() { 0 } else { REFUSED });
        assert!(self.data().is_superset(&before), "`{command} --yes` deleted data");
        if !named.is_empty() {
            self.run(&format!("{command} --yes --allow-data-loss"), 0);
        }
        let lost: BTreeSet<_> = before.difference(&self.data()).map(|(name, _)| name.clone()).collect();
        [named, lost]
    }
}

fn text(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}

/// A cluster whose etcd never started. The cause is already removed from the blueprint.
fn failed_first_apply(masters: u32, disks: &Value) -> Project {
    let project = Project(tempfile::tempdir().expect("a directory"));
    let settings = json!({ "cloud": true, "components": { "etcd": { "breaksWith": ["no-such-flag"] } } });
    project.edit(|blueprint| {
        *blueprint = json!({
            "apiVersion": "castrum/v1",
            "name": "small",
            "sites": { "here": { "provider": "sim", "settings": settings } },
            "groups": { "masters": { "role": "master", "count": masters, "schedulable": true, "disks": disks } },
            "stack": { "settings": { "etcd": { "extraArgs": { "no-such-flag": true } } } },
        });
    });
    project.run("apply --yes", 22);
    project.edit(|blueprint| blueprint["stack"]["settings"] = json!({}));
    project
}

fn change_service_range(blueprint: &mut Value) {
    blueprint["stack"]["settings"]["kube-apiserver"] = json!({ "serviceCidr": "172.29.0.0/16" });
}

#[test]
fn failed_first_apply_starts_over_with_other_masters() {
    for (masters, group) in [(3, "masters"), (1, "servers")] {
        let project = failed_first_apply(masters, &json!([]));
        project.edit(|blueprint| {
            blueprint["groups"] = json!({ group: { "role": "master", "schedulable": true } });
        });
        project.edit(change_service_range);

        let before = project.read(STATE);
        for preview in ["plan", "apply --dry-run"] {
            let [plan, notes] = project.run(preview, 0);
            assert!(notes.contains("starts over") && plan.contains("masters-1"), "{notes}{plan}");
        }
        assert_eq!(project.read(STATE), before);

        project.run("apply --yes", 0);
        project.run("plan --detailed-exitcode", 0);
    }
}

#[test]
fn finished_cluster_never_starts_over_even_with_the_state_of_its_failed_first_apply() {
    let project = failed_first_apply(1, &json!([]));
    let unfinished = project.read(STATE);
    assert!(!project.run("apply --yes", 0)[1].contains("starts over"));

    project.edit(change_service_range);
    project.run("apply --yes", REFUSED);
    fs::write(project.0.path().join(STATE), unfinished).expect("written");
    project.run("apply --yes", STALE);
    fs::remove_file(project.0.path().join(STATE)).expect("removed");
    project.run("apply --yes", REFUSED);
}

#[test]
fn starting_over_deletes_a_data_disk_only_with_consent() {
    let project = failed_first_apply(1, &one_disk());
    project.edit(|blueprint| {
        blueprint["groups"] = json!({ "servers": { "role": "master", "schedulable": true } });
    });

    let [_, refusal] = project.run("apply --yes", REFUSED);
    assert!(refusal.contains("starts over") && refusal.contains("--allow-data-loss"), "{refusal}");
    project.run("apply --yes --allow-data-loss", 0);
}

fn one_disk() -> Value {
    json!([{ "size": "10GiB", "mount": "/data" }])
}

#[test]
fn group_with_a_claim_stays_schedulable() {
    let project = Project::applied(&json!([]));
    project.edit(|blueprint| {
        blueprint["groups"]["agents"]["schedulable"] = json!(false);
        blueprint["groups"]["workers"] = json!({ "role": "agent" });
    });

    let [_, refusal] = project.run("plan", REFUSED);
    assert!(refusal.contains("`castrum volume move default/data-db-0 --to workers-1`"), "{refusal}");
}

#[test]
fn only_a_node_with_a_claim_needs_consent() {
    let project = Project::applied(&json!([]));
    assert!(project.change("scale agents=1").is_empty());
    assert_eq!(project.change("node replace agents-1"), ["data-db-0"]);

    project.edit(|blueprint| {
        let groups = &mut blueprint["groups"];
        *groups = json!({ "masters": groups["masters"], "workers": groups["agents"] });
    });
    let [plan, _] = project.run("plan", 0);
    assert!(
        plan.contains("the claim default/data-db-0 of the release `db`: the machine of agents-1 is deleted"),
        "{plan}"
    );
    assert_eq!(project.change("apply"), ["data-db-0"]);
}

#[test]
fn claim_on_a_data_disk_outlives_its_machine_but_not_its_disk() {
    let project = Project::applied(&one_disk());
    assert!(project.change("node replace agents-1").is_empty());

    project.edit(|blueprint| blueprint["groups"]["agents"]["disks"] = json!([]));
    let [_, refusal] = project.run("keys rotate --yes", REFUSED);
    assert!(refusal.contains("would delete the data disk agents-1"), "{refusal}");
    assert_eq!(project.change("apply").len(), 3, "the claim and both disks");
}

#[test]
fn uninstall_deletes_a_claim_only_with_both_flags() {
    let project = Project::applied(&json!([]));
    let installed = project.read("cluster.yaml");
    for (command, lost) in [("apply", 0), ("apply --delete-volumes", 1)] {
        fs::write(project.0.path().join("cluster.yaml"), &installed).expect("written");
        project.run("apply --yes", 0);
        project.edit(|blueprint| blueprint["software"] = json!({}));
        assert_eq!(project.change(command).len(), lost);
    }
}

#[test]
fn key_rotation_shows_pending_resource_changes_before_it_asks() {
    let project = Project::applied(&one_disk());
    project.edit(|blueprint| blueprint["groups"]["agents"]["disks"][0]["size"] = json!("500GiB"));
    let [_, prompt] = project.run("keys rotate", 64);
    assert!(prompt.contains("volume in here"), "{prompt}");
}

#[test]
fn dry_run_changes_nothing() {
    let project = Project::applied(&one_disk());
    let files = [
        "cluster.yaml",
        "castrum.lock",
        STATE,
        ".castrum/keyring",
        ".castrum/journal.jsonl",
        ".castrum/releases.json",
    ];
    let state = || (files.map(|file| Digest::of(&project.read(file))), project.data());
    let before = state();

    for command in [
        "apply",
        "scale agents=1",
        "node replace agents-1",
        "node drain agents-1",
        "node cordon agents-1",
        "node uncordon agents-1",
        "node power on agents-1",
        "node power off agents-1",
        "keys rotate",
        "keys reseal",
        "destroy --yes",
    ] {
        let [_, notes] = project.run(&format!("{command} --dry-run"), 0);
        assert!(notes.ends_with("Nothing was changed.\n"), "{command}: {notes}");
    }
    assert_eq!(state(), before);
    project.run("plan --detailed-exitcode", 0);
}

#[test]
fn cluster_without_its_lock_file_is_neither_new_nor_gone() {
    let project = Project::applied(&json!([]));
    let path = project.0.path().join("castrum.lock");
    let pins = project.read("castrum.lock");
    fs::remove_file(&path).expect("removed");
    project.run("apply --yes", 0);
    assert_eq!(project.read("castrum.lock"), pins, "the state has the pins too");

    fs::remove_file(&path).expect("removed");
    fs::remove_file(project.0.path().join(STATE)).expect("removed");
    for command in ["plan", "apply --yes", "destroy --yes", "status"] {
        let [_, error] = project.run(command, REFUSED);
        assert!(error.contains("restore the lock file") && !path.exists(), "{command}: {error}");
    }

    fs::write(&path, Project::applied(&json!([])).read("castrum.lock")).expect("written");
    project.run("destroy --yes", REFUSED);
}

#[test]
fn destroy_removes_only_the_kubeconfig_that_castrum_wrote() {
    let project = Project::applied(&json!([]));
    project.run("kubeconfig --server https://api.example.org", 0);
    fs::write(project.0.path().join(".castrum/kubeconfig-own"), "own").expect("written");
    let exists =
        || [".castrum/kubeconfig", ".castrum/kubeconfig-own"].map(|file| !project.read(file).is_empty());
    assert_eq!(exists(), [true, true]);

    project.run("destroy --yes", 0);
    assert_eq!(exists(), [false, true]);
}

#[test]
fn operations_leave_the_lock_file_alone() {
    let project = Project::applied(&json!([]));
    let pins = project.read("castrum.lock");
    for command in
        ["node drain agents-1", "node replace agents-2", "scale masters=3", "keys rotate", "destroy", "apply"]
    {
        project.run(&format!("{command} --yes"), 0);
        assert_eq!(project.read("castrum.lock"), pins, "{command}");
    }
}

#[test]
fn missing_or_stale_state_is_refused_until_it_is_recovered() {
    let project = Project::applied(&json!([]));
    let path = project.0.path().join(STATE);
    let earlier = project.read(STATE);
    project.run("node cordon agents-1", 0);
    let current = project.read(STATE);
    let assert_recovery = |code, problem: &str| {
        for command in
            ["plan", "apply --yes", "node cordon agents-2", "scale agents=3 --yes", "keys rotate --yes"]
        {
            assert!(project.run(command, code)[1].contains(problem), "{command}");
        }
        assert!(project.run("get nodes", 0)[1].contains(problem));
        project.run("state recover --dry-run", 0);
        assert_ne!(project.read(STATE), current);
        project.run("state recover --yes", 0);
        assert_eq!(project.read(STATE), current);
        project.run("plan --detailed-exitcode", 0);
    };

    fs::write(&path, earlier).expect("written");
    project.run("destroy --yes", STALE);
    assert_recovery(STALE, "is stale");
    fs::remove_file(&path).expect("removed");
    assert_recovery(REFUSED, "is missing");
}

#[test]
fn reverted_pins_go_through_the_downgrade_checks() {
    let project = Project::applied(&json!([]));
    project.run("destroy --yes", 0);
    project.edit(|blueprint| blueprint["stack"] = json!({ "name": "kubernetes", "version": "1.33" }));
    project.run("apply --yes", 0);
    let commit = ["cluster.yaml", "castrum.lock"].map(|file| (file, project.read(file)));
    project.edit(|blueprint| blueprint["stack"]["version"] = json!("1.34"));
    project.run("apply --yes --commit", 0);

    for (file, content) in commit {
        fs::write(project.0.path().join(file), content).expect("written");
    }
    project.run("rollback --yes", STALE);
    let [_, error] = project.run("apply --yes", REFUSED);
    assert!(error.contains("pins other versions") && error.contains("forbidden change"), "{error}");
}

#[test]
fn plan_shows_old_and_new_values_except_of_private_files() {
    let project = Project::applied(&one_disk());
    let host = |word: &str| {
        let motd = json!({ "path": "/etc/motd", "content": format!("Welcome.\n{word}\n") });
        json!({ "files": [motd, { "path": "/etc/token", "mode": "0600", "content": format!("hunter2-{word}") }] })
    };
    project.edit(|blueprint| blueprint["groups"]["agents"]["host"] = host("old"));
    project.run("apply --yes", 0);
    project.edit(|blueprint| {
        let agents = &mut blueprint["groups"]["agents"];
        agents["host"] = host("new");
        agents["disks"][0]["size"] = json!("20GiB");
        agents["openPorts"] = json!(["8080/tcp"]);
    });

    let [plan, _] = project.run("plan", 0);
    for line in [
        "+ rules: 8080/tcp from ",
        "disks[/data].size: 10GiB -> 20GiB",
        "[/etc/motd]: old -> new",
        "[/etc/token]: (sensitive) -> (sensitive)",
    ] {
        assert!(plan.contains(line), "{plan}");
    }
    assert!(!String::from_utf8_lossy(&project.read(STATE)).contains("hunter2"));
}

/// Runs eight commands, each after two edits that follow from `seed`. Returns how much data they deleted.
fn random_changes_delete_only_named_data(seed: u32) -> usize {
    let project = Project::applied(&json!([]));
    let mut draws = 0;
    let mut draw = |choices: usize| {
        draws += 1;
        usize::from_str_radix(&Digest::of_json(&(seed, draws)).as_str()[..4], 16).expect("hex") % choices
    };

    let mut group = "agents".to_owned();
    let mut deleted = 0;
    for _ in 0..8 {
        let applied = project.read("cluster.yaml");
        let applied_group = group.clone();
        for _ in 0..2 {
            project.edit(|blueprint| match draw(6) {
                0 => blueprint["groups"][&group]["count"] = json!(1 + draw(3)),
                1 => blueprint["groups"][&group]["disks"] = [json!([]), one_disk()][draw(2)].take(),
                2 => blueprint["groups"][&group]["size"] = json!({ "cpus": 2 + draw(2) }),
                3 => {
                    blueprint["software"][format!("db{}", draw(3))] =
                        json!({ "chart": "castrum/postgresql" });
                }
                4 => blueprint["software"].as_object_mut().expect("a map").retain(|_, _| draw(2) == 0),
                _ => {
                    let nodes = blueprint["groups"][&group].take();
                    group = format!("workers{}", draw(2));
                    blueprint["groups"] = json!({ "masters": { "role": "master" }, &group: nodes });
                }
            });
        }
        let command =
            ["apply", "apply --delete-volumes", &format!("node replace {group}-1")][draw(3)].to_owned();
        let dry_run: Vec<_> = command.split(' ').chain(["--dry-run"]).collect();
        if program::castrum(project.0.path(), &dry_run).status.code() == Some(REFUSED) {
            // Consent to data loss overrides no other safety check.
            project.run(&format!("{command} --yes --allow-data-loss"), REFUSED);
            fs::write(project.0.path().join("cluster.yaml"), applied).expect("written");
            group = applied_group;
            continue;
        }

        let [named, lost] = project.named_and_lost(&command);
        assert!(lost.is_subset(&named), "seed {seed}: `{command}` deleted {lost:?}, but named {named:?}");
        deleted += lost.len();
    }
    deleted
}

#[test]
fn random_scenario_deletes_only_named_data() {
    assert!(random_changes_delete_only_named_data(0) > 0);
}

#[test]
#[ignore = "slow: `make test-soak` runs it"]
fn many_random_scenarios_delete_only_named_data() {
    assert!((1..=12).map(random_changes_delete_only_named_data).sum::<usize>() > 12);
}

#[test]
#[ignore = "slow: `make test-soak` runs it"]
fn plan_that_is_too_long_to_check_needs_its_own_approval() {
    let project = Project(tempfile::tempdir().expect("a directory"));
    project.edit(|blueprint| {
        *blueprint = json!({
            "apiVersion": "castrum/v1",
            "name": "large",
            "sites": { "here": { "provider": "sim", "settings": { "fixed": ["cpus"] } } },
            "groups": { "masters": { "role": "master" }, "agents": { "role": "agent", "count": 1_300 } },
            "stack": { "name": concat!(env!("CARGO_MANIFEST_DIR"), "/../../blueprints/examples/stack") },
            "rollout": { "maxUnavailable": 1 },
        });
    });
    project.run("apply --yes", 0);
    project.edit(|blueprint| blueprint["groups"]["agents"]["size"] = json!({ "cpus": 8 }));
    let state = project.read(STATE);

    let [_, refusal] = project.run("apply --yes", REFUSED);

    assert!(refusal.contains("Incomplete plan") && refusal.contains("--allow-incomplete-plan"), "{refusal}");
    assert_eq!(project.read(STATE), state);
    project.edit(|blueprint| blueprint["rollout"]["maxUnavailable"] = json!("10%"));
    assert_eq!(project.json("plan")["complete"], true);
}

#[test]
fn state_that_has_diverged_is_stale_despite_a_higher_serial() {
    let project = Project::applied(&json!([]));
    let earlier = project.read(STATE);
    project.run("node cordon agents-1", 0);
    project.run("node power off masters-1 --yes --allow-quorum-loss", 0);

    fs::write(project.0.path().join(STATE), earlier).expect("written");
    for command in ["node cordon agents-2", "node uncordon agents-2"] {
        project.run(command, 21);
    }
    project.run("node power on masters-1", 0);
    project.run("wait-for quorum", 0);
    project.run("plan", STALE);
}

#[test]
fn renamed_blueprint_is_not_taken_for_a_new_cluster() {
    let project = Project::applied(&json!([]));
    fs::rename(project.0.path().join("cluster.yaml"), project.0.path().join("prod.yaml")).expect("renamed");
    for command in ["apply", "destroy"] {
        let [_, error] = project.run(&format!("{command} -f prod.yaml --yes"), REFUSED);
        assert!(error.contains("rename the blueprint back"), "{error}");
    }
}

#[test]
fn node_that_may_hold_replicas_needs_consent() {
    let project = Project::applied(&json!([]));
    let file = ".castrum/releases.json";
    let mut software: Value = serde_json::from_slice(&project.read(file)).expect("JSON");
    software["volumes"]["db"]["node"] = Value::Null;
    software["volumes"]["db"]["replicated_by"] = json!("driver.longhorn.io");
    fs::write(project.0.path().join(file), software.to_string()).expect("written");

    let [_, error] = project.run("node replace agents-2 --yes", REFUSED);
    assert!(error.contains("any replicas of driver.longhorn.io on agents-2"), "{error}");
    project.run("node replace agents-2 --yes --allow-data-loss", 0);
}

#[test]
fn drain_that_ends_a_deleted_claim_needs_consent() {
    let project = Project::applied(&json!([]));
    let file = ".castrum/releases.json";
    let mut software: Value = serde_json::from_slice(&project.read(file)).expect("JSON");
    software["volumes"]["db"]["node"] = Value::Null;
    software["volumes"]["db"]["deleted_claim_users"] = json!(["agents-1"]);
    fs::write(project.0.path().join(file), software.to_string()).expect("written");
    let assert_refused = |command: &str| {
        let [_, error] = project.run(&format!("{command} --yes"), REFUSED);
        assert!(error.contains("disappears with its pod when agents-1 is drained"), "{command}: {error}");
    };
    let set_flag = |component: &str| {
        let settings = json!({ component: { "extraArgs": { "v": 3 } } });
        project.edit(|blueprint| blueprint["stack"] = json!({ "settings": settings }));
    };

    for command in ["node drain agents-1", "node replace agents-1", "keys rotate", "upgrade --os"] {
        assert_refused(command);
    }
    for command in [
        "node drain agents-2 --yes",
        "node uncordon agents-2",
        "node cordon agents-1",
        "node drain agents-1 --yes --allow-data-loss",
        "node uncordon agents-1",
    ] {
        project.run(command, 0);
    }

    set_flag("kube-scheduler");
    project.run("apply --yes", 0);
    set_flag("kubelet");
    assert_refused("apply");
    project.run("apply --yes --allow-data-loss", 0);
}
