//! A soak test on real nodes. After each random fault, the cluster must heal by itself or with the one command that
//! `status` prints. `make test-chaos` runs it.
//!
//! `CASTRUM_SEED` determines the faults and their durations, but not the timing of the nodes.

mod checks;
mod faults;

use std::iter::repeat_with;
use std::thread::sleep;
use std::time::{Duration, Instant};

use castrum_tests::simulation::rng::SeededRng;
use castrum_tests::{number_from_env, print_uncaptured};
use jiff::Timestamp;
use serde_json::json;

use crate::kubernetes::{apply, workloads};
use crate::outages::client::{Client, Traffic};
use crate::outages::output::suggested_command;
use crate::outages::{SETUP, await_healthy, cluster};
use crate::world::{
    APPLY_TIMEOUT, SETTLE_TIMEOUT, Scenario, TestCluster, poll_until, run_scenarios, scenario, teardown,
};
use faults::Fault;

/// One [`Fault::shuffled_deck`], so that every kind of fault occurs.
const DEFAULT_FAULTS: u64 = 15;
/// How long the cluster has to heal by itself, before the test runs the command that `status` prints.
const SELF_HEALING_TIMEOUT: Duration = Duration::from_mins(5);
/// The time before the first check, so that the health from before a fault does not count as a recovery.
const EFFECT_DELAY: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

#[test]
fn cluster_heals_after_random_faults() {
    const SCENARIOS: &[Scenario] =
        &[scenario("faults", &run_faults), teardown("destroy", &TestCluster::destroy_ok)];

    let world = cluster("chaos");
    // By default, a node refuses pods for five minutes after its disk was full.
    world.set("stack.settings.kubelet.config.evictionPressureTransitionPeriod", json!("30s"));
    run_scenarios("chaos", &world, &[SETUP, SCENARIOS].concat());
}

fn run_faults(world: &TestCluster) {
    let seed = number_from_env("CASTRUM_SEED").unwrap_or_else(|| Timestamp::now().as_second().unsigned_abs());
    let count = number_from_env("CASTRUM_FAULTS").unwrap_or(DEFAULT_FAULTS);
    print_uncaptured(format!("chaos: CASTRUM_SEED={seed} CASTRUM_FAULTS={count}"));

    let mut rng = SeededRng::new(seed);
    let faults = repeat_with(|| Fault::shuffled_deck(&mut rng, world.nodes())).flatten();
    let mut all_traffic = Vec::new();
    for (number, fault) in (1..=count).zip(faults) {
        // A repair may have replaced a machine, and its disk with it.
        world.attach_data_disks();
        await_healthy(world);
        // Attaching a disk restarts the node, and `status` does not wait for the app's pods.
        workloads::await_ingress(world);

        print_uncaptured(format!("chaos: seed {seed}, fault {number} at {:.0}: {fault:?}", Timestamp::now()));
        all_traffic.push(survive(world, &fault));
    }

    // A fault could also lose the writes of earlier clients.
    for traffic in all_traffic {
        traffic.assert_no_write_lost(world);
    }
}

fn survive(world: &TestCluster, fault: &Fault) -> Traffic {
    let client = Client::start(world);
    client.await_write();

    fault.inject(world);
    let ended = Instant::now();
    let how = heal(world, &client);
    print_uncaptured(format!("chaos: healed {how} within {:.0?}", ended.elapsed()));

    let job = format!("probe-{}", Timestamp::now().as_second());
    workloads::assert_service_answers(world, &job);
    world.kubectl(&["delete", "job", &job]);
    poll_until(workloads::CHANGE_TIMEOUT, "etcd's members to agree", || checks::etcd_hashes_agree(world));

    // A cluster can be healthy with half of a change. The next `apply` must complete it.
    if matches!(fault, Fault::KilledApply { .. }) {
        apply(world);
    }

    let traffic = client.stop();
    traffic.assert_no_write_lost(world);
    traffic
}

/// Waits until the cluster works, and describes how it healed.
fn heal(world: &TestCluster, client: &Client) -> String {
    let started = Instant::now();
    sleep(EFFECT_DELAY);

    let problem = loop {
        match checks::cluster_works(world, client) {
            Ok(()) => return "by itself".to_owned(),
            Err(problem) if started.elapsed() > SELF_HEALING_TIMEOUT => break problem,
            Err(_) => sleep(CHECK_INTERVAL),
        }
    };
    print_uncaptured(format!("chaos: not healed after {SELF_HEALING_TIMEOUT:?}: {problem}"));

    let command =
        suggested_command(world).expect("`status` names a command for a cluster that does not heal");
    let mut args: Vec<_> = command.iter().map(String::as_str).collect();
    if asks_for_approval(&args) {
        args.push("--yes");
    }
    let ran = world.start(&args).wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "the suggested command failed\n{}", ran.tail());

    let how = format!("with `castrum {}`", command.join(" "));
    poll_until(SETTLE_TIMEOUT, &format!("the cluster to heal {how}"), || {
        checks::cluster_works(world, client)
    });
    how
}

fn asks_for_approval(args: &[&str]) -> bool {
    let root = castrum::command();
    let command = args.iter().fold(&root, |command, word| command.find_subcommand(word).unwrap_or(command));
    !args.contains(&"--yes") && command.get_arguments().any(|argument| argument.get_long() == Some("yes"))
}
