//! Tests backups of etcd and the swarm: downloading them, rejecting tampered ones, and restoring them on all
//! masters.

use std::fs::File;
use std::process::Command;
use std::time::Duration;

use castrum_engine::backup::BackupWriter;
use castrum_model::names::Digest;
use castrum_planner::backup::Backup;
use castrum_provider::PowerState;
use serde_json::Value;

use crate::expired_certificates::{expire_swarm_certificates, swarm_note_contains};
use crate::full::assert_workload_runs;
use crate::world::{
    APPLY_TIMEOUT, LARGE, Partition, RunOutput, TestCluster, is_step_event, ok_if, poll_fast_until,
    poll_until,
};

const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);
/// Time for a restored swarm to reconnect its Docker engines and reschedule its services.
const RESCHEDULE_TIMEOUT: Duration = Duration::from_mins(3);
const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];

#[test]
fn etcd_and_swarm_are_backed_up_and_restored() {
    let world = TestCluster::new("backup", LARGE, "timeouts: { heartbeat: 10s }\n");
    world.apply_ok();
    assert_workload_runs(&world);
    put(&world, "legion", "tenth");
    world.exec("masters-1", SERVICES);
    world.create_stray_manager_entry();
    let backups = take_backup(&world, &[]);
    let [item, swarm] = ["etcd", "swarm"].map(|component| backup_for(&backups, component));
    assert!(swarm["content"]["services"] == 2 && swarm["content"]["configs"] == 20, "{backups}");
    let snapshot_digest = swarm["sha256"].as_str().expect("a digest").to_owned();
    let [name, swarm] =
        [item, swarm].map(|item| item["name"].as_str().expect("the name is a string").to_owned());
    let path = world.dir().join(format!(".castrum/backups/{name}.castrum-backup"));
    let encrypted = std::fs::read(&path).expect("the backup");
    assert!(!encrypted.windows(6).any(|window| window == b"legion"), "the backup is not encrypted");
    let key = world.dir().join("config/castrum/keys").join(world.id().as_str());
    let snapshot = Command::new("age").args(["-d", "-i"]).args([&key, &path]).output().expect("`age` runs");
    assert_eq!(
        item["sha256"],
        Digest::of(&snapshot.stdout).as_str(),
        "`age` should decrypt the backup to the original snapshot"
    );
    assert_no_scratch_left(&world);

    put(&world, "legion", "ninth");
    let verified = run(&world, &["backup", "verify"]);
    assert_eq!(verified.code, 0, "{}", verified.tail());
    let mut tampered = encrypted.clone();
    let middle = tampered.len() / 2;
    tampered[middle] ^= 1;
    std::fs::write(&path, &tampered).expect("the file is written");
    let refused = run(&world, &["backup", "verify", &name]);
    assert_eq!(refused.code, 1, "{}", refused.tail());
    assert!(refused.stderr.contains("modified or truncated"), "{}", refused.tail());
    std::fs::write(&path, &encrypted).expect("the file is written");
    assert_no_scratch_left(&world);

    let elsewhere = world.dir().join("elsewhere");
    let elsewhere = elsewhere.to_str().expect("a path");
    for _ in 0..2 {
        self::take_backup(&world, &["--to", elsewhere, "--keep", "1", "--no-verify"]);
        std::thread::sleep(Duration::from_secs(1));
    }
    let listed = json(&run(&world, &["backup", "list", "--from", elsewhere, "-o", "json"]));
    let items = listed["items"].as_array().expect("a list");
    assert!(items.len() == 2 && items[0]["verified"] == false, "{listed}");
    let revision = |value: &Value| value["content"]["revision"].as_u64().expect("a revision");
    assert!(revision(backup_for(&listed, "etcd")) > revision(item), "{listed}");
    assert_busy_swarm_is_backed_up_and_locked_swarm_is_refused(&world);
    assert_etcd_restore(&world, &name);
    assert_apply_completes_killed_restore(&world, &name);
    assert_swarm_restore(&world, &swarm);
    for master in MASTERS {
        let find_snapshot = format!("ls /var/lib/castrum/artifacts | grep {snapshot_digest} || true");
        poll_until(COMMAND_TIMEOUT, "the snapshot of the swarm to be gone", || {
            ok_if(world.exec(master, &find_snapshot).is_empty())
        });
    }
    assert_restore_after_losing_all_masters(&world, [&name, &swarm]);
    world.destroy_ok();
}

#[test]
fn another_master_bootstraps_the_restored_swarm_if_the_first_is_lost() {
    let world = TestCluster::new("bootstrap", LARGE, "timeouts: { heartbeat: 10s }\n");
    world.apply_ok();
    assert_workload_runs(&world);
    world.exec("masters-1", SERVICES);
    let backups = take_backup(&world, &[]);
    let [store, swarm] = ["etcd", "swarm"].map(|component| backup_for(&backups, component));
    let name = |item: &Value| item["name"].as_str().expect("the name is a string").to_owned();
    let names = [name(store), name(swarm)];
    expire_swarm_certificates(&world);
    start_and_kill_invalid_restore(&world, swarm);
    let [_, swarm] = &names;
    world.partition("masters-1", Partition::Port(2377));
    let restore = world.start(&["restore", swarm, "--yes"]);
    // Wait until Docker is stuck retrying its join, a state that it must leave to join another swarm.
    poll_until(APPLY_TIMEOUT, "the other masters to be stuck joining", || {
        let statuses = world.statuses();
        let is_stuck_joining =
            |master: &&str| statuses.get(*master).is_some_and(|it| swarm_note_contains(it, "503"));
        ok_if(MASTERS[1..].iter().all(is_stuck_joining))
    });
    world.delete_machines(&["masters-1"]);
    let restored = restore.wait(APPLY_TIMEOUT);
    eprintln!("{}\n{}", restored.tail(), world.journal().tail(400));
    assert_eq!(restored.code, 0, "{}", restored.tail());
    assert_service_restored(&world);
    world.assert_no_duplicates();
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");
    assert_restore_with_one_surviving_master(&world, &names);
    world.destroy_ok();
}

/// Deletes a cluster and its project state, then restores its backups into a new cluster with
/// `--from-cluster`.
#[test]
fn backup_restores_into_a_new_cluster() {
    let world = TestCluster::new("new-cluster", &[("masters", "master", 1), ("agents", "agent", 1)], "");
    world.apply_ok();
    put(&world, "legion", "tenth");
    world.docker("masters-1", "config create motto /etc/hostname");
    let backup_dir = world.dir().join("kept");
    let backups = take_backup(&world, &["--to", backup_dir.to_str().expect("a path")]);
    let path = |component| {
        let name = backup_for(&backups, component)["name"].as_str().expect("the name is a string");
        backup_dir.join(format!("{name}.castrum-backup")).to_str().expect("a path").to_owned()
    };
    let (store, swarm, old_cluster_id) = (path("etcd"), path("swarm"), world.id().to_string());
    world.destroy_ok();
    std::fs::remove_file(world.dir().join("castrum.lock")).expect("the lock file");
    std::fs::remove_dir_all(world.dir().join(".castrum")).expect("the state directory");
    world.apply_ok();
    assert_ne!(world.id().as_str(), old_cluster_id);
    let refused = run(&world, &["restore", &store, "--yes"]);
    assert_eq!(refused.code, 24, "{}", refused.tail());
    assert!(refused.stderr.contains(&format!("--from-cluster {old_cluster_id}")), "{}", refused.tail());
    assert_eq!(get(&world, "masters-1", "legion"), "");
    let restoring = world.start(&["restore", &store, &swarm, "--from-cluster", &old_cluster_id, "--yes"]);
    leave_bootstrapped_swarm_while_agent_is_stopped(&world);
    let restored = restoring.wait(APPLY_TIMEOUT);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    assert_eq!(get(&world, "masters-1", "legion"), "tenth");
    assert!(world.docker("masters-1", "config ls --format '{{.Name}}'").contains("motto"));
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");
    world.destroy_ok();
}

/// Makes Docker leave the newly bootstrapped swarm while the node agent is stopped. The restarted agent must
/// bootstrap the swarm again.
fn leave_bootstrapped_swarm_while_agent_is_stopped(world: &TestCluster) {
    let exists = |path: &str| {
        let look = format!("ls -d /var/lib/castrum/docker/{path} 2>/dev/null || true");
        ok_if(!world.exec("masters-1", &look).is_empty())
    };
    poll_fast_until(APPLY_TIMEOUT, "the swarm to be restored", || exists("restoring"));
    world.exec("masters-1", "systemctl stop castrum-agent.service");
    poll_until(APPLY_TIMEOUT, "the swarm to be bootstrapped", || exists("replaced-*/bootstrapped"));
    world.docker("masters-1", "swarm leave --force");
    world.exec("masters-1", "systemctl start castrum-agent.service");
}

/// Restores a validly encrypted backup that contains no swarm data, and kills the CLI once the bootstrap node
/// has failed on it.
fn start_and_kill_invalid_restore(world: &TestCluster, template: &Value) {
    let bytes = b"nothing of a swarm";
    let metadata: Backup = serde_json::from_value(template.clone()).expect("backup metadata");
    let (name, size) = ("swarm-20200101T000000Z".to_owned(), bytes.len() as u64);
    let metadata = Backup { name, size, sha256: Digest::of(bytes), ..metadata };
    let path = world.dir().join(format!(".castrum/backups/{}.castrum-backup", metadata.name));
    let out = File::create_new(&path).expect("a file");
    let mut writer = BackupWriter::new(&world.keyring(), &metadata, &path, out).expect("a writer");
    writer.write(bytes).expect("encrypted");
    writer.finish().expect("complete");
    let restore = world.start(&["restore", &metadata.name, "--yes"]);
    poll_until(APPLY_TIMEOUT, "the bootstrap node to fail", || {
        ok_if(world.statuses().values().any(|heartbeat| swarm_note_contains(heartbeat, "the script failed")))
    });
    restore.kill();
}

/// Deletes two of three masters. The third restores the backups and adds the new masters.
fn assert_restore_with_one_surviving_master(world: &TestCluster, names: &[String; 2]) {
    world.delete_machines(&["masters-1", "masters-3"]);
    let restored = world.start(&["restore", &names[0], &names[1], "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("re-created two of three masters in {:?}", restored.took);
    assert_service_restored(world);
    world.assert_no_duplicates();
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");
}

/// Returns the only backup of `component` in the list.
pub(crate) fn backup_for<'a>(listed: &'a Value, component: &str) -> &'a Value {
    let items = listed["items"].as_array().expect("a list").iter();
    let mut own = items.filter(|item| item["component"] == component);
    own.next()
        .filter(|_| own.next().is_none())
        .unwrap_or_else(|| panic!("expected exactly one backup of {component}: {listed:#}"))
}

/// A backup succeeds while services change constantly. An autolocked swarm is refused at backup time, not at
/// restore time.
fn assert_busy_swarm_is_backed_up_and_locked_swarm_is_refused(world: &TestCluster) {
    let churn = world.dir().join("churn");
    let to = ["--to", churn.to_str().expect("a path")];
    world.exec("masters-2", CHURN_SERVICES);
    let backups = take_backup(world, &to);
    world.exec("masters-2", "rm /run/churn");
    assert_eq!(backup_for(&backups, "swarm")["verified"], true, "{backups}");
    world.docker("masters-1", "swarm update --autolock=true");
    let refused = run(world, &[&["backup"], &to[..]].concat());
    world.docker("masters-1", "swarm update --autolock=false");
    assert!(refused.code == 1 && refused.stderr.contains("autolocked"), "{}", refused.tail());
}

/// Creates a global service that would start on a master if it were briefly undrained, and enough configs
/// that replicating the Raft log takes over 30 s.
const SERVICES: &str = "
docker() { /opt/castrum/active/docker/store/usr/bin/docker \"$@\"; }
docker service create --detach --no-resolve-image --mode global --name idle \
    --constraint engine.labels.castrum.role==master localhost/nothing
for each in $(seq 20); do head -c 100000 /dev/urandom | base64 | docker config create config-$each -; done
";
const CHURN_SERVICES: &str = "
touch /run/churn
setsid sh -c 'while [ -e /run/churn ]; do
    /opt/castrum/active/docker/store/usr/bin/docker service create --detach --no-resolve-image --name churn localhost/nothing
    /opt/castrum/active/docker/store/usr/bin/docker service rm churn
done' </dev/null >/dev/null 2>&1 &
";
/// Samples how many swarm bootstrap scripts run concurrently.
const COUNT_BOOTSTRAP_SCRIPTS: &str = "
touch /run/counting
setsid sh -c 'while [ -e /run/counting ]; do
    ps -eo pgid,args | grep \"[B]ootstraps the swarm\" | cut -c1-9 | sort -u | wc -l
    sleep 0.1
done' </dev/null >/run/counted 2>&1 &
";

/// Kills the bootstrap node's agent while its bootstrap script runs. The restarted agent must wait for that
/// script instead of starting a second one.
fn kill_agent_during_bootstrap(world: &TestCluster) -> &'static str {
    let mut bootstrap_node = None;
    poll_fast_until(APPLY_TIMEOUT, "a master to bootstrap the swarm", || {
        let is_bootstrapping = |master: &&&str| {
            let work = "ls -d /var/lib/castrum/docker/restoring 2>/dev/null || true";
            !world.exec(master, work).is_empty()
        };
        bootstrap_node = MASTERS[1..].iter().find(is_bootstrapping).copied();
        ok_if(bootstrap_node.is_some())
    });
    let bootstrap_node = bootstrap_node.expect("a master");
    world.exec(bootstrap_node, COUNT_BOOTSTRAP_SCRIPTS);
    world.exec(bootstrap_node, "kill -9 $(systemctl show --property=MainPID --value castrum-agent.service)");
    let find_marker = "ls -d /var/lib/castrum/docker/replaced-*/bootstrapped 2>/dev/null || true";
    poll_until(APPLY_TIMEOUT, "the swarm to be bootstrapped", || {
        ok_if(!world.exec(bootstrap_node, find_marker).is_empty())
    });
    let most = world.exec(bootstrap_node, "rm /run/counting; sort -n /run/counted | tail -n 1");
    assert_eq!(most.trim(), "1", "concurrent bootstrap scripts on {bootstrap_node}");
    bootstrap_node
}

/// Restores the swarm on one master, and all other nodes rejoin. Services run again, and only components that
/// depend on the swarm restart.
fn assert_swarm_restore(world: &TestCluster, name: &str) {
    let before = world.units();
    let identity =
        |node: &str| world.docker(node, "info --format '{{.Swarm.NodeID}} {{.Swarm.LocalNodeState}}'");
    let agent = identity("agents-1");
    world.docker("masters-2", "service rm hello");
    // The backup was taken on masters-1. With that node off, another master bootstraps, and masters-1 is
    // powered on and joins.
    world.set_power(&["masters-1"], PowerState::Off);
    let restoring = world.start(&["restore", name, "--yes"]);
    let bootstrap_node = kill_agent_during_bootstrap(world);
    let restored = restoring.wait(APPLY_TIMEOUT);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("the restore of the swarm took {:?}", restored.took);
    assert_ne!(identity("agents-1"), agent, "the agent should have a new swarm identity");
    assert_service_restored(world);
    // Exempt Docker from the restart check: it restarts if it still gossips with the old swarm.
    let others = |(node, unit): &(String, String)| {
        let killed = node == bootstrap_node && unit == "castrum-agent.service";
        node != "masters-1" && unit != "castrum-docker.service" && !killed
    };
    for (unit, start) in world.units().iter().filter(|(unit, _)| others(unit)) {
        let same = before.get(unit) == Some(start);
        assert_eq!(same, unit.1 != "castrum-edge.service", "{unit:?}");
    }
    world.assert_no_duplicates();
    let again = world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "{}", again.tail());
    let old_data = world.ssh(bootstrap_node, "sudo sh -c 'ls /var/lib/castrum/docker/replaced-*/swarm/raft'");
    assert!(old_data.contains("wal"), "the old swarm data was not kept: {old_data}");
}

/// Asserts that the service created before the backup runs and is reachable.
fn assert_service_restored(world: &TestCluster) {
    poll_until(RESCHEDULE_TIMEOUT, "both replicas to run", || {
        let shown =
            world.docker("masters-3", "service ls --filter name=hello --format '{{.Name}} {{.Replicas}}'");
        if shown.trim() == "hello 2/2" { Ok(()) } else { Err(shown) }
    });
    assert_workload_runs(world);
    let idle = world.docker("masters-2", "node ls --filter role=manager --format '{{.Availability}}'");
    assert!(idle.lines().all(|line| line.trim() == "Drain"), "a master is not drained: {idle}");
    let tasks_on_masters =
        world.docker("masters-2", "service ps idle --format '{{.Node}} {{.CurrentState}}'");
    assert_eq!(tasks_on_masters.trim(), "", "a task was briefly scheduled on a master");
}

/// Restores etcd on every master. Only etcd and the admin router, which requires it, may restart.
fn assert_etcd_restore(world: &TestCluster, name: &str) {
    put(world, "cohort", "first");
    let before = world.units();
    let refused = run(world, &["restore", name]);
    assert_eq!(refused.code, 64, "`restore` should require confirmation\n{}", refused.tail());
    assert_eq!(get(world, "masters-2", "legion"), "ninth");
    // Passes the backup by path, like one stored outside the project.
    let elsewhere = world.dir().join("elsewhere.castrum-backup");
    std::fs::copy(world.dir().join(format!(".castrum/backups/{name}.castrum-backup")), &elsewhere)
        .expect("copied");
    let restored = run(world, &["restore", elsewhere.to_str().expect("a path"), "--yes"]);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("a restore took {:?}", restored.took);
    assert_etcd_matches_backup(world);
    for (unit, start) in &world.units() {
        let same = before.get(unit) == Some(start);
        let restarts = ["castrum-etcd.service", "castrum-router.service"].contains(&unit.1.as_str());
        assert_eq!(same, !restarts, "{unit:?}");
    }
    put(world, "cohort", "second");
    assert_eq!(get(world, "masters-3", "cohort"), "second", "etcd should accept writes");
}

fn assert_apply_completes_killed_restore(world: &TestCluster, name: &str) {
    let mut restore = world.follow(&["restore", name, "--yes"]);
    restore.wait_for_event("a master's manifest to be published", |event| {
        is_step_event(event, "step-started", "publish masters-1")
    });
    restore.run.kill();
    world.apply_ok();
    assert_etcd_matches_backup(world);
}

/// Deletes all master machines and their data. The restore creates new masters, and the other nodes rejoin
/// them.
fn assert_restore_after_losing_all_masters(world: &TestCluster, names: [&str; 2]) {
    world.delete_machines(&MASTERS);
    let refused = world.apply();
    assert_eq!(refused.code, 24, "`apply` should refuse to bootstrap an empty cluster\n{}", refused.tail());
    let restored = world.start(&["restore", names[0], names[1], "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("re-created all masters in {:?}", restored.took);
    for master in MASTERS {
        assert_eq!(get(world, master, "legion"), "tenth", "{master}");
    }
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(COMMAND_TIMEOUT, &nodes, |_| true);
    world.assert_no_duplicates();
    assert_service_restored(world);
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");
}

/// Asserts that the masters have the backup's data, keep their previous data directory, and have no
/// unencrypted snapshot left.
fn assert_etcd_matches_backup(world: &TestCluster) {
    for master in MASTERS {
        assert_eq!(get(world, master, "legion"), "tenth", "{master}");
        assert_eq!(get(world, master, "cohort"), "", "{master}: a write after the backup survived");
        let old_data = world.ssh(master, "sudo sh -c 'ls -d /var/lib/castrum/etcd/replaced-*/member'");
        assert!(!old_data.trim().is_empty(), "{master} did not keep its previous data");
        poll_until(COMMAND_TIMEOUT, "the snapshot to be gone", || {
            let plaintext_files = world
                .ssh(master, "sudo sh -c 'grep -l legion /var/lib/castrum/artifacts/* 2>/dev/null; true'");
            if plaintext_files.trim().is_empty() {
                Ok(())
            } else {
                Err(format!("{master} has {plaintext_files}"))
            }
        });
    }
    let lock = std::fs::read_to_string(world.dir().join("castrum.lock")).expect("a lock file");
    assert!(!lock.contains("restores"), "{lock}");
}

pub(crate) fn get(world: &TestCluster, master: &str, key: &str) -> String {
    world.ssh(master, &format!("sudo {ETCDCTL} get --print-value-only {key}")).trim().to_owned()
}

fn run(world: &TestCluster, args: &[&str]) -> RunOutput {
    world.start(args).wait(APPLY_TIMEOUT)
}

fn json(ran: &RunOutput) -> Value {
    assert_eq!(ran.code, 0, "{}", ran.tail());
    serde_json::from_str(&ran.stdout).expect("JSON")
}

pub(crate) fn take_backup(world: &TestCluster, more: &[&str]) -> Value {
    let ran = run(world, &[&["backup", "-o", "json"], more].concat());
    eprintln!("a backup took {:?}", ran.took);
    json(&ran)
}

pub(crate) fn put(world: &TestCluster, key: &str, value: &str) {
    world.ssh("masters-1", &format!("sudo {ETCDCTL} put {key} {value}"));
}

const ETCDCTL: &str = "env ETCDCTL_API=3 /opt/castrum/active/etcd/store/usr/bin/etcdctl \
     --cacert /var/lib/castrum/pki/ca.crt --cert /var/lib/castrum/pki/node.crt --key /var/lib/castrum/pki/node.key \
     --endpoints https://127.0.0.1:2379";

/// Asserts that backup verification left no scratch directory or scratch etcd process on the master.
fn assert_no_scratch_left(world: &TestCluster) {
    let left = world.ssh(
        "masters-1",
        "sudo sh -c 'ls -d /var/lib/castrum/script.scratch-* 2>/dev/null; pgrep -f \"name scratc[h]\"; true'",
    );
    assert_eq!(left.trim(), "", "backup verification left files or processes on the master");
}
