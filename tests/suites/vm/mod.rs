//! Tests clusters of emulated machines that really boot. `make test-vm` runs them, each in its own testbed.

use std::fs;
use std::time::Duration;

use castrum_model::boot_log::BootStage;
use castrum_planner::event::{Event, EventKind};
use castrum_tests::testbed::Testbed;
use serde_json::{Value, json};

use crate::e2e::full::assert_workload_runs;
use crate::e2e::killed::kill_when;
use crate::kubernetes::workloads::{SYSTEM_IMAGE, job, run_job};
use crate::world::{ExistingHosts, TestCluster, poll_until, run_scenarios, scenario, setup, teardown};

/// The longest time for one command. Emulation on two shared cores has needed 44 minutes.
const TIMEOUT: Duration = Duration::from_mins(80);
const POD_CGROUPS: &str = "/sys/fs/cgroup/kubepods.slice";
/// The host settings that `local` nodes cannot test, because they share this machine's kernel and clock.
const HOST_SETTINGS: &str = "{ dns: { servers: [192.0.2.53], search: [example.org] }, ntp: [192.0.2.123], \
    kernelModules: [dummy], sysctls: { vm.max_map_count: 262144, net.netfilter.nf_conntrack_max: 99999 } }";

#[test]
fn kubernetes_on_a_powered_off_server_runs_postgresql_and_enforces_limits() {
    // On a slow host, the node's own services saturate one emulated CPU, and pods take minutes to start and stop.
    let Some(testbed) = Testbed::enter("--uplink --dhcp r1,cpus=2,memory=3072,uefi,disks=16G") else {
        return;
    };
    let world = metal_project(
        &testbed,
        "kubernetes",
        &crate::world::with_test_version(include_str!("kubernetes.yaml")),
    );
    assert_eq!(testbed.shell("virsh list --name"), "", "the server is already on");

    run_scenarios(
        "powered_off",
        &world,
        &[
            setup("apply", &assert_becomes_healthy),
            scenario("PostgreSQL", &postgresql_answers_on_the_server),
            scenario("WireGuard", &server_uses_the_kernels_wireguard),
            scenario("seccomp and memory limit", &containers_have_seccomp_and_a_memory_limit),
            scenario("PID limit", &pods_have_a_pid_limit),
            scenario("reserved memory", &memory_is_reserved_for_the_system),
            teardown("destroy", &TestCluster::destroy_ok),
        ],
    );
}

fn postgresql_answers_on_the_server(world: &TestCluster) {
    world.await_field("pod/db-0", "{.spec.nodeName}", "agents-1");
    let sql = "CREATE TABLE answers AS SELECT 6 * 7; TABLE answers";
    assert_eq!(world.kubectl(&["exec", "db-0", "--", "psql", "-qtAc", sql]).trim(), "42");
}

/// The master shares this machine's kernel, so it may run wireguard-go at the other end.
fn server_uses_the_kernels_wireguard(world: &TestCluster) {
    let device = ssh(world, "agents-1", "cat /sys/class/net/castrum-wg/uevent");
    assert!(device.contains("DEVTYPE=wireguard"), "{device}");

    let received = ssh(world, "agents-1", "cat /sys/class/net/castrum-wg/statistics/rx_bytes");
    assert!(received.trim().parse::<u64>().expect("a number") > 100_000, "{received}");
}

fn containers_have_seccomp_and_a_memory_limit(world: &TestCluster) {
    // The machine has room for either buffer, so only the limit can kill the process.
    let allocate = |name: &str, size: &str| {
        let mut job = job(
            name,
            SYSTEM_IMAGE,
            &format!(
                "busybox cat /proc/self/status; exec busybox dd if=/dev/zero of=/dev/null count=1 bs={size}"
            ),
        );
        job["spec"]["template"]["spec"]["containers"][0]["resources"] =
            json!({ "limits": { "memory": "64Mi" } });
        job
    };
    let status = run_job(world, &allocate("modest", "8M"));
    assert!(status.contains("Seccomp:\t2"), "{status}");
    world.apply_object(&allocate("greedy", "256M"));
    // The reason is not reliable: containerd can miss the OOM event if systemd removes the container's cgroup first.
    let code = "--output=jsonpath={.items[*].status.containerStatuses[*].state.terminated.exitCode}";
    let code =
        world.await_kubectl(&["get", "pods", "--selector=job-name=greedy", code], |text| !text.is_empty());
    assert_eq!(code, "137", "the container was not killed");
    let kernel_log = ssh(world, "agents-1", "sudo dmesg");
    assert!(kernel_log.contains("Memory cgroup out of memory: Killed process"), "{kernel_log}");
}

fn pods_have_a_pid_limit(world: &TestCluster) {
    let limits =
        ssh(world, "agents-1", &format!("cat {POD_CGROUPS}/*/kubepods-*-pod*.slice/pids.max | sort -u"));
    assert_eq!(limits.trim(), "4096", "the PID limits of the pods");
}

fn memory_is_reserved_for_the_system(world: &TestCluster) {
    let reserved = format!(
        "echo $(($(awk '/MemTotal/ {{ print $2 }}' /proc/meminfo) / 1024 - ($(cat {POD_CGROUPS}/memory.max) >> 20)))"
    );
    let reserved: u32 = ssh(world, "agents-1", &reserved).trim().parse().expect("a number");
    assert!((384..=385).contains(&reserved), "pods may use all but {reserved} MiB");
}

#[test]
fn libvirt_cluster_serves_a_workload() {
    let Some(testbed) = Testbed::enter("--uplink") else { return };
    let world = TestCluster::with_blueprint("libvirt", include_str!("libvirt.yaml"));
    // The other tests boot Debian 13. Only a virtual machine has the release's own kernel.
    world.edit("role: master,", "role: master, os: debian-12,");
    // Debian 11's security archive lists a cloud kernel that some mirrors no longer serve.
    let image = build_image(&world, &testbed, "debian-11", "metal");
    world.edit("role: agent,", &format!("role: agent, image: {image}, host: {HOST_SETTINGS},"));

    run_scenarios(
        "libvirt",
        &world,
        &[
            setup("apply", &assert_becomes_healthy),
            scenario("workload", &assert_workload_runs),
            scenario("Debian releases", &nodes_run_their_debian_releases),
            scenario("host settings", &assert_host_settings_are_in_effect),
            scenario("console", &console_shows_the_login_prompt),
            scenario("power cycle", &host_settings_survive_a_power_cycle),
            teardown("destroy", &|world| destroy_leaves_libvirt_empty(world, &testbed)),
        ],
    );
}

fn nodes_run_their_debian_releases(world: &TestCluster) {
    assert!(ssh(world, "masters-1", "cat /etc/debian_version").starts_with("12."));
    assert!(ssh(world, "agents-1", "cat /proc/sys/kernel/osrelease").starts_with("5.10."));
}

fn console_shows_the_login_prompt(world: &TestCluster) {
    let console = run(world, &["node", "console", "agents-1"]);
    assert!(console.contains("agents-1 login:"), "{console}");
}

fn host_settings_survive_a_power_cycle(world: &TestCluster) {
    let boot_id = || ssh(world, "agents-1", "cat /proc/sys/kernel/random/boot_id");
    let first_boot = boot_id();
    run(world, &["node", "power", "cycle", "agents-1", "--yes"]);
    run(world, &["wait-for", "node/agents-1/healthy", "--timeout", "1200"]);
    assert_ne!(boot_id(), first_boot);
    assert_host_settings_are_in_effect(world);
}

fn destroy_leaves_libvirt_empty(world: &TestCluster, testbed: &Testbed) {
    world.destroy_ok();
    assert_eq!(testbed.shell("virsh -q 'list --all; net-list --all'; ls pool"), "");
}

#[test]
fn mixed_cluster_of_libvirt_ssh_and_metal_becomes_healthy() {
    let servers = "r1,memory=1536,uefi r2,memory=1536,uefi,two-ports r3,memory=1536,disks=8G+1G";
    let Some(testbed) = Testbed::enter(&format!("--uplink --dhcp {servers}")) else { return };
    // Each site has its own network, and the testbed routes between them.
    testbed.shell("ip link add br1 up type bridge forward_delay 0; ip address add 10.91.0.1/24 dev br1");
    let world = metal_project(&testbed, "mixed", include_str!("mixed.yaml"));

    run_scenarios(
        "mixed",
        &world,
        &[
            setup("killed install", &|world| killed_install_is_completed(world, &testbed)),
            scenario("preflight", &preflight_measures_the_paths_between_sites),
            scenario("bond", &bond_has_both_ports),
            teardown("destroy", &|world| destroy_turns_the_servers_off(world, &testbed)),
        ],
    );
}

fn killed_install_is_completed(world: &TestCluster, testbed: &Testbed) {
    let is_written =
        |event: &Event| matches!(event.kind, EventKind::BootStage { stage: BootStage::ImageWritten, .. });
    kill_when(world, "the first host has its image", is_written);
    assert_becomes_healthy(world);
    assert_eq!(testbed.shell("virsh list --name | wc -w"), "4");
}

fn preflight_measures_the_paths_between_sites(world: &TestCluster) {
    let preflight: Value =
        serde_json::from_str(&run(world, &["preflight", "-o", "json"])).expect("JSON output");
    let paths = preflight["paths"].as_array().expect("a list of paths");
    for site in ["office", "rack"] {
        let path = paths.iter().find(|path| path["from"] == site && path["to"] == "kvm");
        assert!(path.is_some_and(|path| path["mtu"] == 1500 && path["rtt_ms"].is_number()), "{paths:#?}");
    }
}

fn bond_has_both_ports(world: &TestCluster) {
    let bond = ssh(world, "servers-2", "cat /sys/class/net/bond0/bonding/slaves");
    assert_eq!(bond.split_whitespace().count(), 2, "{bond}");
}

fn destroy_turns_the_servers_off(world: &TestCluster, testbed: &Testbed) {
    world.destroy_ok();
    assert_eq!(testbed.shell("virsh list --all --name | xargs"), "r1 r2 r3");
    assert_eq!(testbed.shell("virsh list --name"), "", "a server is still on");
    testbed.shell("cmp -n 1G servers/r3-2.raw /dev/zero");
}

/// Creates an SSH host and the image for the testbed's servers, and fills in the placeholders of the blueprint.
fn metal_project(testbed: &Testbed, name: &str, template: &str) -> TestCluster {
    let world = TestCluster::with_blueprint(name, "");
    let hosts = ExistingHosts::create(world.dir(), 1);
    hosts.add_default_route(1);
    let blueprint = template
        .replace("@TESTBED@", &testbed.dir.display().to_string())
        .replace("@CERTIFICATE@", &std::env::var("BMC_CERTIFICATE_SHA256").expect("a testbed with BMCs"))
        .replace("\"@SSH_HOST@\"", &hosts.blueprint_entries(1..=1));
    fs::write(world.blueprint(), blueprint).expect("a blueprint");
    build_image(&world, testbed, "debian-13", "metal");
    world
}

/// Runs a command that must succeed. Prints its output and duration, and returns its standard output.
#[track_caller]
pub fn run(world: &TestCluster, args: &[&str]) -> String {
    let ran = world.start(args).wait(TIMEOUT);
    assert_eq!(ran.code, 0, "`{}` failed\n{}", args.join(" "), ran.tail());
    println!("{}{}`{}` took {:?}", ran.stderr, ran.stdout, args.join(" "), ran.took);
    ran.stdout
}

/// Asks the kernel and the daemons of the agent, instead of reading the files that Castrum wrote.
fn assert_host_settings_are_in_effect(world: &TestCluster) {
    for (command, expected) in [
        ("resolvectl dns", "Global: 192.0.2.53"),
        ("resolvectl domain", "example.org"),
        ("timedatectl show-timesync", "SystemNTPServers=192.0.2.123"),
        ("cat /sys/module/dummy/initstate", "live"),
        ("cat /proc/sys/vm/max_map_count", "262144"),
        ("cat /proc/sys/net/netfilter/nf_conntrack_max", "99999"),
    ] {
        let output = ssh(world, "agents-1", command);
        assert!(output.contains(expected), "`{command}` printed: {output}");
    }
}

/// Retries, because a login to a busy emulated machine can outlast the SSH keepalives.
pub fn ssh(world: &TestCluster, node: &str, command: &str) -> String {
    poll_until(Duration::from_mins(5), &format!("`{command}` on {node}"), || {
        let ran = world.try_ssh(node, command);
        if ran.code == 0 { Ok(ran.stdout) } else { Err(ran.tail()) }
    })
}

/// Builds a node image into the testbed's directory `image`, and returns the value for a site's `image`.
fn build_image(world: &TestCluster, testbed: &Testbed, release: &str, target: &str) -> Value {
    let dir = testbed.dir.join("image").display().to_string();
    let built = run(
        world,
        &["image", "build", "--release", release, "--target", target, "--out", &dir, "-o", "json"],
    );
    serde_json::from_str::<Value>(&built).expect("JSON output")["image"].take()
}

/// `apply` succeeds only when every node is healthy.
pub fn assert_becomes_healthy(world: &TestCluster) {
    run(world, &["apply", "--yes"]);
    world.assert_converged();
}
