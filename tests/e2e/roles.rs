//! Agents whose role changes get other machines for that, and go on with keys and changes afterwards.

use std::time::Duration;

use crate::world::{APPLY, SMALL, World, until};

/// The exit code of a safety guard.
const REFUSED: i32 = 24;

#[test]
fn a_private_agent_and_a_public_one_change_their_roles() {
    let world = World::new("roles", SMALL, "rollout: { minReady: 1s }\n");
    world.apply_well();
    assert_eq!(edge_of(&world, "public-1"), "ok");
    world.edit("public: { role: public-agent", "public: { role: agent");
    world.edit("agents: { role: agent", "agents: { role: public-agent");
    let ran = world.apply_well();
    eprintln!("the roles were changed in {:?}", ran.took);
    let steps = world.journal().last_steps();
    let at = |step: &str| steps.iter().position(|done| done == step).expect(step);
    assert!(at("end replacement of agents-1") < at("cordon public-1"), "somebody serves: {steps:#?}");
    until(Duration::from_mins(2), "the new public agent to answer", || match edge_of(&world, "agents-1") {
        said if said == "ok" => Ok(()),
        said => Err(said),
    });
    // The next certificates are for the roles that the nodes have by now.
    a_rotation_under_way_refuses_a_second_and_is_finished_by_an_apply(&world);
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "there was something left to do");
    world.destroy_well();
}

fn a_rotation_under_way_refuses_a_second_and_is_finished_by_an_apply(world: &World) {
    world.trust().begin_rotation().expect("begun");
    let ran = world.start(&["keys", "rotate", "--yes"]).wait(APPLY);
    assert_eq!(ran.code, REFUSED, "{}", ran.tail());
    assert!(
        ran.stderr.contains("under way already") && ran.stderr.contains("castrum apply"),
        "{}",
        ran.tail()
    );
    world.apply_well();
    let ended = world.trust().keys().expect("keys");
    assert_eq!((ended.authorities.len(), ended.rotated), (1, true));
}

/// What the way in for everybody says of itself on a node, as a master hears it.
fn edge_of(world: &World, node: &str) -> String {
    let url = format!("http://{}/.castrum/edge", world.address(node));
    let ask = format!(
        "import json, urllib.request as r; print(json.load(r.urlopen(\"{url}\", timeout=5))[\"status\"])"
    );
    world.try_on("masters-1", &format!("python3 -c '{ask}'")).stdout.trim().to_owned()
}
