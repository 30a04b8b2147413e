//! Backs up volumes, images and a database, restores them one by one, and rebuilds the whole cluster on another provider.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{
    CONTROL, FILES, MOUNTS, POOL, REFUSED, assert_ends, await_store, disable_monitoring, install, locate,
    run_files_script_in,
};
use crate::e2e::team::s3::S3Emulator;
use crate::kubernetes::{apply, printed, workloads};
use crate::world::{
    ExistingHosts, RunningProcess, SETTLE_TIMEOUT, Scenario, TestCluster, ok_if, poll_until, run_scenarios,
    scenario, setup,
};

/// The directory for the backups that do not go to the bucket.
const DIRECTORY: &str = "kept";
const IMAGE: &str = "registry.castrum.internal/team/test:1";

#[test]
fn data_returns_from_backups() {
    const SCENARIOS: &[Scenario] = &[
        setup("install", &install_workloads),
        scenario("incremental", &second_backup_adds_almost_nothing),
        scenario("stopped pod", &stopped_pod_returns_even_if_the_cli_is_killed),
        scenario("restore", &claims_are_restored_in_place_and_under_another_name).needs(&["stopped pod"]),
        scenario("deleted claim", &deleted_claim_is_protected_while_its_pod_runs),
        scenario("damage", &damaged_backup_overwrites_nothing).needs(&["stopped pod"]),
        scenario("release", &release_is_restored_under_another_name).needs(&["incremental"]),
        scenario("lost volume", &release_is_restored_after_the_loss_of_its_volume).needs(&["release"]),
        scenario("overdue", &status_warns_of_an_overdue_backup),
        scenario("rebuild", &lost_cluster_is_rebuilt_on_another_provider)
            .needs(&["restore", "release", "overdue"]),
    ];
    let s3 = S3Emulator::start();
    let mut world = TestCluster::kubernetes("backups", &[("masters", "master", 1), ("agents", "agent", 1)]);
    disable_monitoring(&world);
    let endpoint = format!("http://127.0.0.1:{}", s3.port);
    world.set("state", json!({ "url": "s3://clusters/small", "endpoint": endpoint, "lease": "20s" }));
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "CASTRUM_KEYRING_PASSPHRASE"] {
        world.environment.insert(name.to_owned(), "known-to-the-whole-team".to_owned());
    }
    run_scenarios("backups", &world, SCENARIOS);
}

fn sql(world: &TestCluster, release: &str, statement: &str) -> String {
    world.kubectl(&["exec", &format!("{release}-0"), "--", "psql", "-qtAc", statement])
}

/// Takes backups into [`DIRECTORY`], and returns them.
fn back_up(world: &TestCluster, flags: &[&str]) -> Vec<Value> {
    let created = world.run_ok(&[&["backup", "create", "--to", DIRECTORY, "-o", "json"], flags].concat());
    serde_json::from_str::<Value>(&created.stdout).expect("JSON")["items"].as_array().expect("a list").clone()
}

fn of_claim<'a>(backups: &'a [Value], claim: &str) -> &'a Value {
    backups
        .iter()
        .find(|backup| backup["files"]["volume"]["claim"]["name"] == claim)
        .expect("the claim has a backup")
}

/// The name of the only backup of a claim in [`DIRECTORY`].
fn backup_name(world: &TestCluster, claim: &str) -> String {
    let listed = world.run_ok(&["backup", "list", "--from", DIRECTORY, "-o", "json"]);
    let listed: Value = serde_json::from_str(&listed.stdout).expect("JSON");
    of_claim(listed["items"].as_array().expect("a list"), claim)["name"].as_str().expect("a name").to_owned()
}

fn start_restore(world: &TestCluster, arguments: &[&str]) -> RunningProcess {
    world.start(&[&["backup", "restore", "--from", DIRECTORY, "--yes"], arguments].concat())
}

/// The files of a claim's repository, from the smallest to the largest, with their sizes.
fn repository_files(world: &TestCluster, claim: &str) -> Vec<(u64, PathBuf)> {
    fn walk(path: &Path) -> Vec<(u64, PathBuf)> {
        match fs::read_dir(path) {
            Ok(entries) => entries.flat_map(|entry| walk(&entry.expect("an entry").path())).collect(),
            Err(_) => vec![(path.metadata().expect("a file").len(), path.to_owned())],
        }
    }
    let mut files =
        walk(&world.dir().join(format!("{DIRECTORY}/restic/{}/volumes/default/{claim}", world.id())));
    files.sort();
    files
}

fn stored_bytes(world: &TestCluster) -> u64 {
    repository_files(world, FILES).iter().map(|(size, _)| size).sum()
}

fn pod_uid(world: &TestCluster) -> String {
    world.kubectl_line("get pod/store-0 --output=jsonpath={.metadata.uid}")
}

fn expected_files(world: &TestCluster) -> String {
    fs::read_to_string(world.dir().join("files.txt")).expect("a file")
}

fn install_workloads(world: &TestCluster) {
    world.set("software.db", json!({ "chart": "castrum/postgresql" }));
    install(world);
    sql(world, "db", "CREATE TABLE notes AS SELECT 'kept' AS text");
    workloads::push_image(world);
    world.kubectl_line("create secret generic token --from-literal=value=kept");

    world.exec("agents-1", "mkdir /srv/static; echo kept >/srv/static/file");
    fs::write(world.dir().join("static.yaml"), include_str!("static.yaml")).expect("the file is written");
    world.kubectl_line("apply --filename=static.yaml");
    world.await_field("pvc/static", "{.status.phase}", "Bound");
}

fn second_backup_adds_almost_nothing(world: &TestCluster) {
    let pod = pod_uid(world);
    let first = back_up(world, &[]);
    assert_eq!(of_claim(&first, FILES)["files"]["volume"]["was_stopped"], false);
    // Those of etcd, the database's hook, the images and three claims.
    assert_eq!(first.len(), 6, "{first:#?}");

    let before = stored_bytes(world);
    back_up(world, &[]);
    let added = stored_bytes(world) - before;
    castrum_tests::print_uncaptured(format!("backups: the second backup added {added} bytes to {before}"));
    assert!(before > 32 << 20 && added < before / 100, "{added} of {before}");
    assert_eq!(pod_uid(world), pod);
}

fn stopped_pod_returns_even_if_the_cli_is_killed(world: &TestCluster) {
    let control = locate(world, CONTROL);
    world.kubectl(&["annotate", "pvc", FILES, CONTROL, "castrum.internal/backup=stop"]);
    fs::write(control.files(world, "").join("hold"), "").expect("the file is written");
    let pod = pod_uid(world);
    world.kubectl_line("create poddisruptionbudget hold --selector=app=store --min-available=1");
    let command = world.start(&["backup", "create", "--to", DIRECTORY]);
    poll_until(SETTLE_TIMEOUT, "the backup to wait for the budget", || {
        ok_if(printed(&command.output(0), "waiting for the PodDisruptionBudget default/hold"))
    });
    world.kubectl_line("delete poddisruptionbudget hold");
    world.await_kubectl(&["get", "pod/store-0", "--output=jsonpath={.metadata.deletionTimestamp}"], |time| {
        !time.is_empty()
    });
    command.kill();
    control.release(world);
    await_store(world, "agents-1");
    assert_ne!(pod_uid(world), pod);

    // Retention frees the space of data that only old backups have.
    let temporary = control.files(world, "").join("temporary");
    fs::copy(locate(world, FILES).files(world, "").join("large"), &temporary).expect("a copy");
    back_up(world, &[]);
    fs::remove_file(temporary).expect("the file is removed");
    let backups = back_up(world, &["--keep", "1"]);
    assert_eq!(of_claim(&backups, FILES)["files"]["volume"]["was_stopped"], true);
    assert!(repository_files(world, CONTROL).iter().all(|(size, _)| *size < 1 << 20));

    world.kubectl(&["annotate", "pvc", FILES, CONTROL, "castrum.internal/backup-"]);
    world.run_ok(&["backup", "verify", "--from", DIRECTORY]);
}

fn claims_are_restored_in_place_and_under_another_name(world: &TestCluster) {
    let files = locate(world, FILES).files(world, "");
    fs::remove_file(files.join("large")).expect("the file is removed");
    fs::write(files.join("later"), "").expect("the file is written");
    world.exec("agents-1", "echo changed >/srv/static/file; touch /srv/static/later");

    let name = backup_name(world, FILES);
    assert_ends(start_restore(world, &[&name, &backup_name(world, "static")]), 0, "restored");
    assert_store_has_its_files(world);
    assert_eq!(world.exec("agents-1", "ls /srv/static; cat /srv/static/file"), "file\nkept\n");
    assert_eq!(world.kubectl_line("exec store-0 -- busybox stat -c %s /files/large"), "33554432\n");

    assert_ends(start_restore(world, &[&name, "--as", "copy"]), 0, "creating the claim");
    assert_eq!(
        run_files_script_in(world, "describe", &locate(world, "copy").files(world, "")),
        expected_files(world)
    );
    world.kubectl_line("delete pvc copy static");
}

fn assert_store_has_its_files(world: &TestCluster) {
    await_store(world, "agents-1");
    assert_eq!(
        run_files_script_in(world, "describe", &locate(world, FILES).files(world, "")),
        expected_files(world)
    );
}

fn deleted_claim_is_protected_while_its_pod_runs(world: &TestCluster) {
    world.kubectl(&["annotate", "pvc", CONTROL, "castrum.internal/backup=stop"]);
    world.kubectl(&["delete", "pvc", CONTROL, "--wait=false"]);
    let reason = format!("the claim default/{CONTROL} was deleted");
    assert_ends(world.start(&["volume", "move", CONTROL, "--yes"]), REFUSED, &reason);
    let refusal =
        assert_ends(world.start(&["node", "replace", "agents-1", "--yes"]), REFUSED, "--allow-data-loss");
    assert!(printed(&refusal, &format!("claim default/{CONTROL}:")), "{}", refusal.tail());

    world.kubectl_line("exec store-0 -- busybox touch /control/newest");
    let pod = pod_uid(world);
    assert_ends(world.start(&["backup", "create", "--to", DIRECTORY, "--keep", "1"]), 0, &reason);
    let name = backup_name(world, CONTROL);
    assert_ends(start_restore(world, &[&name]), REFUSED, &reason);
    assert_eq!(pod_uid(world), pod);

    // The StatefulSet creates an empty claim.
    let volume = locate(world, CONTROL).volume;
    world.kubectl_line("scale statefulset/store --replicas=0");
    world.kubectl(&["wait", "--for=delete", "--timeout=3m", &format!("pv/{volume}")]);
    world.kubectl_line("scale statefulset/store --replicas=1");
    await_store(world, "agents-1");
    assert_ends(start_restore(world, &[&name]), 0, "restored");
    await_store(world, "agents-1");
    world.kubectl_line("exec store-0 -- busybox rm /control/newest");
}

fn damaged_backup_overwrites_nothing(world: &TestCluster) {
    let (_, pack) = repository_files(world, FILES).pop().expect("a file");
    let mut bytes = fs::read(&pack).expect("the file is readable");
    bytes[1 << 20] ^= 1;
    fs::write(pack, bytes).expect("the file is written");

    let pod = pod_uid(world);
    let name = backup_name(world, FILES);
    assert_ends(world.start(&["backup", "verify", "--from", DIRECTORY, &name]), 1, "did not pass its check");
    assert_ends(start_restore(world, &[&name]), 1, "was not changed");
    assert_eq!(pod_uid(world), pod);
    assert_store_has_its_files(world);
}

fn release_is_restored_under_another_name(world: &TestCluster) {
    world.set("software.copy", json!({ "chart": "castrum/postgresql" }));
    apply(world);
    sql(world, "db", "INSERT INTO notes VALUES ('later')");
    assert_ends(start_restore(world, &["--release", "db", "--as", "copy"]), 0, "copy: restored");
    assert_eq!(sql(world, "copy", "TABLE notes"), "kept\n");
    assert_eq!(sql(world, "db", "TABLE notes"), "kept\nlater\n");
}

fn release_is_restored_after_the_loss_of_its_volume(world: &TestCluster) {
    let volume = locate(world, "data-copy-0").volume;
    world.kubectl_line("scale statefulset/copy --replicas=0");
    world.kubectl_line("wait --for=delete --timeout=3m pod/copy-0");
    world.exec("agents-1", &format!("umount {MOUNTS}/{volume}; rm -r {POOL}/{volume}"));
    world.kubectl_line("scale statefulset/copy --replicas=1");
    assert_ends(world.start(&["apply", "--yes"]), 25, "the data of default/data-copy-0 is lost");

    assert_ends(start_restore(world, &["--release", "db", "--as", "copy"]), 0, "creating an empty volume");
    assert_eq!(sql(world, "copy", "TABLE notes"), "kept\n");
}

fn status_warns_of_an_overdue_backup(world: &TestCluster) {
    let watch = world.start(&["watch", "--backup-every", "1h"]);
    poll_until(SETTLE_TIMEOUT, "the scheduled backup", || ok_if(printed(&watch.output(0), "created backup")));
    watch.kill();

    assert!(!printed(&world.run_ok(&["status"]), "overdue"));
    world.kubectl_line("annotate --overwrite namespace/castrum-system castrum.internal/last-backup=1000");
    assert!(printed(&world.run_ok(&["status"]), "a backup is overdue"));
}

/// Uses the backups that `watch` has stored in the bucket.
fn lost_cluster_is_rebuilt_on_another_provider(world: &TestCluster) {
    let hosts = ExistingHosts::create(world.dir(), 2);
    let checkout = world.dir().join("checkout");
    fs::create_dir(&checkout).expect("a directory");
    fs::copy(world.dir().join("castrum.lock"), checkout.join("castrum.lock")).expect("a copy");
    let mut blueprint: Value =
        serde_json::from_slice(&fs::read(world.blueprint()).expect("a file")).expect("JSON");
    blueprint["sites"] = json!({ "rack": { "provider": "ssh" } });
    blueprint["groups"] =
        json!({ "masters": hosts.group("master", "rack", 1), "workers": hosts.group("agent", "rack", 2) });
    fs::write(checkout.join("cluster.yaml"), blueprint.to_string()).expect("the file is written");
    let start = |line: &str| {
        let mut command = world.castrum_in(&checkout);
        command.args(line.split(' ')).env("XDG_CONFIG_HOME", checkout.join("config"));
        RunningProcess::start(command, &checkout)
    };

    assert_ends(start("backup restore --all --confirm-lost --yes"), REFUSED, "masters-1 still answers");
    for node in ["masters-1", "agents-1"] {
        world.cut_power(node);
    }
    assert_ends(start("backup restore --all --yes"), REFUSED, "pass `--confirm-lost`");

    // The same command continues a rebuild that was killed while the databases were empty.
    let rebuild = start("backup restore --all --confirm-lost --yes");
    poll_until(SETTLE_TIMEOUT * 2, "the first volume", || {
        let output = rebuild.output(0);
        assert!(!output.stderr.contains("error:"), "{}", output.tail());
        ok_if(printed(&output, "creating an empty volume"))
    });
    rebuild.kill();
    assert_ends(start("backup create"), REFUSED, "has not ended");
    assert_ends(start("backup restore --all --yes"), 0, "everything is healthy");

    assert_ends(start("kubectl -- exec db-0 -- psql -qtAc table/**/notes"), 0, "kept later");
    assert_ends(start("kubectl -- get secret token --output=jsonpath={.data.value}"), 0, "a2VwdA==");
    assert_ends(
        start(&format!("kubectl -- run image --image={IMAGE} --restart=Never --command -- /bin/sh -c true")),
        0,
        "created",
    );
    assert_ends(
        start("kubectl -- wait pod/image --for=jsonpath={.status.phase}=Succeeded --timeout=4m"),
        0,
        "met",
    );
    let volume = assert_ends(
        start(&format!("kubectl -- get pvc {FILES} --output=jsonpath={{.spec.volumeName}}")),
        0,
        "pvc-",
    );
    let files = hosts.root(2).join(format!("var/lib/castrum/volume-data/{}/data", volume.stdout));
    assert_eq!(run_files_script_in(world, "describe", &files), expected_files(world));
    assert_ends(start("kubectl -- rollout status statefulset/store --timeout=4m"), 0, "complete");

    // The bucket now belongs to the new cluster.
    assert_ends(world.start(&["apply", "--yes"]), REFUSED, "is a machine of the lost cluster");
    assert_ends(start("backup create --keep 1"), 0, "removed");
}
