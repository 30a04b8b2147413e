//! Out-of-band power control for nodes.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use castrum_provider::PowerState;

use crate::cgroup::Cgroup;
use crate::error::Result;
use crate::process::{Process, wait_for_exit};
use crate::sys::poweroff_signal;

/// How long a node may take to shut down by itself.
const SHUTDOWN: Duration = Duration::from_mins(1);

pub(crate) fn state(cgroup: &Cgroup, dir: &Path) -> PowerState {
    if init(cgroup, dir).is_none() {
        PowerState::Off
    } else if cgroup.is_frozen() {
        PowerState::Paused
    } else {
        PowerState::On
    }
}

/// Asks the node's systemd to shut down, and kills the node if it still runs after [`SHUTDOWN`].
pub(crate) fn stop(cgroup: &Cgroup, dir: &Path) -> Result<()> {
    if cgroup.is_frozen() {
        cgroup.freeze(false)?;
    }
    if let Some(systemd) = init(cgroup, dir)
        && let Some(process) = systemd.open()
    {
        let is_requested =
            ask_logind(systemd) || rustix::process::pidfd_send_signal(&process, poweroff_signal()).is_ok();
        if is_requested && wait_for_exit(&process, SHUTDOWN) {
            return cgroup.wait_empty();
        }
        eprintln!("warning: the node in `{}` did not shut down in time; killing it", dir.display());
    }
    cgroup.kill()
}

/// Like a power button, and unlike a signal to systemd, this waits for inhibitors such as the kubelet.
fn ask_logind(systemd: Process) -> bool {
    let output = Command::new("timeout")
        .args(["10", "nsenter", "--target", &systemd.pid.to_string(), "--all", "--root", "--wd"])
        .args(["systemctl", "poweroff"])
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .output();
    output.is_ok_and(|output| output.status.success())
}

/// The node's PID 1, from its pid file, or from its cgroup if the file is missing or stale.
pub(crate) fn init(cgroup: &Cgroup, dir: &Path) -> Option<Process> {
    let recorded: Option<Process> =
        fs::read(dir.join("init.json")).ok().and_then(|text| serde_json::from_slice(&text).ok());
    recorded.filter(|process| process.is_alive() && cgroup.contains(*process)).or_else(|| cgroup.init())
}
