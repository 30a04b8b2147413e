//! Scripts of the stack `swarm` where something happens at the wrong moment, which a real engine does once in a thousand times.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use castrum_config::stacks;

/// A script of the stack that has no holes, with what the node has of the swarm in the folder `swarm`.
fn script(path: &str) -> String {
    let files = stacks::files("swarm").expect("the stack");
    let text = files.get(path).expect("the script");
    text.replace("\\{{", "{{").replace("/var/lib/castrum/docker/", "")
}

fn run(dir: &Path, script: &str) -> Output {
    let mut command = Command::new("sh");
    command.args(["-euc", script]).current_dir(dir).stdin(Stdio::null());
    command.output().expect("`sh` starts")
}

/// Writes a line to each of two files, one after the other, for as long as it lives.
struct Engine(Child);

impl Engine {
    fn start(dir: &Path) -> Self {
        fs::create_dir(dir.join("swarm")).expect("a folder");
        let writes = "while :; do echo >>swarm/first; echo >>swarm/second; done";
        Self(Command::new("sh").args(["-c", writes]).current_dir(dir).spawn().expect("`sh` starts"))
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.0.kill().expect("a child of ours");
        self.0.wait().expect("a child of ours");
    }
}

#[test]
fn what_is_copied_of_an_engine_that_went_on_meanwhile_is_no_copy() {
    let dir = tempfile::tempdir().expect("a folder");
    let engine = Engine::start(dir.path());
    let still = script("swarm/still.sh.hbs");
    let script = format!(
        "{still}
systemctl() {{ echo {}; }}
copy() {{
  cp swarm/first first; [ ! -e late ] || {{ rm late; kill -CONT $engine; sleep 0.1; }}; cp swarm/second second
}}
touch late
still copy 5 && exit 7
for try in $(seq 20); do
  still copy 5
  ahead=$(($(wc -l <first) - $(wc -l <second)))
  [ $ahead = 0 ] || [ $ahead = 1 ] || exit 8
done
before=$(wc -l <swarm/second)
for look in $(seq 100); do [ $before -ge $(wc -l <swarm/second) ] || exit 0; sleep 0.05; done
exit 9",
        engine.0.id()
    );
    let ran = run(dir.path(), &script);
    assert!(ran.status.success(), "{ran:?}");
}

/// Files come and go in the folder of an engine that runs, and others write to the swarm.
#[test]
fn a_copy_that_fails_is_tried_again_and_never_taken() {
    let dir = tempfile::tempdir().expect("a folder");
    let take = script("swarm/take.sh.hbs");
    let (head, rest) = take.split_once("{{> swarm/still.sh.hbs}}\n").expect("what it is made of");
    let head = head.lines().filter(|line| !line.starts_with("{{>")).collect::<Vec<_>>().join("\n");
    // Each of these fails at its first time, as where something went meanwhile.
    let world = r#"
once() { [ -e "$1" ] || { touch "$1"; echo "$1: it went meanwhile" >&2; return 1; }; }
docker() {
  case "$*" in
    "swarm update "*) once update && echo >>version ;;
    *Version.Index*) wc -l <version ;;
    *NodeAddr*) echo 10.0.0.1 ;;
  esac
}
copy() { rm -rf "$1"; mkdir -p "$1/raft"; echo half >"$1/raft/log"; once copied || return; cp version "$1/raft/log"; }
still() { once stood && copy "$1"; }
content() { echo content; }
sleep() { :; }
"#;
    let ran = run(dir.path(), &format!("{head}\n{world}\n{rest}"));
    assert!(ran.status.success() && ran.stdout == b"content\n", "{ran:?}");
    let taken = run(dir.path(), "tar --extract --gzip --to-stdout --file snapshot ./raft/log | wc -l");
    assert_eq!(String::from_utf8_lossy(&taken.stdout).trim(), "2", "{taken:?}");
}

#[test]
fn what_goes_between_the_list_and_the_look_at_it_is_no_failure() {
    let dir = tempfile::tempdir().expect("a folder");
    let docker = r#"
docker() {
  case "$*" in
    "service ls --quiet") cat listed ;;
    *" ls "*) ;;
    *gone*) echo stays >listed; echo "no such service: gone" >&2; return 1 ;;
    *) echo "${5}" ;;
  esac
}
printf 'stays\ngone\n' >listed
content"#;
    let ran = run(dir.path(), &format!("{}{docker}", script("swarm/content.sh.hbs")));
    let said = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success() && said.contains("\"services\":1,"), "{ran:?}");
    assert_eq!(fs::read_to_string(dir.path().join("services")).expect("looked at"), "stays\n");
}
