//! Stops all containers of Kubernetes on this node before the kubelet starts, so that the kubelet starts them again.
//!
//! A failure of `ctr` is only logged. A task may end at any time, and the kubelet must start in any case.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::sleep;

/// How long the containers get between SIGTERM and SIGKILL.
const GRACE_SECONDS: u32 = 30;

/// `ctr` is the path of containerd's CLI.
pub async fn stop_all(ctr: &Path) {
    signal_all(ctr, "SIGTERM").await;
    for _ in 0..GRACE_SECONDS {
        if running_tasks(ctr).await.is_empty() {
            break;
        }
        sleep(Duration::from_secs(1)).await;
    }
    signal_all(ctr, "SIGKILL").await;
}

async fn signal_all(ctr: &Path, signal: &str) {
    for task in running_tasks(ctr).await {
        run_tasks_command(ctr, &["kill", "--signal", signal, &task]).await;
    }
}

async fn running_tasks(ctr: &Path) -> Vec<String> {
    parse_running(&run_tasks_command(ctr, &["list"]).await)
}

/// The IDs of the running tasks in a table with the columns `TASK`, `PID` and `STATUS`.
fn parse_running(table: &str) -> Vec<String> {
    let running = table.lines().filter(|row| row.trim_end().ends_with(" RUNNING"));
    running.filter_map(|row| row.split_whitespace().next()).map(str::to_owned).collect()
}

/// Returns the standard output of `ctr tasks`.
async fn run_tasks_command(ctr: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new(ctr);
    command.args(["--namespace", "k8s.io", "tasks"]).args(arguments);

    // `Command::output` would also capture the errors, which belong in the unit's log.
    let run = async { command.stdout(Stdio::piped()).spawn()?.wait_with_output().await };
    let output = run.await.inspect_err(|error| tracing::warn!("failed to run {}: {error}", ctr.display()));
    output.map_or_default(|output| String::from_utf8_lossy_owned(output.stdout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_tasks_are_listed() {
        let table = "TASK      PID     STATUS    \n\
                     3f2a9c    1201    RUNNING    \n\
                     77b0e1    0       STOPPED    \n\
                     90aa4d    1377    PAUSED     \n\
                     c41d08    1410    RUNNING\n";

        assert_eq!(parse_running(table), ["3f2a9c", "c41d08"]);
        assert!(parse_running("TASK    PID    STATUS    \n").is_empty());
        assert!(parse_running("").is_empty());
    }
}
