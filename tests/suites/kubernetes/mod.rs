//! Tests the `kubernetes` stack on `local` nodes. A cluster is expensive, so each test runs many steps on one.

mod basics;
mod controllers;
mod health;
mod hosts;
pub(crate) mod http;
mod operations;
mod rollback;
mod single;
mod tenants;
mod upgrade;
pub(crate) mod workloads;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Instant;

use castrum_tests::print_uncaptured;

use crate::world::{RunOutput, SETTLE_TIMEOUT, TestCluster, poll_until};

/// A named part of a test. Each step starts from the cluster that the previous one left.
pub(crate) type Step = (&'static str, fn(&TestCluster));

/// Runs the steps in order and prints their durations. After a failure, prints the state of the cluster.
pub(crate) fn run_steps(test: &str, world: &TestCluster, steps: &[Step]) {
    let skipped = std::env::var("CASTRUM_SKIP_STEPS").unwrap_or_default();
    for (name, step) in steps {
        if skipped.split(',').any(|skipped| skipped == *name) {
            print_uncaptured(format!("{test}: {name} SKIPPED"));
            continue;
        }

        let started = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(|| step(world)));
        let outcome = if result.is_ok() { "took" } else { "FAILED after" };
        print_uncaptured(format!("{test}: {name} {outcome} {:.0?}", started.elapsed()));
        if let Err(panic) = result {
            for kinds in ["nodes,pods,persistentvolumes,endpointslices", "events"] {
                let args = ["get", kinds, "--all-namespaces", "--output=wide", "--request-timeout=20s"];
                eprintln!("{}", world.try_kubectl(&args).unwrap_or_else(|error| error));
            }
            resume_unwind(panic);
        }
    }
}

/// Like `run_steps`, for steps that do not depend on each other. A failure does not hide the later ones.
pub(crate) fn run_independent_steps(test: &str, world: &TestCluster, steps: &[Step]) {
    let fails = |step: &&Step| catch_unwind(AssertUnwindSafe(|| run_steps(test, world, &[**step]))).is_err();
    let failed: Vec<_> = steps.iter().filter(fails).map(|(name, _)| name).collect();
    assert!(failed.is_empty(), "these steps failed: {failed:?}");
}

pub(crate) fn apply(world: &TestCluster) {
    world.run_ok(&["apply", "--yes"]);
}

pub(crate) fn second_apply_changes_nothing(world: &TestCluster) {
    let before = world.units();
    apply(world);
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second apply changed something");
    assert_eq!(world.units(), before, "a second apply restarted something");
}

/// Waits until there are exactly `count` Nodes, and all are Ready and not cordoned.
#[track_caller]
pub(crate) fn await_ready_nodes(world: &TestCluster, count: usize) {
    world.await_kubectl(&["get", "nodes", "--no-headers"], |table| {
        table.lines().map(|row| row.split_whitespace().nth(1)).eq(vec![Some("Ready"); count])
    });
}

/// Whether a command printed `text`, perhaps wrapped over several lines.
pub(crate) fn printed(ran: &RunOutput, text: &str) -> bool {
    [&ran.stdout, &ran.stderr]
        .iter()
        .any(|output| output.split_whitespace().collect::<Vec<_>>().join(" ").contains(text))
}

#[track_caller]
pub(crate) fn await_log_line(world: &TestCluster, filters: &[&str], text: &str) {
    let args = [&["logs", "--grep", text], filters].concat();
    poll_until(SETTLE_TIMEOUT, &format!("`{text}` in the collected logs"), || {
        let ran = world.run_ok(&args);
        if ran.stdout.contains(text) { Ok(()) } else { Err(ran.tail()) }
    });
}
