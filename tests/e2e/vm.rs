//! Tests clusters of emulated machines that really boot. `make test-vm` runs them, each in its own testbed.

use std::fs;
use std::time::Duration;

use castrum_tests::testbed::Testbed;

use crate::full::assert_workload_runs;
use crate::world::{ExistingHosts, TestCluster};

/// Includes building the node image.
const INSTALL_TIMEOUT: Duration = Duration::from_mins(40);

#[test]
#[ignore = "boots virtual machines; run `make test-vm`"]
fn libvirt_cluster_serves_a_workload() {
    let Some(testbed) = Testbed::enter("--uplink") else { return };
    let world = TestCluster::with_blueprint("libvirt", include_str!("../vm/libvirt.yaml"));
    assert_becomes_healthy(&world);
    assert_workload_runs(&world);
    world.destroy_ok();
    assert_eq!(testbed.shell("virsh -q 'list --all; net-list --all'; ls pool"), "");
}

#[test]
#[ignore = "boots virtual machines; run `make test-vm`"]
fn mixed_cluster_of_libvirt_ssh_and_metal_becomes_healthy() {
    let Some(testbed) =
        Testbed::enter("--uplink --dhcp r1,memory=1536 r2,memory=1536,uefi r3,memory=1536,disks=1G+8G")
    else {
        return;
    };
    // Each site has its own network, and the testbed routes between them.
    testbed.shell("ip link add br1 up type bridge forward_delay 0; ip address add 10.91.0.1/24 dev br1");
    let world = TestCluster::with_blueprint("mixed", "");
    let hosts = ExistingHosts::create(world.dir(), 1);
    hosts.add_default_route(1);
    let blueprint = include_str!("../vm/mixed.yaml")
        .replace("@TESTBED@", &testbed.dir.display().to_string())
        .replace("@CERTIFICATE@", &std::env::var("BMC_CERTIFICATE_SHA256").expect("a testbed with BMCs"))
        .replace("\"@SSH_HOST@\"", &hosts.blueprint_entries(1..=1));
    fs::write(world.blueprint(), blueprint).expect("a blueprint");

    assert_becomes_healthy(&world);
    assert_eq!(testbed.shell("virsh list --name | wc -l"), "4");
    world.destroy_ok();
    assert_eq!(testbed.shell("virsh list --all --name | xargs"), "r1 r2 r3");
    assert_eq!(testbed.shell("virsh list --name"), "", "a server is still on");
    testbed.shell("cmp -n 1G servers/r3-1.raw /dev/zero");
}

/// `apply` succeeds only when every node is healthy.
fn assert_becomes_healthy(world: &TestCluster) {
    let created = world.start(&["apply", "--yes"]).wait(INSTALL_TIMEOUT);
    assert_eq!(created.code, 0, "`apply` failed\n{}", created.tail());
    println!("{}{}healthy after {:?}", created.stderr, created.stdout, created.took);
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");
}
