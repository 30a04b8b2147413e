//! Faults that strike while restic works. The tests suspend restic, so that it cannot finish first.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use castrum_model::backup::BackupReason;
use rustix::process::Pid;

use super::app::{App, IDLE};
use super::capture::{StoppedProcess, WORKER, find_cgroup};
use super::{EXT4_NODE, FAILED, XFS_NODE, start};
use crate::kubernetes::{assert_printed, printed};
use crate::volumes::assert_ends;
use crate::world::{RunningProcess, SETTLE_TIMEOUT, TestCluster, ok_if, poll_fast_until, poll_until};

const WRITE_LARGE_FILE: &str = "busybox dd if=/dev/urandom of=/data/large bs=1M count=64";
const KILL_CONTROLLER: &str = "systemctl kill --signal=KILL --kill-whom=main castrum-backup.service";
/// Longer than the Lease of a cluster with several masters.
const API_STALL: Duration = Duration::from_secs(45);

/// After the kubelet's last unmount, a cloud would detach the disk while restic's mount still has unflushed writes.
pub fn volume_stays_mounted_after_its_pod_is_deleted(world: &TestCluster) {
    world.exec(EXT4_NODE, "mkdir -m 777 /srv/held");
    world.write(
        "held.yaml",
        &include_str!("static.yaml").replace("static", "held").replace(XFS_NODE, EXT4_NODE),
    );
    world.kubectl_line("apply --filename=held.yaml");
    let app = App::start(world, "held", EXT4_NODE, IDLE);
    // Otherwise restic would read a clone.
    app.annotate("backup", "live");
    app.exec(WRITE_LARGE_FILE);

    let mountinfo = world.root(EXT4_NODE).with_file_name("mountinfo");
    let has_mount = |pod_uid: &str| {
        let mounts = fs::read_to_string(&mountinfo).expect("the node's mounts");
        mounts.contains(&format!("{pod_uid}/volumes/kubernetes.io~local-volume/held "))
    };
    let pod = app.pod_field(".metadata.uid");
    assert!(has_mount(&pod));

    let mut create = start(world, "backup create --to held --claim default/data-held-0");
    let restic = await_restic(world, &mut create, "backup");
    let stopped = StoppedProcess::new(restic);
    app.stop();
    poll_until(SETTLE_TIMEOUT, "the pod's mount to end", || ok_if(!has_mount(&pod)));
    assert!(is_restic_at_work(restic, "backup"), "restic has ended before the pod");
    assert!(has_mount(""), "the kubelet's last mount has ended with the pod");

    drop(stopped);
    poll_fast_until(SETTLE_TIMEOUT, "the kubelet's last mount to end", || ok_if(!has_mount("")));
    assert!(!is_restic_at_work(restic, "backup"), "restic has outlived the kubelet's last mount");
    assert_ends(create, 0, &app.claim);

    drop(app);
    world.kubectl_line("delete persistentvolume/held");
}

pub fn restore_outlives_the_controller(world: &TestCluster) {
    let app = App::start(world, "resumed", EXT4_NODE, IDLE);
    let checksums = || app.exec("busybox md5sum /data/*");
    app.exec(WRITE_LARGE_FILE);
    let expected = checksums();
    let backup = app.back_up("");
    app.exec(WRITE_LARGE_FILE);
    app.write("later");

    // The controller dies during the download, and again when it has stopped the pod and saves the current data.
    let mut restore = start(world, &format!("backup restore --yes --from resumed {}", backup.name));
    for (subcommand, stage) in [("restore", "Running"), ("backup", "Saving")] {
        let _stopped = StoppedProcess::new(await_restic(world, &mut restore, subcommand));
        let stages = world.kubectl_line("get backupjobs --output=jsonpath={..stage}");
        assert!(stages.contains(stage), "{stages}");
        world.exec("masters-1", KILL_CONTROLLER);
    }
    assert_ends(restore, 0, "the previous data was saved");

    app.await_ready();
    assert_eq!(checksums(), expected);
    let reasons: Vec<_> = app.backups().iter().map(|backup| backup.reason).collect();
    assert_eq!(reasons, [BackupReason::Request, BackupReason::BeforeRestore]);
}

pub fn restart_loop_ends_the_job(world: &TestCluster) {
    let app = App::start(world, "looping", EXT4_NODE, IDLE);
    app.exec(WRITE_LARGE_FILE);

    let mut create = start(world, &format!("backup create --to looping --claim default/{}", app.claim));
    for _ in 0..6 {
        let restic = await_restic(world, &mut create, "backup");
        let _stopped = StoppedProcess::new(restic);
        world.exec("masters-1", KILL_CONTROLLER);
        poll_fast_until(SETTLE_TIMEOUT, "restic to end", || ok_if(!is_restic_at_work(restic, "backup")));
    }
    let ended = assert_ends(create, FAILED, "interrupted 6 times");
    assert_printed(&ended, &["repeats its unfinished work"]);

    app.back_up("");
}

/// A disk that a backup saturates stalls etcd in the same way.
pub fn only_master_continues_while_its_api_stalls(world: &TestCluster) {
    let app = App::start(world, "stalled", EXT4_NODE, IDLE);
    app.exec(WRITE_LARGE_FILE);

    let mut create = start(world, &format!("backup create --to stalled --claim default/{}", app.claim));
    let restic = await_restic(world, &mut create, "backup");
    let stopped = StoppedProcess::new(restic);
    world.exec("masters-1", "systemctl kill --signal=STOP castrum-etcd.service");
    sleep(API_STALL);
    world.exec("masters-1", "systemctl kill --signal=CONT castrum-etcd.service");

    assert!(is_restic_at_work(restic, "backup"), "the controller has abandoned the backup");
    drop(stopped);
    let ended = assert_ends(create, 0, "saved as");
    assert!(!printed(&ended, "interrupted"), "{}", ended.tail());

    let log = world.exec("masters-1", "journalctl --unit=castrum-backup.service --since=-3min");
    assert!(log.contains("cannot renew the Lease"), "the API did not stall: {log}");
}

/// Returns the PID on this machine of the restic that works for `command`.
fn await_restic(world: &TestCluster, command: &mut RunningProcess, subcommand: &str) -> Pid {
    let processes = find_cgroup(world, WORKER).join("cgroup.procs");
    poll_fast_until(SETTLE_TIMEOUT, &format!("`restic {subcommand}`"), || {
        assert!(!command.has_ended(), "{}", command.output(-1).tail());
        let listed = fs::read_to_string(&processes).expect("the cgroup");
        let mut pids = listed.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?));
        pids.find(|pid| is_restic_at_work(*pid, subcommand)).ok_or_else(|| format!("the processes {listed}"))
    })
}

/// Whether the process is restic, and its mount has the large file.
fn is_restic_at_work(pid: Pid, subcommand: &str) -> bool {
    let process = Path::new("/proc").join(pid.as_raw_nonzero().to_string());
    let line = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
    let arguments: Vec<_> = line.split('\0').collect();

    matches!(arguments[..], [program, first, ..] if program.ends_with("/restic") && first == subcommand)
        && process.join("cwd/data/large").exists()
}
