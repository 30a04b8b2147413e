//! Continues the processes of components that a signal has stopped. Checks can miss them: the kernel still accepts their
//! connections, and their status files stay.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

const SCAN_INTERVAL: Duration = Duration::from_secs(20);
/// A shorter stop may be deliberate.
const MAX_STOP: Duration = Duration::from_mins(1);

/// Runs until the future is dropped.
pub(crate) async fn continue_stopped_processes() {
    let mut stopped_since = BTreeMap::<i32, Instant>::new();
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        // Reading the state of a process can block while that process waits for a disk.
        let stopped = tokio::task::spawn_blocking(stopped_processes).await.unwrap_or_default();
        stopped_since.retain(|pid, _| stopped.contains(pid));

        for pid in stopped {
            let is_due = stopped_since.entry(pid).or_insert_with(Instant::now).elapsed() >= MAX_STOP;
            if is_due && let Some(process) = Pid::from_raw(pid) {
                let result = kill_process(process, Signal::CONT);
                tracing::warn!(pid, ?result, "continuing a stopped process of a component");
            }
        }
    }
}

fn stopped_processes() -> Vec<i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(|pid| is_stopped_component(*pid)).collect()
}

/// See `proc_pid_stat(5)`. A process that a debugger has stopped has the state `t`.
fn is_stopped_component(pid: i32) -> bool {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    read("stat").rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('T'))
        && read("cgroup").contains(":/system.slice/castrum-")
}
