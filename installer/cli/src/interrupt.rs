//! Cancels a run on Ctrl-C (SIGINT) or SIGTERM.

use castrum_reconcile::cancel::{Cancel, Canceller};
use tokio::signal::unix::{SignalKind, signal};

use crate::output;

/// The message printed when a run is interrupted.
pub(super) const STOPPING: &str =
    "\nstopping: waiting for running steps to finish; press Ctrl-C again to exit immediately\n";

/// Installs the signal handlers. The first Ctrl-C or SIGTERM requests a graceful stop and prints `message`.
/// The second requests an immediate exit.
pub(super) fn interruptible(message: &'static str) -> Cancel {
    let (canceller, cancel) = Cancel::new();
    tokio::spawn(handle_signals(canceller, message));
    cancel
}

async fn handle_signals(canceller: Canceller, mut message: &'static str) {
    let signals = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    let (Ok(mut interrupt), Ok(mut terminate)) = signals else { return };
    loop {
        // Supervisors and CI systems send SIGTERM, which is treated like Ctrl-C.
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        canceller.cancel();
        output::note(message);
        message = "\nexiting immediately; the next run will pick up unfinished steps\n";
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[tokio::test]
    async fn sigterm_cancels_the_run_instead_of_killing_it() {
        let cancel = interruptible(STOPPING);
        tokio::task::yield_now().await;
        kill_process(getpid(), Signal::TERM).expect("a signal for ourselves");
        tokio::time::timeout(Duration::from_secs(10), cancel.wait())
            .await
            .expect("the first signal cancels the run");
        kill_process(getpid(), Signal::INT).expect("a signal for ourselves");
        tokio::time::timeout(Duration::from_secs(10), cancel.wait_for_force())
            .await
            .expect("the second signal forces an exit");
    }
}
