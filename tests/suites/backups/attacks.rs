//! Input from a hostile tenant or agent.

use serde_json::{Value, json};

use super::XFS_NODE;
use super::app::{App, IDLE};
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::world::TestCluster;

/// A shell takes the place of restic, and makes the writes that a forged snapshot causes.
pub fn restore_writes_only_into_its_volume(world: &TestCluster) {
    let script = "mkdir -p /srv/confined/volume /srv/confined/host
        worker=$(systemctl show --value --property=MainPID castrum-volume-backup)
        unshare --mount /proc/$worker/exe backup with-mount --writable /srv/confined/volume -- sh -c '
            ln -s /srv/confined/host data/link
            for path in data/file data/link/file beside; do
                if touch $path 2>/dev/null; then echo $path; fi
            done'
        rm -r /srv/confined";
    assert_eq!(world.exec(XFS_NODE, script), "data/file\n");
}

/// One copy of the pod for each claim that it names would take over 1 GiB.
pub fn pod_with_many_claims_does_not_exhaust_the_master(world: &TestCluster) {
    let volumes: Value = (0..800)
        .map(|index| format!("v{index}"))
        .map(|name| json!({ "name": name, "persistentVolumeClaim": { "claimName": name } }))
        .collect();
    world.apply_object(&json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "greedy" },
        "spec": { "containers": [{ "name": "main", "image": SYSTEM_IMAGE }], "volumes": volumes },
    }));

    App::start(world, "bystander", XFS_NODE, IDLE).back_up("");
    world.kubectl_line("delete pod/greedy");

    let script = "grep VmHWM /proc/$(systemctl show --value --property=MainPID castrum-backup)/status";
    let peak = world.exec("masters-1", script);
    let kibibytes: u64 = peak.split_whitespace().find_map(|word| word.parse().ok()).expect("a number");
    assert!(kibibytes < 512 << 10, "{peak}");
}
