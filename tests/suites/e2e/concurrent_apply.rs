//! Tests two concurrent `apply` runs. Either one is locked out or both succeed, and no resource is created
//! twice.

use std::fs;
use std::path::Path;
use std::time::Duration;

use castrum_provider::PowerState;

use super::killed::kill_when;
use super::{DESTROY, with_cleanup};
use crate::world::{APPLY_TIMEOUT, RunningProcess, SMALL, TestCluster, is_event, run_scenarios, setup};

/// Exit code of a run that finds the cluster locked.
const LOCKED: i32 = 12;
const STALE: i32 = 13;

pub(super) fn applies_in_one_directory_create_one_cluster(world: &TestCluster) {
    let both = [world.start(&["apply", "--yes"]), world.start(&["apply", "--yes"])];
    let ended = both.map(|apply| apply.wait(APPLY_TIMEOUT));
    let mut codes = [ended[0].code, ended[1].code];
    codes.sort_unstable();
    assert!(codes == [0, LOCKED] || codes == [0, 0], "{}\n{}", ended[0].tail(), ended[1].tail());
    assert_converged_without_duplicates(world);
}

#[test]
fn concurrent_applies_in_copied_directories_create_one_cluster() {
    let world = TestCluster::new("copies", SMALL, "");
    run_scenarios(
        "concurrent_apply",
        &world,
        &[setup("copied directories", &applies_in_copied_directories_succeed), DESTROY],
    );
}

fn applies_in_copied_directories_succeed(world: &TestCluster) {
    // Kill a run early, to get a lock file and a keyring but no machines.
    kill_when(world, "the run has started", |event| is_event(event, "run-started"));
    let copy = world.dir().join("copy");
    fs::create_dir_all(copy.join(".castrum")).expect("a directory");
    crate::world::write_example(&copy);
    for file in ["cluster.yaml", "castrum.lock", ".castrum/state.json", ".castrum/keyring"] {
        fs::copy(world.dir().join(file), copy.join(file)).expect("a copy");
    }

    let both = [apply_in(world, world.dir()), apply_in(world, &copy)];
    let ended = both.map(|apply| apply.wait(APPLY_TIMEOUT));
    for ran in &ended {
        assert_eq!(ran.code, 0, "{}\n{}", ended[0].tail(), ended[1].tail());
    }
    assert_converged_without_duplicates(world);
}

pub(super) fn run_with_stale_state_stops_when_it_has_started_the_master(world: &TestCluster) {
    let state = world.dir().join(".castrum/state.json");
    let earlier = fs::read(&state).expect("the state");
    world.run_ok(&["node", "cordon", "agents-1"]);
    let current = fs::read(&state).expect("the state");

    world.set_power(&["masters-1"], PowerState::Off);
    fs::write(&state, earlier).expect("written");
    let recover = || {
        let ran = world.apply();
        assert_eq!(ran.code, STALE, "{}", ran.tail());

        world.run_ok(&["state", "recover", "--yes"]);
        assert_eq!(fs::read(&state).expect("the state"), current);
    };
    with_cleanup(recover, || fs::write(&state, &current).expect("written"));
}

fn apply_in(world: &TestCluster, dir: &Path) -> RunningProcess {
    let mut command = world.castrum_in(dir);
    command.args(["apply", "--yes"]);
    RunningProcess::start(command, world.dir())
}

fn assert_converged_without_duplicates(world: &TestCluster) {
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    world.assert_no_duplicates();
    world.assert_converged();
}
