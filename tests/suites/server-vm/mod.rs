//! Tests a cluster of one emulated server. Unlike a `local` node, it has cgroup v2 controllers and `AppArmor`.

use castrum_tests::testbed::Testbed;

use crate::kubernetes::http::curl;
use crate::vm::{assert_becomes_healthy, run, ssh};
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until, run_scenarios, scenario, setup, teardown};

const SERVER: &str = "servers-1";
/// Changes to the directory of the app's process in `/proc`.
const ENTER_APP: &str = "cd $(dirname $(grep -lsx httpd /proc/[0-9]*/comm | head -n 1))";
const PROFILE: &str = "cri-containerd.apparmor.d (enforce)";

#[test]
fn one_server_runs_a_confined_app_and_its_database() {
    let Some(_testbed) = Testbed::enter("--uplink") else { return };
    let world = TestCluster::with_blueprint("server", include_str!("cluster.yaml"));

    run_scenarios(
        "server",
        &world,
        &[
            setup("apply", &assert_becomes_healthy),
            scenario("app", &app_answers_from_the_database_without_iptables),
            scenario("memory limit", &app_has_its_memory_limit),
            scenario("signals", &confined_command_signals_the_database),
            scenario("backup", &backup_is_verified),
            scenario("AppArmor", &app_is_confined_and_nothing_was_denied),
            teardown("destroy", &TestCluster::destroy_ok),
        ],
    );
}

fn app_answers_from_the_database_without_iptables(world: &TestCluster) {
    let address = world.kubectl_line("get pod/db-0 --output=jsonpath={.status.hostIP}");
    let url = format!("http://{address}/cgi-bin/answer");
    let body = poll_until(SETTLE_TIMEOUT, "the app to answer", || {
        curl(world, &["--header", "Host: shop.test", &url]).into_result()
    });
    assert_eq!(body.trim(), "42");

    let modules = ssh(world, SERVER, "cat /proc/modules");
    assert!(modules.contains("nf_tables") && !modules.contains("nft_compat"), "{modules}");
}

fn app_has_its_memory_limit(world: &TestCluster) {
    let limit = ssh(
        world,
        SERVER,
        &format!("{ENTER_APP} && cat /sys/fs/cgroup$(sed -n s/^0:://p cgroup)/memory.max"),
    );
    assert_eq!(limit.trim().parse(), Ok(96_u32 << 20));
}

/// The chart's `preStop` hook also signals the server with `pg_ctl`.
fn confined_command_signals_the_database(world: &TestCluster) {
    ssh(world, SERVER, "test -e /run/restricted");

    // The image has no `cat`.
    let print_profile = "read -r profile </proc/self/attr/current; echo $profile";
    assert_eq!(world.kubectl(&["exec", "db-0", "--", "sh", "-c", print_profile]).trim(), PROFILE);

    world.kubectl_line("exec db-0 -- pg_ctl reload");
    world.await_kubectl(&["logs", "db-0"], |log| log.contains("received SIGHUP"));
}

fn backup_is_verified(world: &TestCluster) {
    run(world, &["backup", "create"]);
    run(world, &["backup", "verify"]);
}

fn app_is_confined_and_nothing_was_denied(world: &TestCluster) {
    assert_eq!(ssh(world, SERVER, &format!("{ENTER_APP} && sudo cat attr/current")).trim(), PROFILE);

    // The records of loaded profiles show that the journal would also have a denial.
    let log = ssh(world, SERVER, "sudo journalctl _TRANSPORT=kernel _TRANSPORT=audit | grep apparmor=");
    assert!(log.contains("profile_load") && !log.contains("DENIED"), "{log}");
}
