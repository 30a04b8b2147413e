//! Starts a node again after it has rebooted.
//!
//! In a PID namespace, a reboot ends PID 1 with `SIGHUP`, and a shutdown with `SIGINT` (reboot(2)). Only the parent of PID 1
//! can tell them apart, so one small process outside the node adopts it.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use castrum_model::names::{ClusterId, ResourcePath};
use rustix::process::{Signal, WaitOptions, getpid, set_child_subreaper, setsid, wait};
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::launch::INIT_ARGUMENT;
use crate::store::{DirLock, Store};
use crate::{LocalOptions, machine, sys};

/// Locates the record of a machine.
#[derive(Serialize, Deserialize)]
pub(crate) struct WatchedMachine {
    pub state_root: PathBuf,
    pub image_cache: PathBuf,
    pub cluster: ClusterId,
    pub path: ResourcePath,
}

/// Starts the outer stage on this process's pipes, and continues as [`watch`] without any descriptor of the provider.
pub(crate) fn adopt(machine: &str) -> io::Result<!> {
    sys::set_cloexec_on_all_descriptors()?;
    setsid()?;
    set_child_subreaper(Some(getpid()))?;
    Command::new("/proc/self/exe").args([INIT_ARGUMENT, "outer"]).spawn()?;

    let mut watcher = Command::new("/proc/self/exe");
    Err(watcher.args([INIT_ARGUMENT, "watch", machine]).stdin(Stdio::null()).stdout(Stdio::null()).exec())
}

/// Waits for the node to end. After a reboot, starts the machine with a new watcher, unless it was removed.
pub(crate) fn watch(WatchedMachine { state_root, image_cache, cluster, path }: WatchedMachine) -> Result<()> {
    let mut statuses = std::iter::from_fn(|| wait(WaitOptions::empty()).ok().flatten());
    if !statuses.any(|(_, status)| status.terminating_signal() == Some(Signal::HUP.as_raw())) {
        return Ok(());
    }

    let options = LocalOptions { state_root, image_cache, ..LocalOptions::default() };
    let store = Store { options, cluster, site: path.site.clone() };
    let Some(_lock) = DirLock::existing(&store.dir(&path)?)? else { return Ok(()) };
    store.read(&path)?.map_or(Ok(()), |record| machine::start(&store, &record))
}
