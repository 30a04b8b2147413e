//! Backups through the `VolumeSnapshots` of the CSI driver in `tests/emulators/csi`.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use castrum_model::backup::Consistency;
use serde_json::json;

use super::app::App;
use super::capture::COUNTER;
use super::{XFS_NODE, run, start};
use crate::volumes::assert_ends;
use crate::world::{SETTLE_TIMEOUT, TestCluster, ok_if, poll_until};

const EMULATOR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/emulators/csi");
const DRIVER: &str = "csi.test";
const STORAGE: &str = "/srv/csi";
const REGISTRATION_TIMEOUT: Duration = Duration::from_mins(1);

pub fn backup_has_the_instant_of_the_snapshots(world: &TestCluster) {
    let _driver = Driver::start(world);
    let app = start_app(world);
    app.annotate("backup-max-pause", "1m");
    app.write("kept");
    let before = inventory(world);

    world.exec(XFS_NODE, &format!("touch {STORAGE}/uploading"));
    let mut create = start(world, "backup create --to csi --claim default/data-csi-0");
    poll_until(SETTLE_TIMEOUT, "both snapshots to be cut", || {
        assert!(!create.has_ended(), "{}", create.output(-1).tail());
        let times = world.kubectl_line("get volumesnapshots --output=jsonpath={..creationTime}");
        ok_if(times.split_whitespace().count() == 2)
    });
    let sizes = world.exec(XFS_NODE, &format!("stat -c %s {STORAGE}/snapshot-*/count"));
    let counts: Vec<u64> = sizes.lines().map(|size| size.parse().expect("a number")).collect();
    assert!(counts[0].abs_diff(counts[1]) <= 1, "the pod wrote between the snapshots: {counts:?}");

    let files = files_of(world, &app.claim);
    poll_until(SETTLE_TIMEOUT, "the pod to write before the snapshots are ready", || {
        ok_if(count_in(world, &files) > counts[0] + 1)
    });
    app.write("later");
    world.exec(XFS_NODE, &format!("rm {STORAGE}/uploading"));
    assert_ends(create, 0, &app.claim);

    let backups = app.backups();
    let methods: Vec<_> =
        backups.iter().map(|backup| &backup.claim().expect("a claim").consistency).collect();
    assert!(matches!(methods[..], [Consistency::Snapshot, Consistency::Snapshot]), "{backups:#?}");
    run(world, "backup list --from csi", 0, " snapshot ");

    // The class has the policy `Retain`, which must not apply to the volumes that were made from the snapshots.
    poll_until(SETTLE_TIMEOUT, "the temporary objects to be deleted", || {
        let mut added = inventory(world);
        added.retain(|name| !before.contains(name));
        if added.is_empty() { Ok(()) } else { Err(added.join(", ")) }
    });

    let backup = backups.iter().find(|backup| backup.name.contains(&app.claim)).expect("a backup");
    app.restore(&format!("{} --as csi-copy", backup.name), 0, "restored");
    // The backup of the restored data needs the driver until its temporary objects are gone.
    poll_until(SETTLE_TIMEOUT, "only the restored volume to be added", || {
        let restored = world.kubectl_line("get pvc/csi-copy --output=jsonpath={.spec.volumeName}");
        let mut added = inventory(world);
        added.retain(|name| {
            !before.contains(name) && !name.ends_with("csi-copy") && !name.ends_with(&restored)
        });
        if added.is_empty() { Ok(()) } else { Err(added.join(", ")) }
    });
    let restored = files_of(world, "csi-copy");
    assert_eq!(world.exec(XFS_NODE, &format!("cat {restored}/file")), "kept");
    assert!(counts.contains(&count_in(world, &restored)));
    assert_eq!(app.read(), "later");
}

fn start_app(world: &TestCluster) -> App<'_> {
    let volumes = ["data", "other"];
    for volume in volumes {
        world.apply_object(&json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": { "name": format!("{volume}-csi-0"), "labels": { "app": "csi" } },
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": { "requests": { "storage": "1Gi" } },
                "storageClassName": "csi",
            },
        }));
    }
    App::start_with(world, "csi", Some(XFS_NODE), COUNTER, &volumes)
}

/// The directory of a claim on the node.
fn files_of(world: &TestCluster, claim: &str) -> String {
    let volume = world.kubectl(&["get", "pvc", claim, "--output=jsonpath={.spec.volumeName}"]);
    format!("{STORAGE}/{volume}")
}

fn count_in(world: &TestCluster, directory: &str) -> u64 {
    fs::metadata(world.root(XFS_NODE).join(format!(".{directory}/count"))).expect("the file").len()
}

/// The names of the API objects, and of the driver's directories.
fn inventory(world: &TestCluster) -> Vec<String> {
    let objects = world.kubectl_line("get pods,pvc,pv,volumesnapshots --output=name");
    let directories = world.exec(XFS_NODE, &format!("ls {STORAGE}"));
    objects.lines().chain(directories.lines()).map(str::to_owned).collect()
}

/// Dropping this value removes the driver and its volumes.
struct Driver<'a> {
    world: &'a TestCluster,
    process: Child,
}

impl<'a> Driver<'a> {
    fn start(world: &'a TestCluster) -> Self {
        let mut venv = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/venv.sh"));
        venv.arg(concat!(env!("CARGO_TARGET_TMPDIR"), "/csi-venv"))
            .arg(format!("{EMULATOR}/requirements.txt"));
        let installed = venv.output().expect("tests/scripts/venv.sh starts");
        assert!(installed.status.success(), "{}", String::from_utf8_lossy(&installed.stderr));

        world.write("csi.yaml", include_str!("../../emulators/csi/objects.yaml"));
        world.kubectl_line("apply --filename=csi.yaml");
        world.await_kubectl(&["get", "volumesnapshots,volumesnapshotclasses"], str::is_empty);
        world.apply_object(&json!({
            "apiVersion": "snapshot.storage.k8s.io/v1",
            "kind": "VolumeSnapshotClass",
            "metadata": { "name": "csi" },
            "driver": DRIVER,
            "deletionPolicy": "Delete",
        }));

        world.run_ok(&["kubeconfig", "--out", "csi.kubeconfig"]);
        let mut python = Command::new(String::from_utf8_lossy(&installed.stdout).trim());
        python.arg("-B").arg(format!("{EMULATOR}/driver.py")).arg(world.dir().join("csi.kubeconfig"));
        python.arg(XFS_NODE).arg(world.root(XFS_NODE)).env("GRPC_ENABLE_FORK_SUPPORT", "0");
        let driver = Self { world, process: python.stdin(Stdio::piped()).spawn().expect("Python starts") };

        poll_until(REGISTRATION_TIMEOUT, "the kubelet to register the driver", || {
            ok_if(world.kubectl(&["get", "csinode", XFS_NODE, "--output=yaml"]).contains(DRIVER))
        });
        driver
    }
}

impl Drop for Driver<'_> {
    fn drop(&mut self) {
        // The kubelet needs the driver until the last pod has ended.
        for objects in ["pvc/csi-copy", &format!("pv --selector=driver={DRIVER}"), "--filename=csi.yaml"] {
            let _ = self.world.try_kubectl_line(&format!("delete {objects} --timeout=1m"));
        }

        // This closes the script's standard input.
        let _ = self.process.wait();
    }
}
