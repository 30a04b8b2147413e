//! Changing an agent's role replaces its machine. Key rotation and `apply` must still work afterwards.

use crate::world::{APPLY_TIMEOUT, TestCluster};

/// Exit code of a command that a safety check refused.
const REFUSED: i32 = 24;

/// The page of the stack must show the role of its node.
pub(super) fn private_and_public_agents_swap_roles(world: &TestCluster) {
    assert_eq!(world.page("public-1"), "public-agent from public-1");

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
    assert_eq!(world.page("agents-1"), "public-agent from agents-1");
}

/// The rotated certificates must carry the nodes' new roles.
pub(super) fn started_rotation_blocks_another_and_apply_finishes_it(world: &TestCluster) {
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
    world.assert_converged();
}
