//! Helpers to start and kill child processes, and to poll with a timeout.

use std::fs::{self, File};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// The poll interval for catching a state that passes quickly.
const FAST_POLL: Duration = Duration::from_millis(20);
/// The poll interval for a state that stays once reached. A poll can cost the nodes 100 ms of CPU time.
const SLOW_POLL: Duration = Duration::from_millis(400);
/// The longest pause after an expensive poll.
const SLOWEST_POLL: Duration = Duration::from_secs(2);

/// Polls `probe` until it returns `Ok`. Panics with the last `Err` after `within`.
#[track_caller]
pub fn poll_until<T>(within: Duration, description: &str, probe: impl FnMut() -> Result<T, String>) -> T {
    poll_every(SLOW_POLL..=SLOWEST_POLL, within, description, probe)
}

/// Like `poll_until`, but polls often enough to catch a short-lived condition.
#[track_caller]
pub fn poll_fast_until<T>(
    within: Duration,
    description: &str,
    probe: impl FnMut() -> Result<T, String>,
) -> T {
    poll_every(FAST_POLL..=FAST_POLL, within, description, probe)
}

#[track_caller]
fn poll_every<T>(
    pauses: RangeInclusive<Duration>,
    within: Duration,
    description: &str,
    mut probe: impl FnMut() -> Result<T, String>,
) -> T {
    let started = Instant::now();
    loop {
        let probed = Instant::now();
        match probe() {
            Ok(found) => return found,
            Err(seen) => {
                assert!(started.elapsed() < within, "waited {within:?} for {description}; last seen: {seen}");
            }
        }

        // A probe that runs the CLI takes CPU time from the nodes. It backs off, by at most a tenth of the wait so far.
        let pause = (probed.elapsed() * 4).min(started.elapsed() / 10);
        sleep(pause.clamp(*pauses.start(), *pauses.end()));
    }
}

/// Converts a condition into the result that `poll_until` expects.
pub fn ok_if(condition: bool) -> Result<(), String> {
    condition.ok_or_else(|| "the condition is false".to_owned())
}

/// Runs a shell script on this machine with `paths` as its arguments, and returns its stdout. It must succeed.
#[track_caller]
pub fn shell(script: &str, paths: &[&Path]) -> String {
    let output = Command::new("sh").args(["-euc", script, "sh"]).args(paths).output().expect("sh starts");
    assert!(output.status.success(), "`{script}` failed for {paths:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The result of a finished process.
#[derive(Debug)]
pub struct RunOutput {
    /// The exit code; -1 if a signal killed the process.
    pub code: i32,
    /// The captured standard output.
    pub stdout: String,
    /// The captured standard error.
    pub stderr: String,
    /// How long the process ran.
    pub took: Duration,
}

impl RunOutput {
    /// The exit code and the last 40 lines of stdout and stderr, for failure messages.
    pub fn tail(&self) -> String {
        let from = |text: &str| {
            text.lines().rev().take(40).collect::<Vec<_>>().into_iter().rev().collect::<Vec<_>>().join("\n")
        };
        format!("code {} after {:?}\n{}\n{}", self.code, self.took, from(&self.stdout), from(&self.stderr))
    }
}

/// A running child process, which is killed on drop.
pub struct RunningProcess {
    child: Child,
    out: PathBuf,
    err: PathBuf,
    started: Instant,
}

impl RunningProcess {
    /// Starts `command`. Its output goes to files in `dir`, so that it never blocks on a full pipe.
    pub fn start(mut command: Command, dir: &Path) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let out = dir.join(format!("run-{number}.out"));
        let err = dir.join(format!("run-{number}.err"));
        let file = |path: &Path| Stdio::from(File::create(path).expect("a file for output"));
        command.stdin(Stdio::null()).stdout(file(&out)).stderr(file(&err));
        Self { child: command.spawn().expect("the process starts"), out, err, started: Instant::now() }
    }

    /// Whether the process has exited.
    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("the child process can be waited for").is_some()
    }

    /// Waits for the process to exit. Panics after `within`.
    #[track_caller]
    pub fn wait(mut self, within: Duration) -> RunOutput {
        let deadline = Instant::now() + within;
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("the child process can be waited for") {
                break status;
            }
            assert!(
                Instant::now() < deadline,
                "the process did not exit within {within:?}\n{}",
                self.output(-1).tail()
            );
            sleep(FAST_POLL);
        };
        self.output(status.code().unwrap_or(-1))
    }

    /// Sends SIGINT, as Ctrl-C does.
    pub fn interrupt(&self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("the process exists");
    }

    /// Kills the process with SIGKILL.
    pub fn kill(mut self) {
        self.child.kill().expect("the child process can be killed");
        self.child.wait().expect("the child process can be waited for");
    }

    /// The output so far, with `code` as the exit code.
    pub fn output(&self, code: i32) -> RunOutput {
        let read = |path: &Path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        RunOutput { code, stdout: read(&self.out), stderr: read(&self.err), took: self.started.elapsed() }
    }
}

impl Drop for RunningProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
