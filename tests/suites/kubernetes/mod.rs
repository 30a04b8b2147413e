//! Tests the `kubernetes` stack on `local` nodes. A cluster is expensive, so each test runs many steps on one.

mod basics;
mod commands;
mod controllers;
pub(crate) mod forgery;
mod health;
mod hosts;
pub(crate) mod http;
mod operations;
mod release_records;
mod rollback;
mod single;
mod tenants;
mod upgrade;
pub(crate) mod workloads;

use crate::world::{RunOutput, SETTLE_TIMEOUT, TestCluster, poll_until, run_scenarios, scenario};

/// The `nft` program on a node.
pub(crate) const NFT: &str = "/opt/castrum/active/netfilter/config/nft";

/// The name and the function of a scenario, for a list whose scenarios are all of one kind.
pub(crate) type Step = (&'static str, fn(&TestCluster));

/// Runs scenarios of which none needs another.
pub(crate) fn run_independent_steps(label: &str, world: &TestCluster, steps: &[Step]) {
    let scenarios: Vec<_> = steps.iter().map(|(name, run)| scenario(name, run)).collect();
    run_scenarios(label, world, &scenarios);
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
pub(crate) fn assert_printed(ran: &RunOutput, texts: &[&str]) {
    for text in texts {
        assert!(printed(ran, text), "`{text}` is missing\n{}", ran.tail());
    }
}

#[track_caller]
pub(crate) fn await_log_line(world: &TestCluster, filters: &[&str], text: &str) {
    let args = [&["logs", "--grep", text], filters].concat();
    poll_until(SETTLE_TIMEOUT, &format!("`{text}` in the collected logs"), || {
        let ran = world.run_ok(&args);
        if ran.stdout.contains(text) { Ok(()) } else { Err(ran.tail()) }
    });
}
