//! Tests a cluster of one emulated server. Unlike a `local` node, it has cgroup v2 controllers and `AppArmor`.

use castrum_model::manifest::SYSCTL_DIR;
use castrum_tests::testbed::Testbed;

use crate::kubernetes::http::curl;
use crate::vm::{assert_becomes_healthy, run, ssh};
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until, run_scenarios, scenario, setup, teardown};

const SERVER: &str = "servers-1";
/// Changes to the directory of the app's process in `/proc`.
const ENTER_APP: &str = "cd $(dirname $(grep -lsx httpd /proc/[0-9]*/comm | head -n 1))";
const PROFILE: &str = "cri-containerd.apparmor.d (enforce)";
const RESTRICTION: &str = "kernel.apparmor_restrict_unprivileged_unconfined";

#[test]
fn one_server_runs_a_confined_app_and_its_database() {
    let Some(_testbed) = Testbed::enter("--uplink") else { return };
    let world =
        TestCluster::with_blueprint("server", &crate::world::with_test_version(include_str!("cluster.yaml")));

    run_scenarios(
        "server",
        &world,
        &[
            setup("apply", &assert_becomes_healthy),
            scenario("app", &app_answers_from_the_database_without_iptables),
            scenario("memory limit", &app_has_its_memory_limit),
            scenario("signals", &confined_command_sends_signals),
            scenario("backup", &backup_is_verified),
            scenario("memory", &nothing_was_killed_for_lack_of_memory),
            scenario("AppArmor", &app_is_confined_and_nothing_was_denied),
            scenario("restriction", &restriction_denies_the_signal_without_the_workaround),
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

/// Returns the label of a command in the database's container, and the outcome of a signal to itself.
fn signal_own_process(world: &TestCluster) -> String {
    // The image has no `cat`.
    let script = "read -r label </proc/self/attr/current; echo $label; trap 'echo received' HUP; kill -HUP $$ 2>&1; true";
    world.kubectl(&["exec", "db-0", "--", "sh", "-c", script])
}

fn confined_command_sends_signals(world: &TestCluster) {
    ssh(world, SERVER, "test -e /run/restricted");
    assert_eq!(signal_own_process(world).trim(), format!("{PROFILE}\nreceived"));

    // The chart's `preStop` hook also signals the server with `pg_ctl`.
    world.kubectl_line("exec db-0 -- pg_ctl reload");
    world.await_kubectl(&["logs", "db-0"], |log| log.contains("received SIGHUP"));
}

/// Shows that the scenario `signals` can fail on this kernel. It leaves the restriction on, so it runs last.
fn restriction_denies_the_signal_without_the_workaround(world: &TestCluster) {
    ssh(
        world,
        SERVER,
        &format!("sudo rm {SYSCTL_DIR}/castrum-containerd/{RESTRICTION} && sudo sysctl {RESTRICTION}=1"),
    );

    let outcome = signal_own_process(world);
    assert!(outcome.contains("//&unconfined") && outcome.contains("Permission denied"), "{outcome}");
}

fn backup_is_verified(world: &TestCluster) {
    // With this much data, restic reaches its usual peak of memory, and the page cache fills up.
    let fill = "CREATE TABLE filler AS SELECT n, gen_random_uuid(), repeat(md5(n::text), 30) FROM generate_series(1, 200000) n";
    world.kubectl(&["exec", "db-0", "--", "psql", "--command", fill]);

    run(world, &["backup", "create"]);
    run(world, &["backup", "verify"]);
}

fn nothing_was_killed_for_lack_of_memory(world: &TestCluster) {
    let memory = ssh(world, SERVER, "grep -E '^(MemTotal|MemAvailable|SwapTotal|AnonPages):' /proc/meminfo");
    println!("{memory}");

    assert_eq!(ssh(world, SERVER, "grep oom_kill /proc/vmstat").trim(), "oom_kill 0");
    let evictions =
        world.kubectl_line("get events --all-namespaces --field-selector=reason=Evicted --output=name");
    assert_eq!(evictions.trim(), "");
}

fn app_is_confined_and_nothing_was_denied(world: &TestCluster) {
    assert_eq!(ssh(world, SERVER, &format!("{ENTER_APP} && sudo cat attr/current")).trim(), PROFILE);

    // The records of loaded profiles show that the journal would also have a denial.
    let log = ssh(world, SERVER, "sudo journalctl _TRANSPORT=kernel _TRANSPORT=audit | grep apparmor=");
    assert!(log.contains("profile_load") && !log.contains("DENIED"), "{log}");
}
