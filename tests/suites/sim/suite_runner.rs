//! Tests the scripts that run the suites, with a small Makefile in a repository of its own.

use std::process::Command;
use std::{env, fs};

use tempfile::TempDir;

use crate::markdown::root;

const MAKEFILE: &str = "\
test-a test-b test-c:
\t@echo $@ >>../ran; test ! -e ../$@.fails
run-fruit:
\t@select.sh apple pear plum >>../ran
";
const COMMIT: &str = "git -c user.name=a -c user.email=a@example.org commit --all --allow-empty --message a";

struct Repository(TempDir);

impl Repository {
    fn new() -> Self {
        let dir = TempDir::new().expect("a directory");
        fs::create_dir(dir.path().join("src")).expect("a directory");
        fs::write(dir.path().join("src/Makefile"), MAKEFILE).expect("the file is written");

        let repository = Self(dir);
        assert_eq!(repository.run(&format!("git init && git add . && {COMMIT}")), "passed:");
        repository
    }

    /// Returns the result of a shell script, and the tests that it ran.
    fn run(&self, script: &str) -> String {
        let ran = self.0.path().join("ran");
        fs::write(&ran, "").expect("the file is written");

        let path = format!("{}/tests/scripts:{}", root().display(), env::var("PATH").expect("PATH is set"));
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).env_clear().env("PATH", path).current_dir(self.0.path().join("src"));
        let result = if shell.output().expect("sh starts").status.success() { "passed" } else { "failed" };

        let tests = fs::read_to_string(ran).expect("the file is readable");
        format!("{result}: {tests}").trim().replace('\n', " ")
    }
}

#[test]
fn suites_continue_after_a_failure_and_resume_with_the_same_sources() {
    let repository = Repository::new();
    let run_after = |change: &str| {
        repository.run(&format!("{change}; suite.sh all ../logs --resume test-a test-b test-c"))
    };

    assert_eq!(run_after("touch ../test-b.fails"), "failed: test-a test-b test-c");
    assert_eq!(run_after("rm ../test-b.fails"), "passed: test-b");
    assert_eq!(run_after(COMMIT), "passed:");

    for change in ["echo >>Makefile", "touch untracked", "export PROVIDERS=aws"] {
        assert_eq!(run_after(change), "passed: test-a test-b test-c", "{change}");
    }
}

#[test]
fn every_entry_of_only_must_match() {
    let repository = Repository::new();
    let run = |only: &str| repository.run(&format!("ONLY={only} suite.sh fruit ../logs run-fruit"));

    assert_eq!(run(""), "passed: apple pear plum");
    assert_eq!(run("app,plum"), "passed: apple plum");
    assert_eq!(run("app,cherry"), "failed: apple");
    assert_eq!(run("apple/peel"), "failed: apple");
}
