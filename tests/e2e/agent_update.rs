//! Agents that succeed each other on real nodes, and one that cannot: nothing that runs is restarted.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use castrum_model::names::Digest;
use castrum_model::status::NodeStatus;

use crate::world::{APPLY, Ran, Running, SMALL, World, program};

/// The exit code of a cluster that can be used, with something set aside.
const PARTIAL: i32 = 30;
/// It says that it can go on, and ends as soon as it is started.
const BROKEN: &str =
    "#!/bin/sh\ncase \"$*\" in *check*) exit 0;; esac\necho 'this agent is broken' >&2\nexit 1\n";

#[test]
fn agents_succeed_each_other_and_one_that_does_not_come_up_makes_place_again() {
    let world = World::new("succession", SMALL, "timeouts: { ready: 60s }\n");
    world.apply_well();
    let (units, first) = (components(&world), agents(&world));

    // Agents are told apart by their digests, and what follows the end of a program is not run.
    let built = fs::read(program().with_file_name("castrum-agent")).expect("the agent");
    let next = write_program(&world, "next", &[&built[..], b"next"].concat());
    let ran = apply_with(&world, &next);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    eprintln!("three nodes got another agent in {:?}", ran.took);
    let second = agents(&world);
    let change = format!("{} -> {}", first["masters-1"].short(), second["masters-1"].short());
    assert!(
        ran.stderr.contains("agent of ") && ran.stderr.contains(&change),
        "{change} is not shown\n{}",
        ran.stderr
    );
    for (node, digest) in &second {
        assert_eq!(*digest, digest_of(&next), "{node}");
        assert_ne!(first[node], *digest, "{node}");
    }
    assert_eq!(components(&world), units, "something was restarted");

    // Another agent than the nodes run lies beside it: who looks after one node alone brings it to nobody.
    for verb in ["cordon", "uncordon"] {
        let mut command = world.castrum_in(world.dir());
        command
            .args(["node", verb, "agents-1"])
            .env("CASTRUM_AGENT", program().with_file_name("castrum-agent"));
        let ran = Running::start(command, world.dir()).wait(APPLY);
        assert_eq!((ran.code, agents(&world) == second), (0, true), "{verb}: {}", ran.tail());
    }

    let broken = write_program(&world, "broken", BROKEN.as_bytes());
    let ran = apply_with(&world, &broken);
    assert_eq!(ran.code, PARTIAL, "{}", ran.tail());
    eprintln!("a broken one was given up within {:?}", ran.took);
    assert!(ran.stderr.contains("agent of masters-1"), "{}", ran.tail());
    assert_eq!(agents(&world), second, "the one before does not run again");
    assert_eq!(components(&world), units, "something was restarted");
    let status: NodeStatus = status(&world, "masters-1");
    let given_up = status.given_up.expect("given up");
    assert!(
        given_up.agent == digest_of(&broken) && given_up.reason.contains("did not come up"),
        "{given_up:?}"
    );

    let ran = apply_with(&world, &program().with_file_name("castrum-agent"));
    assert_eq!(ran.code, 0, "{}", ran.tail());
    assert_eq!(agents(&world), first);
    assert_eq!(components(&world), units, "something was restarted");
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    world.destroy_well();
}

fn write_program(world: &World, name: &str, bytes: &[u8]) -> PathBuf {
    let path = world.dir().join(name);
    fs::write(&path, bytes).expect("a program");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("executable");
    path
}

fn apply_with(world: &World, agent: &Path) -> Ran {
    let mut command = world.castrum_in(world.dir());
    command.args(["apply", "--yes"]).env("CASTRUM_AGENT", agent);
    Running::start(command, world.dir()).wait(APPLY)
}

fn status(world: &World, node: &str) -> NodeStatus {
    let text = world.on(node, "sudo /opt/castrum/bin/castrum-agent status");
    serde_json::from_str(&text).expect("a status")
}

/// The program of each node's agent: what it says of itself, which must be what its process runs.
fn agents(world: &World) -> BTreeMap<String, Digest> {
    let process = "sha256sum /proc/$(systemctl show --property=MainPID --value castrum-agent.service)/exe";
    let said = world.nodes().iter().map(|node| {
        let (said, runs) = (status(world, node).agent.expect("its program"), world.inside(node, process));
        assert!(runs.starts_with(said.as_str()), "{node} says {said}, and runs {runs}");
        (node.clone(), said)
    });
    said.collect()
}

/// Which start of each component it is, and which process.
fn components(world: &World) -> BTreeMap<(String, String), String> {
    let mut all = world.units();
    all.retain(|(_, unit), _| unit != "castrum-agent.service");
    assert!(!all.is_empty());
    all
}

fn digest_of(path: &PathBuf) -> Digest {
    Digest::of(&fs::read(path).expect("a program"))
}
