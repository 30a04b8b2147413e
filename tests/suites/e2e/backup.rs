//! Tests backups of etcd: downloading them, rejecting tampered ones, and restoring them on all
//! masters.

use std::cell::LazyCell;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use async_trait::async_trait;
use castrum_backup::snapshot::{self, Origin, Script, Scripts};
use castrum_backup::{Keys, Store, storage};
use castrum_model::backup::{Backup, BackupReason};
use castrum_model::names::Digest;
use castrum_provider::PowerState;
use hyper::body::Bytes;
use serde_json::Value;
use tokio::sync::mpsc::{Receiver, Sender};

use super::full::assert_workload_runs;
use super::{APPLY, DESTROY, PAIR, concurrent_apply, frozen, with_edit};
use crate::world::{
    APPLY_TIMEOUT, LARGE, RunOutput, RunningProcess, TestCluster, block_on, is_step_event, ok_if, poll_until,
    run_scenarios, scenario, setup,
};

const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);
const DEFAULT_STORE: &str = ".castrum/backups";
const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];

#[test]
fn etcd_is_backed_up_and_restored() {
    let world = TestCluster::new("backup", LARGE, "timeouts: { heartbeat: 10s }\n");
    let backup = LazyCell::new(|| back_up_then_overwrite(&world));

    run_scenarios(
        "backup",
        &world,
        &[
            APPLY,
            scenario("workload", &assert_workload_runs),
            setup("create", &|_| _ = LazyCell::force(&backup)),
            scenario("encryption", &|world| backup_is_encrypted(world, &backup)),
            scenario("verify", &|world| verify_rejects_a_tampered_backup(world, name_of(&backup))),
            scenario("retention", &|world| only_the_newest_backup_is_kept(world, &backup)),
            scenario("restore", &|world| assert_etcd_restore(world, name_of(&backup))),
            scenario("killed restore", &|world| {
                assert_apply_completes_killed_restore(world, name_of(&backup));
            }),
            scenario("lost masters", &|world| {
                assert_restore_after_losing_all_masters(world, name_of(&backup));
            }),
            scenario("lost masters and state", &|world| {
                std::fs::remove_file(world.dir().join(".castrum/state.json")).expect("the state");
                assert_restore_after_losing_all_masters(world, name_of(&backup));
            }),
            DESTROY,
        ],
    );
}

/// Returns a backup in which `legion` is `tenth`, and leaves another value in etcd.
fn back_up_then_overwrite(world: &TestCluster) -> Value {
    put(world, "legion", "tenth");
    let backups = take_backup(world, &[]);
    put(world, "legion", "ninth");
    backup_for(&backups, "etcd").clone()
}

pub(crate) fn name_of(backup: &Value) -> &str {
    backup["name"].as_str().expect("the name is a string")
}

fn cluster_directory(world: &TestCluster) -> PathBuf {
    world.dir().join(format!("{DEFAULT_STORE}/cluster-{}", world.id()))
}

fn backup_path(world: &TestCluster, name: &str) -> PathBuf {
    cluster_directory(world).join(format!("snapshots/{name}.age"))
}

fn backup_is_encrypted(world: &TestCluster, item: &Value) {
    let path = backup_path(world, name_of(item));
    let encrypted = std::fs::read(&path).expect("the backup");
    assert!(!encrypted.windows(6).any(|window| window == b"legion"), "the backup is not encrypted");

    let key = world.dir().join("config/castrum/keys").join(world.id().as_str());
    let plaintext = world.dir().join("snapshot.db");
    let mut decrypt = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/suites/e2e/decrypt-snapshot.sh"));
    decrypt.arg(key).arg(name_of(item)).arg(&plaintext).current_dir(cluster_directory(world));
    let ran = RunningProcess::start(decrypt, world.dir()).wait(COMMAND_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());

    assert_eq!(
        item["content"]["sha256"],
        Digest::of(&std::fs::read(plaintext).expect("the snapshot")).as_str(),
        "`age` should decrypt the backup to the original snapshot"
    );
    assert_no_scratch_left(world);
}

fn verify_rejects_a_tampered_backup(world: &TestCluster, name: &str) {
    let verified = run(world, &["backup", "verify"]);
    assert_eq!(verified.code, 0, "{}", verified.tail());

    let path = backup_path(world, name);
    let encrypted = std::fs::read(&path).expect("the backup");
    let mut tampered = encrypted.clone();
    let middle = tampered.len() / 2;
    tampered[middle] ^= 1;
    std::fs::write(&path, &tampered).expect("the file is written");
    let refused = run(world, &["backup", "verify", name]);
    std::fs::write(&path, &encrypted).expect("the file is written");

    assert_eq!(refused.code, 1, "{}", refused.tail());
    assert!(refused.stderr.contains("modified or truncated"), "{}", refused.tail());
    assert_no_scratch_left(world);

    // The record keeps the failure until a test succeeds.
    let listed = json(&run(world, &["backup", "list", "-o", "json"]));
    assert_eq!(backup_for(&listed, "etcd")["verification"]["result"], "failed");
    world.run_ok(&["backup", "verify", name]);
}

fn only_the_newest_backup_is_kept(world: &TestCluster, item: &Value) {
    let elsewhere = world.dir().join("elsewhere");
    let elsewhere = elsewhere.to_str().expect("a path");
    let options = ["--to", elsewhere, "--keep", "1"];
    take_backup(world, &options);
    let newest = take_backup(world, &options);

    let listed = json(&run(world, &["backup", "list", "--from", elsewhere, "-o", "json"]));
    let items = listed["items"].as_array().expect("a list");
    assert!(items.len() == 1 && items[0]["verification"]["result"] == "restored", "{listed}");
    assert_eq!(name_of(&items[0]), name_of(backup_for(&newest, "etcd")));
    let revision = |value: &Value| value["content"]["summary"]["revision"].as_u64().expect("a revision");
    assert!(revision(backup_for(&listed, "etcd")) > revision(item), "{listed}");
}

#[test]
fn frozen_stopped_and_lost_masters_are_recovered() {
    let world = TestCluster::new("restore", LARGE, "timeouts: { heartbeat: 10s }\n");
    let backup = LazyCell::new(|| back_up_then_overwrite(&world));

    run_scenarios(
        "backup",
        &world,
        &[
            scenario("frozen master", &|world| {
                with_edit(world, "heartbeat: 10s", "heartbeat: 15s", || {
                    frozen::frozen_master_catches_up_on_manifests(world);
                });
            }),
            APPLY,
            setup("create", &|_| _ = LazyCell::force(&backup)),
            scenario("failed restore", &|world| restore_supersedes_a_failed_one(world, &backup)),
            scenario("one surviving master", &|world| {
                assert_restore_with_one_surviving_master(world, name_of(&backup));
            }),
            DESTROY,
        ],
    );
}

fn restore_supersedes_a_failed_one(world: &TestCluster, backup: &Value) {
    put(world, "cohort", "first");

    start_and_kill_invalid_restore(world, backup);
    // The restore must power on the master that took the backup.
    world.set_power(&["masters-1"], PowerState::Off);
    world.run_ok(&["backup", "restore", name_of(backup), "--yes"]);
    assert_etcd_matches_backup(world);
    world.assert_converged();
}

#[test]
fn stale_state_and_a_deleted_cluster_are_recovered() {
    let world = TestCluster::new("new-cluster", PAIR, "");

    run_scenarios(
        "backup",
        &world,
        &[
            APPLY,
            scenario(
                "stale state",
                &concurrent_apply::run_with_stale_state_stops_when_it_has_started_the_master,
            ),
            scenario("new cluster", &backup_restores_into_a_new_cluster),
            DESTROY,
        ],
    );
}

/// Deletes a cluster and its project state, then restores its backups into a new cluster with
/// `--from-cluster`.
fn backup_restores_into_a_new_cluster(world: &TestCluster) {
    // An earlier scenario may have restarted the master.
    world.await_healthy(COMMAND_TIMEOUT, &["masters-1", "agents-1"], |_| true);
    put(world, "legion", "tenth");
    let backups = take_backup(world, &["--to", "kept"]);
    let name = name_of(backup_for(&backups, "etcd"));

    let old_cluster_id = world.id().to_string();
    world.destroy_ok();
    std::fs::remove_file(world.dir().join("castrum.lock")).expect("the lock file");
    std::fs::remove_dir_all(world.dir().join(".castrum")).expect("the state directory");
    world.apply_ok();
    assert_ne!(world.id().as_str(), old_cluster_id);

    let refused = run(world, &["backup", "restore", name, "--from=kept", "--yes"]);
    assert_eq!(refused.code, 1, "{}", refused.tail());
    assert!(refused.stderr.contains(&format!("--from-cluster {old_cluster_id}")), "{}", refused.tail());
    assert_eq!(get(world, "masters-1", "legion"), "");

    let restoring =
        world.start(&["backup", "restore", name, "--from=kept", "--from-cluster", &old_cluster_id, "--yes"]);
    let restored = restoring.wait(APPLY_TIMEOUT);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    assert_eq!(get(world, "masters-1", "legion"), "tenth");
    world.assert_converged();
}

/// Scripts whose snapshot passes their own test, but has no etcd data.
struct InvalidSnapshot;

#[async_trait]
impl Scripts for InvalidSnapshot {
    async fn run(
        &self,
        script: Script,
        stdin: Receiver<Bytes>,
        stdout: Sender<Bytes>,
    ) -> castrum_backup::Result<()> {
        drop(stdin);

        let data = "not a snapshot";
        let header =
            serde_json::json!({ "size": data.len(), "sha256": Digest::of(data.as_bytes()), "content": {} });
        let output = match script {
            Script::Snapshot => format!("{header}\n{data}"),
            Script::Verify => "{}".to_owned(),
        };
        stdout.send(output.into()).await.expect("the output is read");
        Ok(())
    }
}

fn store_invalid_backup(world: &TestCluster, template: &Value) -> Backup {
    let template: Backup = serde_json::from_value(template.clone()).expect("a record");
    let content = template.component().expect("a snapshot").clone();
    let origin = Origin {
        component: content.component,
        version: content.version,
        node: template.node,
        reason: BackupReason::Request,
        taken_at: template.taken_at,
    };

    let keyring = world.keyring().open().expect("the keyring opens");
    let keys = Keys::parse(&keyring.seeds().backup_keys()).expect("the backup keys");
    let store = Store::new(storage::directory(&world.dir().join(DEFAULT_STORE)), world.id(), keys);
    block_on(snapshot::take(&store, &InvalidSnapshot, origin)).expect("the backup is stored")
}

/// Restores a validly encrypted backup that contains no etcd data, and kills the CLI once a master
/// has failed on it.
fn start_and_kill_invalid_restore(world: &TestCluster, template: &Value) {
    let invalid = store_invalid_backup(world, template);
    let restore = world.start(&["backup", "restore", &invalid.name, "--yes"]);
    poll_until(APPLY_TIMEOUT, "a master to fail", || {
        let statuses = world.statuses();
        let mut notes = statuses.values().filter_map(|it| it.status.components.get("etcd")?.note.as_ref());
        ok_if(notes.any(|note| note.contains("the script failed")))
    });
    restore.kill();
}

/// Deletes two of three masters. The third restores the backups and adds the new masters.
fn assert_restore_with_one_surviving_master(world: &TestCluster, name: &str) {
    world.delete_machines(&["masters-1", "masters-3"]);
    let restored = world.start(&["backup", "restore", name, "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("re-created two of three masters in {:?}", restored.took);
    assert_eq!(get(world, "masters-3", "legion"), "tenth");
    assert_workload_runs(world);
    world.assert_no_duplicates();
    world.assert_converged();
}

/// Returns the only backup of `component` in the list.
pub(crate) fn backup_for<'a>(listed: &'a Value, component: &str) -> &'a Value {
    let items = listed["items"].as_array().expect("a list").iter();
    let mut own = items.filter(|item| item["content"]["component"] == component);
    own.next()
        .filter(|_| own.next().is_none())
        .unwrap_or_else(|| panic!("expected exactly one backup of {component}: {listed:#}"))
}

/// Restores etcd on every master. Only etcd and the masters' web server, which requires it, may restart.
fn assert_etcd_restore(world: &TestCluster, name: &str) {
    put(world, "cohort", "first");
    let before = world.units();
    let refused = run(world, &["backup", "restore", name]);
    assert_eq!(refused.code, 64, "`restore` should require confirmation\n{}", refused.tail());
    assert_eq!(get(world, "masters-2", "legion"), "ninth");

    // The restore copies the backup into the default store, where later scenarios find it.
    std::fs::rename(world.dir().join(DEFAULT_STORE), world.dir().join("moved")).expect("the store is moved");
    let restored = run(world, &["backup", "restore", name, "--from=moved", "--yes"]);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("a restore took {:?}", restored.took);
    assert_etcd_matches_backup(world);
    for (unit, start) in &world.units() {
        let same = before.get(unit) == Some(start);
        let restarts = unit.0.starts_with("masters-") && unit.1 != "castrum-agent.service";
        assert_eq!(same, !restarts, "{unit:?}");
    }
    put(world, "cohort", "second");
    assert_eq!(get(world, "masters-3", "cohort"), "second", "etcd should accept writes");
}

fn assert_apply_completes_killed_restore(world: &TestCluster, name: &str) {
    let mut restore = world.follow(&["backup", "restore", name, "--yes"]);
    restore.wait_for_event("a master's manifest to be published", |event| {
        is_step_event(event, "step-started", "publish masters-1")
    });
    restore.run.kill();
    world.apply_ok();
    assert_etcd_matches_backup(world);
}

/// Deletes all master machines and their data. The restore creates new masters, and the other nodes rejoin
/// them.
fn assert_restore_after_losing_all_masters(world: &TestCluster, name: &str) {
    world.delete_machines(&MASTERS);
    let refused = world.apply();
    assert_eq!(refused.code, 24, "`apply` should refuse to bootstrap an empty cluster\n{}", refused.tail());
    let restored = world.start(&["backup", "restore", name, "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("re-created all masters in {:?}", restored.took);
    for master in MASTERS {
        assert_eq!(get(world, master, "legion"), "tenth", "{master}");
    }
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(COMMAND_TIMEOUT, &nodes, |_| true);
    world.assert_no_duplicates();
    assert_workload_runs(world);
    world.assert_converged();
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
    let lock = std::fs::read_to_string(world.dir().join(".castrum/state.json")).expect("a lock file");
    assert!(!lock.contains("restores"), "{lock}");
}

pub(crate) fn get(world: &TestCluster, master: &str, key: &str) -> String {
    world.etcdctl(master, &format!("get --print-value-only {key}"))
}

fn run(world: &TestCluster, args: &[&str]) -> RunOutput {
    world.start(args).wait(APPLY_TIMEOUT)
}

fn json(ran: &RunOutput) -> Value {
    assert_eq!(ran.code, 0, "{}", ran.tail());
    serde_json::from_str(&ran.stdout).expect("JSON")
}

pub(crate) fn take_backup(world: &TestCluster, more: &[&str]) -> Value {
    let ran = run(world, &[&["backup", "create", "-o", "json"], more].concat());
    eprintln!("a backup took {:?}", ran.took);
    json(&ran)
}

pub(crate) fn put(world: &TestCluster, key: &str, value: &str) {
    world.etcdctl("masters-1", &format!("put {key} {value}"));
}

/// Asserts that backup verification left no scratch directory or scratch etcd process on the master.
pub(crate) fn assert_no_scratch_left(world: &TestCluster) {
    let find =
        "sudo sh -c 'ls -d /var/lib/castrum/script.scratch-* 2>/dev/null; pgrep -f \"name scratc[h]\"; true'";
    // A Kubernetes master may be taking its local snapshot just now.
    poll_until(Duration::from_secs(30), "the master to have no scratch files or processes", || {
        let left = world.ssh("masters-1", find);
        if left.trim().is_empty() { Ok(()) } else { Err(left) }
    });
}
