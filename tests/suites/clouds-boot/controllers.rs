//! Castrum's side of a cloud controller manager and a CSI driver. The test acts as both, on the Kubernetes API.

use castrum_tests::cloud::Cloud;
use serde_json::{Value, json};

use super::example::nodes_match_their_instances;
use super::harness::BootedCloud;
use crate::kubernetes::printed;
use crate::world::{APPLY_TIMEOUT, poll_until, run_scenarios, scenario, setup, teardown};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/clouds-boot/controllers");
const TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";

#[test]
fn aws_controllers_get_their_nodes_and_delete_their_resources() {
    let cloud = BootedCloud::start(Cloud::Aws);
    let world = &cloud.world;
    let before = cloud.inventory();
    world.set("software.controller.chart", json!(format!("{FILES}/add-on")));
    world.set("groups.masters.schedulable", json!(true));
    world.set("groups.agents.count", json!(0));
    world.set("groups.public.count", json!(0));
    cloud.fill_cache();

    run_scenarios(
        "controllers",
        world,
        &[
            setup("first node", &|_| apply_and_initialize(&cloud, "masters-1")),
            setup("added node", &|world| {
                world.set("groups.agents.count", json!(1));
                apply_and_initialize(&cloud, "agents-1");
            }),
            scenario("lost instance", &|world| {
                cloud.ask::<Value>("drift", json!({ "cluster": world.id(), "what": "instance" }));
                apply_and_initialize(&cloud, "agents-1");
            }),
            scenario("Nodes", &|_| nodes_match_their_instances(&cloud)),
            teardown("destroy", &|_| {
                destroy_waits_for_the_controllers(&cloud);
                cloud.inventory().assert_eq(&before, "after `destroy`");
            }),
        ],
    );
}

/// The add-on is installed while `node` is uninitialized, and the cluster is unhealthy until that ends.
fn apply_and_initialize(cloud: &BootedCloud, node: &str) {
    let world = &cloud.world;
    let mut apply = world.start(&["apply", "--yes"]);
    let cluster_name = poll_until(APPLY_TIMEOUT, "the add-on, and an uninitialized Node", || {
        assert!(!apply.has_ended(), "`apply` ended early\n{}", world.journal().tail(20));
        let name = world.try_kubectl_line("get configmap/cloud --output=jsonpath={.data.clusterName}")?;
        let status = world.start(&["status", "--output=json"]).wait(APPLY_TIMEOUT);
        if printed(&status, "has not accepted this Node") { Ok(name) } else { Err(status.tail()) }
    });

    assert!(cluster_name.starts_with(&format!("castrum-{}-", world.id())), "{cluster_name}");

    world.kubectl_line(&format!("taint node {node} {TAINT}-"));
    let ran = apply.wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
}

fn destroy_waits_for_the_controllers(cloud: &BootedCloud) {
    let world = &cloud.world;
    world.kubectl(&["apply", "--filename", &format!("{FILES}/objects.yaml")]);
    world.await_field("pod/db-0", "{.status.phase}", "Running");

    let kept = world.run_ok(&["destroy", "--dry-run", "--keep-workload-resources"]);
    assert!(printed(&kept, "default/data-db-0 stays"), "{}", kept.tail());
    let preview = world.run_ok(&["destroy", "--dry-run"]);
    for line in [
        "this deletes the load balancer of the Service default/shop",
        "this deletes the disk disk-data of the claim default/data-db-0",
        "the disk disk-archive of the retained volume archive stays",
    ] {
        assert!(printed(&preview, line), "{}", preview.tail());
    }
    let deleted_at = ["get", "service/shop", "--output=jsonpath={.metadata.deletionTimestamp}"];
    assert_eq!(world.kubectl(&deleted_at), "");

    let running = cloud.inventory();
    let destroy = world.start(&["destroy", "--yes"]);
    world.await_field("persistentvolume/data", "{.status.phase}", "Released");
    world.kubectl_line("delete persistentvolume/data");
    world.await_kubectl(&deleted_at, |time| !time.is_empty());
    world.await_field("persistentvolumeclaims", "{.items[*].metadata.name}", "archive-db-0");
    cloud.inventory().assert_eq(&running, "while the load balancer exists");

    world.kubectl_line(r#"patch service/shop --type=merge --patch={"metadata":{"finalizers":null}}"#);
    let ran = destroy.wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
}
