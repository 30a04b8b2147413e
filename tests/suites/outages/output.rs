//! Reads the output of `status` as an operator does in an outage.

use std::thread::sleep;
use std::time::Duration;

use castrum_tests::print_uncaptured;
use serde_json::Value;

use crate::world::{TestCluster, poll_until};

const TIMEOUT: Duration = Duration::from_mins(4);
/// The number of lines that must give the cause and the next command.
const FIRST_LINES: usize = 10;
/// Nodes notice a fault at different times. The output counts as settled if it is the same after this pause.
const SETTLE_PAUSE: Duration = Duration::from_secs(5);
const SETTLE_ATTEMPTS: usize = 4;

/// Waits until the first lines of `status` contain `text`, and compares their causes and commands with a snapshot.
#[track_caller]
pub(crate) fn assert_status_snapshot(world: &TestCluster, name: &str, text: &str) {
    let read = || {
        let output = status(world);
        let words: Vec<_> = output.lines().take(FIRST_LINES).flat_map(str::split_whitespace).collect();
        let has_text = words.join(" ").contains(text);
        if has_text { Ok(output) } else { Err(output) }
    };
    let mut output = poll_until(TIMEOUT, &format!("`{text}` in the first lines of `status`"), read);

    for _ in 0..SETTLE_ATTEMPTS {
        sleep(SETTLE_PAUSE);
        match read() {
            Ok(later) if summary(&later, text) != summary(&output, text) => output = later,
            _ => break,
        }
    }

    print_uncaptured(format!("`status` for {name}:\n{output}"));
    insta::with_settings!({ prepend_module_to_snapshot => false, omit_expression => true }, {
        insta::assert_snapshot!(name, summary(&output, text));
    });
}

/// The arguments after `castrum` in the first `next:` line of `status`.
pub(crate) fn suggested_command(world: &TestCluster) -> Option<Vec<String>> {
    let output = status(world);
    print_uncaptured(&output);

    let command = output.lines().find_map(|line| line.trim().strip_prefix("next: castrum "))?;
    Some(shlex::split(command).expect("a shell can parse the command"))
}

/// Fails with the problems that `status` reports, unless the cluster is healthy.
pub(crate) fn check_health(world: &TestCluster) -> Result<(), String> {
    let ran = world.start(&["status", "--output", "json"]).wait(TIMEOUT);
    let status: Value = serde_json::from_str(&ran.stdout).map_err(|_| ran.tail())?;

    match status["health"]["healthy"].as_bool() {
        Some(true) => Ok(()),
        Some(false) => Err(status["health"].to_string()),
        None => Err(ran.tail()),
    }
}

fn status(world: &TestCluster) -> String {
    let ran = world.start(&["status"]).wait(TIMEOUT);
    ran.stdout + &ran.stderr
}

/// Those of the first lines that have a cause, a command or `text`, without the parts that differ between runs.
fn summary(output: &str, text: &str) -> String {
    let lines =
        output.lines().take(FIRST_LINES).map(str::trim).filter_map(|line| match line.split_once(": ") {
            Some(("cause" | "next", _)) => Some(mask_numbers(line)),
            Some(("log", _)) => line.contains(text).then(|| format!("log: ... {} ...", mask_numbers(text))),
            _ => line.contains(text).then(|| mask_numbers(line)),
        });

    let mut lines: Vec<_> = lines.collect();
    lines.dedup();
    lines.join("\n")
}

/// Replaces addresses, times, counts, IDs and the numbers of nodes with `N`.
fn mask_numbers(line: &str) -> String {
    let words = line.split_whitespace().map(|word| {
        let Some(digit) = word.find(char::is_numeric) else { return word.to_owned() };
        let prefix = word[..digit].trim_end_matches(char::is_alphanumeric);
        let punctuation = word.rsplit(char::is_alphanumeric).next().unwrap_or_default();
        format!("{prefix}N{punctuation}")
    });

    let mut words: Vec<_> = words.collect();
    words.dedup();
    words.join(" ")
}

#[test]
fn summary_leaves_out_what_differs_between_runs() {
    let output = "cluster e2e\ncause: masters-2: member af31c at 10.20.0.11:2380 left 1m 5s ago\n  \
        log: 03:04:05 peer is inactive\n  affects: 9 components on 1 node\n  next: castrum node power on masters-2\n";
    let expected = "cause: masters-N: member N at N left N ago\nlog: ... inactive ...\nnext: castrum node power on masters-N";
    assert_eq!(summary(output, "inactive"), expected);
}
