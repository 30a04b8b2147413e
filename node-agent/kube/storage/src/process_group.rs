//! Runs a program that forks, such as a shell or rsync.

use std::io;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

/// Sends a signal to all processes of the program when it is dropped.
pub struct ProcessGroup {
    pub leader: Child,
    on_drop: Signal,
}

impl ProcessGroup {
    pub fn spawn(command: &mut Command, on_drop: Signal) -> io::Result<Self> {
        Ok(Self { leader: command.process_group(0).spawn()?, on_drop })
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.leader.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // The processes may have just ended.
            let _ = kill_process_group(group, self.on_drop);
        }
    }
}
