//! The freeze and the clone: their instant, their room and their end.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use castrum_model::backup::Backup;
use rustix::process::{Pid, Signal, kill_process};

use super::app::{App, IDLE};
use super::{EXT4_NODE, records, run, start};
use crate::kubernetes::assert_printed;
use crate::volumes::POOL;
use crate::world::{APPLY_TIMEOUT, SETTLE_TIMEOUT, TestCluster, ok_if, poll_fast_until, poll_until};

/// At any instant, the sizes of its two files differ by at most one.
pub const COUNTER: &str = "while :; do echo >>/data/count; echo >>/other/count; busybox usleep 2000; done";
pub const WORKER: &str = "castrum-volume-backup.service";
const WORKER_PORT: u16 = 6451;
const THAW_TIMEOUT: Duration = Duration::from_mins(1);

pub fn volumes_of_a_pod_share_one_instant(world: &TestCluster) {
    let app = App::start_with(world, "pair", Some(EXT4_NODE), COUNTER, &["data", "other"]);
    let check =
        "set -x -- $(busybox stat -c %s /data/count /other/count); test $1 = $2 || test $1 = $(($2 + 1))";
    app.annotate("backup-check", check);

    let created = records(world, "create --to pair --claim default/data-pair-0");
    assert!(created.len() == 2 && created.iter().all(Backup::is_consistent), "{created:#?}");
    let data = created.iter().find(|backup| backup.name.contains(&app.claim)).expect("a backup");
    app.verify(data, 0, ", checked");
}

pub fn live_copy_does_not_displace_the_consistent_one(world: &TestCluster) {
    let app = App::start(world, "tight", EXT4_NODE, IDLE);
    fs::write(app.files().join("large"), vec![1; 64 << 20]).expect("the file is written");
    app.write("consistent");
    let consistent = app.back_up("");
    app.write("live");

    // A clone would fit on the disk, but leave less than the 15 % at which a kubelet evicts pods.
    let disk = rustix::fs::statvfs(app.files()).expect("the file system");
    let filler = (disk.f_bavail - disk.f_blocks / 10) * disk.f_frsize;
    world.exec(EXT4_NODE, &format!("fallocate --length {filler} {POOL}/filled"));
    let ran =
        start(world, "backup create --to tight --claim default/data-tight-0 --keep 1").wait(APPLY_TIMEOUT);
    world.free_disk(EXT4_NODE, POOL);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    assert_printed(&ran, &["no room for a clone", "free space on its disk"]);

    let kept = app.backups();
    assert!(kept.len() == 2 && kept[0] == consistent && !kept[1].is_consistent(), "{kept:#?}");
    run(world, "backup list --from tight", 0, " live ");
    app.restore("--claim default/data-tight-0 --allow-data-loss", 0, "a `live` copy");
    assert_eq!(app.read(), "consistent");
}

pub fn pod_thaws_without_the_worker(world: &TestCluster) {
    // The file changes all the time, so it is copied during the freeze. That leaves time to stop the worker.
    let app =
        App::start(world, "frozen", EXT4_NODE, "while :; do echo >>/data/large; busybox usleep 20000; done");
    let large = app.files().join("large");
    fs::write(&large, vec![1; 256 << 20]).expect("the file is written");
    let size = || large.metadata().expect("the file").len();

    let container = app.pod_field(".status.containerStatuses[0].containerID");
    // Pods have no cgroups on a node without cgroup controllers.
    let cgroup = find_cgroup(world, &format!("*{}*", container.trim_start_matches("containerd://")));
    let is_frozen =
        || fs::read_to_string(cgroup.join("cgroup.events")).expect("the cgroup").contains("frozen 1");

    let faults = [
        ("5m", format!("systemctl kill --signal=KILL --kill-whom=main {WORKER}")),
        (
            "5m",
            format!("systemctl kill --signal=STOP {WORKER}; systemctl kill --signal=KILL {WORKER} || true"),
        ),
        ("10s", ": the worker hangs".to_owned()),
    ];
    for (max_pause, fault) in faults {
        app.annotate("backup-max-pause", max_pause);
        let worker = await_idle_worker(world);
        let mut backup = start(world, "backup create --to frozen --claim default/data-frozen-0");
        poll_fast_until(SETTLE_TIMEOUT, "the freeze", || {
            assert!(!backup.has_ended(), "the pod was not frozen\n{}", backup.output(-1).tail());
            ok_if(is_frozen())
        });
        let stopped = StoppedProcess::new(worker);
        let before = size();
        assert!(is_frozen(), "the freeze ended before the worker was stopped");

        world.exec(EXT4_NODE, &fault);
        poll_until(THAW_TIMEOUT, &format!("the pod to write after `{fault}`"), || ok_if(size() > before));
        drop(stopped);
        backup.wait(APPLY_TIMEOUT);
    }

    assert!(app.back_up("").is_consistent());
    assert_eq!(app.pod_field(".status.containerStatuses[0].containerID"), container);
    poll_until(SETTLE_TIMEOUT, "the clones to be deleted", || {
        let copies = world.exec(EXT4_NODE, &format!("find {POOL} -name large || true"));
        if copies.lines().count() == 1 { Ok(()) } else { Err(copies) }
    });
}

/// The process continues when this value is dropped.
pub struct StoppedProcess(Pid);

impl StoppedProcess {
    pub fn new(pid: Pid) -> Self {
        kill_process(pid, Signal::STOP).expect("the process exists");
        Self(pid)
    }
}

impl Drop for StoppedProcess {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

pub fn find_cgroup(world: &TestCluster, pattern: &str) -> PathBuf {
    let found = world.exec(EXT4_NODE, &format!("find /sys/fs/cgroup -name '{pattern}' -print -quit || true"));
    world.root(EXT4_NODE).join(Path::new(found.trim()).strip_prefix("/").expect(pattern))
}

/// Returns the worker's PID on this machine, once it listens and has no child.
fn await_idle_worker(world: &TestCluster) -> Pid {
    let pid = poll_until(SETTLE_TIMEOUT, "the worker", || {
        let listeners = format!("grep -s ':{WORKER_PORT:X} 0*:0000 0A' /proc/net/tcp /proc/net/tcp6 || true");
        ok_if(!world.exec(EXT4_NODE, &listeners).is_empty())?;
        let processes =
            fs::read_to_string(find_cgroup(world, WORKER).join("cgroup.procs")).expect("the cgroup");
        processes.trim().parse::<i32>().map_err(|_| format!("the processes {processes}"))
    });
    Pid::from_raw(pid).expect("a valid PID")
}
