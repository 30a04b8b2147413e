//! What is done a second time, beside something else, or after somebody was asked: run as the real program on simulated nodes.

mod program;

use std::fs::{self, OpenOptions};
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

use program::castrum;

const SMALL: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim, settings: { newestImage: image-1 } } }
groups:
  masters: { role: master, count: 3 }
  agents: { role: agent, count: 2 }
stack: { name: swarm }
";

struct Place(tempfile::TempDir);

impl Place {
    fn applied() -> Self {
        let place = Self(tempfile::tempdir().expect("a folder"));
        place.declare(SMALL);
        place.run(&["apply", "--yes"], 0);
        place
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn declare(&self, text: &str) {
        fs::write(self.path("cluster.yaml"), text).expect("written");
    }

    /// What it said to programs, and to people.
    fn run(&self, words: &[&str], wanted: i32) -> (String, String) {
        let ran = castrum(self.0.path(), words);
        let told = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert_eq!(ran.status.code(), Some(wanted), "{words:?}: {told}");
        (String::from_utf8_lossy(&ran.stdout).into_owned(), told)
    }

    /// The image that all machines are made from.
    fn image(&self) -> String {
        self.run(&["plan", "--detailed-exitcode"], 0);
        let lock = fs::read_to_string(self.path("castrum.lock")).expect("a lock file");
        let lock: serde_json::Value = serde_json::from_str(&lock).expect("JSON");
        lock["pins"]["images"]["here"]["id"].as_str().expect("an image").to_owned()
    }

    /// Runs it at a terminal. Once it asks, `meanwhile` happens, and then somebody says yes. What it said, and how it ended.
    fn agree(&self, words: &[&str], meanwhile: impl FnOnce()) -> (String, Option<i32>) {
        let person = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
        grantpt(&person).and_then(|()| unlockpt(&person)).expect("it is ours");
        let name = ptsname(&person, Vec::new()).expect("its name").into_string().expect("a path");
        let terminal = OpenOptions::new().read(true).write(true).open(name).expect("its other end");
        let mut command = Command::new(env!("CARGO_BIN_EXE_castrum"));
        command.args(words).current_dir(self.0.path()).env_clear().env("HOME", self.0.path());
        let running = command.stdin(terminal).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut running = running.expect("castrum runs");
        let (mut said, mut errors) = (Vec::new(), running.stderr.take().expect("a pipe"));
        while !said.ends_with(b"for a yes: ") {
            let mut byte = [0];
            assert_eq!(errors.read(&mut byte).expect("read"), 1, "{}", String::from_utf8_lossy(&said));
            said.push(byte[0]);
        }
        meanwhile();
        fs::File::from(person).write_all(b"yes\n").expect("said");
        errors.read_to_end(&mut said).expect("read");
        (String::from_utf8_lossy(&said).into_owned(), running.wait().expect("it ends").code())
    }
}

#[test]
fn what_somebody_writes_while_they_are_asked_is_not_lost() {
    let place = Place::applied();
    let edited = SMALL.replace("count: 3", "count: 1");
    let (told, code) = place.agree(&["scale", "agents=3"], || place.declare(&edited));
    assert_eq!(code, Some(13), "{told}");
    assert!(told.contains("the blueprint was changed while this was looked at"), "{told}");
    assert_eq!(fs::read_to_string(place.path("cluster.yaml")).expect("read"), edited);
    place.declare(SMALL);
    assert_eq!(place.agree(&["scale", "agents=3"], || ()).1, Some(0));
}

#[test]
fn whoever_is_asked_sees_of_what_also_where_programs_read() {
    let place = Place::applied();
    let (told, code) = place.agree(&["scale", "agents=1", "-o", "json"], || ());
    assert_eq!(code, Some(0), "{told}");
    assert!(told.contains("agents-2"), "{told}");
}

#[test]
fn a_blueprint_that_is_a_link_stays_one() {
    let place = Place::applied();
    fs::rename(place.path("cluster.yaml"), place.path("kept.yaml")).expect("moved");
    std::os::unix::fs::symlink("kept.yaml", place.path("cluster.yaml")).expect("a link");
    place.run(&["scale", "agents=1", "--yes"], 0);
    assert!(place.path("cluster.yaml").is_symlink());
    assert!(fs::read_to_string(place.path("kept.yaml")).expect("read").contains("agent, count: 1"));
}

#[test]
fn an_upgrade_and_a_way_back_that_were_interrupted_go_on_in_the_same_direction() {
    let place = Place::applied();
    // A place that removes nothing lets replacements begin, and no more.
    let stuck = |text: &str| text.replace("newestImage: ", "faults: { dead: [agents-1] }, newestImage: ");
    let newer = SMALL.replace("image-1", "image-2");
    place.declare(&stuck(&newer));
    let begun = castrum(place.0.path(), &["upgrade", "--images", "--yes"]);
    assert_ne!(begun.status.code(), Some(0));
    place.declare(&newer);
    let told = place.run(&["upgrade", "--images", "--yes"], 0).1;
    assert!(told.contains("Nothing is newer") && told.contains("agents-2"), "{told}");
    assert_eq!(place.image(), "image-2");

    place.declare(&stuck(&newer));
    let begun = castrum(place.0.path(), &["rollback", "--images", "--yes"]);
    assert_ne!(begun.status.code(), Some(0));
    place.declare(&newer);
    let told = place.run(&["rollback", "--images", "--yes"], 1).1;
    assert!(told.contains("goes on with `castrum apply`"), "{told}");
    place.run(&["apply", "--yes"], 0);
    assert_eq!(place.image(), "image-1");
}

#[test]
fn an_agent_whose_replacement_is_taken_back_takes_workload_again() {
    let place = Place::applied();
    let newer = SMALL.replace("image-1", "image-2");
    place.declare(&newer.replace("newestImage: ", "faults: { dead: [agents-1] }, newestImage: "));
    let begun = castrum(place.0.path(), &["upgrade", "--images", "--yes"]);
    assert_ne!(begun.status.code(), Some(0));
    place.declare(&newer);
    let told = place.run(&["rollback", "--images", "--yes"], 0).1;
    assert!(told.contains("let agents-1 take workload again"), "{told}");
    assert_eq!(place.image(), "image-1");
    place.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn an_upgrade_that_finds_nothing_newer_does_nothing_else() {
    let place = Place::applied();
    place.declare(&SMALL.replace("agent, count: 2", "agent, count: 1"));
    let told = place.run(&["upgrade", "--images", "--yes"], 0).1;
    assert!(told.contains("Nothing is newer") && !told.contains("agents-2"), "{told}");
}

#[test]
fn keys_are_rotated_and_no_machine_is_made_or_removed_beside() {
    let place = Place::applied();
    for (count, what) in [(1, "removed"), (3, "made")] {
        place.declare(&SMALL.replace("agent, count: 2", &format!("agent, count: {count}")));
        let told = place.run(&["keys", "rotate", "--yes"], 24).1;
        assert!(told.contains(&format!("is to be {what} first")), "{told}");
    }
    place.declare(SMALL);
    place.run(&["keys", "rotate", "--yes"], 0);
}

#[test]
fn the_next_cluster_begins_with_nothing_of_the_last_and_without_its_key_as_well() {
    let place = Place::applied();
    place.run(&["node", "drain", "agents-1", "--yes"], 0);
    place.run(&["destroy", "--yes"], 0);
    place.run(&["apply", "--yes"], 0);
    let nodes = place.run(&["get", "nodes", "-o", "json"], 0).0;
    assert!(!nodes.contains("drained"), "{nodes}");
    fs::remove_dir_all(place.path(".config/castrum/keys")).expect("the keys");
    let told = place.run(&["destroy", "--yes"], 0).1;
    assert!(told.contains("nobody needs that keyring any more"), "{told}");
    fs::remove_file(place.path(".castrum/keyring")).expect("a keyring");
    place.run(&["apply", "--yes"], 0);
}

#[test]
fn a_new_keyring_is_told_of_line_by_line() {
    let place = Place::applied();
    let world = fs::read(place.path(".castrum/world.json")).expect("a world");
    fs::remove_dir_all(place.path(".castrum")).expect("it was there");
    fs::create_dir(place.path(".castrum")).expect("made");
    fs::write(place.path(".castrum/world.json"), world).expect("written");
    let told = place.run(&["recover", "--yes", "-o", "json"], 0).0;
    let lines: Vec<serde_json::Value> =
        told.lines().map(|line| serde_json::from_str(line).expect("a value a line")).collect();
    assert!(lines.len() > 3 && lines[0]["kind"] == "recover", "{told}");
}

#[test]
fn agents_that_had_begun_to_leave_and_are_declared_again_take_workload() {
    let place = Place::applied();
    place.declare(
        &SMALL
            .replace("newestImage: ", "faults: { dead: [agents-2] }, newestImage: ")
            .replace("agent, count: 2", "agent, count: 1"),
    );
    let begun = castrum(place.0.path(), &["apply", "--yes"]);
    assert_ne!(begun.status.code(), Some(0), "it is gone");
    place.run(&["explain", "wait", "agents-2"], 0);
    place.declare(SMALL);
    let told = place.run(&["plan"], 0).0;
    assert!(told.contains("let agents-2 take workload again"), "{told}");
    place.run(&["apply", "--yes"], 0);
    place.run(&["plan", "--detailed-exitcode"], 0);
}

#[test]
fn a_unit_that_never_starts_fails_apply_early_and_every_view_shows_its_log() {
    let place = Place(tempfile::tempdir().expect("a folder"));
    let broken =
        SMALL.replace("newestImage: image-1", "components: { docker: { start: 0, failingStarts: 1000 } }");
    place.declare(&format!("{broken}timeouts: {{ ready: 1h }}\n"));
    let log = "\n  | simulated: the unit did not start\n";
    let (stdout, stderr) = place.run(&["apply", "--yes"], 22);
    let output = stdout + &stderr;
    assert!(output.contains("docker keeps crashing") && output.contains(log), "{output}");
    for command in [&["status"][..], &["status", "--node", "agents-2"], &["explain", "wait", "docker"]] {
        let output = String::from_utf8(castrum(place.0.path(), command).stdout).expect("text");
        assert_eq!(output.matches(log).count(), 1, "{command:?}: {output}");
    }
    let (events, _) = place.run(&["events", "-o", "json"], 0);
    let time = |event: &str| serde_json::from_str::<serde_json::Value>(event).ok()?["at"].as_u64();
    let times: Vec<u64> = events.lines().filter_map(time).collect();
    let simulated_ms = times[times.len() - 1] - times[0];
    assert!(simulated_ms < 300_000, "{simulated_ms}");
}
