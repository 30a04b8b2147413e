//! Helpers for locks, tasks, child processes and blocking work.

use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::process::{Pid, Signal, kill_process_group, setpriority_process};

/// A background task that is aborted when this handle is dropped.
#[derive(Debug)]
pub(crate) struct Task(tokio::task::JoinHandle<()>);

impl Task {
    pub(crate) fn spawn(future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(future))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The process group of a child that was spawned with `process_group(0)`, or `None` once the child is reaped.
pub(crate) fn process_group(child: &tokio::process::Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

/// Kills a process group when it is dropped, which includes the cancellation of its task.
pub(crate) struct KillOnDrop(pub(crate) Option<Pid>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // An error only means that the processes have already exited.
        let _: Option<rustix::io::Result<()>> = self.0.map(|group| kill_process_group(group, Signal::KILL));
    }
}

/// Runs blocking work on a short-lived thread. Returns `None` if the thread cannot be started or panics.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name("disk".to_owned()).stack_size(256 * 1024);
    // The receiver may have been dropped, which is not an error.
    thread.spawn(move || drop(sender.send(work()))).ok()?;
    receiver.await.ok()
}

/// Lets the current thread yield the CPU to the node's components. On Linux, each thread has its own nice value (setpriority(2)).
pub(crate) fn lower_thread_priority() {
    // After an error, the thread only keeps its priority.
    let _: rustix::io::Result<()> = setpriority_process(None, 15);
}

/// Locks `mutex`, also if another thread panicked while holding it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
