//! A node that stops in the middle of an apply holds up nobody, and is finished when it goes on.

use std::time::Duration;

use castrum_engine::state::Project;
use castrum_model::names::NodeName;
use castrum_planner::event::What;
use castrum_provider::PowerState;

use crate::world::{APPLY, LARGE, Running, World, of_step};

/// All others must boot within the time that the frozen ones are waited for, which takes them half a minute on a busy machine.
/// It is longer than the 90 s that systemd waits for what it has begun.
const BOOT: &str = "timeouts: { boot: 92s }\n";
const SILENCE: &str = "timeouts: { heartbeat: 15s }\n";
/// The exit code of a cluster that can be used, with something set aside.
const PARTIAL: i32 = 30;

#[test]
fn an_agent_and_a_master_frozen_at_their_boot_are_set_aside_and_finished_when_they_thaw() {
    let (world, frozen) = (World::new("frozen-at-boot", LARGE, BOOT), ["agents-1", "masters-2"]);
    let mut apply = world.follow(&["apply", "--yes"]);
    for _ in frozen {
        let made = apply.find("a machine that is to freeze", |event| {
            frozen
                .into_iter()
                .find(|node| of_step(event, "step-done", &format!("ensure here/machine/{node}")))
        });
        world.set_power(&[made], PowerState::Paused);
    }
    hold_up_nobody(&world, apply.run, &frozen);
}

#[test]
fn a_master_frozen_half_way_learns_what_was_published_meanwhile() {
    let world = World::new("frozen-half-way", LARGE, SILENCE);
    let mut apply = world.follow(&["apply", "--yes"]);
    apply.reach("the last founder", |event| of_step(event, "step-done", "found overlay"));
    let lock = Project::of(&world.blueprint()).read_lock().expect("a lock file").expect("it is there");
    let founders: Vec<&str> = lock.state.bootstrap_nodes().values().map(NodeName::as_str).collect();
    let mut masters = world.nodes().iter().filter(|node| node.starts_with("masters-"));
    let frozen =
        masters.rfind(|node| !founders.contains(&node.as_str())).expect("not all masters are founders");
    world.set_power(&[frozen], PowerState::Paused);
    hold_up_nobody(&world, apply.run, &[frozen]);
}

/// The apply ends without the frozen nodes, and the next one finishes them when they go on.
fn hold_up_nobody(world: &World, apply: Running, frozen: &[&str]) {
    let ran = apply.wait(APPLY);
    assert_eq!(ran.code, PARTIAL, "{}", ran.tail());
    eprintln!("partial after {:?}", ran.took);
    let debt = debt_of(world);
    for (subject, reason) in &debt {
        assert!(frozen.iter().any(|node| subject.contains(node)) && !reason.is_empty(), "{debt:?}");
    }
    for node in frozen {
        assert!(debt.iter().any(|(subject, _)| subject.contains(node)), "{node} is not owed: {debt:?}");
        assert!(ran.stderr.contains(node) || ran.stdout.contains(node), "it is not shown\n{}", ran.tail());
    }
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    let others: Vec<&str> = nodes.iter().copied().filter(|node| !frozen.contains(node)).collect();
    world.await_healthy(Duration::from_mins(2), &others, |_| true);

    world.set_power(frozen, PowerState::On);
    eprintln!("whole after {:?}", world.apply_well().took);
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    world.assert_nothing_double();
    world.destroy_well();
}

fn debt_of(world: &World) -> Vec<(String, String)> {
    let journal = world.journal();
    let Some(What::RunFinished { debt, .. }) = journal.last_run().last().map(|event| &event.what) else {
        panic!("the run did not say how it ended");
    };
    debt.iter().map(|debt| (debt.subject.to_string(), debt.reason.to_string())).collect()
}
