//! Measures the CPU time and memory of other processes through `/proc`.

use std::error::Error;
use std::fs;
use std::io::{self, Seek as _};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// The unit of the times in `/proc/PID/stat` on x86-64 (`USER_HZ`, see `man 7 time`).
const TICKS_PER_SECOND: f64 = 100.0;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(2);

/// The wall time and resident memory at which [`measure`] kills a process.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub seconds: u64,
    pub megabytes: f64,
}

/// The resource usage of one whole process.
#[derive(Debug, Clone)]
pub struct Usage {
    /// User and system time, in seconds.
    pub cpu: f64,
    /// Peak resident memory. Growth after the last sample is not included.
    pub megabytes: f64,
    /// The limit at which the process was killed, such as `600 s`. The figures are then lower bounds.
    pub exceeded: Option<String>,
    pub stderr: String,
}

/// Runs `command` until it exits or exceeds a limit. No other thread may wait for a child meanwhile.
///
/// An unsuccessful exit is an error that includes the process's stderr.
pub fn measure(command: &mut Command, limits: Limits) -> Outcome<Usage> {
    measure_exit(command, limits, 0)
}

/// Like [`measure`], for a command that must end with `exit_code`.
pub fn measure_exit(command: &mut Command, limits: Limits, exit_code: i32) -> Outcome<Usage> {
    // A file, because a full pipe would block the process.
    let mut stderr = tempfile::tempfile()?;
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr.try_clone()?);
    let cpu_before = children_cpu()?;
    let started = Instant::now();
    let mut child = command.spawn().map_err(|error| format!("cannot start {command:?}: {error}"))?;
    let mut megabytes = 0.0;
    let mut exceeded = None;
    let status = loop {
        std::thread::sleep(SAMPLE_INTERVAL);
        if let Some(status) = child.try_wait()? {
            break status;
        }
        // The field disappears while the process exits.
        megabytes = status_field(child.id(), "VmHWM:").map_or(megabytes, |kib| kib * 1024.0 / 1e6);
        if megabytes > limits.megabytes {
            exceeded = Some(format!("{} MB", limits.megabytes));
        } else if started.elapsed().as_secs() >= limits.seconds {
            exceeded = Some(format!("{} s", limits.seconds));
        }
        if exceeded.is_some() {
            child.kill()?;
            break child.wait()?;
        }
    };
    stderr.rewind()?;
    let stderr = io::read_to_string(stderr)?;
    if status.code() != Some(exit_code) && exceeded.is_none() {
        return Err(format!("{command:?} ended with {status}:\n{stderr}").into());
    }
    Ok(Usage { cpu: children_cpu()? - cpu_before, megabytes, exceeded, stderr })
}

/// The CPU time of the children that this process has waited for: `cutime` and `cstime` in `man 5 proc`.
pub(crate) fn children_cpu() -> Outcome<f64> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let (_, after_name) = stat.rsplit_once(')').ok_or("`/proc/self/stat` has no process name")?;
    let ticks = after_name.split_whitespace().skip(13).take(2).map(str::parse::<f64>);
    Ok(ticks.sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}

/// The number after `name` in `/proc/PID/status`. Memory sizes are in KiB.
pub(crate) fn status_field(pid: u32, name: &str) -> Outcome<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let line = line.ok_or_else(|| format!("process {pid} has no `{name}`"))?;
    Ok(line.split_whitespace().next().unwrap_or_default().parse()?)
}
