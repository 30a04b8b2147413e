//! Moves local volumes between real nodes, by hand and in plans, with faults at each stage.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use serde_json::{Value, json};

use crate::kubernetes::workloads::{start_pod, web_pod};
use crate::kubernetes::{apply, await_ready_nodes, printed};
use crate::world::{
    APPLY_TIMEOUT, Partition, RunOutput, RunningProcess, SETTLE_TIMEOUT, Scenario, TestCluster, ok_if,
    poll_until, run_scenarios, scenario, setup, teardown,
};

const FILES: &str = "files-store-0";
const CONTROL: &str = "control-store-0";
pub(crate) const POOL: &str = "/var/lib/castrum/volume-data";
const MOUNTS: &str = "/var/lib/castrum/volumes";
const AGENTS: [&str; 2] = ["agents-1", "agents-2"];
const REFUSED: i32 = 24;
const FAILED: i32 = 30;

#[test]
fn volumes_move_with_their_workloads() {
    const SCENARIOS: &[Scenario] = &[
        setup("install", &install),
        scenario("attributes", &move_keeps_every_attribute),
        scenario("late changes", &move_keeps_late_changes),
        scenario("renames and links", &move_follows_renamed_directories_and_separated_links),
        scenario("refusals", &impossible_moves_are_refused_before_anything_stops),
        scenario("access", &nodes_reach_only_their_own_moves),
        scenario("lookalike mount", &mount_with_the_path_of_a_volume_does_not_block_its_move),
        scenario("killed CLI", &cli_is_killed_at_each_stage),
        scenario("full disk", &full_target_returns_the_volume),
        scenario("power cuts", &power_cut_of_either_node_loses_nothing),
        scenario("restore", &restore_of_etcd_follows_the_disks),
        scenario("killed plan", &apply_finishes_the_move_of_a_killed_replacement),
        scenario("replacement", &database_loses_no_row_with_its_machines),
        teardown("destroy", &TestCluster::destroy_ok),
    ];
    let world = TestCluster::kubernetes("volumes", &[("masters", "master", 1), ("agents", "agent", 2)]);
    disable_monitoring(&world);
    run_scenarios("volumes", &world, SCENARIOS);
}

pub(crate) fn disable_monitoring(world: &TestCluster) {
    for unused in ["admin-router", "alertmanager", "log-server", "node-exporter", "prometheus"] {
        world.set(&format!("stack.settings.{unused}.enabled"), json!(false));
    }
}

/// A claim as `castrum volume list` shows it.
struct Placement {
    volume: String,
    node: &'static str,
    other: &'static str,
}

fn locate(world: &TestCluster, claim: &str) -> Placement {
    let listed: Value =
        serde_json::from_str(&world.run_ok(&["volume", "list", "-o", "json"]).stdout).expect("JSON");
    let mut items = listed["items"].as_array().expect("a list").iter();
    let item = items.find(|item| item["claim"] == format!("default/{claim}")).expect("the claim is listed");
    let index = AGENTS.iter().position(|node| item["node"] == *node).expect("an agent");
    Placement {
        volume: item["name"].as_str().expect("a name").to_owned(),
        node: AGENTS[index],
        other: AGENTS[1 - index],
    }
}

impl Placement {
    /// The path on this machine of the copy with the given prefix.
    fn files(&self, world: &TestCluster, prefix: &str) -> PathBuf {
        world.root(self.node).join(format!(".{POOL}/{prefix}{}/data", self.volume))
    }

    /// Lets the pod of [`start_held_move`] stop.
    fn release(&self, world: &TestCluster) {
        world.exec(self.node, &format!("rm {POOL}/*{}/data/hold", self.volume));
    }
}

fn run_files_script(world: &TestCluster, action: &str) -> String {
    run_files_script_in(world, action, &locate(world, FILES).files(world, ""))
}

fn start_files_script(world: &TestCluster, action: &str, directory: &Path) -> RunningProcess {
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("files.py"), action]).arg(directory).current_dir(world.dir());
    RunningProcess::start(python, world.dir())
}

pub(crate) fn run_files_script_in(world: &TestCluster, action: &str, directory: &Path) -> String {
    let ran = start_files_script(world, action, directory).wait(SETTLE_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    ran.stdout
}

fn await_store(world: &TestCluster, node: &str) {
    let fields = "{.spec.nodeName} {.status.containerStatuses[0].ready}{.metadata.deletionTimestamp}";
    world.await_field("pod/store-0", fields, &format!("{node} true"));
}

/// Waits until the pod runs on `node`, and no other copy is left. Its files must be unchanged.
fn assert_settles_on(world: &TestCluster, node: &str) {
    await_store(world, node);
    assert_eq!(
        run_files_script(world, "describe"),
        fs::read_to_string(world.dir().join("files.txt")).expect("a file")
    );
    let Placement { volume, other, .. } = locate(world, FILES);
    poll_until(SETTLE_TIMEOUT, "the other copy to be deleted", || {
        ok_if(!world.exec(other, &format!("ls {POOL}")).contains(&volume))
    });
}

fn await_stage(world: &TestCluster, stage: &str) {
    let stages = "--output=jsonpath={.items[*].status.progress.stage}";
    world.await_kubectl(&["get", "volumemoves", stages], |printed| printed.contains(stage));
}

fn await_cordon(world: &TestCluster, node: &str, is_cordoned: bool) {
    world.await_field(
        &format!("node/{node}"),
        "{.spec.unschedulable}",
        if is_cordoned { "true" } else { "" },
    );
}

fn start_move(world: &TestCluster) -> RunningProcess {
    world.start(&["volume", "move", FILES, "--yes"])
}

/// Starts a move whose pod does not stop, and waits until the source has frozen its copy.
fn start_held_move(world: &TestCluster) -> (Placement, RunningProcess) {
    let control = locate(world, CONTROL);
    fs::write(control.files(world, "").join("hold"), "").expect("the file is written");
    let command = start_move(world);
    poll_until(SETTLE_TIMEOUT, "the frozen copy", || ok_if(control.files(world, "frozen-").exists()));
    (control, command)
}

#[track_caller]
pub(crate) fn assert_ends(command: RunningProcess, code: i32, text: &str) -> RunOutput {
    let ran = command.wait(APPLY_TIMEOUT);
    assert!(ran.code == code && printed(&ran, text), "expected `{text}`\n{}", ran.tail());
    ran
}

fn install(world: &TestCluster) {
    apply(world);
    fs::write(world.dir().join("store.yaml"), include_str!("store.yaml")).expect("the file is written");
    world.kubectl_line("apply --filename=store.yaml");
    world.await_field("statefulset/store", "{.status.readyReplicas}", "1");
    run_files_script(world, "create");
    fs::write(world.dir().join("files.txt"), run_files_script(world, "describe"))
        .expect("the file is written");
}

fn move_keeps_every_attribute(world: &TestCluster) {
    let Placement { node, other, .. } = locate(world, FILES);
    assert_ends(
        start_move(world),
        0,
        &format!("default/{CONTROL}, default/{FILES} (32.0 MiB) from {node} to {other}"),
    );
    assert_settles_on(world, other);
}

/// None of these changes gives a path another size or modification time.
fn move_keeps_late_changes(world: &TestCluster) {
    let control = locate(world, CONTROL);
    let on_source =
        |script: &str| world.exec(control.node, &format!("cd {POOL}/*{}/data && {script}", control.volume));
    on_source(
        "mkdir a b; printf old | tee '#backdated' a/file; printf new >b/file; touch -d @1000 '#backdated' */file",
    );
    let mapper = start_files_script(world, "map", &control.files(world, ""));
    poll_until(SETTLE_TIMEOUT, "the first write", || {
        ok_if(fs::read(control.files(world, "").join("#mapped")).is_ok_and(|content| content == b"old"))
    });

    let (_, command) = start_held_move(world);
    on_source("printf new >'#backdated'; touch -d @1000 '#backdated'; mv a c; mv b a");
    world.write("resume", "");
    assert_ends(mapper, 0, "");
    control.release(world);
    assert_ends(command, 0, "moved to");

    for file in ["#backdated", "#mapped", "a/file"] {
        assert_eq!(
            world.kubectl_line(&format!("exec store-0 -- busybox cat /control/{file}")),
            "new",
            "{file}"
        );
    }
    let log = world.exec(control.other, "journalctl --unit=castrum-local-volumes");
    assert!(!log.contains("all files of"), "{log}");
    assert_settles_on(world, control.other);
}

fn move_follows_renamed_directories_and_separated_links(world: &TestCluster) {
    let control = locate(world, CONTROL);
    let in_volume = |node: &str, script: &str| {
        world.exec(node, &format!("cd {POOL}/*{}/data && {script}", control.volume))
    };
    in_volume(control.node, "printf first >one; for name in two twin link; do ln one $name; done");
    drop(fs::remove_file(world.dir().join("resume")));
    let swapper = start_files_script(world, "swap", &control.files(world, ""));
    poll_until(SETTLE_TIMEOUT, "the first swap", || {
        ok_if(control.files(world, "").join("swapping").exists())
    });

    let (_, command) = start_held_move(world);
    in_volume(control.node, "printf second >new; mv new two; cp -p one new; mv new twin");
    world.write("resume", "");
    assert_ends(swapper, 0, "");
    control.release(world);
    assert_ends(command, 0, "moved to");

    assert_eq!(in_volume(control.other, "cat x/inner/* y/inner/*"), "x".repeat(200) + &"y".repeat(200));
    let links = in_volume(control.other, "cat one two; stat --printf=' %h' one link two twin");
    assert_eq!(links, "firstsecond 2 2 1 1");
    assert_settles_on(world, control.other);
}

fn impossible_moves_are_refused_before_anything_stops(world: &TestCluster) {
    let Placement { node, other, .. } = locate(world, FILES);
    let pod = || {
        world.kubectl_line("get pod/store-0 --output=jsonpath={.metadata.uid}{.metadata.deletionTimestamp}")
    };
    let before = pod();
    let assert_refused = |text: &str| {
        assert_ends(start_move(world), REFUSED, text);
        assert_ends(world.start(&["node", "replace", node, "--yes"]), REFUSED, text);
    };

    world.kubectl_line("create poddisruptionbudget hold --selector=app=store --min-available=1");
    assert_ends(start_move(world), REFUSED, "PodDisruptionBudget default/hold");
    world.kubectl_line("delete poddisruptionbudget hold");

    world.kubectl(&["taint", "node", other, "gpu:NoSchedule"]);
    assert_refused("has the taint gpu");
    world.kubectl(&["taint", "node", other, "gpu-"]);

    world.exec(other, &format!("mount -t tmpfs -o size=16m small {POOL}"));
    assert_refused("has room for");
    world.exec(other, &format!("umount {POOL}"));

    world.partition(node, Partition::Port(6450));
    assert_ends(start_move(world), REFUSED, "failed to connect");
    world.heal_partitions();
    assert_eq!(pod(), before);
}

fn nodes_reach_only_their_own_moves(world: &TestCluster) {
    // kubectl reads an object before it patches it.
    world.kubectl_line("create clusterrole reader --verb=get --resource=volumemoves.castrum.internal/status");
    world.kubectl_line("create clusterrolebinding reader --clusterrole=reader --group=castrum:local-volumes");

    let (control, command) = start_held_move(world);
    let name = "--output=jsonpath={.items[?(@.status.progress.stage=='Stopping')].metadata.name}";
    let name = world.kubectl(&["get", "volumemoves", name]);
    let report = |node: &str, status: Value| {
        world.try_kubectl_line(&format!(
            "patch volumemove {name} --subresource=status --type=merge --patch={} --dry-run=server \
             --as=castrum:local-volumes:{node} --as-group=castrum:local-volumes",
            json!({ "status": status })
        ))
    };
    let unmounted = json!({ "source": { "finished": "Stopping" } });
    report(control.node, unmounted.clone()).expect("the source may report");
    for (node, status) in [
        ("masters-1", unmounted.clone()),
        (control.other, unmounted),
        (control.other, json!({ "progress": { "stage": "Starting" } })),
    ] {
        assert!(report(node, status).expect_err(node).contains("only its own report"));
    }

    // With the target stopped, the move stays in a stage in which the source serves the volume.
    let read = |node: &str, volume: &str| {
        let process = "/proc/$(systemctl show --value --property=MainPID castrum-local-volumes)";
        let files = format!("$(xargs -0 -n1 <{process}/cmdline | grep -E '^--(ca|identity)=')");
        world.exec(
            node,
            &format!(
                "{process}/exe volume-tunnel {files} {volume} {} 2>&1 || true",
                world.address(control.node)
            ),
        )
    };
    world.freeze_component(control.other, "local-volumes");
    control.release(world);
    await_stage(world, "Verifying");
    assert!(read("masters-1", &control.volume).contains("is not being moved to"));
    assert!(read(control.other, "pvc-other").contains("is not being moved to"));
    assert!(!read(control.other, &control.volume).contains("is not being moved to"));

    world.run_ok(&["volume", "cancel", FILES]);
    world.thaw_component(control.other, "local-volumes");
    assert_ends(command, FAILED, "cancelled");
    assert_settles_on(world, control.node);
}

fn mount_with_the_path_of_a_volume_does_not_block_its_move(world: &TestCluster) {
    let Placement { volume, node, other } = locate(world, FILES);
    let sub_path = format!("kubernetes.io~local-volume/{volume}/data");
    let mut pod = web_pod("default", "lookalike", "");
    pod["spec"]["nodeSelector"] = json!({ "castrum.internal/node": node });
    pod["spec"]["volumes"] = json!([{ "name": "own", "emptyDir": { "medium": "Memory" } }]);
    pod["spec"]["containers"][0]["volumeMounts"] =
        json!([{ "name": "own", "mountPath": "/own", "subPath": sub_path }]);
    start_pod(world, &pod);

    assert_ends(start_move(world), 0, "moved to");
    assert_settles_on(world, other);

    assert!(world.exec(node, "cat /proc/1/mountinfo").contains(&sub_path), "the pod has no such mount");
    world.kubectl_line("delete pod/lookalike");
}

/// Each stage lasts until the test resumes the controller that ends it, or removes the obstacle.
fn cli_is_killed_at_each_stage(world: &TestCluster) {
    let control = locate(world, CONTROL);
    let Placement { node: source, other: target, .. } = control;

    // Only a mounted copy is writable for pods.
    let kill_at = |activity: &str, mounted_on: &[&str]| {
        let command = start_move(world);
        poll_until(SETTLE_TIMEOUT, activity, || ok_if(printed(&command.output(0), activity)));
        command.kill();
        let is_mounted = |node: &&str| {
            world.exec(node, "cat /proc/1/mountinfo").contains(&format!("{MOUNTS}/{} ", control.volume))
        };
        assert_eq!(AGENTS.into_iter().filter(is_mounted).collect::<Vec<_>>(), mounted_on, "{activity}");
    };

    world.freeze_component("masters-1", "volume-provisioner");
    kill_at("waiting for the masters", &[source]);

    world.freeze_component(target, "local-volumes");
    world.thaw_component("masters-1", "volume-provisioner");
    kill_at("copying to", &[source]);

    world.kubectl_line("create poddisruptionbudget hold --selector=app=store --min-available=1");
    world.thaw_component(target, "local-volumes");
    kill_at("checking disruption budgets", &[source]);
    await_cordon(world, source, true);

    fs::write(control.files(world, "").join("hold"), "").expect("the file is written");
    world.kubectl_line("delete poddisruptionbudget hold");
    poll_until(SETTLE_TIMEOUT, "the frozen copy", || ok_if(control.files(world, "frozen-").exists()));
    kill_at("stopping on", &[]);

    world.freeze_component(target, "local-volumes");
    fs::write(control.files(world, "frozen-").join("unready"), "").expect("the file is written");
    control.release(world);
    kill_at("verifying", &[]);

    world.thaw_component(target, "local-volumes");
    world.await_field("pod/store-0", "{.spec.nodeName} {.status.phase}", &format!("{target} Running"));
    assert!(control.files(world, "superseded-").exists());
    kill_at("is not ready", &[target]);

    world.freeze_component(source, "local-volumes");
    world.kubectl_line("exec store-0 -- busybox rm /control/unready");
    kill_at("deleting the copy", &[target]);

    world.thaw_component(source, "local-volumes");
    assert_settles_on(world, target);
    await_cordon(world, source, false);
}

fn apply_finishes_the_move_of_a_killed_replacement(world: &TestCluster) {
    let control = locate(world, CONTROL);
    let marker = world.root(control.node).join("old-machine");
    fs::write(&marker, "").expect("the file is written");
    fs::write(control.files(world, "").join("hold"), "").expect("the file is written");

    // A budget does not refuse the plan, but keeps the pod running on the cordoned node.
    world.kubectl_line("create poddisruptionbudget hold --selector=app=store --min-available=1");
    let command = world.start(&["node", "replace", control.node, "--yes"]);
    let blockers = [
        "get",
        "volumemoves",
        "--output=jsonpath={.items[?(@.status.progress.stage=='Waiting')].status.progress.message}",
    ];
    world.await_kubectl(&blockers, |messages| messages.contains("PodDisruptionBudget default/hold"));
    await_cordon(world, control.node, true);
    await_store(world, control.node);

    world.kubectl_line("delete poddisruptionbudget hold");
    poll_until(SETTLE_TIMEOUT, "the frozen copy", || ok_if(control.files(world, "frozen-").exists()));
    command.kill();

    let resumed = world.start(&["apply", "--yes"]);
    poll_until(SETTLE_TIMEOUT, "`apply` to find the move", || {
        ok_if(printed(&resumed.output(0), "stopping on"))
    });
    control.release(world);
    assert_ends(resumed, 0, "moved to");
    assert!(!marker.exists(), "{} was not replaced", control.node);
    assert_settles_on(world, control.other);
}

fn full_target_returns_the_volume(world: &TestCluster) {
    let target = locate(world, FILES).other;
    world.exec(target, &format!("mount -t tmpfs -o size=48m small {POOL}"));
    let (control, command) = start_held_move(world);
    fs::write(control.files(world, "frozen-").join("late"), vec![1; 32 << 20]).expect("the file is written");
    control.release(world);

    assert_ends(command, FAILED, "No space left on device");
    assert_settles_on(world, control.node);
    world.kubectl_line("exec store-0 -- busybox rm /control/late");
    world.exec(target, &format!("umount {POOL}"));
}

fn power_cut_of_either_node_loses_nothing(world: &TestCluster) {
    let (control, command) = start_held_move(world);
    world.cut_power(control.other);
    control.release(world);
    assert_ends(command, FAILED, &format!("{} is not ready", control.other));
    await_store(world, control.node);
    apply(world);
    assert_settles_on(world, control.node);

    let (control, command) = start_held_move(world);
    world.cut_power(control.node);
    await_stage(world, "Reverting");
    command.kill();
    assert_ends(world.start(&["node", "replace", control.node, "--yes"]), REFUSED, "--allow-data-loss");
    apply(world);
    assert_settles_on(world, control.node);
    control.release(world);
}

fn restore_of_etcd_follows_the_disks(world: &TestCluster) {
    let target = locate(world, FILES).other;
    let created: Value =
        serde_json::from_str(&world.run_ok(&["backup", "create", "--component=etcd", "-o", "json"]).stdout)
            .expect("JSON");
    assert_ends(start_move(world), 0, "moved to");

    let backup = created["items"][0]["name"].as_str().expect("a name");
    assert_ends(world.start(&["backup", "restore", backup, "--yes"]), 0, &format!("assigned to {target}"));
    assert_settles_on(world, target);
}

fn database_loses_no_row_with_its_machines(world: &TestCluster) {
    world.set("software.db", json!({ "chart": "castrum/postgresql" }));
    apply(world);
    assert_keeps_acknowledged_rows(world, || {
        let node = locate(world, "data-db-0").node;
        assert_ends(world.start(&["node", "replace", node, "--yes"]), 0, "~ move default/data-db-0");
        await_ready_nodes(world, 3);

        // The old machines lack the disk, and must still send and receive volumes.
        world.set("groups.agents.disks", json!([{ "size": "5GiB", "mount": "/data" }]));
        apply(world);

        // The target does not exist yet when this plan is made.
        world.set("groups", json!({ "masters": { "role": "master" }, "workers": { "role": "agent" } }));
        apply(world);
    });
    await_store(world, "workers-1");
}

/// Inserts numbered rows into the release `db` during `change`. Afterwards, every acknowledged row must exist.
pub(crate) fn assert_keeps_acknowledged_rows(world: &TestCluster, change: impl FnOnce()) {
    const MIN_ROWS: usize = 10;
    let sql = |statement: &str| world.try_kubectl(&["exec", "db-0", "--", "psql", "-qtAc", statement]);
    sql("DROP TABLE IF EXISTS numbers; CREATE TABLE numbers (n int)").expect("a table");

    // Only the database's answer counts: `kubectl exec` also exits with 0 if the kubelet restarts (kubernetes/kubectl#1726).
    let insert = |number: &u32| {
        let answer =
            sql(&format!("BEGIN; INSERT INTO numbers VALUES ({number}); COMMIT; SELECT 'committed'"));
        answer.is_ok_and(|answer| answer.trim() == "committed")
    };

    let acknowledged = std::thread::scope(|scope| {
        let (running, stopped) = mpsc::channel::<()>();
        let writer = scope.spawn(move || {
            let is_running =
                || stopped.recv_timeout(Duration::from_millis(500)) == Err(RecvTimeoutError::Timeout);
            let numbers = (1..u32::MAX).take_while(|_| is_running());
            let mut acknowledged: Vec<_> = numbers.filter(insert).collect();

            // On a fast machine, a change may end before enough rows are written.
            let missing = MIN_ROWS.saturating_sub(acknowledged.len());
            acknowledged.extend((1_000_000..1_000_100).filter(insert).take(missing));
            acknowledged
        });
        change();
        drop(running);
        writer.join().expect("the writer ends")
    });

    let stored = poll_until(SETTLE_TIMEOUT, "the database", || sql("TABLE numbers"));
    let lost: Vec<_> = acknowledged
        .iter()
        .filter(|number| !stored.lines().any(|line| line.parse() == Ok(**number)))
        .collect();
    assert!(
        acknowledged.len() >= MIN_ROWS && lost.is_empty(),
        "lost {lost:?} of {} rows",
        acknowledged.len()
    );
}
