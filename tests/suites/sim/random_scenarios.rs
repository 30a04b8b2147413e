//! Random scenarios violate no invariant, and each one is reproducible from its seed.

use castrum_tests::print_uncaptured;
use castrum_tests::simulation::{Counters, Scenario, run_scenario};

/// How many seeds `make test` runs, besides the regression seeds below.
const SEEDS: u64 = 25;
/// How many seeds `make test-soak` runs.
const SOAK_SEEDS: u64 = 300;

/// Seeds that cover cases that the seeds below `SEEDS` miss:
///
/// - a change that must be retried
/// - masters that die while others leave
/// - a manifest that cannot be published
/// - a master that dies during the first install
/// - a machine that is lost while observations are stale
/// - two runs with different observations
/// - nodes that rejoin
/// - two unreachable masters that must be removed
/// - rarely timed disk, clock and power faults
/// - a member that the provider does not list yet
/// - a master that is lost while it is being added
/// - a new master that is ready to be added while another master boots
/// - two runs that replace the same node
const REGRESSION_SEEDS: [u64; 33] = [
    239, 361, 401, 481, 535, 1074, 1353, 1489, 1509, 1952, 1971, 2147, 2318, 2576, 2692, 2875, 2896, 3299,
    3523, 3676, 3685, 8532, 8651, 16225, 60925, 61966, 62884, 62910, 64147, 68151, 68173, 69766, 73156,
];

#[test]
fn random_scenarios_violate_no_invariant() {
    let counters = assert_no_violations(0..SEEDS);
    assert!(counters.kills > 0 && counters.restarts > 0, "the scenarios injected too few faults: {counters}");
}

#[test]
fn regression_seeds_violate_no_invariant() {
    assert_no_violations(REGRESSION_SEEDS);
}

#[test]
#[ignore = "run by `make test-soak`"]
fn many_seeds_cover_every_fault_and_violate_no_invariant() {
    let counters = assert_no_violations((0..SOAK_SEEDS).chain(REGRESSION_SEEDS));
    assert!(
        counters.kills > 20 && counters.restarts > 500,
        "the scenarios injected too few faults: {counters}"
    );
    assert!(
        counters.retries > 0 && counters.batch_rollbacks > 0,
        "no change was rolled back and retried: {counters}"
    );
    assert_eq!(counters.faults.len(), 18, "some kind of fault never happened: {counters}");
}

/// Simulates one scenario for each seed, and returns the counts of their events.
fn assert_no_violations(seeds: impl IntoIterator<Item = u64>) -> Counters {
    let mut counters = Counters::default();
    let mut violations = Vec::new();
    for seed in seeds {
        let report = run_scenario(&Scenario::generate(seed));
        violations.extend(report.violations.first().map(|violation| (seed, violation.to_string())));
        counters.add(&report.counters);
    }
    print_uncaptured(&counters);
    let again = "to reproduce: cargo run -p castrum-tests --bin simulate -- --seed N";
    assert_eq!(violations, [], "{again}");
    counters
}

#[test]
fn scenarios_are_deterministic_for_each_seed() {
    for seed in [3, 8, 21] {
        let reports = [(); 2].map(|()| run_scenario(&Scenario::generate(seed)));
        assert_eq!(format!("{:?}", reports[0]), format!("{:?}", reports[1]));
        assert!(reports[0].events.len() > 50);
    }
    assert_ne!(run_scenario(&Scenario::generate(3)).events, run_scenario(&Scenario::generate(8)).events);
}

/// `make test-soak` injects bugs with the patches in `tests/suites/soak/mutants`.
/// Checking them here reveals at once when an edit to the code makes a patch stale.
#[test]
fn every_mutant_patch_applies() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/soak/mutants/run.sh");
    let output = std::process::Command::new(script).arg("--check").output().expect("the script starts");
    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}
