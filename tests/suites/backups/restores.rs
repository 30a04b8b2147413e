//! Restores of claims, and the cases in which a good backup could be lost.

use std::fs;

use castrum_model::backup::{BackupReason, Verification};
use castrum_tests::backups::mount_pool;

use super::app::{App, IDLE, files_of};
use super::{EXT4_NODE, FAILED, POOL_SIZE, REFUSED, XFS_NODE, records, run};
use crate::kubernetes::assert_printed;
use crate::outages::runbook::approved_repair;
use crate::volumes::{POOL, run_files_script_in};
use crate::world::{SETTLE_TIMEOUT, TestCluster, ok_if, poll_until};

const SOFTWARE_FAILED: i32 = 25;

pub fn files_return_with_every_attribute(world: &TestCluster) {
    let app = App::start(world, "files", XFS_NODE, IDLE);
    let files = app.files();
    run_files_script_in(world, "create", &files);
    let expected = run_files_script_in(world, "describe", &files);
    let pod = app.pod_field(".metadata.uid");

    let created = records(world, "create --to files");
    let mut subjects: Vec<_> = created.iter().map(|backup| backup.subject().to_string()).collect();
    subjects.retain(|subject| subject != "images");
    assert_eq!(subjects, ["etcd", "default/data-files-0"]);
    let listed = app.backups();
    assert!(created.iter().all(|backup| listed.contains(backup)), "{listed:#?}");

    let before = app.stored_bytes();
    let backup = app.back_up("");
    let added = app.stored_bytes() - before;
    assert!(before > 32 << 20 && added < before / 100, "the second backup added {added} bytes to {before}");
    assert!(backup.is_consistent() && backup.verification == Verification::Readable, "{backup:#?}");

    assert_eq!(records(world, "verify --from files").len(), created.len());
    let tested = app.backups().pop().expect("a backup");
    assert!(matches!(tested.verification, Verification::Restored { checked: false, .. }), "{tested:#?}");
    assert_eq!(app.pod_field(".metadata.uid"), pod);

    fs::remove_file(files.join("large")).expect("the file is removed");
    fs::write(files.join("later"), "").expect("the file is written");
    app.restore("--claim default/data-files-0 --allow-data-loss", 0, "restored");
    assert_eq!(run_files_script_in(world, "describe", &files), expected);
    assert_eq!(app.exec("busybox stat -c %s /data/large"), "33554432\n");

    app.restore(&format!("{} --as copy", backup.name), 0, "restored");
    assert_eq!(run_files_script_in(world, "describe", &files_of(world, "copy")), expected);
    world.kubectl_line("delete pvc/copy --wait=false");
}

pub fn attributes_survive_a_change_from_ext4_to_xfs(world: &TestCluster) {
    world.kubectl(&["cordon", XFS_NODE]);
    let app = App::start_with(world, "acl", None, IDLE, &["data"]);
    world.kubectl(&["uncordon", XFS_NODE]);
    run_files_script_in(world, "create", &app.files());
    let expected = run_files_script_in(world, "describe", &app.files());
    let backup = app.back_up("");
    assert_eq!(backup.node.as_str(), EXT4_NODE);

    run(world, &format!("volume move {} --to {XFS_NODE} --yes", app.claim), 0, XFS_NODE);
    assert_eq!(run_files_script_in(world, "describe", &app.files()), expected);

    app.restore(&format!("{} --allow-data-loss", backup.name), 0, "restored");
    assert_eq!(run_files_script_in(world, "describe", &app.files()), expected);
}

pub fn replaced_data_is_saved_first(world: &TestCluster) {
    let app = App::start(world, "undo", EXT4_NODE, IDLE);
    app.write("old");
    let backup = app.back_up("");
    app.write("new");

    app.restore(&backup.name, 0, "the previous data was saved");
    assert_eq!(app.read(), "old");

    let saved = app.backups().remove(1);
    assert_eq!(saved.reason, BackupReason::BeforeRestore);
    app.restore(&format!("{} --allow-data-loss", saved.name), 0, "restored");
    assert_eq!(app.read(), "new");
    assert_eq!(app.backups().len(), 2);

    // Only the default store has a backup from after that restore.
    app.restore("--claim default/data-undo-0", REFUSED, &format!("was restored from {}", saved.name));
    app.write("later");
    run(world, "backup restore --claim default/data-undo-0 --yes --allow-data-loss", 0, "restored");
    assert_eq!(app.read(), "new");
}

pub fn empty_successor_does_not_displace_the_backup(world: &TestCluster) {
    let app = App::start(world, "again", XFS_NODE, IDLE);
    app.exec("busybox head -c 4000000 /dev/urandom >/data/file");
    app.back_up("");

    // A deleted claim keeps its data while its pod runs.
    world.kubectl(&["delete", "pvc", &app.claim, "--wait=false"]);
    let reason = "the claim default/data-again-0 was deleted";
    run(world, "volume move data-again-0 --yes", REFUSED, reason);
    run(world, &format!("node replace {XFS_NODE} --yes"), REFUSED, "claim default/data-again-0");
    app.write("kept");
    let last = app.back_up("--keep 1");
    assert!(app.stored_bytes() < 1 << 20, "the retention has freed no space: {:#?}", app.stored_files());
    app.restore(&last.name, FAILED, reason);

    app.stop();
    world.kubectl_line("wait --for=delete --timeout=3m pvc/data-again-0");
    app.resume();
    app.await_ready();
    assert_eq!(app.exec("busybox ls /data"), "");
    app.back_up("--keep 1");

    app.restore("--claim default/data-again-0", REFUSED, &last.name);
    app.restore(&format!("{} --allow-data-loss", last.name), 0, "restored");
    assert_eq!(app.read(), "kept");
}

pub fn damaged_backup_neither_overwrites_nor_starts_a_pod(world: &TestCluster) {
    let app = App::start_with(world, "damage", None, IDLE, &["data"]);
    app.exec("busybox head -c 100000 /dev/urandom >/data/large; printf old >/data/file");
    let backup = app.back_up("");
    app.write("new");

    let (_, pack) = app.stored_files().pop().expect("a file");
    let flip_bit = || {
        let mut bytes = fs::read(&pack).expect("the file is readable");
        bytes[50_000] ^= 1;
        fs::write(&pack, bytes).expect("the file is written");
    };
    flip_bit();

    let pod = app.pod_field(".metadata.uid");
    app.verify(&backup, FAILED, "failed its test");
    app.restore(&backup.name, FAILED, "was not changed");
    assert_eq!(app.pod_field(".metadata.uid"), pod);
    assert_eq!(app.read(), "new");

    app.stop();
    world.kubectl(&["delete", "pvc", &app.claim]);
    app.restore(&backup.name, FAILED, "neither pods nor backups: default/data-damage-0");
    app.resume();
    world.await_field("pod/damage-0", "{.status.conditions[0].reason}", "Unschedulable");
    run(
        world,
        "backup create --to damage --claim default/data-damage-0",
        FAILED,
        "its restore is not finished",
    );
    assert_eq!(app.backups().len(), 1);
    assert_eq!(app.pod_field(".spec.nodeName"), "");

    run(world, &approved_repair("RestoreUnfinished").join(" "), 0, "cancelled");
    app.await_ready();

    // The pod now runs on an empty successor of the claim.
    app.restore(&backup.name, FAILED, "castrum backup cancel");
    world.await_field("pod/damage-0", "{.status.conditions[0].reason}", "Unschedulable");
    flip_bit();
    app.restore(&backup.name, 0, "restored");
    assert_eq!(app.read(), "old");
    assert_eq!(app.backups().len(), 2, "a volume that the job has not created is saved");
}

pub fn volume_of_another_provisioner_returns(world: &TestCluster) {
    world.exec(XFS_NODE, "mkdir -m 777 /srv/static");
    world.write("static.yaml", include_str!("static.yaml"));
    world.kubectl_line("apply --filename=static.yaml");
    let app = App::start(world, "static", XFS_NODE, IDLE);
    app.write("kept");
    let backup = app.back_up("");
    assert!(backup.is_consistent(), "{backup:#?}");

    app.exec("echo changed >/data/file; echo >/data/later");
    app.restore(&backup.name, FAILED, "stop the workload yourself");
    app.stop();
    app.restore(&backup.name, 0, "the previous data was saved");
    assert_eq!(world.exec(XFS_NODE, "ls /srv/static; cat /srv/static/file"), "file\nkept");

    poll_until(SETTLE_TIMEOUT, "the last mount of the volume to end", || {
        let mounts = world.exec(XFS_NODE, "grep -s /srv/static /proc/[0-9]*/mountinfo || true");
        if mounts.is_empty() { Ok(()) } else { Err(mounts) }
    });
    app.resume();
    app.await_ready();
    drop(app);
    world.kubectl_line("delete persistentvolume/static --wait=false");
}

pub fn one_command_replaces_the_node_and_restores_its_claim(world: &TestCluster) {
    let app = App::start(world, "orphan", EXT4_NODE, IDLE);
    app.write("kept");
    let backup = records(world, "create --claim default/data-orphan-0").remove(0);
    let unsaved = App::start(world, "unsaved", EXT4_NODE, IDLE);

    // The claim's only remaining backup is from before the restore, and empty.
    app.stop();
    world.kubectl(&["delete", "pvc", &app.claim]);
    app.resume();
    app.await_ready();
    records(world, "create --claim default/data-orphan-0");
    run(world, &format!("backup restore {} --yes", backup.name), 0, "backing up the restored data");
    let latest = records(world, "list").into_iter().max_by_key(|other| other.taken_at).expect("a backup");
    run(world, &format!("backup delete {} --yes --allow-data-loss", latest.name), 0, "removed");

    world.cut_power(EXT4_NODE);
    world.kubectl(&["wait", "node", EXT4_NODE, "--for=condition=Ready=Unknown", "--timeout=5m"]);
    let replace = format!("node replace {EXT4_NODE} --yes");
    let plan = run(world, &replace, REFUSED, &format!("has the backup {}", backup.name));
    assert_printed(&plan, &["old); the run restores that backup"]);

    run(
        world,
        &format!("{replace} --allow-data-loss"),
        SOFTWARE_FAILED,
        "default/data-unsaved-0: it has no backup",
    );
    app.await_ready();
    assert_eq!(app.read(), "kept");

    drop((app, unsaved));
    world.kubectl_line("wait --for=delete --timeout=3m pvc/data-unsaved-0");
    poll_until(SETTLE_TIMEOUT, "the volume to be deleted", || {
        ok_if(!world.exec(EXT4_NODE, &format!("ls {POOL}")).contains("pvc-"))
    });
    mount_pool(&world.root(EXT4_NODE), "ext4", POOL_SIZE);
}
