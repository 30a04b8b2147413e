//! Tests concurrent processes that share a keyring, and processes that are killed during an update.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use super::file::KeyringFixture;
use super::*;

const DIR: &str = "CASTRUM_TEST_KEYRING_DIR";
const GROUP: &str = "CASTRUM_TEST_KEYRING_GROUP";
const COUNT: &str = "CASTRUM_TEST_KEYRING_COUNT";

/// A child process that issues tokens for `<group>-0`, `<group>-1` and so on, and prints a line after each.
/// Dropping it kills the process.
struct TokenProcess(Child);

impl TokenProcess {
    fn start(dir: &Path, group: &str, count: u32) -> Self {
        let child = Command::new(std::env::current_exe().expect("the test binary"))
            .args([
                "--exact",
                "keyring::tests::processes::child_process_that_issues_tokens",
                "--ignored",
                "--nocapture",
            ])
            .env(DIR, dir)
            .env(GROUP, group)
            .env(COUNT, count.to_string())
            .stdout(Stdio::piped())
            .spawn();
        Self(child.expect("a process"))
    }

    fn reported(&mut self) -> impl Iterator<Item = u32> + use<> {
        let lines = BufReader::new(self.0.stdout.take().expect("a pipe")).lines();
        let number = |line: String| line.rsplit_once("offered ").and_then(|(_, number)| number.parse().ok());
        <std::io::Lines<BufReader<ChildStdout>>>::map_while(lines, Result::ok).filter_map(number)
    }
}

impl Drop for TokenProcess {
    fn drop(&mut self) {
        // Killing fails only if the process has already exited.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

#[test]
#[ignore = "helper that the other tests in this file run as a child process"]
fn child_process_that_issues_tokens() {
    let variable = |name| std::env::var(name).expect("set by the test that starts this");
    let file = file::file_in(Path::new(&variable(DIR)));
    for number in 0..variable(COUNT).parse().expect("a number") {
        let node = name(&format!("{}-{number}", variable(GROUP)));
        file.update::<_, EnrollError>(|keyring| keyring.offer_token(&node, 1, NOW + HOUR, NOW))
            .expect("a token");
        println!("\noffered {number}");
    }
}

#[test]
fn concurrent_processes_lose_no_updates() {
    let fixture = KeyringFixture::new();
    fixture.file().create(NOW).expect("a keyring");
    let groups = ["a", "b", "c", "d"];
    let mut offerers: Vec<TokenProcess> =
        groups.iter().map(|group| TokenProcess::start(fixture.dir.path(), group, 15)).collect();
    for offerer in &mut offerers {
        assert_eq!(offerer.reported().count(), 15);
        assert!(offerer.0.wait().expect("it ends").success());
    }
    let keyring = fixture.file().open().expect("a keyring");
    for node in groups.iter().flat_map(|group| (0..15).map(move |number| format!("{group}-{number}"))) {
        assert!(keyring.enrollment(&name(&node)).is_some(), "{node}");
    }
}

#[test]
fn killed_process_loses_no_acknowledged_update() {
    let fixture = KeyringFixture::new();
    let first = fixture.file().create(NOW).expect("a keyring");
    for (round, stop) in [0_u32, 1, 2, 5, 9, 14].into_iter().enumerate() {
        let group = format!("g{round}");
        let mut offerer = TokenProcess::start(fixture.dir.path(), &group, 10_000);
        let mut reported = offerer.reported();
        assert_eq!(reported.find(|number| *number == stop), Some(stop));
        // Kill at a different point of the next update in each round.
        std::thread::sleep(std::time::Duration::from_micros(u64::from(stop) * 700));
        offerer.0.kill().expect("killed");
        let last = reported.last().unwrap_or(stop);
        drop(offerer);

        let keyring = fixture.file().open().expect("the keyring is intact");
        assert_eq!(keyring.ca_der(), first.ca_der());
        for number in 0..=last {
            assert!(keyring.enrollment(&name(&format!("{group}-{number}"))).is_some(), "{group}-{number}");
        }
        let after = fixture.file().update::<_, EnrollError>(|keyring| {
            keyring.offer_token(&name(&format!("after-{round}")), 1, NOW + HOUR, NOW)
        });
        assert!(after.is_ok(), "the lock is released when its process dies");
    }
}

#[test]
fn concurrent_creators_get_the_same_keyring() {
    let fixture = KeyringFixture::new();
    let cas: Vec<Vec<u8>> = std::thread::scope(|scope| {
        let makers: Vec<_> = (0..8)
            .map(|_| scope.spawn(|| fixture.file().open_or_create(NOW).expect("a keyring").ca_der().to_vec()))
            .collect();
        makers.into_iter().map(|maker| maker.join().expect("no panic")).collect()
    });
    assert!(cas.iter().all(|ca| *ca == cas[0]));
}
