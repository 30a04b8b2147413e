//! Runs the restore and membership scripts of a component, and the operator's hooks.
//!
//! A script and its child processes hold a per-component file lock. The script survives a restart of the agent, and the next
//! agent waits for the lock, so two scripts of a component never overlap. Scripts must be idempotent: one may run again after
//! a crash. Nothing else starts the component meanwhile.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use backon::Retryable as _;
use castrum_model::hooks::HookRun;
use castrum_model::manifest::{MemberOperation, RestoreManifest};
use castrum_model::names::{ComponentName, NodeName};
use itertools::Itertools as _;
use rustix::process::{Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::paths::Paths;
use crate::sync::process_group;

/// The timeout of a restore script, which may have to copy and sync several GiB.
const RESTORE_TIMEOUT: Duration = Duration::from_mins(30);
/// The timeout of a script that adds, promotes or removes a member. It is short because failures are retried.
const MEMBER_OPERATION_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a script gets to clean up after SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_LINE_CHARS: usize = 300;
/// The script's stderr is the lock file. Duplicating it to fd 9 makes child processes hold the lock even if
/// they redirect stderr.
const INHERIT_LOCK: &str = "exec 9>&2\n";

/// Why a script failed.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    #[error("failed to lock `{0}`")]
    Lock(String, #[source] io::Error),
    #[error("a script started by a previous agent is still running after {0} s")]
    Busy(u64),
    #[error("failed to run `sh`")]
    Run(#[source] io::Error),
    #[error("the script did not finish within {0} s")]
    TimedOut(u64),
    #[error("the script failed: {0}")]
    Failed(String),
}

pub(crate) async fn restore(
    paths: &Paths,
    component: &ComponentName,
    restore: &RestoreManifest,
    snapshot: &Path,
) -> Result<(), ScriptError> {
    let mut command = shell(&restore.script);
    command.arg("restore").arg(snapshot).arg(&restore.id);
    run(paths, component, command, RESTORE_TIMEOUT).await
}

pub(crate) async fn run_member_operation(
    paths: &Paths,
    component: &ComponentName,
    operation: &MemberOperation,
) -> Result<(), ScriptError> {
    let mut command = shell(&operation.script);
    command.args([operation.kind.to_string(), operation.node.to_string(), operation.address.to_string()]);
    run(paths, component, command, MEMBER_OPERATION_TIMEOUT).await
}

pub(crate) async fn run_hook(paths: &Paths, node: &NodeName, hook: &HookRun) -> Result<(), ScriptError> {
    let mut command = Command::new("sh");
    // A failure reports the end of stderr, so stdout goes there too.
    command.arg("-euc").arg(format!("exec >&2; {}", hook.script)).arg("hook");
    command.envs(hook.environment(node)).current_dir("/");
    let lock_name: ComponentName = "castrum-hooks".parse().expect("a valid name");
    run(paths, &lock_name, command, Duration::from_secs(hook.timeout_seconds.into())).await
}

/// Waits up to `time_limit` for the component's script to end. No other starts until the result is dropped.
async fn lock_scripts(
    paths: &Paths,
    component: &ComponentName,
    time_limit: Duration,
) -> Result<File, ScriptError> {
    let path = paths.script_lock(component);
    let lock = timeout(time_limit, acquire_lock(&path))
        .await
        .map_err(|_| ScriptError::Busy(time_limit.as_secs()))?;
    lock.map_err(|source| ScriptError::Lock(path.display().to_string(), source))
}

pub(super) fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.arg("-euc").arg(format!("{INHERIT_LOCK}{script}"));
    command
}

pub(super) async fn run(
    paths: &Paths,
    component: &ComponentName,
    mut command: Command,
    time_limit: Duration,
) -> Result<(), ScriptError> {
    let path = paths.script_lock(component);
    let lock = lock_scripts(paths, component, time_limit).await?;
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(lock).process_group(0);
    let mut child = command.spawn().map_err(ScriptError::Run)?;
    let Ok(ended) = timeout(time_limit, child.wait()).await else {
        terminate(&mut child).await;
        return Err(ScriptError::TimedOut(time_limit.as_secs()));
    };
    let status = ended.map_err(ScriptError::Run)?;
    if status.success() {
        return Ok(());
    }
    let stderr = fs::read(&path).map_err(|source| ScriptError::Lock(path.display().to_string(), source))?;
    Err(failure(&stderr, status))
}

pub(super) fn failure(stderr: &[u8], status: ExitStatus) -> ScriptError {
    let stderr = String::from_utf8_lossy(stderr);
    // Report several lines, because the last one often only summarizes the error before it.
    let shorten = |line: &str| line.chars().take(MAX_LINE_CHARS).collect::<String>();
    let lines = stderr.trim().lines().tail(3).map(shorten).join("; ");
    let output = if lines.is_empty() { "no error output" } else { &lines };
    ScriptError::Failed(format!("{output} ({status})"))
}

/// Opens, locks and truncates the file at `path`, waiting while another process holds the lock.
async fn acquire_lock(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;

    let attempts = (|| async { file.try_lock() }).retry(std::iter::repeat(POLL_INTERVAL));
    attempts.when(|error| matches!(error, TryLockError::WouldBlock)).await?;
    file.set_len(0).map(|()| file)
}

/// Sends SIGTERM to a script's process group, then SIGKILL once the script exits or [`GRACE_PERIOD`] ends.
async fn terminate(child: &mut Child) {
    let Some(group) = process_group(child) else { return };
    for signal in [Signal::TERM, Signal::KILL] {
        // Ignore the error, which only means that the process group has already exited.
        let _: rustix::io::Result<()> = kill_process_group(group, signal);
        let _: Result<_, _> = timeout(GRACE_PERIOD, child.wait()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use castrum_model::manifest::Blob;
    use castrum_model::membership::MemberChange;
    use castrum_model::names::Digest;
    use tempfile::TempDir;

    use super::*;

    const SHORT: Duration = Duration::from_millis(300);

    /// A temporary directory for test scripts, which log to the file `output` and fail if they overlap.
    struct ScriptFixture(TempDir, ComponentName);

    impl ScriptFixture {
        fn new() -> Self {
            Self(tempfile::tempdir().expect("a directory"), "etcd".parse().expect("a name"))
        }

        async fn run(&self, script: &str, time_limit: Duration) -> Result<(), ScriptError> {
            let script = format!("cd {}\n{script}", self.0.path().display());
            run(&Paths::new(self.0.path()), &self.1, shell(&script), time_limit).await
        }

        fn log(&self) -> String {
            fs::read_to_string(self.0.path().join("output")).unwrap_or_default()
        }
    }

    #[tokio::test]
    async fn restore_script_runs_with_the_snapshot_path_and_restore_id_as_arguments() {
        let fixture = ScriptFixture::new();
        let paths = Paths::new(fixture.0.path());
        let snapshot = fixture.0.path().join("snapshot");
        let restored = fixture.0.path().join("laid");
        fs::write(&snapshot, "data").expect("written");
        let run_restore = async |script: &str| {
            let blob = Blob { digest: Digest::of(b"data"), size: 4 };
            let manifest =
                RestoreManifest { id: "one".to_owned(), snapshot: blob, script: script.to_owned() };
            restore(&paths, &fixture.1, &manifest, &snapshot).await
        };
        run_restore(&format!("cp $1 {0}; echo $2 >>{0}", restored.display()))
            .await
            .expect("the restore succeeds");
        assert_eq!(fs::read_to_string(&restored).expect("there"), "dataone\n");
        let error = run_restore("echo no room >&2; echo gave up >&2; false; touch never")
            .await
            .expect_err("it failed")
            .to_string();
        assert!(error.contains("no room; gave up") && error.contains("exit status: 1"), "{error}");
        let error = run_restore("false").await.expect_err("it failed").to_string();
        assert!(error.contains("no error output"), "reported the output of an earlier script: {error}");
    }

    #[tokio::test]
    async fn member_operation_gets_node_name_and_address() {
        let fixture = ScriptFixture::new();
        let script = format!("echo $0 $1 $2 >{}", fixture.0.path().join("output").display());
        let node = "masters-2".parse().expect("a name");
        let address = "10.0.0.2".parse().expect("an address");
        let operation = MemberOperation { serial: 1, kind: MemberChange::Promote, node, address, script };
        run_member_operation(&Paths::new(fixture.0.path()), &fixture.1, &operation).await.expect("done");
        assert_eq!(fixture.log(), "promote masters-2 10.0.0.2\n");
    }

    #[tokio::test]
    async fn waits_for_script_left_running_by_previous_agent() {
        const WAIT: &str = "for attempt in $(seq 600); do [ ! -e go ] || break; sleep 0.05; done";
        let fixture = ScriptFixture::new();
        let go = fixture.0.path().join("go");
        let work = &*format!("mkdir alone; {WAIT}; rmdir alone; echo done >>output; echo second line >&2");
        // Dropping the future simulates an agent that exits while its script is running.
        let left = timeout(SHORT, fixture.run(work, RESTORE_TIMEOUT)).await;
        assert!(left.is_err() && fixture.log().is_empty(), "the script finished too early: {left:?}");
        let busy = fixture.run(work, SHORT).await;
        assert_matches!(busy, Err(ScriptError::Busy(_)));
        let paths = Paths::new(fixture.0.path());
        let busy = lock_scripts(&paths, &fixture.1, SHORT).await;
        assert!(
            matches!(busy, Err(ScriptError::Busy(_))),
            "got the lock while a script was running: {busy:?}"
        );
        fs::write(&go, "").expect("written");
        fixture.run(work, RESTORE_TIMEOUT).await.expect("done");
        assert_eq!(fixture.log(), "done\ndone\n");
        // The next script also waits for background processes of the previous one.
        fs::remove_file(&go).expect("removed");
        let leaves = format!("mkdir alone; ({WAIT}; rmdir alone) </dev/null >/dev/null 2>&1 &");
        fixture.run(&leaves, RESTORE_TIMEOUT).await.expect("done");
        let busy = fixture.run(work, SHORT).await;
        assert_matches!(busy, Err(ScriptError::Busy(_)));
        fs::write(&go, "").expect("written");
        fixture.run(work, RESTORE_TIMEOUT).await.expect("done");
    }

    #[tokio::test]
    async fn timed_out_script_is_terminated_with_its_children_and_can_clean_up() {
        let fixture = ScriptFixture::new();
        let endless = "trap 'echo cleaned up >>output' EXIT; trap 'exit 1' TERM; sleep 600 & sleep 600";
        let ended = fixture.run(endless, 10 * SHORT).await;
        assert_matches!(ended, Err(ScriptError::TimedOut(_)));
        assert_eq!(fixture.log(), "cleaned up\n");
        fixture.run("true", RESTORE_TIMEOUT).await.expect("no leftover process holds the lock");
    }
}
