//! Snapshots of the diagnostics for each blueprint in `invalid/`.

#![expect(clippy::disallowed_methods, reason = "a test reads its cases from files")]

use std::fs;
use std::path::{Path, PathBuf};

use castrum_config::check::check;
use castrum_config::document::{Findings, read};

fn cases() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/invalid");
    let entries = fs::read_dir(dir).expect("the directory of test cases");
    let mut cases: Vec<PathBuf> = entries.map(|entry| entry.expect("a case").path()).collect();
    cases.sort();
    cases
}

fn findings(case: &Path) -> Findings {
    let name = case.file_name().and_then(|name| name.to_str()).expect("a name");
    let bytes = fs::read(case).expect("a case");
    check(&read(name, &bytes)).expect_err("a bad blueprint")
}

#[test]
fn invalid_blueprints_report_all_their_errors() {
    let cases = cases();
    assert!(cases.len() >= 20, "test cases are missing");
    for case in cases {
        let name = case.file_stem().and_then(|name| name.to_str()).expect("a name");
        let findings = findings(&case);
        insta::assert_snapshot!(name, format!("{}\n{}\n", findings.render(), findings));
    }
}

#[test]
fn json_diagnostics_match_the_snapshot() {
    let case = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/invalid/quorum.yaml");
    insta::assert_json_snapshot!("quorum-json", findings(&case).list);
}

#[test]
fn every_span_lies_within_its_line() {
    for case in cases() {
        for finding in findings(&case).list {
            let line = finding.source.chars().count();
            assert!(finding.caret + finding.width <= line.max(finding.caret) + 1, "{finding:?}");
            assert!(finding.line >= 1 && finding.column >= 1, "{finding:?}");
        }
    }
}

#[test]
fn http_check_that_sets_the_where_field_without_the_each_field_is_rejected() {
    let mut files = castrum_config::stacks::example();
    let text = files.get_mut("etcd/component.yaml").expect("its file");
    *text = text.replace("each: /name", "where: {at: /name, equals: a}");
    let refused = castrum_config::stack::Stack::read(&files).expect_err("it is refused").to_string();
    assert!(refused.contains("`where` filters the elements of a list and needs `each`"), "{refused}");
}
