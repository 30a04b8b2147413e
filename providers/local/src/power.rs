//! Out-of-band power control for nodes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use castrum_provider::PowerState;

use crate::cgroup::Cgroup;
use crate::error::Result;
use crate::process::{Process, wait_for_exit};
use crate::sys::poweroff_signal;

/// How long a node may take to shut down by itself.
const SHUTDOWN: Duration = Duration::from_secs(20);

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
    if let Some(process) = init(cgroup, dir).and_then(Process::open) {
        let signalled = rustix::process::pidfd_send_signal(&process, poweroff_signal());
        if signalled.is_ok() && wait_for_exit(&process, SHUTDOWN) {
            return cgroup.wait_empty();
        }
        eprintln!("warning: the node in `{}` did not shut down in time; killing it", dir.display());
    }
    cgroup.kill()
}

/// The node's PID 1, from its pid file, or from its cgroup if the file is missing or stale.
pub(crate) fn init(cgroup: &Cgroup, dir: &Path) -> Option<Process> {
    let recorded: Option<Process> =
        fs::read(dir.join("init.json")).ok().and_then(|text| serde_json::from_slice(&text).ok());
    recorded.filter(|process| process.is_alive() && cgroup.contains(*process)).or_else(|| cgroup.init())
}
