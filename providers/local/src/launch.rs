//! Starts a node by running the launcher binary in two stages, controlled over pipes.
//!
//! 1. The provider sends the spec. The outer stage joins the cgroup, creates the namespaces and reports
//!    `ready` with its pid.
//! 2. The provider moves a veth interface into the new network namespace and sends `go`.
//! 3. The outer stage starts the inner stage as PID 1, which mounts the root, drops capabilities and executes
//!    `/sbin/init`.
//! 4. The stages report `started` or `failed`, and the pipe closes at the `exec`.
//!
//! If the provider dies before `go`, the outer stage reads end of file and exits. After `go`, the node runs
//! independently. The parent of the outer stage stays, to handle a [reboot](crate::reboot).

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use castrum_provider::Failure;
use serde::{Deserialize, Serialize};

use crate::error::{self, Result};
use crate::process::Process;
use crate::reboot::WatchedMachine;

/// The first argument that makes the launcher binary act as a node's init.
pub(crate) const INIT_ARGUMENT: &str = "castrum-local-node-init";

/// The configuration of a node's init stages.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeSpec {
    pub hostname: String,
    pub cgroup: PathBuf,
    pub lower: PathBuf,
    pub upper: PathBuf,
    pub work: PathBuf,
    /// The mount point of the overlay root, visible only in the node's mount namespace.
    pub root: PathBuf,
    /// Bind mounts, as pairs of a host directory and an absolute path in the node.
    pub binds: Vec<(PathBuf, PathBuf)>,
    /// The file that records the pid of the node's PID 1.
    pub pid_file: PathBuf,
}

/// A status message from an init stage, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum InitReport {
    Ready { pid: i32 },
    Started { init: Process },
    Failed { reason: String },
}

/// Starts the node; `connect` is called with a pid in its network namespace before its PID 1 exists.
pub(crate) fn launch(
    launcher: &Path,
    machine: &WatchedMachine,
    spec: &NodeSpec,
    connect: impl FnOnce(i32) -> Result<()>,
) -> Result<Process> {
    let program = launcher.display().to_string();
    let mut child = Command::new(launcher)
        .args([INIT_ARGUMENT, "adopt", &serde_json::to_string(machine).expect("a location is plain data")])
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(error::spawn(&program))?;
    let report = run_handshake(&mut child, spec, connect);
    // Close the pipe so that a stage that is waiting for `go` exits.
    drop(child.stdin.take());
    // The process ends with the node.
    std::thread::spawn(move || child.wait());
    report
}

fn run_handshake(
    child: &mut Child,
    spec: &NodeSpec,
    connect: impl FnOnce(i32) -> Result<()>,
) -> Result<Process> {
    let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
        return Err(launch_failure("the launcher has no pipes"));
    };
    let mut stdout = BufReader::new(stdout);

    let text = serde_json::to_string(spec).expect("a node spec is plain data");
    send_line(&mut stdin, &text)?;
    match read_report(&mut stdout)? {
        Some(InitReport::Ready { pid }) => connect(pid)?,
        other => return Err(unexpected(other)),
    }

    send_line(&mut stdin, "go")?;
    let mut init = None;
    while let Some(report) = read_report(&mut stdout)? {
        match report {
            InitReport::Started { init: process } => init = Some(process),
            other => return Err(unexpected(Some(other))),
        }
    }
    init.ok_or_else(|| unexpected(None))
}

fn send_line(stdin: &mut impl Write, line: &str) -> Result<()> {
    let sent = writeln!(stdin, "{line}").and_then(|()| stdin.flush());
    sent.map_err(|error| launch_failure(&format!("failed to write to the launcher ({error})")))
}

fn read_report(stdout: &mut BufReader<ChildStdout>) -> Result<Option<InitReport>> {
    let mut line = String::new();
    if stdout.read_line(&mut line).map_err(|error| launch_failure(&error.to_string()))? == 0 {
        return Ok(None);
    }
    serde_json::from_str(&line).map(Some).map_err(|_| {
        let line = line.trim();
        launch_failure(&format!(
            "the launcher printed `{line}`; its `main` must call `maybe_run_node_init` first"
        ))
    })
}

fn unexpected(report: Option<InitReport>) -> Failure {
    match report {
        Some(InitReport::Failed { reason }) => launch_failure(&reason),
        Some(other) => launch_failure(&format!("the launcher sent the unexpected message {other:?}")),
        None => launch_failure("the process that starts the machine exited without a result"),
    }
}

fn launch_failure(reason: &str) -> Failure {
    Failure::transient(format!("the node did not start: {reason}"))
}
