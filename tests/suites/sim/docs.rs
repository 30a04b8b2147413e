//! Checks the documentation against the code: commands, links, paths, test names and reference pages.

mod reference;
mod serde_types;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use castrum::view::condition::WaitCondition;
use castrum::view::get::ListKind;

use crate::markdown::{
    code_spans, commands, defines_test, entries, files, links, named_tests, read, root, shell_words,
};

/// A code span that starts with one of these is a repository path.
const PATH_PREFIXES: [&str; 7] =
    [".ci/", "blueprints/", "docs/", "installer/", "node-agent/", "providers/", "tests/"];

/// The path and text of every Markdown file in the root directory and under `docs/`.
fn documents() -> Vec<(PathBuf, String)> {
    let paths = [files(&root(), "md", 0), files(&root().join("docs"), "md", usize::MAX)].concat();
    assert!(paths.len() > 10, "{paths:?}");
    paths.iter().map(|path| (path.clone(), read(path))).collect()
}

/// Whether the CLI accepts a command line. A command that is only mentioned in prose may omit arguments.
fn parses(line: &str, in_prose: bool) -> bool {
    let matches = match castrum::command().try_get_matches_from(shell_words(line)) {
        Ok(matches) => matches,
        // Accept `--help` and `--version`, which clap returns as errors for standard output.
        Err(error) => {
            return !error.use_stderr() || (in_prose && format!("{:?}", error.kind()).contains("Missing"));
        }
    };
    let Some((command, arguments)) = matches.subcommand() else { return true };
    let value = |name: &str| arguments.get_one::<String>(name).cloned().unwrap_or_default();
    match command {
        "get" => value("kind").parse::<ListKind>().is_ok(),
        "wait-for" => value("condition").parse::<WaitCondition>().is_ok(),
        _ => true,
    }
}

#[test]
fn castrum_commands_in_the_docs_are_accepted_by_the_cli() {
    let mut count = 0;
    let mut invalid = Vec::new();
    for (path, text) in documents() {
        let blocks = commands(&text);
        count += blocks.len();
        let in_blocks = blocks.iter().map(String::as_str).filter(|line| !parses(line, false));
        let in_prose = code_spans(&text).filter(|span| span.starts_with("castrum ") && !parses(span, true));
        invalid.extend(in_blocks.chain(in_prose).map(|line| format!("{}: {line}", path.display())));
    }
    assert!(count > 10, "only {count} commands were found");
    assert!(invalid.is_empty(), "{invalid:#?}");
    for line in ["castrum x", "castrum plan --x", "castrum get x", "castrum wait-for x"] {
        assert!(!parses(line, true), "{line}");
    }
}

#[test]
fn links_paths_and_named_tests_exist() {
    let mut missing = Vec::new();
    for (path, text) in documents() {
        let dir = path.parent().expect("a file has a directory");
        let mut report = |target: &str| missing.push(format!("{}: {target}", path.display()));
        for link in links(&text) {
            if !dir.join(link).exists() {
                report(link);
            }
        }
        for span in code_spans(&text).filter(|span| !span.contains([' ', '*', '<', '{', '$', ':'])) {
            if PATH_PREFIXES.iter().any(|prefix| span.starts_with(prefix)) && !root().join(span).exists() {
                report(span);
            }
        }
        for (file, test) in named_tests(&text) {
            if !fs::read_to_string(root().join(file)).is_ok_and(|source| defines_test(&source, test)) {
                report(&format!("{file}::{test}"));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
    assert_eq!(links("[a](b/c.md#d) [e](https://x) [f](#g)"), ["b/c.md"]);
    let source = "#[test]\nfn a() {\n}\n\nfn b() {\n}\n";
    assert!(defines_test(source, "a") && !defines_test(source, "b"));
}

#[test]
fn every_invariant_and_requirement_names_a_test() {
    for (path, heading) in
        [("ARCHITECTURE.md", "## Invariants"), ("docs/extending/provider-contract.md", "## Requirements")]
    {
        let claims = entries(&read(path), heading);
        assert!(claims.len() > 8, "{path}: {claims:#?}");
        let untested: Vec<_> = claims.iter().filter(|claim| named_tests(claim).is_empty()).collect();
        assert!(untested.is_empty(), "{path}: {untested:#?}");
    }
}

#[test]
fn every_alert_links_to_its_runbook_and_every_runbook_has_an_alert() {
    let rules = read("blueprints/stacks/kubernetes/observability/prometheus/default-rules.yaml.hbs");
    // `castrum watch` raises this one without a rule.
    let mut alerts = BTreeSet::from(["WatchAlert"]);
    for (name, rule) in rules.split("- alert: ").skip(1).filter_map(|rule| rule.split_once('\n')) {
        assert!(rule.contains(&format!("runbook.hbs alert=\"{name}\"")), "{name} lacks its runbook: {rule}");
        alerts.insert(name);
    }

    let page = read("docs/runbooks.md");
    let mut runbooks = BTreeSet::new();
    for (name, text) in page.split("\n## ").skip(1).filter_map(|section| section.split_once('\n')) {
        assert!(!commands(text).is_empty(), "the runbook of {name} has no command");
        runbooks.insert(name);
    }

    assert!(alerts.contains("NodeDown"), "{alerts:?}");
    assert_eq!(alerts, runbooks);
}

#[test]
fn exit_codes_match_the_source() {
    let source = [read("installer/cli/src/exit.rs"), read("installer/project/src/error.rs")].concat();
    let values = source.lines().filter_map(|line| line.split(" = ").nth(1));
    let defined: BTreeSet<u8> =
        values.filter_map(|value| value.trim_end_matches([',', ';']).parse().ok()).collect();
    let rows = entries(&read("docs/reference/exit-codes.md"), "# Exit codes");
    let documented: BTreeSet<u8> =
        rows.iter().filter_map(|row| row.split('|').nth(1)?.trim().parse().ok()).collect();
    assert_eq!(documented, defined);
}

#[test]
fn reference_pages_are_up_to_date() {
    for (name, page) in
        [("cli", reference::cli()), ("blueprint", reference::blueprint()), ("stack", reference::stack())]
    {
        let path = root().join(format!("docs/reference/{name}.md"));
        if std::env::var("CASTRUM_UPDATE_DOCS").is_ok_and(|value| value == "1") {
            fs::write(&path, &page).expect("the page is writable");
        }
        let is_current = read(&path) == page;
        assert!(is_current, "{} is out of date: run `{}`", path.display(), reference::UPDATE_COMMAND);
    }
}
