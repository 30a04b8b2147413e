//! `watch` and the loss of the only master, on one cluster.

use crate::e2e::access::assert_admin_certificate_opens_the_router;
use crate::e2e::backup::assert_no_scratch_left;
use crate::e2e::watch::await_output;
use crate::kubernetes::{apply, workloads};
use crate::world::{APPLY_TIMEOUT, Scenario, TestCluster, run_scenarios, scenario, setup, teardown};

const SCENARIOS: &[Scenario] = &[
    setup("apply", &apply),
    scenario("deploy app", &workloads::deploy_app),
    scenario("admin certificate", &assert_admin_certificate_opens_the_router),
    scenario("watch", &watch_repairs_the_cluster_and_leaves_an_edit_alone),
    scenario("backup cleanup", &assert_no_scratch_left).needs(&["watch"]),
    scenario("Job, DNS and Service", &|world| workloads::assert_service_answers(world, "client"))
        .needs(&["deploy app"]),
    scenario("deleted master", &deleted_only_master_is_diagnosed),
    teardown("destroy", &TestCluster::destroy_ok),
];

#[test]
fn neglected_cluster_is_repaired() {
    let world = TestCluster::new("unattended", &[("masters", "master", 1), ("agents", "agent", 1)], "");
    world.use_kubernetes();
    world.edit("heartbeat: 2m", "heartbeat: 30s, drain: 15s");
    run_scenarios("unattended", &world, SCENARIOS);
}

fn watch_repairs_the_cluster_and_leaves_an_edit_alone(world: &TestCluster) {
    let options = "watch --interval 1s --replace-after 1s";
    let watch = world.start(&options.split(' ').collect::<Vec<_>>());

    // The machine keeps running, so only a replacement brings the node back. The mask survives a new enrollment.
    world.exec(
        "agents-1",
        "touch /root/old; ln -sf /dev/null /etc/systemd/system/castrum-agent.service; \
         systemctl daemon-reload; systemctl stop castrum-agent",
    );
    await_output(&watch, "replaced agents-1");
    world.exec("agents-1", "test ! -e /root/old");

    // `watch` holds the cluster's lock most of the time, but a backup does not need it.
    world.run_ok(&["backup", "create"]);

    world.edit("role: agent, count: 1", "role: agent, count: 2");
    await_output(&watch, "waiting for `castrum apply`");
    assert_eq!(world.machines().len(), 2);
    watch.kill();
}

fn deleted_only_master_is_diagnosed(world: &TestCluster) {
    world.delete_machines(&["masters-1"]);
    let status = world.start(&["status"]).wait(APPLY_TIMEOUT);
    assert!(status.stdout.contains("no longer lists its machine"), "{}", status.tail());
    assert!(status.stdout.contains("next: castrum backup restore"), "{}", status.tail());
}
