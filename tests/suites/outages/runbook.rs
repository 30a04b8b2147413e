//! Reads commands from `docs/runbooks.md`, so that the tests run what an operator would.

use std::collections::BTreeSet;

use crate::world::{APPLY_TIMEOUT, TestCluster};

const PAGE: &str = include_str!("../../../docs/runbooks.md");

/// Runs the commands of the alert's first block, which need no approval. Each must succeed.
pub(crate) fn run(world: &TestCluster, alert: &str, node: &str) {
    run_block(world, alert, 0, node);
}

/// Runs the commands of the alert's block with this `index`, from 0. Each must succeed.
pub(super) fn run_block(world: &TestCluster, alert: &str, index: usize, node: &str) {
    for line in block(alert, index).lines() {
        run_line(world, line, node);
    }
}

/// Runs the first blocks of all alerts other than `skipped`, and each distinct command once.
pub(super) fn run_others(world: &TestCluster, skipped: &str, node: &str) {
    let alerts = PAGE.lines().filter_map(|line| line.strip_prefix("## ")).filter(|alert| *alert != skipped);

    let mut seen = BTreeSet::new();
    for line in alerts.flat_map(|alert| block(alert, 0).lines()) {
        if seen.insert(line) {
            run_line(world, line, node);
        }
    }
}

/// `status` has done its work also if it finds a fault.
fn run_line(world: &TestCluster, line: &str, node: &str) {
    let ran = world.start(&arguments(&line.replace("NODE", node))).wait(APPLY_TIMEOUT);
    let has_found_fault = line.starts_with("castrum status") && matches!(ran.code, 22 | 25);
    assert!(ran.code == 0 || has_found_fault, "`{line}` failed\n{}", ran.tail());
}

/// The arguments of the command in the alert's second block, followed by `--yes`.
pub(crate) fn approved_repair(alert: &str) -> Vec<&'static str> {
    [arguments(block(alert, 1)), vec!["--yes"]].concat()
}

fn block(alert: &str, index: usize) -> &'static str {
    let section = PAGE.split("\n## ").find(|section| section.lines().next() == Some(alert));
    let block = section.and_then(|section| section.split("```sh\n").nth(index + 1)?.split("```").next());
    block.unwrap_or_else(|| panic!("the runbook of {alert} has no block {index}"))
}

fn arguments(line: &str) -> Vec<&str> {
    line.strip_prefix("castrum ").expect("a command of the CLI").split_whitespace().collect()
}
