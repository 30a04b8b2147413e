//! Runs the named scenarios of a test on its cluster. `ONLY=TEST/SCENARIO` selects one, as `docs/testing.md` describes.

use std::collections::BTreeSet;
use std::env;
use std::fs::File;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use castrum_tests::print_uncaptured;

use super::{TestCluster, reused_project};

/// A named part of a test. It starts from the cluster that the earlier scenarios left.
#[derive(Clone, Copy)]
pub struct Scenario<'a> {
    name: &'a str,
    kind: Kind,
    needs: &'a [&'a str],
    run: &'a dyn Fn(&TestCluster),
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Setup,
    Ordinary,
    Teardown,
}

/// A scenario that all later ones need.
pub const fn setup<'a>(name: &'a str, run: &'a dyn Fn(&TestCluster)) -> Scenario<'a> {
    Scenario { name, kind: Kind::Setup, needs: &[], run }
}

/// A scenario that needs only the setups before it.
pub const fn scenario<'a>(name: &'a str, run: &'a dyn Fn(&TestCluster)) -> Scenario<'a> {
    Scenario { name, kind: Kind::Ordinary, needs: &[], run }
}

/// A scenario that deletes the cluster. It does not run after a failure, so that the cluster can be examined.
pub const fn teardown<'a>(name: &'a str, run: &'a dyn Fn(&TestCluster)) -> Scenario<'a> {
    Scenario { name, kind: Kind::Teardown, needs: &[], run }
}

impl<'a> Scenario<'a> {
    /// Names the earlier scenarios whose effects this one uses.
    pub const fn needs(self, needs: &'a [&'a str]) -> Self {
        Self { needs, ..self }
    }

    fn depends_on(&self, earlier: &Self) -> bool {
        earlier.kind == Kind::Setup || self.needs.contains(&earlier.name)
    }
}

/// Runs the selected scenarios in order, and prints each result after `label`. Panics at the end if any has failed.
pub fn run_scenarios(label: &str, world: &TestCluster, scenarios: &[Scenario]) {
    assert_needs_come_first(scenarios);

    let selection = select(scenarios, &world.test, &env::var("ONLY").unwrap_or_default());
    record_matches(&selection.matched_entries);
    if selection.indexes.is_empty() {
        let names: Vec<_> = scenarios.iter().map(|scenario| slug(scenario.name)).collect();
        print_uncaptured(format!("{label}: ONLY names none of the scenarios {}", names.join(", ")));
    }

    let is_new_cluster = reused_project().is_none();
    let selected = selection.indexes.iter().map(|index| &scenarios[*index]);
    let selected = selected.filter(|scenario| is_new_cluster || scenario.kind == Kind::Ordinary);
    let report = run_in_order(selected, |scenario| attempt(label, world, scenario));
    for (name, cause) in report.not_run {
        print_uncaptured(format!("{label}/{}: NOT RUN, because {} did not pass", slug(name), slug(cause)));
    }

    let failed: Vec<_> = report.failed.iter().map(|name| format!("{}/{}", world.test, slug(name))).collect();
    assert!(failed.is_empty(), "scenarios failed; repeat them with ONLY={}", failed.join(","));
}

fn assert_needs_come_first(scenarios: &[Scenario]) {
    for (index, scenario) in scenarios.iter().enumerate() {
        for need in scenario.needs {
            let is_earlier = scenarios[..index].iter().any(|earlier| earlier.name == *need);
            assert!(is_earlier, "`{}` needs `{need}`, which is not an earlier scenario", scenario.name);
        }
    }
}

/// The form of a name for `ONLY`: `Job, DNS and Service` becomes `job-dns-and-service`.
fn slug(name: &str) -> String {
    let words = name.split(|letter: char| !letter.is_alphanumeric()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-").to_lowercase()
}

#[derive(Default)]
struct Selection {
    /// The requested scenarios, and all that they need.
    indexes: BTreeSet<usize>,
    matched_entries: BTreeSet<String>,
}

fn select(scenarios: &[Scenario], test: &str, only: &str) -> Selection {
    let mut selection = Selection::default();

    for (index, scenario) in scenarios.iter().enumerate().rev() {
        let matches = |entry: &&str| match entry.split_once('/') {
            Some((part, name)) => test.contains(part) && slug(name) == slug(scenario.name),
            None => test.contains(entry),
        };
        let entries: Vec<_> = only.split(',').filter(matches).map(str::to_owned).collect();
        let is_needed = selection.indexes.iter().any(|later| scenarios[*later].depends_on(scenario));

        if is_needed || !entries.is_empty() {
            selection.indexes.insert(index);
            selection.matched_entries.extend(entries);
        }
    }
    selection
}

/// `tests/scripts/suite.sh` fails if an entry of `ONLY` is missing from this file.
fn record_matches(entries: &BTreeSet<String>) {
    let Some(path) = env::var_os("CASTRUM_MATCHED") else { return };

    let mut file = File::options().append(true).open(path).expect("the suite has created the file");
    for entry in entries {
        file.write_all(format!("{entry}\n").as_bytes()).expect("the file is written");
    }
}

#[derive(Default)]
struct Report<'a> {
    failed: Vec<&'a str>,
    /// Each scenario that was left out, and the earlier one that did not pass.
    not_run: Vec<(&'a str, &'a str)>,
}

fn run_in_order<'a>(
    scenarios: impl IntoIterator<Item = &'a Scenario<'a>>,
    mut passes: impl FnMut(&Scenario) -> bool,
) -> Report<'a> {
    let mut report = Report::default();
    let mut not_passed: Vec<&Scenario> = Vec::new();

    for scenario in scenarios {
        let cause =
            not_passed.iter().find(|earlier| scenario.kind == Kind::Teardown || scenario.depends_on(earlier));

        if let Some(cause) = cause {
            report.not_run.push((scenario.name, cause.name));
            not_passed.push(scenario);
        } else if !passes(scenario) {
            report.failed.push(scenario.name);
            not_passed.push(scenario);
        }
    }
    report
}

/// Returns whether the scenario passed. After a failure, prints the cluster's state before later scenarios change it.
fn attempt(label: &str, world: &TestCluster, scenario: &Scenario) -> bool {
    let started = Instant::now();
    let result = catch_unwind(AssertUnwindSafe(|| (scenario.run)(world)));
    let passed = result.is_ok();

    let outcome = if passed { "passed in" } else { "FAILED after" };
    print_uncaptured(format!("{label}/{}: {outcome} {:.0?}", slug(scenario.name), started.elapsed()));

    if let Err(panic) = result {
        // The captured output appears only when the whole suite has ended, which can take an hour.
        let message = panic.downcast_ref::<String>().map_or("", String::as_str);
        for line in message.lines().take(5) {
            print_uncaptured(format!("    {line:.200}"));
        }

        world.print_logs();
        for kinds in ["nodes,pods,persistentvolumes,endpointslices", "events"] {
            let args = ["get", kinds, "--all-namespaces", "--output=wide", "--request-timeout=20s"];
            eprintln!("{}", world.try_kubectl(&args).unwrap_or_else(|error| error));
        }
    }
    passed
}

mod tests {
    use super::{Scenario, run_in_order, scenario, select, setup, teardown};

    const SCENARIOS: &[Scenario] = &[
        setup("apply", &|_| ()),
        scenario("deploy", &|_| ()),
        scenario("write", &|_| ()).needs(&["deploy"]),
        scenario("Job, DNS", &|_| ()),
        scenario("read", &|_| ()).needs(&["write"]),
        teardown("destroy", &|_| ()),
    ];

    #[test]
    fn only_selects_scenarios_with_their_needs() {
        let selected = |only| Vec::from_iter(select(SCENARIOS, "shop::works", only).indexes);

        assert_eq!(selected(""), [0, 1, 2, 3, 4, 5]);
        assert_eq!(selected("shop/read,works"), [0, 1, 2, 3, 4, 5]);
        assert_eq!(selected("shop/read"), [0, 1, 2, 4]);
        assert_eq!(selected("bank,bank/read,shop/job-dns"), [0, 3]);
    }

    #[test]
    fn mistyped_scenario_is_not_matched() {
        let selection = select(SCENARIOS, "shop::works", "shop/rea,shop/write");
        assert_eq!(Vec::from_iter(selection.matched_entries), ["shop/write"]);
    }

    #[test]
    fn failure_stops_only_its_dependents() {
        let report = run_in_order(SCENARIOS, |scenario| scenario.name == "apply");

        assert_eq!(report.failed, ["deploy", "Job, DNS"]);
        assert_eq!(report.not_run, [("write", "deploy"), ("read", "write"), ("destroy", "deploy")]);
    }
}
