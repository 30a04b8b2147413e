//! Runs the scripts of the `swarm` stack through race conditions that are rare with a real Docker engine.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use castrum_config::stacks;

/// Loads a script that has no template variables, and points it at the local directory `swarm`.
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

/// A fake Docker engine that keeps appending a line to two files in turn.
struct FakeEngine(Child);

impl FakeEngine {
    fn start(dir: &Path) -> Self {
        fs::create_dir(dir.join("swarm")).expect("a directory");
        let writes = "while :; do echo >>swarm/first; echo >>swarm/second; done";
        Self(Command::new("sh").args(["-c", writes]).current_dir(dir).spawn().expect("`sh` starts"))
    }
}

impl Drop for FakeEngine {
    fn drop(&mut self) {
        self.0.kill().expect("the fake engine can be stopped");
        self.0.wait().expect("the fake engine can be stopped");
    }
}

#[test]
fn swarm_state_copy_is_rejected_if_the_paused_docker_engine_resumed_during_the_copy() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FakeEngine::start(dir.path());
    let consistent_copy = script("swarm/consistent-copy.sh.hbs");
    let script = format!(
        "{consistent_copy}
systemctl() {{ echo {}; }}
copy() {{
  cp swarm/first first; [ ! -e late ] || {{ rm late; kill -CONT $engine; sleep 0.1; }}; cp swarm/second second
}}
touch late
consistent_copy copy 5 && exit 7
for try in $(seq 20); do
  consistent_copy copy 5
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

/// A copy can fail because the running Docker engine creates and deletes files while other clients write to
/// the swarm.
#[test]
fn failed_copy_is_retried_and_never_used_as_the_snapshot() {
    let dir = tempfile::tempdir().expect("a directory");
    let snapshot_script = script("swarm/snapshot.sh.hbs");
    let (head, rest) = snapshot_script
        .split_once("{{> swarm/consistent-copy.sh.hbs}}\n")
        .expect("the script includes `consistent-copy.sh.hbs`");
    let head = head.lines().filter(|line| !line.starts_with("{{>")).collect::<Vec<_>>().join("\n");
    // Each stub fails on its first call, as if a file had disappeared.
    let stubs = r#"
once() { [ -e "$1" ] || { touch "$1"; echo "$1: it went meanwhile" >&2; return 1; }; }
docker() {
  case "$*" in
    "swarm update "*) once update && echo >>version ;;
    *Version.Index*) wc -l <version ;;
    *NodeAddr*) echo 10.0.0.1 ;;
  esac
}
copy() { rm -rf "$1"; mkdir -p "$1/raft"; echo half >"$1/raft/log"; once copied || return; cp version "$1/raft/log"; }
consistent_copy() { once stood && copy "$1"; }
content() { echo content; }
sleep() { :; }
"#;
    let ran = run(dir.path(), &format!("{head}\n{stubs}\n{rest}"));
    assert!(ran.status.success() && ran.stdout == b"content\n", "{ran:?}");
    let taken = run(dir.path(), "tar --extract --gzip --to-stdout --file snapshot ./raft/log | wc -l");
    assert_eq!(String::from_utf8_lossy(&taken.stdout).trim(), "2", "{taken:?}");
}

#[test]
fn service_deleted_between_list_and_inspect_is_not_an_error() {
    let dir = tempfile::tempdir().expect("a directory");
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
    let stdout = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success() && stdout.contains("\"services\":1,"), "{ran:?}");
    assert_eq!(
        fs::read_to_string(dir.path().join("services")).expect("the services were inspected"),
        "stays\n"
    );
}
