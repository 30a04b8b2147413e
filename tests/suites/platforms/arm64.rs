//! A cluster of two CPU architectures, with an emulated arm64 machine. `make test-platforms` runs it.

use std::fs;

use castrum_tests::testbed::Testbed;

use crate::e2e::os_update::OFFER_UPDATE;
use crate::kubernetes::apply;
use crate::world::{
    APPLY_TIMEOUT, ExistingHosts, TestCluster, ok_if, poll_until, run_scenarios, scenario, setup, teardown,
};

/// The image build runs arm64 programs. Only a host with systemd has registered their emulator already.
const REGISTER_EMULATOR: &str = "mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
    cd /proc/sys/fs/binfmt_misc
    [ -e qemu-aarch64 ] || cat /usr/lib/binfmt.d/qemu-aarch64.conf >register";
const RUN_CONTAINER: &str = "cd /opt/castrum/active
    sudo containerd/store/usr/bin/ctr image import busybox/store/image.tar >&2 &&
    sudo containerd/store/usr/bin/ctr run --rm castrum.internal/busybox:1 test busybox uname -m";

#[test]
fn agent_runs_a_container_and_returns_from_an_os_update() {
    let Some(testbed) = Testbed::enter("--uplink") else { return };
    testbed.shell(REGISTER_EMULATOR);
    let world = TestCluster::with_blueprint("arm64", "");
    let hosts = ExistingHosts::create(world.dir(), 1);
    hosts.add_default_route(1);
    let blueprint = include_str!("arm64.yaml").replace("\"@SSH_HOST@\"", &hosts.blueprint_entries(1..=1));
    fs::write(world.blueprint(), blueprint).expect("a blueprint");
    let components = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/platforms/components");
    testbed.shell(&format!("cp -r '{components}/.' '{}/stack'", world.dir().display()));

    run_scenarios(
        "arm64",
        &world,
        &[
            setup("apply", &apply),
            scenario("second apply", &TestCluster::assert_converged),
            scenario("page", &|_| agent_serves_its_page(&testbed)),
            setup("first login", &keep_the_service_manager_running),
            scenario("programs", &arm64_programs_run),
            scenario("OS update", &os_update_reboots_the_agent),
            teardown("destroy", &|world| destroy_leaves_libvirt_empty(world, &testbed)),
        ],
    );
}

fn agent_serves_its_page(testbed: &Testbed) {
    assert!(testbed.shell("curl --silent --noproxy '*' 10.90.0.100").contains("hello"));
}

fn keep_the_service_manager_running(world: &TestCluster) {
    // Otherwise each login starts a service manager, which on an emulated CPU can outlast the session's keepalives.
    poll_until(APPLY_TIMEOUT, "a first login", || {
        ok_if(world.try_ssh("agents-1", "sudo loginctl enable-linger $USER").code == 0)
    });
}

fn arm64_programs_run(world: &TestCluster) {
    assert_eq!(world.ssh("agents-1", RUN_CONTAINER).trim(), "aarch64");
    world.ssh("agents-1", "/opt/castrum/active/castrum-kube/store/bin/castrum-kube --help");
}

fn os_update_reboots_the_agent(world: &TestCluster) {
    let boot_id = || world.ssh("agents-1", "cat /proc/sys/kernel/random/boot_id");
    let first_boot = boot_id();
    for node in ["masters-1", "agents-1"] {
        world.ssh(node, &format!("sudo sh <<'SCRIPT'\n{OFFER_UPDATE}\nSCRIPT"));
    }
    world.run_ok(&["upgrade", "--os", "--yes"]);
    assert_ne!(boot_id(), first_boot);
}

fn destroy_leaves_libvirt_empty(world: &TestCluster, testbed: &Testbed) {
    world.destroy_ok();
    assert_eq!(testbed.shell("virsh -q list --all; ls pool; find libvirt -name '*_VARS*'"), "");
}
