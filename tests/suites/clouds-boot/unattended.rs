//! The masters scale, update and repair a cluster by themselves. No `watch` runs outside the cluster.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use castrum_artifacts::Cache;
use castrum_software::helm;
use castrum_tests::backups::{BUCKET_URL, Bucket, KEY_ID, SECRET, seaweedfs};
use castrum_tests::cloud::Cloud;
use castrum_tests::print_uncaptured;
use serde_json::{Value, json};

use super::harness::{ADMIN_ADDRESS, BootedCloud, NON_ADMIN_ADDRESS};
use crate::kubernetes::workloads::{self, SYSTEM_IMAGE};
use crate::kubernetes::{apply, await_ready_nodes, printed};
use crate::outages::database::{start_writer, stop_writer};
use crate::volumes::disable_monitoring;
use crate::world::{
    RunningProcess, TestCluster, ok_if, poll_until, run_scenarios, scenario, setup, teardown,
};

const TIMEOUT: Duration = Duration::from_mins(10);
const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];
/// A node has all CPUs of this machine, so two pods with this share do not fit on one.
const POD_SHARE_PERCENT: u64 = 55;

#[test]
fn gcp_masters_scale_update_and_repair_the_cluster() {
    let mut cloud = BootedCloud::start(Cloud::Gcp);
    for (name, value) in [("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET)] {
        cloud.world.environment.insert(name.to_owned(), value.to_owned());
    }
    cloud
        .world
        .environment
        .insert("CASTRUM_KEYRING_PASSPHRASE".to_owned(), "only people know this".to_owned());
    let world = &cloud.world;
    let before = cloud.inventory();

    let cpus = std::thread::available_parallelism().expect("a number of CPUs").get() as u64;
    let autoscale = json!({ "max": 2, "removeAfter": "20s", "moveVolumes": true });
    world.set("groups.spare", json!({ "role": "agent", "autoscale": autoscale, "size": { "cpus": cpus } }));
    world.set("groups.masters.count", json!(3));
    world.remove("groups.public");
    world.set("timeouts.heartbeat", json!("40s"));
    // Longer than the test waits for anything.
    world.set("timeouts.drain", json!("30m"));
    world.set("software.db", json!({ "chart": "castrum/postgresql" }));
    disable_monitoring(world);

    cloud.on_host_network(seaweedfs);
    let bucket = Bucket::start(NON_ADMIN_ADDRESS.parse().expect("an address"));
    run_scenarios(
        "gcp_unattended",
        world,
        &[
            setup("download", &|_| cloud.fill_cache()),
            setup("apply", &|_| apply_with_watch(&cloud, &bucket)),
            setup("app", &|world| deploy_scaled_app(world, cpus)),
            scenario("scale up", &|_| load_adds_a_node(&cloud)),
            scenario("unknown constraint", &|_| pod_with_a_device_gets_only_an_event(&cloud)),
            scenario("scale down", &|_| node_leaves_with_its_rows(&cloud)).needs(&["scale up"]),
            scenario("slow drain", &|_| slow_drain_gets_no_volume_and_yields_to_new_pods(&cloud)),
            scenario("deleted Service", &|_| release_is_repaired(&cloud)),
            scenario("terminated master", &|_| terminated_node_is_replaced(&cloud, "masters-1")),
            scenario("OS update", &|_| masters_reboot_themselves(&cloud)),
            scenario("terminated agent", &|_| terminated_node_is_replaced(&cloud, "agents-1")),
            teardown("destroy", &|world| {
                world.destroy_ok();
                cloud.inventory().assert_eq(&before, "after `destroy`");
            }),
        ],
    );
}

/// The masters reach the cloud's API and the bucket on the emulated internet.
fn apply_with_watch(cloud: &BootedCloud, bucket: &Bucket) {
    let world = &cloud.world;
    let on_internet = |text: &str| text.replace("127.0.0.1", ADMIN_ADDRESS);
    let credentials =
        fs::read_to_string(&world.environment["GOOGLE_APPLICATION_CREDENTIALS"]).expect("a file");
    world.write("watch.json", &on_internet(&credentials));
    world.set("sites.cloud.settings.endpoint", json!(on_internet(&cloud.account.proxy.url())));

    world.set("state", json!({ "url": format!("{BUCKET_URL}/state"), "endpoint": bucket.endpoint }));
    let credentials = json!({
        "GOOGLE_APPLICATION_CREDENTIALS": "file:watch.json",
        "AWS_ACCESS_KEY_ID": "env:AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY": "env:AWS_SECRET_ACCESS_KEY",
    });
    world.set("watch.onMasters.credentials", credentials);

    bucket.await_conditional_writes();
    let plan = world.run_ok(&["plan"]);
    assert!(printed(&plan, "then holds the keyring"), "{}", plan.tail());
    apply(world);
}

fn deploy_scaled_app(world: &TestCluster, cpus: u64) {
    workloads::deploy_app(world);
    world.kubectl_line("scale deployment hello --replicas=1");
    world.kubectl_line("rollout status deployment hello --timeout=3m");
    world.kubectl_line(&format!(
        "set resources deployment hello --requests=cpu={}m",
        cpus * 10 * POD_SHARE_PERCENT
    ));
    world.kubectl_line("rollout status deployment hello --timeout=3m");
    start_writer(world);

    let target = json!({ "type": "AverageValue", "averageValue": "10m" });
    world.apply_object(&json!({
        "apiVersion": "autoscaling/v2",
        "kind": "HorizontalPodAutoscaler",
        "metadata": { "name": "hello" },
        "spec": {
            "scaleTargetRef": { "apiVersion": "apps/v1", "kind": "Deployment", "name": "hello" },
            "maxReplicas": 2,
            "metrics": [{ "type": "Resource", "resource": { "name": "cpu", "target": target } }],
            "behavior": { "scaleDown": { "stabilizationWindowSeconds": 0 } },
        },
    }));
}

/// The instance ID of `node`.
fn instance(cloud: &BootedCloud, node: &str) -> Option<String> {
    let instances: Vec<Value> = cloud.ask("instances", json!({}));
    instances.iter().find(|instance| instance["node"] == node).map(|instance| instance["id"].to_string())
}

/// A timeout shows the logs of `watch`.
fn await_watch(cloud: &BootedCloud, description: &str, is_done: impl Fn() -> bool) {
    poll_until(TIMEOUT, description, || {
        let log = |node| cloud.exec(node, "journalctl --unit=castrum-watch --lines=15").unwrap_or_default();
        ok_if(is_done()).map_err(|_| MASTERS.map(log).join("\n"))
    });
}

fn await_event(cloud: &BootedCloud, reason: &str, text: &str) {
    let line = format!(
        "get events --all-namespaces --field-selector=reportingComponent=castrum-watch,reason={reason}"
    );
    await_watch(cloud, text, || {
        cloud.world.try_kubectl_line(&line).is_ok_and(|events| events.contains(text))
    });
}

fn load_adds_a_node(cloud: &BootedCloud) {
    let world = &cloud.world;
    let lock = fs::read(world.dir().join("castrum.lock")).expect("the lock file");
    assert_eq!(instance(cloud, "spare-1"), None);

    let requests = "while :; do busybox wget -q -O /dev/null http://hello; busybox usleep 10000; done";
    world.kubectl(&[
        "run",
        "load",
        &format!("--image={SYSTEM_IMAGE}"),
        "--command",
        "--",
        "/bin/sh",
        "-c",
        requests,
    ]);
    world.await_kubectl(&["get", "pods", "--field-selector=spec.nodeName="], |pods| pods.contains("hello-"));
    let pending_since = Instant::now();
    await_watch(cloud, "a new instance", || instance(cloud, "spare-1").is_some());
    print_uncaptured(format!("the instance was created {:.0?} after the pod", pending_since.elapsed()));

    await_event(cloud, "TriggeredScaleUp", "spare-1 is added");
    world.await_field("deployment/hello", "{.status.readyReplicas}", "2");
    assert_eq!(instance(cloud, "spare-2"), None);

    apply(world);
    world.assert_converged();
    assert!(instance(cloud, "spare-1").is_some(), "`apply` removed the node");
    assert_eq!(fs::read(world.dir().join("castrum.lock")).expect("the lock file"), lock);
}

fn pod_with_a_device_gets_only_an_event(cloud: &BootedCloud) {
    let resources = json!({ "limits": { "example.org/gpu": 1 } });
    let containers = json!([{ "name": "main", "image": SYSTEM_IMAGE, "resources": resources }]);
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "gpu" }, "spec": { "containers": containers } });
    cloud.world.apply_object(&pod);

    await_event(cloud, "NotTriggerScaleUp", "cannot evaluate the resource example.org/gpu");
    assert_eq!(instance(cloud, "spare-2"), None);
    cloud.world.kubectl_line("delete pod gpu");
}

fn node_leaves_with_its_rows(cloud: &BootedCloud) {
    let world = &cloud.world;
    world.run_ok(&["volume", "move", "default/data-db-0", "--to", "spare-1", "--yes"]);
    world.apply_object(&json!({
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": { "name": "db" },
        "spec": { "maxUnavailable": 0, "selector": { "matchLabels": { "statefulset.kubernetes.io/pod-name": "db-0" } } },
    }));
    world.kubectl_line("delete pod load --now");
    world.await_field("deployment/hello", "{.spec.replicas}", "1");
    // The remaining pod may be on either node.
    world.kubectl_line("delete hpa,deployment hello");
    await_event(cloud, "ScaleDownBlocked", "PodDisruptionBudget default/db");

    world.kubectl_line("delete poddisruptionbudget db");
    await_watch(cloud, "the end of the instance", || instance(cloud, "spare-1").is_none());
    await_event(cloud, "ScaleDown", "the node leaves");
    await_ready_nodes(world, 4);
    stop_writer(world);
}

fn slow_drain_gets_no_volume_and_yields_to_new_pods(cloud: &BootedCloud) {
    let world = &cloud.world;
    let workload = |kind: &str, name: &str, mut spec: Value| {
        let command = ["/bin/sh", "-c", "trap '' TERM; while :; do sleep 1; done"];
        spec["containers"] = json!([{ "name": "main", "image": SYSTEM_IMAGE, "command": command }]);
        let labels = json!({ "app": name });
        let spec = json!({ "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": spec } });
        world.apply_object(
            &json!({ "apiVersion": "apps/v1", "kind": kind, "metadata": { "name": name }, "spec": spec }),
        );
    };
    let on_spare = json!({ "castrum.internal/group": "spare" });

    world.kubectl_line("cordon --selector=castrum.internal/node=agents-1");
    workload("Deployment", "stubborn", json!({ "terminationGracePeriodSeconds": 3600 }));
    await_watch(cloud, "a pod on a new node", || {
        world.try_kubectl_line("get deployment stubborn").is_ok_and(|table| table.contains("1/1"))
    });
    world.kubectl_line("uncordon --selector=castrum.internal/node=agents-1");
    await_watch(cloud, "the drain", || {
        world
            .try_kubectl_line("get pods --selector=app=stubborn")
            .is_ok_and(|table| table.contains("Terminating"))
    });

    let request =
        json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } });
    world.apply_object(&json!({ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": "late" }, "spec": request }));
    let volumes = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "late" } }]);
    workload("DaemonSet", "late", json!({ "nodeSelector": on_spare, "volumes": volumes }));
    let events = ["get", "events", "--field-selector=involvedObject.name=late,reason=ProvisioningFailed"];
    world.await_kubectl(&events, |table| table.contains("cordoned"));
    assert!(!world.kubectl_line("get persistentvolumes").contains("default/late"));
    world.kubectl_line("delete daemonset,persistentvolumeclaim late");

    workload("Deployment", "urgent", json!({ "nodeSelector": on_spare }));
    let pending_since = Instant::now();
    await_watch(cloud, "a second instance", || instance(cloud, "spare-2").is_some());
    print_uncaptured(format!(
        "during a drain, the instance was created {:.0?} after the pod",
        pending_since.elapsed()
    ));
    let node = world.kubectl_line("get nodes --selector=castrum.internal/node=spare-1 --output=name");
    world.await_field(node.trim(), "{.spec.unschedulable}", "");
    world.await_field("deployment/urgent", "{.status.readyReplicas}", "1");

    world.kubectl_line("delete deployment stubborn urgent");
    world.kubectl_line("delete pod --selector=app=stubborn --force --grace-period=0");
    await_watch(cloud, "the end of the second instance", || instance(cloud, "spare-2").is_none());

    // A node whose drain was given up stays for an hour.
    world.remove("groups.spare");
    apply(world);
    await_ready_nodes(world, 4);
}

/// The masters download Helm for that, here from a channel on the emulated internet.
fn release_is_repaired(cloud: &BootedCloud) {
    let world = &cloud.world;
    let package = helm::package();
    let cached = Cache::open(Cache::default_root()).expect("the cache").blob_path(&package.sha256);
    let directory = world.dir().join("channel/linux-64");
    fs::create_dir_all(&directory).expect("a directory");
    fs::copy(cached, directory.join(package.file)).expect("`apply` has downloaded Helm");

    let mut server = Command::new("python3");
    server.args(["-m", "http.server", "--directory=channel", "8000"]).current_dir(world.dir());
    let _server = RunningProcess::start(server, world.dir());
    world.set("stack.channel", json!(format!("http://{ADMIN_ADDRESS}:8000")));
    apply(world);

    world.kubectl_line("delete service db");
    await_action(cloud, "repaired the software");
    world.kubectl_line("get service db");
}

/// No package can be downloaded, so the remaining masters must have every bundle that a new node needs.
fn terminated_node_is_replaced(cloud: &BootedCloud, node: &str) {
    let old = instance(cloud, node);
    cloud.ask::<Value>("terminate", json!({ "node": node }));

    await_watch(cloud, "a new instance", || instance(cloud, node).is_some_and(|id| Some(id) != old));
    await_action(cloud, &format!("replaced {node}"));
    await_ready_nodes(&cloud.world, 4);
}

fn await_action(cloud: &BootedCloud, action: &str) {
    let search = format!("journalctl --unit=castrum-watch | grep '{action}'");
    await_watch(cloud, action, || MASTERS.iter().any(|master| cloud.exec(master, &search).is_ok()));
}

/// Every master has to reboot, so at least one of them does so while its `watch` could be the acting one.
fn masters_reboot_themselves(cloud: &BootedCloud) {
    let world = &cloud.world;
    let boot_id = |node| cloud.exec(node, "cat /proc/sys/kernel/random/boot_id").ok();
    let before = MASTERS.map(boot_id);
    for master in MASTERS {
        cloud.exec(master, "touch /run/reboot-required").expect("a pending reboot");
    }
    let database = || world.kubectl_line("get pod db-0 --output=jsonpath={.metadata.uid}");
    let undrained = database();

    world.set("maintenance.schedule", json!("* * * * *"));
    world.set("watch.patches", json!(false));
    apply(world);
    await_watch(cloud, "three reboots", || {
        MASTERS.map(boot_id).iter().zip(&before).all(|(now, before)| now.is_some() && now != before)
    });
    world.run_ok(&["wait-for", "healthy"]);

    for master in MASTERS {
        let log = cloud.exec(master, "journalctl --unit=castrum-watch").expect("the journal");
        assert!(!log.contains("rebooted masters-"), "`watch` took a reboot for a failure:\n{log}");
    }
    world.assert_converged();
    assert_eq!(database(), undrained);
}
