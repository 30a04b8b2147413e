//! Lives drawn from seeds: in none of them is there anything that must not be, and each can be lived again.

use std::sync::atomic::{AtomicUsize, Ordering};

use castrum_model::planted::{Bug, with};
use castrum_tests::simulation::{Script, Tally, live};
use castrum_tests::tell;

/// How many seeds `make test` runs, besides the regression seeds below.
const SEEDS: u64 = 25;
/// How many seeds `make test-soak` runs.
const SOAK_SEEDS: u64 = 300;

/// Others that show what those do not: a change that has to be asked for again, masters that die while others leave, a manifest that
/// cannot be given, a founder that dies before others have joined through it, a machine that is lost while its place shows the past,
/// two runs that see places differently, nodes that join anew, two silent masters that are to go, and disks, clocks and powers that
/// fail in rare moments; a member that its place does not show yet, a master that is lost while it is let in, a new one that is due
/// while another comes up, and two runs that replace one node.
const MORE: [u64; 33] = [
    239, 361, 401, 481, 535, 1074, 1353, 1489, 1509, 1952, 1971, 2147, 2318, 2576, 2692, 2875, 2896, 3299,
    3523, 3676, 3685, 8532, 8651, 16225, 60925, 61966, 62884, 62910, 64147, 68151, 68173, 69766, 73156,
];

#[test]
fn nothing_is_found_in_lives_in_which_everything_goes_wrong() {
    let tally = assert_no_violations(0..SEEDS);
    assert!(tally.deaths > 0 && tally.restarts > 0, "the scenarios injected too few faults: {tally}");
}

#[test]
fn regression_seeds_violate_no_invariant() {
    assert_no_violations(MORE);
}

#[test]
#[ignore = "run by `make test-soak`"]
fn many_seeds_cover_every_fault_and_violate_no_invariant() {
    let tally = assert_no_violations((0..SOAK_SEEDS).chain(MORE));
    assert!(tally.deaths > 20 && tally.restarts > 500, "the lives are too quiet: {tally}");
    assert!(tally.retries > 0 && tally.recalls > 0, "no change was ever taken back and tried again: {tally}");
    assert_eq!(tally.faults.len(), 18, "some kind of fault never happened: {tally}");
}

/// Simulates one scenario for each seed, and returns the counts of their events.
fn assert_no_violations(seeds: impl IntoIterator<Item = u64>) -> Tally {
    let mut tally = Tally::default();
    let mut found = Vec::new();
    for seed in seeds {
        let life = live(&Script::draw(seed));
        found.extend(life.findings.first().map(|finding| (seed, finding.to_string())));
        tally.add(&life.tally);
    }
    tell(&tally);
    let again = "to see one again: cargo run -p castrum-tests --bin simulate -- --seed N";
    assert_eq!(found, [], "{again}");
    tally
}

#[test]
fn the_same_seed_gives_the_same_life() {
    for seed in [3, 8, 21] {
        let lives = [(); 2].map(|()| live(&Script::draw(seed)));
        assert_eq!(format!("{:?}", lives[0]), format!("{:?}", lives[1]));
        assert!(lives[0].happenings.len() > 50);
    }
    assert_ne!(live(&Script::draw(3)).happenings, live(&Script::draw(8)).happenings);
}

/// A bug that is not found by then is not found.
const MOST: u64 = 10_000;

/// The life that a bug is looked for in first, where it takes many to show it. If it does not show there any more, the hunt goes on.
fn last_found_in(bug: Bug) -> u64 {
    match bug {
        Bug::FormerDropped | Bug::SuccessorEarly | Bug::TurnedOnceGiven => 4,
        Bug::OlderTaken | Bug::StartsTooEarly => 10,
        Bug::BatchOneMore => 13,
        Bug::PublicIgnored => 23,
        Bug::RemovedRuns => 25,
        Bug::DebtForgotten | Bug::RetriedForEver => 26,
        Bug::NoSecondLook => 28,
        Bug::TurnedUnheard => 53,
        Bug::VainAwaited => 54,
        Bug::WantUntold => 62,
        Bug::DeadLast => 93,
        _ => 0,
    }
}

#[test]
#[ignore = "run by `make test-soak`"]
fn every_planted_bug_is_found() {
    let next = AtomicUsize::new(0);
    let hunt = || {
        while let Some(bug) = Bug::ALL.get(next.fetch_add(1, Ordering::Relaxed)) {
            let found = (last_found_in(*bug)..MOST).find_map(|seed| {
                let script = Script::draw(seed);
                let life = with(*bug, || live(&script));
                // What is found without it as well says nothing of it.
                let finding = life.findings.first().filter(|_| live(&script).findings.is_empty())?;
                let finding = finding.to_string();
                assert!(with(*bug, || live(&script)) == life, "{bug:?}: life {seed} cannot be lived again");
                Some((seed, finding))
            });
            let (seed, finding) = found.unwrap_or_else(|| panic!("{bug:?} is not found in {MOST} lives"));
            tell(format!("{bug:?}: found in life {seed}: {}", finding.chars().take(160).collect::<String>()));
        }
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..2).map(|_| scope.spawn(hunt)).collect();
        for thread in threads {
            thread.join().expect("every bug is found");
        }
    });
    const { assert!(Bug::ALL.len() >= 20) };
}
