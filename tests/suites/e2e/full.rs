//! Tests the main path end to end: create, re-apply, run workload, inject faults, power-cycle and destroy.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use castrum_provider::PowerState;

use super::secret_leaks::{ClusterSecrets, CommandLineRecorder};
use super::with_cleanup;
use crate::world::{
    LARGE, RunOutput, RunningProcess, TestCluster, castrum_binary, is_step_event, run_scenarios, scenario,
    setup, teardown,
};

const READY_TIMEOUT: Duration = Duration::from_mins(3);
/// Exit code of a command that a safety check refused.
const REFUSED: i32 = 24;

#[test]
fn cluster_is_created_runs_workload_survives_faults_and_is_destroyed() {
    let world = TestCluster::new("full", LARGE, CUSTOM_CHECK);
    world.write("checks/own.sh", CUSTOM_CHECK_SCRIPT);
    let install = LazyCell::new(|| observe_install(&world));

    run_scenarios(
        "full",
        &world,
        &[
            setup("apply", &|_| _ = LazyCell::force(&install)),
            scenario("wait-for", &|_| assert_wait_for_saw_the_install(&install.waited)),
            scenario("manifests", &assert_no_manifest_was_refused),
            scenario("health", &assert_all_healthy),
            scenario("no duplicates", &TestCluster::assert_no_duplicates),
            scenario("footprint", &assert_agent_footprint),
            scenario("secrets", &|world| {
                ClusterSecrets::collect(world).assert_not_leaked(world, &install.created, &install.argv);
            }),
            scenario("second apply", &assert_second_apply_changes_nothing),
            scenario("custom check", &|world| {
                with_cleanup(
                    || assert_custom_check_affects_health(world),
                    || drop(world.exec("agents-1", "rm -f /tmp/fail /tmp/slow")),
                );
            }),
            scenario("workload", &assert_workload_runs),
            scenario("killed agent", &assert_killed_agent_restarts_without_its_components),
            scenario("reboot", &assert_cluster_recovers_from_reboot_unaided),
            scenario("workload after reboot", &assert_workload_runs).needs(&["reboot"]),
            scenario("stopped node", &assert_apply_powers_on_a_stopped_node),
            scenario("missing keyring", &assert_apply_refuses_without_keyring),
            teardown("destroy", &assert_destroy_can_be_repeated),
        ],
    );
}

/// The first `apply`, a concurrent `wait-for`, and the command lines of all processes during that time.
struct Install {
    created: RunOutput,
    waited: RunOutput,
    argv: BTreeSet<String>,
}

fn observe_install(world: &TestCluster) -> Install {
    let argv = CommandLineRecorder::start();
    let waiting = world.start(&["wait-for", "healthy"]);
    let created = world.start(&["-vv", "apply", "--yes"]).wait(crate::world::APPLY_TIMEOUT);
    let argv = argv.finish();
    assert_eq!(created.code, 0, "`apply` failed\n{}", created.tail());

    Install { created, waited: waiting.wait(READY_TIMEOUT), argv }
}

fn assert_wait_for_saw_the_install(waited: &RunOutput) {
    assert_eq!(
        waited.code,
        0,
        "`wait-for` missed the end of the concurrent first `apply`\n{}",
        waited.tail()
    );
}

fn assert_no_manifest_was_refused(world: &TestCluster) {
    let journal = world.journal();
    let refused = journal.0.iter().find(|event| is_step_event(event, "step-failed", "publish "));
    assert!(refused.is_none(), "a manifest was refused: {refused:?}");
}

fn assert_destroy_can_be_repeated(world: &TestCluster) {
    world.destroy_ok();
    let again = world.start(&["destroy", "--yes"]).wait(READY_TIMEOUT);
    assert_eq!(again.code, 0, "a second `destroy` failed\n{}", again.tail());
}

/// A custom check that fails while `/tmp/fail` exists and times out while `/tmp/slow` exists.
const CUSTOM_CHECK: &str = "checks:
  own: { description: No failure is injected., run: checks/own.sh, roles: [agent, public-agent], every: 2s, timeout: 2s }
";
const CUSTOM_CHECK_SCRIPT: &str = "#!/bin/sh
[ -e /tmp/slow ] && sleep 30
[ -e /tmp/fail ] && { echo failure injected; exit 2; }
echo all clear
";

/// The custom check runs only on its roles, and `wait-for` fails while the check fails or times out.
fn assert_custom_check_affects_health(world: &TestCluster) {
    let wait_for_check = |timeout: &str| {
        world.start(&["wait-for", "component/check-own", "--timeout", timeout]).wait(READY_TIMEOUT)
    };
    let checks = world.start(&["get", "checks", "--output", "json"]).wait(READY_TIMEOUT);
    let runs = |node: &str| checks.stdout.contains("all clear") && has_custom_check(&checks.stdout, node);
    assert!(runs("agents-1") && runs("public-1") && !runs("masters-1"), "{}", checks.stdout);
    for (marker, expected) in [("fail", "is critical: failure injected"), ("slow", "is unknown")] {
        world.ssh("agents-1", &format!("touch /tmp/{marker}"));
        crate::world::poll_until(Duration::from_mins(2), "the custom check to fail", || {
            if wait_for_check("1").code == 0 { Err("the check still passes".to_owned()) } else { Ok(()) }
        });
        let waits = world.start(&["run", "waits", "agents-1", "--output", "json"]).wait(READY_TIMEOUT);
        assert!(waits.stdout.contains(expected), "{}", waits.stdout);
        world.ssh("agents-1", &format!("rm /tmp/{marker}"));
        assert_eq!(wait_for_check("30").code, 0, "the check does not recover");
    }
}

/// Whether the JSON list `checks` contains the custom check for `node`.
fn has_custom_check(checks: &str, node: &str) -> bool {
    let list: serde_json::Value = serde_json::from_str(checks).expect("JSON");
    let items = list["items"].as_array().expect("a list");
    items.iter().any(|item| item["node"] == node && item["component"] == "check-own")
}

fn assert_all_healthy(world: &TestCluster) {
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    let status = world.start(&["status", "--output", "json"]).wait(READY_TIMEOUT);
    assert_eq!(status.code, 0, "{}", status.tail());
    let _: serde_json::Value = serde_json::from_str(&status.stdout).expect("status is JSON");
}

/// Asserts that each node agent has at most 8 MiB resident, 2 threads and a 6 MiB binary, with all components
/// running.
fn assert_agent_footprint(world: &TestCluster) {
    for node in world.nodes() {
        let seen = world.ssh(
            node,
            "pid=$(systemctl show --property=MainPID --value castrum-agent.service); \
             stat -L -c %s /proc/$pid/exe 2>/dev/null || sudo stat -L -c %s /proc/$pid/exe; \
             awk '/^VmRSS|^Threads/ {print $2}' /proc/$pid/status",
        );
        let numbers: Vec<u64> = seen.lines().map(|line| line.trim().parse().expect("a number")).collect();
        let [file, resident, threads] = numbers.as_slice() else { panic!("{seen}") };
        eprintln!("agent of {node}: {file} B of file, {resident} KiB resident, {threads} threads");
        assert!(*file <= 6 << 20 && *resident <= 8 << 10 && *threads <= 2, "{node}: {seen}");
    }
}

fn assert_second_apply_changes_nothing(world: &TestCluster) {
    let before = world.units();
    let ran = world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second apply did something");
    eprintln!("a second apply took {:?}", ran.took);
    assert_eq!(world.units(), before, "a second apply restarted something");
}

pub(crate) fn assert_workload_runs(world: &TestCluster) {
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/workload.sh"));
    command.arg(castrum_binary()).arg(world.blueprint()).env("XDG_CONFIG_HOME", world.dir().join("config"));
    let ran = RunningProcess::start(command, world.dir()).wait(crate::world::APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "the test workload failed\n{}", ran.tail());
    assert!(ran.stdout.contains("answers    "), "{}", ran.tail());
}

fn assert_killed_agent_restarts_without_its_components(world: &TestCluster) {
    let agent = |unit: &str| unit == "castrum-agent.service";
    let before = world.units();
    let started = agent_start_times(world);
    let nodes = ["masters-1", "agents-1"];
    for node in nodes {
        world.ssh(node, "sudo systemctl kill --signal=KILL castrum-agent.service");
    }
    world.await_healthy(READY_TIMEOUT, &nodes, |status| started[status.node.as_str()] < status.started_at.0);
    let after = world.units();
    for ((node, unit), start) in &before {
        let same = after.get(&(node.clone(), unit.clone())) == Some(start);
        let killed = agent(unit) && nodes.contains(&node.as_str());
        assert_eq!(same, !killed, "{unit} on {node}");
    }
}

fn assert_cluster_recovers_from_reboot_unaided(world: &TestCluster) {
    let started = agent_start_times(world);
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.set_power(&nodes, PowerState::Off);
    world.set_power(&nodes, PowerState::On);
    world.await_healthy(READY_TIMEOUT * 2, &nodes, |status| {
        started[status.node.as_str()] < status.started_at.0
    });
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "an apply after a reboot did something");
    world.assert_no_duplicates();
}

fn assert_apply_powers_on_a_stopped_node(world: &TestCluster) {
    let before = agent_start_times(world)["agents-1"];
    world.set_power(&["agents-1"], PowerState::Off);
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), ["ensure here/machine/agents-1"]);
    let after = agent_start_times(world)["agents-1"];
    assert!(before < after, "`apply` accepted a status from before the power loss");
}

fn assert_apply_refuses_without_keyring(world: &TestCluster) {
    let keyring = world.dir().join(".castrum/keyring");
    let aside = world.dir().join("keyring-aside");
    std::fs::rename(&keyring, &aside).expect("moved");
    let ran = world.apply();
    std::fs::rename(&aside, &keyring).expect("moved back");
    assert_eq!(ran.code, REFUSED, "{}", ran.tail());
    assert!(ran.stderr.contains("keyring"), "{}", ran.tail());
}

/// When the node agent process on each node started.
fn agent_start_times(world: &TestCluster) -> std::collections::BTreeMap<String, u64> {
    world.statuses().into_iter().map(|(node, heartbeat)| (node, heartbeat.status.started_at.0)).collect()
}
