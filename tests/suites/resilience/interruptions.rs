//! A killed install, lost and replaced nodes, full disks and vetoing hooks, on one cluster.

use super::{decommission, hooks};
use crate::e2e::killed::{KillPoint, kill_when};
use crate::kubernetes::{await_ready_nodes, printed, workloads};
use crate::world::{
    SMALL, Scenario, TestCluster, is_component_phase, is_event, is_node_event, is_step_event, run_scenarios,
    scenario, setup, teardown,
};

/// Exit codes for a failed health check and for a partial success.
const HEALTH: i32 = 23;
const PARTIAL: i32 = 30;

const SCENARIOS: &[Scenario] = &[
    setup("killed install", &killed_install_is_completed_by_the_next_apply),
    setup("deploy app", &workloads::deploy_app),
    setup("Ingress", &workloads::await_ingress),
    scenario("full disks", &full_disk_is_named_and_the_node_keeps_running),
    scenario("scale down", &decommission::removed_node_is_drained_and_forgotten),
    scenario("replace", &decommission::replaced_and_lost_nodes_register_again),
    scenario("hooks", &hooks::hooks_can_veto_a_change_and_a_removal),
    teardown("destroy", &TestCluster::destroy_ok),
];

/// Kill points in run order, so that each can still be reached after the previous kill.
const KILL_POINTS: &[KillPoint] = &[
    ("the run has started", |event| is_event(event, "run-started")),
    ("the first machine is being created", |event| {
        is_step_event(event, "step-started", "ensure here/machine/masters-1")
    }),
    ("a machine is being created", |event| {
        is_step_event(event, "step-started", "ensure here/machine/agents-1")
    }),
    ("a master is being enrolled", |event| is_step_event(event, "step-started", "enroll masters-1")),
    ("a master has joined", |event| is_node_event(event, "node-joined", "masters-1")),
    ("artifacts are being uploaded", |event| is_step_event(event, "step-started", "upload to masters-1")),
    ("the first manifest is being published", |event| {
        is_step_event(event, "step-started", "publish masters-1@1")
    }),
    ("the API server is starting", |event| is_component_phase(event, "kube-apiserver", "starting")),
    ("a kubelet is starting", |event| is_component_phase(event, "kubelet", "starting")),
    ("the ingress is starting", |event| is_component_phase(event, "ingress", "starting")),
];

#[test]
fn cluster_survives_kills_full_disks_and_lost_nodes() {
    let world = TestCluster::new("interruptions", SMALL, "");
    world.use_kubernetes();
    // A running kubelet takes the shrunken disk for that of its images, and would evict pods for the rest of the test.
    world.configure_stack("settings: { kubelet: { config: { evictionHard: { imagefs.available: '0%' } } } }");
    hooks::declare(&world);
    run_scenarios("interruptions", &world, SCENARIOS);
}

fn killed_install_is_completed_by_the_next_apply(world: &TestCluster) {
    for (kill_point, matches_event) in KILL_POINTS {
        kill_when(world, kill_point, *matches_event);
    }
    let id = world.id();

    world.apply_ok();
    assert_eq!(world.id(), id, "the cluster ID changed");
    await_ready_nodes(world, world.nodes().len());
    world.assert_no_duplicates();
    world.assert_converged();
}

fn full_disk_is_named_and_the_node_keeps_running(world: &TestCluster) {
    let node = "public-1";
    let invocation = || world.exec(node, "systemctl show --property=InvocationID castrum-ingress");
    let before = invocation();
    let disks = [("/var/lib/castrum", PARTIAL), ("/opt/castrum", HEALTH)];
    world.shrink_disks(node);
    for (disk, _) in disks {
        world.fill_disk(node, disk);
    }

    world.edit("kubelet: {", "ingress: { extraArgs: { accesslog: true } }, kubelet: {");
    // Each failing run waits out this timeout.
    world.edit("ready: 8m", "ready: 60s");
    for (disk, code) in disks {
        let ran = world.apply();
        assert_eq!(ran.code, code, "{}", ran.tail());
        for expected in [node, disk, "No space left on device", "free up space on that disk"] {
            assert!(printed(&ran, expected), "the output lacks `{expected}`\n{}", ran.tail());
        }
        workloads::await_ingress(world);
        world.free_disk(node, disk);
    }
    assert_eq!(invocation(), before, "the ingress was restarted");

    world.edit("ready: 60s", "ready: 8m");
    world.run_ok(&["apply", "--yes", "--retry"]);
    assert_ne!(invocation(), before, "the ingress did not get the change");
    world.assert_converged();
}
