//! Helpers for locks and for blocking work.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Runs blocking work on a short-lived thread. Returns `None` if the thread cannot be started or panics.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name("disk".to_owned()).stack_size(256 * 1024);
    // The receiver may have been dropped, which is not an error.
    thread.spawn(move || drop(sender.send(work()))).ok()?;
    receiver.await.ok()
}

/// Locks `mutex`, also if another thread panicked while holding it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
