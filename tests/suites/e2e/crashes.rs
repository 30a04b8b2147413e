//! Tests that a crashing node agent and a crashing component are reported early, with their logs.

use super::{DESTROY, PAIR};
use crate::kubernetes::printed;
use crate::world::{APPLY_TIMEOUT, RunOutput, TestCluster, run_scenarios, scenario, setup};

#[test]
fn crashes_are_reported_with_their_cause() {
    let (world, hosts) = TestCluster::on_existing_hosts("crashes", PAIR);
    // These timeouts exceed `APPLY_TIMEOUT`, so `apply` must report the failures before they expire.
    world.edit("stack:", "timeouts: { boot: 30m, ready: 30m, heartbeat: 5m }\nstack:");
    world.configure_stack("settings: { web: { directives: broken; } }");
    hosts.exec(2, "mkdir -p /var/lib/castrum/state.json");
    let repair = |world: &TestCluster| {
        hosts.exec(2, "rmdir /var/lib/castrum/state.json");
        world.edit("broken;", "etag off;");
        world.apply_ok();
    };

    run_scenarios(
        "crashes",
        &world,
        &[
            scenario("install", &crashes_during_the_install_are_reported),
            setup("repair", &repair),
            scenario("change", &crash_after_a_change_is_reported),
            DESTROY,
        ],
    );
}

fn crashes_during_the_install_are_reported(world: &TestCluster) {
    let ran = world.apply();
    assert_eq!(ran.code, 21, "{}", ran.tail());
    assert!(
        printed(&ran, "the agent on agents-1 keeps crashing") && printed(&ran, "state.json"),
        "{}",
        ran.tail()
    );
    assert_log_is_shown(world, &ran, "unknown directive");
}

fn crash_after_a_change_is_reported(world: &TestCluster) {
    world.edit("etag off;", "broken;");
    let ran = world.apply();
    assert_eq!(ran.code, 23, "{}", ran.tail());
    assert_log_is_shown(world, &ran, "unknown directive");
}

/// Asserts that `apply` (whose result is `ran`), `status` and `run waits` all show `cause` in the log of a
/// crashed unit.
fn assert_log_is_shown(world: &TestCluster, ran: &RunOutput, cause: &str) {
    let run = |args: &[&str]| world.start(args).wait(APPLY_TIMEOUT);
    let is_log = |line: &str| line.starts_with("  log: ") || line.starts_with("  | ");
    for ran in [ran, &run(&["status"]), &run(&["run", "waits"])] {
        let mut lines = ran.stdout.lines().chain(ran.stderr.lines());
        assert!(lines.any(|line| is_log(line) && line.contains(cause)), "{}", ran.tail());
    }
}
