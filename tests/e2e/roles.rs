//! Changing an agent's role replaces its machine. Key rotation and `apply` must still work afterwards.

use std::time::Duration;

use crate::world::{APPLY_TIMEOUT, SMALL, TestCluster, poll_until};

/// Exit code of a command that a safety check refused.
const REFUSED: i32 = 24;

#[test]
fn private_and_public_agents_swap_roles() {
    let world = TestCluster::new("roles", SMALL, "rollout: { minReady: 1s }\n");
    world.apply_ok();
    assert_eq!(edge_status(&world, "public-1"), "ok");
    world.edit("public: { role: public-agent", "public: { role: agent");
    world.edit("agents: { role: agent", "agents: { role: public-agent");
    let ran = world.apply_ok();
    eprintln!("the roles were changed in {:?}", ran.took);
    let steps = world.journal().last_steps();
    let at = |step: &str| steps.iter().position(|done| done == step).expect(step);
    assert!(
        at("end replacement of agents-1") < at("cordon public-1"),
        "a public agent should be serving at all times: {steps:#?}"
    );
    poll_until(Duration::from_mins(2), "the new public agent to answer", || {
        match edge_status(&world, "agents-1") {
            message if message == "ok" => Ok(()),
            message => Err(message),
        }
    });
    // The rotated certificates must carry the nodes' new roles.
    assert_started_rotation_blocks_another_and_apply_finishes_it(&world);
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");
    world.destroy_ok();
}

fn assert_started_rotation_blocks_another_and_apply_finishes_it(world: &TestCluster) {
    world.trust().begin_rotation().expect("begun");
    let ran = world.start(&["keys", "rotate", "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, REFUSED, "{}", ran.tail());
    assert!(
        ran.stderr.contains("already in progress") && ran.stderr.contains("castrum apply"),
        "{}",
        ran.tail()
    );
    world.apply_ok();
    let ended = world.trust().keys().expect("keys");
    assert_eq!((ended.authorities.len(), ended.rotated), (1, true));
}

/// The status that the edge proxy on `node` reports, queried from a master.
fn edge_status(world: &TestCluster, node: &str) -> String {
    let url = format!("http://{}/.castrum/edge", world.address(node));
    let script = format!(
        "import json, urllib.request as r; print(json.load(r.urlopen(\"{url}\", timeout=5))[\"status\"])"
    );
    world.try_ssh("masters-1", &format!("python3 -c '{script}'")).stdout.trim().to_owned()
}
