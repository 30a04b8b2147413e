//! `cargo run -p castrum-tests --bin simulate -- --seed N | --seeds A..B [--bug NAME]`: plays lives and says what it finds.

use std::process::ExitCode;

use castrum_model::planted::{Bug, with};
use castrum_tests::simulation::{Script, Tally, live};

/// Single steps, which are told of a single life.
const INDENTED: &str = "    ";
const USAGE: &str = "usage: simulate --seed N | --seeds A..B [--bug NAME]";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let (words, bug) = match words.as_slice() {
        [words @ .., "--bug", name] => {
            (words, Some(Bug::ALL.into_iter().find(|bug| format!("{bug:?}") == *name)))
        }
        words => (words, None),
    };
    if bug == Some(None) {
        eprintln!("there is no such bug; there are {:?}", Bug::ALL);
        return ExitCode::from(64);
    }
    let seeds = match words {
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
    let alone = seeds.end - seeds.start == 1;
    let (mut tally, mut found) = (Tally::default(), 0);
    for seed in seeds {
        let script = Script::draw(seed);
        let life = bug.flatten().map_or_else(|| live(&script), |bug| with(bug, || live(&script)));
        tally.add(&life.tally);
        if alone {
            for happening in &life.happenings {
                println!("{} {} {:?}", happening.at.0, happening.node, happening.what);
            }
        }
        if alone || !life.findings.is_empty() {
            let lines = life.diary.iter().filter(|line| alone || !line.starts_with(INDENTED));
            lines.for_each(|line| println!("{line}"));
        }
        for finding in &life.findings {
            found += 1;
            println!("seed {seed}: {finding}");
        }
    }
    print!("{tally}");
    println!("{found} findings");
    if found == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
