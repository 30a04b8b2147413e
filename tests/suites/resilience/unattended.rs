//! An administrator's certificate and the loss of the only master, on one cluster.

use crate::e2e::access::assert_admin_certificate_opens_the_router;
use crate::kubernetes::{apply, workloads};
use crate::world::{APPLY_TIMEOUT, Scenario, TestCluster, run_scenarios, scenario, setup, teardown};

const SCENARIOS: &[Scenario] = &[
    setup("apply", &apply),
    scenario("deploy app", &workloads::deploy_app),
    scenario("admin certificate", &assert_admin_certificate_opens_the_router),
    scenario("Job, DNS and Service", &|world| workloads::assert_service_answers(world, "client"))
        .needs(&["deploy app"]),
    scenario("deleted master", &deleted_only_master_is_diagnosed),
    teardown("destroy", &TestCluster::destroy_ok),
];

#[test]
fn loss_of_the_only_master_is_diagnosed() {
    let world = TestCluster::new("unattended", &[("masters", "master", 1), ("agents", "agent", 1)], "");
    world.use_kubernetes();
    world.edit("heartbeat: 2m", "heartbeat: 30s, drain: 15s");
    run_scenarios("unattended", &world, SCENARIOS);
}

fn deleted_only_master_is_diagnosed(world: &TestCluster) {
    world.delete_machines(&["masters-1"]);
    let status = world.start(&["status"]).wait(APPLY_TIMEOUT);
    assert!(status.stdout.contains("no longer lists its machine"), "{}", status.tail());
    assert!(status.stdout.contains("next: castrum backup restore"), "{}", status.tail());
}
