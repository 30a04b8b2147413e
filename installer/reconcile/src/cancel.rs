//! Cancellation. The first Ctrl-C stops new steps from starting, and the second exits immediately. Losing the
//! lease on the remote state acts like the first Ctrl-C. The lease counts as lost at its deadline, even if no renewal has failed
//! yet.

use std::sync::Arc;

use castrum_state::store::LeaseGuard;
use futures_util::future::OptionFuture;
use tokio::sync::watch;

/// A cancellation token. Clones share the same state.
#[derive(Clone)]
pub struct Cancel {
    requests: watch::Receiver<u32>,
    lease_guard: Option<Arc<LeaseGuard>>,
    preemption: Option<Box<Cancel>>,
}

/// The sending side of a [`Cancel`].
pub struct Canceller(watch::Sender<u32>);

impl Canceller {
    /// Requests a graceful stop. A second call requests an immediate exit.
    pub fn cancel(&self) {
        self.0.send_modify(|requests| *requests += 1);
    }
}

impl Cancel {
    pub fn new() -> (Canceller, Self) {
        let (sender, requests) = watch::channel(0);
        (Canceller(sender), Self { requests, lease_guard: None, preemption: None })
    }

    /// Makes the token also fire when the lease on the remote state is lost.
    #[must_use]
    pub fn with_lease_guard(self, lease_guard: Option<Arc<LeaseGuard>>) -> Self {
        Self { lease_guard, ..self }
    }

    /// Makes the token also fire with `preemption`, which stops a run in favour of a more urgent one.
    #[must_use]
    pub fn with_preemption(self, preemption: Option<Self>) -> Self {
        Self { preemption: preemption.map(Box::new), ..self }
    }

    /// Whether cancellation was requested or the lease was lost.
    pub fn is_set(&self) -> bool {
        *self.requests.borrow() > 0
            || self.preemption.as_deref().is_some_and(Self::is_set)
            || self.lease_guard.as_ref().is_some_and(|lease_guard| !lease_guard.is_held())
    }

    /// Waits until cancellation is requested or the lease is lost.
    pub async fn wait(&self) {
        let lost_lease = OptionFuture::from(self.lease_guard.as_ref().map(|guard| guard.wait()));
        let preempted = OptionFuture::from(self.preemption.as_ref().map(|other| other.wait_for_requests(1)));
        tokio::select! {
            biased;
            () = self.wait_for_requests(1) => {}
            Some(()) = lost_lease => {}
            Some(()) = preempted => {}
        }
    }

    /// Waits for the second cancellation request (a second Ctrl-C). A lost lease does not count.
    pub async fn wait_for_force(&self) {
        self.wait_for_requests(2).await;
    }

    async fn wait_for_requests(&self, count: u32) {
        let mut requests = self.requests.clone();
        if requests.wait_for(|requests| *requests >= count).await.is_err() {
            // Wait forever: the canceller was dropped, so no request can arrive.
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn first_cancel_is_graceful_and_second_is_forced() {
        let (canceller, cancel) = Cancel::new();
        assert!(!cancel.is_set() && cancel.wait().now_or_never().is_none());
        canceller.cancel();
        assert!(cancel.is_set() && cancel.wait().now_or_never().is_some());
        assert!(cancel.wait_for_force().now_or_never().is_none());
        canceller.cancel();
        assert!(cancel.wait_for_force().now_or_never().is_some());
    }
}
