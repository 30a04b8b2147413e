//! Runs the restore and membership scripts of a component.
//!
//! A script and its child processes hold a per-component file lock. The script survives a restart of the agent, and the next
//! agent waits for the lock, so two scripts of a component never overlap. Scripts must be idempotent: one may run again after
//! a crash. Nothing else starts the component meanwhile.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use castrum_model::manifest::{MemberOrder, RestoreManifest};
use castrum_model::names::ComponentName;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::paths::Paths;

/// Data of some GiB is copied and written down in this time.
pub(crate) const PATIENCE: Duration = Duration::from_mins(30);
/// Members answer at once, or the next try comes.
const SEAT_PATIENCE: Duration = Duration::from_mins(1);
/// What was asked to end has put right what it must in this time.
const ENDING: Duration = Duration::from_secs(10);
/// How often it is looked whether the lock is free.
const AGAIN: Duration = Duration::from_millis(200);
/// How much of what it says of its trouble is told.
const SAID: usize = 300;
/// The lock is the file that the script writes its trouble to. What it starts holds that as well, also where it writes elsewhere.
const HOLD: &str = "exec 9>&2\n";

/// Why a script did not do what it is for.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    /// The file that one script at a time holds cannot be used.
    #[error("lock `{0}`")]
    Lock(String, #[source] io::Error),
    /// Another one is at work.
    #[error("what an earlier agent began is still at work after {0} s")]
    Busy(u64),
    /// The shell could not be run.
    #[error("run `sh`")]
    Run(#[source] io::Error),
    /// It did not end.
    #[error("the script did not end within {0} s")]
    Endless(u64),
    /// It did not succeed.
    #[error("the script failed: {0}")]
    Failed(String),
}

/// Lays the snapshot down.
pub(crate) async fn restore(
    paths: &Paths,
    component: &ComponentName,
    restore: &RestoreManifest,
    snapshot: &Path,
) -> Result<(), ScriptError> {
    let mut command = shell(&restore.script);
    command.arg("restore").arg(snapshot).arg(&restore.id);
    run(paths, component, command, PATIENCE).await
}

/// Changes who the members are.
pub(crate) async fn seat(
    paths: &Paths,
    component: &ComponentName,
    order: &MemberOrder,
) -> Result<(), ScriptError> {
    let mut command = shell(&order.script);
    command.args([order.what.as_str(), order.node.as_str()]).arg(order.address.to_string());
    run(paths, component, command, SEAT_PATIENCE).await
}

/// Waits until no script of the component is at work; none begins before what is returned is dropped.
pub(crate) async fn alone_with(
    paths: &Paths,
    component: &ComponentName,
    patience: Duration,
) -> Result<File, ScriptError> {
    let path = paths.script(component);
    let lock = timeout(patience, alone(&path)).await.map_err(|_| ScriptError::Busy(patience.as_secs()))?;
    lock.map_err(|source| ScriptError::Lock(path.display().to_string(), source))
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.arg("-euc").arg(format!("{HOLD}{script}"));
    command
}

async fn run(
    paths: &Paths,
    component: &ComponentName,
    mut command: Command,
    patience: Duration,
) -> Result<(), ScriptError> {
    let path = paths.script(component);
    let lock = alone_with(paths, component, patience).await?;
    let failed = |source| ScriptError::Lock(path.display().to_string(), source);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(lock).process_group(0);
    let mut child = command.spawn().map_err(ScriptError::Run)?;
    let Ok(ended) = timeout(patience, child.wait()).await else {
        end(&mut child).await;
        return Err(ScriptError::Endless(patience.as_secs()));
    };
    let status = ended.map_err(ScriptError::Run)?;
    if status.success() {
        return Ok(());
    }
    let said = fs::read(&path).map_err(failed)?;
    let said = String::from_utf8_lossy(&said);
    // The last line is often only a summary of the error before it.
    let lines = said.trim().lines().rev().take(3).map(|line| line.chars().take(SAID).collect::<String>());
    let said = lines.reduce(|later, earlier| format!("{earlier}; {later}"));
    Err(ScriptError::Failed(format!("{} ({status})", said.as_deref().unwrap_or("nothing was said"))))
}

/// The file at `path`, empty and locked, once nobody else holds it.
async fn alone(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
    loop {
        match file.try_lock() {
            Ok(()) => return file.set_len(0).map(|()| file),
            Err(TryLockError::WouldBlock) => sleep(AGAIN).await,
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Ends a script with all that it has started; it is asked first, since it may have something to put right.
async fn end(child: &mut Child) {
    let Some(group) = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) else { return };
    for signal in [Signal::TERM, Signal::KILL] {
        // There may be nothing left of it, which is what is wanted.
        let _: rustix::io::Result<()> = kill_process_group(group, signal);
        let _: Result<_, _> = timeout(ENDING, child.wait()).await;
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::manifest::Blob;
    use castrum_model::membership::MemberChange;
    use castrum_model::names::Digest;
    use tempfile::TempDir;

    use super::*;

    const SHORT: Duration = Duration::from_millis(300);

    /// A place for scripts, each of which notes what it does in the file `said`, and fails beside another one.
    struct Place(TempDir, ComponentName);

    impl Place {
        fn new() -> Self {
            Self(tempfile::tempdir().expect("a folder"), "etcd".parse().expect("a name"))
        }

        async fn run(&self, script: &str, patience: Duration) -> Result<(), ScriptError> {
            let script = format!("cd {}\n{script}", self.0.path().display());
            run(&Paths::new(self.0.path()), &self.1, shell(&script), patience).await
        }

        fn said(&self) -> String {
            fs::read_to_string(self.0.path().join("said")).unwrap_or_default()
        }
    }

    #[tokio::test]
    async fn the_script_is_given_the_snapshot_and_the_id_and_tells_why_it_failed() {
        let place = Place::new();
        let paths = Paths::new(place.0.path());
        let (snapshot, laid) = (place.0.path().join("snapshot"), place.0.path().join("laid"));
        fs::write(&snapshot, "data").expect("written");
        let lay = async |script: &str| {
            let blob = Blob { digest: Digest::of(b"data"), size: 4 };
            let manifest =
                RestoreManifest { id: "one".to_owned(), snapshot: blob, script: script.to_owned() };
            restore(&paths, &place.1, &manifest, &snapshot).await
        };
        lay(&format!("cp $1 {0}; echo $2 >>{0}", laid.display())).await.expect("laid down");
        assert_eq!(fs::read_to_string(&laid).expect("there"), "dataone\n");
        let error = lay("echo no room >&2; echo gave up >&2; false; touch never")
            .await
            .expect_err("it failed")
            .to_string();
        assert!(error.contains("no room; gave up") && error.contains("exit status: 1"), "{error}");
        let error = lay("false").await.expect_err("it failed").to_string();
        assert!(error.contains("nothing was said"), "what another one said is told: {error}");
    }

    #[tokio::test]
    async fn a_change_of_members_is_given_the_name_and_the_address() {
        let place = Place::new();
        let script = format!("echo $0 $1 $2 >{}", place.0.path().join("said").display());
        let (node, address) = ("masters-2".parse().expect("a name"), "10.0.0.2".parse().expect("an address"));
        let order = MemberOrder { serial: 1, what: MemberChange::Promote, node, address, script };
        seat(&Paths::new(place.0.path()), &place.1, &order).await.expect("done");
        assert_eq!(place.said(), "promote masters-2 10.0.0.2\n");
    }

    #[tokio::test]
    async fn what_an_agent_that_ended_has_left_at_work_is_waited_for() {
        const WAIT: &str = "for look in $(seq 600); do [ ! -e go ] || break; sleep 0.05; done";
        let place = Place::new();
        let go = place.0.path().join("go");
        let work = &*format!("mkdir alone; {WAIT}; rmdir alone; echo done >>said; echo and told >&2");
        // So does an agent end: nobody waits for what it began any more.
        let left = timeout(SHORT, place.run(work, PATIENCE)).await;
        assert!(left.is_err() && place.said().is_empty(), "it had ended: {left:?}");
        let busy = place.run(work, SHORT).await;
        assert!(matches!(busy, Err(ScriptError::Busy(_))), "{busy:?}");
        let paths = Paths::new(place.0.path());
        let busy = alone_with(&paths, &place.1, SHORT).await;
        assert!(matches!(busy, Err(ScriptError::Busy(_))), "it would leave what is being founded: {busy:?}");
        fs::write(&go, "").expect("written");
        place.run(work, PATIENCE).await.expect("done");
        assert_eq!(place.said(), "done\ndone\n");
        // Neither does the next begin beside what a script has left in the background.
        fs::remove_file(&go).expect("removed");
        let leaves = format!("mkdir alone; ({WAIT}; rmdir alone) </dev/null >/dev/null 2>&1 &");
        place.run(&leaves, PATIENCE).await.expect("done");
        let busy = place.run(work, SHORT).await;
        assert!(matches!(busy, Err(ScriptError::Busy(_))), "{busy:?}");
        fs::write(&go, "").expect("written");
        place.run(work, PATIENCE).await.expect("done");
    }

    #[tokio::test]
    async fn what_does_not_end_is_ended_with_all_that_it_started_and_may_put_something_right() {
        let place = Place::new();
        let endless = "trap 'echo put right >>said' EXIT; trap 'exit 1' TERM; sleep 600 & sleep 600";
        let ended = place.run(endless, 10 * SHORT).await;
        assert!(matches!(ended, Err(ScriptError::Endless(_))), "{ended:?}");
        assert_eq!(place.said(), "put right\n");
        place.run("true", PATIENCE).await.expect("nothing of it holds the lock");
    }
}
