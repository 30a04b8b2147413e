//! Tests faulty provider processes: each fault must produce a descriptive error, and none may hang the
//! client.

use std::fmt::Write as _;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use castrum_model::names::ClusterId;
use castrum_provider::{
    CallTimeouts, EnsureRequest, Executable, Failure, FailureClass, NetworkSpec, ProcessProvider, Provider,
    RemoveOutcome, ResourceSpec, UserData,
};
use tempfile::TempDir;

use crate::memory::hello;

/// The Python prelude that performs the handshake for each test provider.
const HANDSHAKE_SCRIPT: &str = r#"
import json, os, sys, time
def send(**message):
    print(json.dumps(message), flush=True)
hello = json.loads(sys.stdin.readline())
send(type="hello", contract=2, provider="bad", version="1", capabilities={"kinds": ["network"], "user_data": True, "power": False})
def calls():
    for line in sys.stdin:
        message = json.loads(line)
        if message["type"] == "call":
            yield message
"#;

const CANARY: &str = "5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e";

/// Long enough for a busy machine. Tests of a deadline set a shorter one.
const TIMEOUT: Duration = Duration::from_mins(1);

fn timeouts() -> CallTimeouts {
    CallTimeouts { handshake: TIMEOUT, query: TIMEOUT, mutation: TIMEOUT }
}

fn write_provider(text: &str) -> (TempDir, Executable) {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("castrum-provider-bad");
    std::fs::write(&path, format!("#!/usr/bin/env python3\n{text}")).expect("written");
    std::fs::set_permissions(&path, Permissions::from_mode(0o755)).expect("executable");
    let executable = Executable::find("bad", &[dir.path().to_owned()]).expect("the executable exists");
    (dir, executable)
}

async fn try_start(text: &str, timeouts: CallTimeouts) -> (TempDir, Result<ProcessProvider, Failure>) {
    let (dir, executable) = write_provider(text);
    (dir, ProcessProvider::start(executable, hello(ClusterId::from_bytes([7; 6])), timeouts).await)
}

/// Starts a provider that completes the handshake and then runs the Python code `then`.
async fn start(then: &str) -> (TempDir, ProcessProvider) {
    let (dir, started) = try_start(&format!("{HANDSHAKE_SCRIPT}\n{then}"), timeouts()).await;
    (dir, started.unwrap_or_else(|failure| panic!("{failure}")))
}

async fn start_failure(text: &str) -> Failure {
    let (_dir, started) = try_start(text, timeouts()).await;
    started.err().expect("the provider must fail to start")
}

fn network() -> EnsureRequest {
    let spec = ResourceSpec::Network(NetworkSpec { nodes: 1, ..NetworkSpec::default() });
    let user_data = Some(UserData::new(format!("#cloud-config\ntoken: {CANARY}\n")));
    EnsureRequest { path: "here/network/nodes".parse().expect("a path"), spec, user_data }
}

#[tokio::test]
async fn malformed_output_crash_and_timeout_give_distinct_start_errors() {
    let malformed = start_failure("print('Hello, world')").await;
    assert_eq!(malformed.class, FailureClass::Invalid);
    assert!(malformed.message.contains("Hello, world") && malformed.hint.is_some(), "{malformed:?}");
    let dead = start_failure("import sys; print('no such region', file=sys.stderr); sys.exit(3)").await;
    assert_eq!(dead.class, FailureClass::Transient);
    assert!(dead.message.contains("exit status: 3") && dead.message.contains("no such region"), "{dead:?}");
    let began = Instant::now();
    let short = CallTimeouts { handshake: Duration::from_millis(200), ..timeouts() };
    let (_dir, silent) = try_start("import time; time.sleep(600)", short).await;
    let silent = silent.err().expect("the handshake times out");
    assert_eq!(silent.class, FailureClass::Transient);
    assert!(silent.message.contains("did not complete the handshake"), "{silent:?}");
    assert!(began.elapsed() < TIMEOUT);
    let nothing = Executable::at("bad", "/nowhere/castrum-provider-bad");
    let nothing = ProcessProvider::start(nothing, hello(ClusterId::from_bytes([7; 6])), timeouts()).await;
    assert_eq!(nothing.err().expect("no program").class, FailureClass::Invalid);
}

#[tokio::test]
async fn version_mismatch_and_rejected_handshake_are_reported() {
    let old = start_failure(&HANDSHAKE_SCRIPT.replace("contract=2", "contract=0")).await;
    assert_eq!(old.class, FailureClass::Unsupported);
    assert!(old.message.contains("version 0") && old.message.contains("version 2"), "{old:?}");
    let refuse = r#"
import json, sys
failure = {"class": "denied", "message": "no credentials", "hint": "log in", "later": 1}
print(json.dumps({"type": "reject", "failure": failure}))
"#;
    let refused = start_failure(refuse).await;
    let denied = Failure::new(FailureClass::Denied, "no credentials").with_hint("log in");
    assert_eq!(refused, denied);
}

#[tokio::test]
async fn malformed_output_fails_the_call_and_the_next_call_restarts_the_provider() {
    let (_dir, provider) = start(
        r#"
once = sys.argv[0] + ".once"
for call in calls():
    if not os.path.exists(once):
        open(once, "w").close()
        print("debug: got a call", flush=True)
        time.sleep(600)
    send(type="response", id=call["id"], result="absent")
"#,
    )
    .await;
    let path = network().path;
    let broken = provider.remove(&path).await.expect_err("malformed output");
    assert_eq!(broken.class, FailureClass::Invalid);
    assert!(broken.message.contains("debug: got a call"), "{broken:?}");
    assert_eq!(provider.remove(&path).await, Ok(RemoveOutcome::Absent));
}

#[tokio::test]
async fn long_malformed_line_is_redacted_before_it_is_shortened() {
    let script = format!("for call in calls():\n    print('.' * 50 + '{CANARY}' + '.' * 9000, flush=True)");
    let (_dir, provider) = start(&script).await;
    let message = provider.ensure(&network()).await.expect_err("malformed output").message;
    assert!(message.contains("[user data]") && !message.contains(&CANARY[..8]), "{message}");
    assert!(message.len() < 500, "{message}");
}

#[tokio::test]
async fn crash_during_a_call_is_transient_and_includes_the_last_log_lines() {
    let (_dir, provider) = start(
        r#"
for call in calls():
    if call["method"] == "observe":
        send(type="response", id=call["id"], result={"resources": {}})
    else:
        for n in range(100):
            print(f"line {n}", file=sys.stderr)
        os._exit(9)
"#,
    )
    .await;
    for _ in 0..2 {
        let dead = provider.remove(&network().path).await.expect_err("the provider crashes");
        assert_eq!(dead.class, FailureClass::Transient);
        assert!(dead.message.contains("exit status: 9") && dead.message.contains("line 99"), "{dead:?}");
        assert!(!dead.message.contains("line 80") && dead.message.len() < 600, "{dead:?}");
        assert!(provider.observe().await.unobserved.is_empty(), "the provider was restarted");
    }
}

#[tokio::test]
async fn a_call_restarts_the_provider_at_most_once() {
    let (dir, provider) = start("os._exit(1)").await;
    std::fs::write(dir.path().join("castrum-provider-bad"), {
        "#!/bin/sh\necho x >> \"$0.starts\"\nexit 1\n"
    })
    .expect("written");
    // Call until the first process, which exits after its handshake, is gone.
    while provider.remove(&network().path).await.is_ok() {}
    let starts = || {
        let text = std::fs::read_to_string(dir.path().join("castrum-provider-bad.starts"));
        text.unwrap_or_default().lines().count()
    };
    let before = starts();
    let failure = provider.remove(&network().path).await.expect_err("the restart fails");
    assert_eq!(failure.class, FailureClass::Transient);
    assert_eq!(starts(), before + 1);
    let unobserved = provider.observe().await.unobserved;
    assert_eq!(unobserved.len(), 1, "the site must be reported as unobserved, not as empty");
}

#[tokio::test]
async fn duplicate_and_unsolicited_responses_are_ignored() {
    let (_dir, provider) = start(
        r#"
for call in calls():
    send(type="response", id=call["id"] + 1000, result="removed")
    send(type="response", id=call["id"], result="absent")
    send(type="response", id=call["id"], result="removed")
    send(type="failure", id=call["id"], failure={"class": "denied", "message": "no"})
    send(type="song", id=call["id"])
"#,
    )
    .await;
    for _ in 0..3 {
        assert_eq!(provider.remove(&network().path).await, Ok(RemoveOutcome::Absent));
    }
}

#[tokio::test]
async fn mismatched_responses_fail_the_call_or_mark_the_site_unobserved() {
    let (_dir, provider) = start(
        r#"
for call in calls():
    other = {"path": "elsewhere/network/nodes", "id": "1", "spec": None, "ready": True}
    if call["method"] == "observe":
        send(type="response", id=call["id"], result={"resources": {"elsewhere/network/nodes": other}})
    elif call["method"] == "ensure":
        send(type="response", id=call["id"], result={"change": "created", "resource": other})
    elif call["method"] == "remove":
        send(type="response", id=call["id"], result="perhaps")
    else:
        send(type="failure", id=call["id"], failure={"class": "cloudy", "message": "no"})
"#,
    )
    .await;
    let observation = provider.observe().await;
    assert!(observation.resources.is_empty() && observation.unobserved.len() == 1, "{observation:?}");
    assert_eq!(
        provider.ensure(&network()).await.expect_err("wrong resource path").class,
        FailureClass::Invalid
    );
    assert_eq!(
        provider.remove(&network().path).await.expect_err("unknown result value").class,
        FailureClass::Invalid
    );
    assert_eq!(
        provider.preflight(&[]).await.first().expect("unknown failure class").class,
        FailureClass::Invalid
    );
}

#[tokio::test]
async fn unresponsive_provider_times_out_and_is_killed() {
    let hangs = r#"
open(sys.argv[0] + ".pids", "a").write(f"{os.getpid()}\n")
send(type="response", id=next(calls())["id"], result=[])
time.sleep(600)
"#;
    let short = CallTimeouts { mutation: Duration::from_millis(300), ..timeouts() };
    let (dir, started) = try_start(&format!("{HANDSHAKE_SCRIPT}\n{hangs}"), short).await;
    let provider = started.unwrap_or_else(|failure| panic!("{failure}"));
    assert!(provider.preflight(&[]).await.is_empty(), "the provider has written its pid once it responds");
    let began = Instant::now();
    let failure = provider.ensure(&network()).await.expect_err("no answer");
    assert_eq!(failure.class, FailureClass::Transient);
    assert!(failure.message.contains("did not respond within"), "{failure:?}");
    assert!(began.elapsed() < TIMEOUT);
    let pids = std::fs::read_to_string(dir.path().join("castrum-provider-bad.pids")).expect("pids");
    wait_for_exit(pids.trim()).await;
}

/// Waits until the process has exited, and panics after a timeout.
async fn wait_for_exit(pid: &str) {
    let began = Instant::now();
    while std::path::Path::new("/proc").join(pid).exists() {
        assert!(began.elapsed() < TIMEOUT, "process {pid} is still there");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn dropping_the_provider_kills_its_process() {
    let wait = "open(sys.argv[0] + '.pid', 'w').write(str(os.getpid()))\nfor call in calls(): send(type='response', id=call['id'], result=[])\ntime.sleep(600)";
    let (dir, provider) = start(wait).await;
    assert!(provider.preflight(&[]).await.is_empty());
    let pid = std::fs::read_to_string(dir.path().join("castrum-provider-bad.pid")).expect("a pid");
    drop(provider);
    wait_for_exit(pid.trim()).await;
}

#[tokio::test]
async fn unbounded_output_line_is_a_protocol_violation() {
    let (_dir, provider) = start(
        r#"
for call in calls():
    block = "x" * (1 << 20)
    try:
        while True:
            sys.stdout.write(block)
    except OSError:
        os._exit(0)
"#,
    )
    .await;
    let failure = provider.remove(&network().path).await.expect_err("no message");
    assert_eq!(failure.class, FailureClass::Invalid);
    assert!(failure.message.contains("longer than"), "{failure:?}");
}

#[tokio::test]
async fn dropping_a_call_sends_cancel() {
    let (dir, provider) = start(
        r#"
for line in sys.stdin:
    message = json.loads(line)
    open(sys.argv[0] + ".log", "a").write(f"{message['type']} {message.get('id')}\n")
"#,
    )
    .await;
    let request = network();
    let dropped = tokio::time::timeout(Duration::from_millis(100), provider.ensure(&request)).await;
    assert!(dropped.is_err());
    let log = || std::fs::read_to_string(dir.path().join("castrum-provider-bad.log")).unwrap_or_default();
    let began = Instant::now();
    while log() != "call 1\ncancel 1\n" {
        assert!(began.elapsed() < TIMEOUT, "{:?}", log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Captures log output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().expect("a lock").extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn user_data_is_redacted_from_failures_and_logs() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing_subscriber::filter::LevelFilter::TRACE)
        .with_writer(move || writer.clone())
        .finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    let (dir, provider) = start(
        r#"
import base64
for call in calls():
    data = call["request"]["user_data"]
    print("user data is", data, base64.b64encode(data.encode()).decode(), file=sys.stderr, flush=True)
    print(json.dumps(call), file=sys.stderr, flush=True)
    mode = open(sys.argv[0] + ".mode").read()
    if mode == "failure":
        send(type="failure", id=call["id"], failure={"class": "invalid", "message": "bad: " + data, "hint": data})
    elif mode == "rubbish":
        print(data, flush=True)
        time.sleep(600)
    elif mode == "type":
        send(type="response", id=call["id"], result={"change": data})
    elif mode == "note":
        resource = {"path": call["request"]["path"], "id": "1", "spec": None, "ready": False, "note": data}
        send(type="response", id=call["id"], result={"change": "created", "resource": resource})
    else:
        os._exit(1)
"#,
    )
    .await;
    let mut output = String::new();
    for mode in ["failure", "rubbish", "type", "note", "death"] {
        std::fs::write(dir.path().join("castrum-provider-bad.mode"), mode).expect("written");
        let answer = provider.ensure(&network()).await;
        assert_eq!(answer.is_ok(), mode == "note", "{mode}: {answer:?}");
        let shown = answer.as_ref().err().map(ToString::to_string);
        writeln!(output, "{mode}: {answer:?} {shown:?}").expect("writing to a String cannot fail");
    }
    write!(output, "{:?}", network()).expect("writing to a String cannot fail");
    let log = String::from_utf8(log.0.lock().expect("a lock").clone()).expect("UTF-8");
    assert!(log.contains("user data is"), "the provider's log is forwarded: {log}");
    let encoded = &"I2Nsb3VkLWNvbmZpZwp0b2tlbjogNWNhMWFiMWU1Y2ExYWIxZTVj"[24..48];
    for text in [&output, &log] {
        assert!(text.contains("[user data]"), "{text}");
        assert!(!text.contains(CANARY) && !text.contains(encoded), "{text}");
    }
    assert!(provider.leaked_user_data(), "the leak is recorded");
}

#[tokio::test]
async fn helper_processes_are_killed_with_the_provider() {
    let (_dir, provider) = start(
        r#"
import subprocess
helper = subprocess.Popen(["sleep", "600"])
for call in calls():
    send(type="response", id=call["id"], result={"resources": {}, "identity": str(helper.pid)})
"#,
    )
    .await;
    let helper = provider.observe().await.identity.expect("the helper's process id");
    drop(provider);
    // The command line of a process that has exited is empty until the process is reaped.
    let runs = || std::fs::read(format!("/proc/{helper}/cmdline")).is_ok_and(|line| !line.is_empty());
    let began = Instant::now();
    while runs() {
        assert!(began.elapsed() < TIMEOUT, "the helper still runs");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
