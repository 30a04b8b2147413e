//! Tests self-updates of the node agent on real nodes, including a failed one. No component may restart.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use castrum_model::names::Digest;
use castrum_model::status::NodeStatus;

use super::{APPLY, DESTROY, roles};
use crate::world::{
    APPLY_TIMEOUT, RunOutput, RunningProcess, SMALL, TestCluster, castrum_binary, run_scenarios, scenario,
};

/// Exit code for a usable cluster in which some nodes or components failed.
const PARTIAL: i32 = 30;
/// A fake node agent that passes the pre-update check but exits as soon as it is started.
const BROKEN_AGENT: &str =
    "#!/bin/sh\ncase \"$*\" in *check*) exit 0;; esac\necho 'this agent is broken' >&2\nexit 1\n";

#[test]
fn node_agent_is_updated_and_roles_are_swapped() {
    let world =
        TestCluster::new("agent-update", SMALL, "rollout: { minReady: 1s }\ntimeouts: { ready: 60s }\n");
    world.edit_stack("web/index.html.hbs", "settings.greeting", "node.role");
    let initial = OnceCell::new();
    let initial = || {
        initial
            .get_or_init(|| Initial { units: component_invocations(&world), agents: agent_digests(&world) })
    };

    run_scenarios(
        "agent_update",
        &world,
        &[
            APPLY,
            scenario("update", &|world| update_restarts_no_component(world, initial())),
            scenario("node commands", &node_commands_keep_the_running_agent).needs(&["update"]),
            scenario("broken update", &|world| broken_update_rolls_back(world, initial())),
            scenario("downgrade", &|world| downgrade_restarts_no_component(world, initial()))
                .needs(&["update"]),
            scenario("swap roles", &roles::private_and_public_agents_swap_roles),
            scenario("started rotation", &roles::started_rotation_blocks_another_and_apply_finishes_it)
                .needs(&["swap roles"]),
            DESTROY,
        ],
    );
}

/// The cluster before the first update.
struct Initial {
    units: BTreeMap<(String, String), String>,
    agents: BTreeMap<String, Digest>,
}

fn update_restarts_no_component(world: &TestCluster, initial: &Initial) {
    // Appending bytes changes the binary's digest, which identifies its version, but not its behaviour.
    let built = fs::read(castrum_binary().with_file_name("castrum-agent")).expect("the agent");
    let next = write_executable(world, "next", &[&built[..], b"next"].concat());
    let ran = apply_with(world, &next);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    eprintln!("updated the node agent on three nodes in {:?}", ran.took);

    let second = agent_digests(world);
    let change = format!("{} -> {}", initial.agents["masters-1"].short(), second["masters-1"].short());
    assert!(
        ran.stderr.contains("agent of ") && ran.stderr.contains(&change),
        "{change} is not shown\n{}",
        ran.stderr
    );
    for (node, digest) in &second {
        assert_eq!(*digest, digest_of(&next), "{node}");
        assert_ne!(initial.agents[node], *digest, "{node}");
    }
    assert_eq!(component_invocations(world), initial.units, "something was restarted");
}

/// Single-node commands must not roll out the CLI's agent binary, even though it differs from the running one.
fn node_commands_keep_the_running_agent(world: &TestCluster) {
    let before = agent_digests(world);
    for verb in ["cordon", "uncordon"] {
        let mut command = world.castrum_in(world.dir());
        command
            .args(["node", verb, "agents-1"])
            .env("CASTRUM_AGENT", castrum_binary().with_file_name("castrum-agent"));
        let ran = RunningProcess::start(command, world.dir()).wait(APPLY_TIMEOUT);
        assert_eq!((ran.code, agent_digests(world) == before), (0, true), "{verb}: {}", ran.tail());
    }
}

fn broken_update_rolls_back(world: &TestCluster, initial: &Initial) {
    let before = agent_digests(world);
    let broken = write_executable(world, "broken", BROKEN_AGENT.as_bytes());
    let ran = apply_with(world, &broken);
    assert_eq!(ran.code, PARTIAL, "{}", ran.tail());
    eprintln!("the broken update was rolled back in {:?}", ran.took);
    assert!(ran.stderr.contains("agent of masters-1"), "{}", ran.tail());
    assert_eq!(agent_digests(world), before, "the previous agent version is not running again");
    assert_eq!(component_invocations(world), initial.units, "something was restarted");

    let status: NodeStatus = status(world, "masters-1");
    let failed_update = status.failed_agent_update.expect("the status reports the failed update");
    assert!(
        failed_update.agent == digest_of(&broken) && failed_update.reason.contains("failed to come up"),
        "{failed_update:?}"
    );
}

fn downgrade_restarts_no_component(world: &TestCluster, initial: &Initial) {
    let ran = apply_with(world, &castrum_binary().with_file_name("castrum-agent"));
    assert_eq!(ran.code, 0, "{}", ran.tail());
    assert_eq!(agent_digests(world), initial.agents);
    assert_eq!(component_invocations(world), initial.units, "something was restarted");
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
}

fn write_executable(world: &TestCluster, name: &str, bytes: &[u8]) -> PathBuf {
    let path = world.dir().join(name);
    fs::write(&path, bytes).expect("an executable");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("executable");
    path
}

fn apply_with(world: &TestCluster, agent: &Path) -> RunOutput {
    let mut command = world.castrum_in(world.dir());
    command.args(["apply", "--yes"]).env("CASTRUM_AGENT", agent);
    RunningProcess::start(command, world.dir()).wait(APPLY_TIMEOUT)
}

fn status(world: &TestCluster, node: &str) -> NodeStatus {
    let text = world.ssh(node, "sudo /opt/castrum/bin/castrum-agent status");
    serde_json::from_str(&text).expect("a status")
}

/// The node agent digest that each node reports, after checking it against the running executable.
fn agent_digests(world: &TestCluster) -> BTreeMap<String, Digest> {
    let process = "sha256sum /proc/$(systemctl show --property=MainPID --value castrum-agent.service)/exe";
    let reported = world.nodes().iter().map(|node| {
        let reported = status(world, node).agent.expect("an agent digest");
        let runs = world.exec(node, process);
        assert!(runs.starts_with(reported.as_str()), "{node} reports {reported}, but runs {runs}");
        (node.clone(), reported)
    });
    reported.collect()
}

/// The systemd invocation ID and PID of each component's unit, by node and unit.
fn component_invocations(world: &TestCluster) -> BTreeMap<(String, String), String> {
    let mut all = world.units();
    all.retain(|(_, unit), _| unit != "castrum-agent.service");
    assert!(!all.is_empty());
    all
}

fn digest_of(path: &PathBuf) -> Digest {
    Digest::of(&fs::read(path).expect("an executable"))
}
