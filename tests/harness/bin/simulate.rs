//! `cargo run -p castrum-tests --bin simulate -- --seed N | --seeds A..B [--fail-fast]`: runs random
//! scenarios and prints invariant violations.

use std::process::ExitCode;

use castrum_tests::simulation::{Counters, Scenario, run_scenario};

/// The prefix of detailed log lines, which are printed only for a single seed.
const INDENTED: &str = "    ";
const USAGE: &str = "usage: simulate --seed N | --seeds A..B [--fail-fast]";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let fail_fast = args.last() == Some(&"--fail-fast");
    let args = &args[..args.len() - usize::from(fail_fast)];
    let seeds = match args {
        ["--seed", seed] => seed.parse().ok().map(|seed: u64| seed..seed + 1),
        ["--seeds", range] => {
            range.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?))
        }
        _ => None,
    };
    let Some(seeds) = seeds else {
        eprintln!("{USAGE}");
        return ExitCode::from(64);
    };
    let single_seed = seeds.end - seeds.start == 1;
    let mut counters = Counters::default();
    let mut violation_count = 0;
    for seed in seeds {
        let scenario = Scenario::generate(seed);
        let report = run_scenario(&scenario);
        counters.add(&report.counters);
        if single_seed {
            for event in &report.events {
                println!("{} {} {:?}", event.at.0, event.node, event.kind);
            }
        }
        if single_seed || !report.violations.is_empty() {
            let lines = report.log.iter().filter(|line| single_seed || !line.starts_with(INDENTED));
            lines.for_each(|line| println!("{line}"));
        }
        for violation in &report.violations {
            violation_count += 1;
            println!("seed {seed}: {violation}");
        }
        if fail_fast && violation_count > 0 {
            break;
        }
    }
    print!("{counters}");
    println!("{violation_count} violations");
    if violation_count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
