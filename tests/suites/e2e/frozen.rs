//! A node that freezes during `apply` must not block other nodes, and the next `apply` completes it once it
//! resumes.

use std::time::Duration;

use castrum_planner::event::EventKind;
use castrum_provider::PowerState;

use super::{with_cleanup, with_edit};
use crate::world::{APPLY_TIMEOUT, RunningProcess, TestCluster, is_component_phase, is_step_event};

/// The boot timeout. The other nodes must boot within it, which takes 30 s on a busy machine. It also exceeds
/// systemd's 90 s start timeout.
const BOOT_TIMEOUT: &str = "boot: 92s";
/// Exit code for a usable cluster in which some nodes or components failed.
const PARTIAL: i32 = 30;

/// Creates the cluster. Its blueprint must set no timeouts.
pub(super) fn nodes_frozen_at_boot_are_skipped(world: &TestCluster) {
    with_edit(world, "stack:", &format!("timeouts: {{ {BOOT_TIMEOUT} }}\nstack:"), || {
        let frozen = ["agents-1", "masters-2"];
        let mut apply = world.follow(&["apply", "--yes"]);
        for _ in frozen {
            let created = apply.find("agents-1 or masters-2 to be created", |event| {
                frozen
                    .into_iter()
                    .find(|node| is_step_event(event, "step-done", &format!("ensure here/machine/{node}")))
            });
            world.set_power(&[created], PowerState::Paused);
        }
        assert_frozen_nodes_are_skipped(world, apply.run, &frozen);
    });
}

/// Creates the cluster. The run waits for the heartbeat timeout of the blueprint.
pub(super) fn frozen_master_catches_up_on_manifests(world: &TestCluster) {
    let mut apply = world.follow(&["apply", "--yes"]);
    apply.wait_for_event("etcd to become healthy", |event| is_component_phase(event, "etcd", "healthy"));
    let frozen = "masters-3";
    world.set_power(&[frozen], PowerState::Paused);
    assert_frozen_nodes_are_skipped(world, apply.run, &[frozen]);
}

/// Asserts that `apply` finishes without the frozen nodes, and that the next `apply` completes them after
/// they resume.
fn assert_frozen_nodes_are_skipped(world: &TestCluster, apply: RunningProcess, frozen: &[&str]) {
    with_cleanup(
        || assert_only_frozen_nodes_fail(world, apply, frozen),
        || world.set_power(frozen, PowerState::On),
    );

    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    eprintln!("complete after {:?}", world.apply_ok().took);
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    world.assert_no_duplicates();
}

fn assert_only_frozen_nodes_fail(world: &TestCluster, apply: RunningProcess, frozen: &[&str]) {
    let ran = apply.wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, PARTIAL, "{}", ran.tail());
    eprintln!("partial after {:?}", ran.took);

    let failures = last_run_failures(world);
    for (subject, reason) in &failures {
        assert!(frozen.iter().any(|node| subject.contains(node)) && !reason.is_empty(), "{failures:?}");
    }
    for node in frozen {
        assert!(
            failures.iter().any(|(subject, _)| subject.contains(node)),
            "{node} is not reported as failed: {failures:?}"
        );
        assert!(
            ran.stderr.contains(node) || ran.stdout.contains(node),
            "the output does not name the frozen node\n{}",
            ran.tail()
        );
    }

    let others: Vec<&str> =
        world.nodes().iter().map(String::as_str).filter(|node| !frozen.contains(node)).collect();
    world.await_healthy(Duration::from_mins(2), &others, |_| true);
}

fn last_run_failures(world: &TestCluster) -> Vec<(String, String)> {
    let journal = world.journal();
    let Some(EventKind::RunFinished { failures, .. }) = journal.last_run().last().map(|event| &event.kind)
    else {
        panic!("the journal does not end with `run-finished`");
    };
    failures.iter().map(|failure| (failure.subject.to_string(), failure.reason.to_string())).collect()
}
