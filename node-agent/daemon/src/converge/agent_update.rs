//! Downloads and checks a new agent binary in the background, while the main loop continues with its current
//! manifest.

use std::sync::Arc;
use std::time::{Duration, Instant};

use castrum_model::manifest::{Blob, SignedManifest};
use castrum_model::names::Digest;
use castrum_model::status::FailedAgentUpdate;
use tokio::sync::mpsc;

use super::Converger;
use crate::actions::ActionExecutor;
use crate::error::chain;
use crate::self_update::{SelfUpdateError, prepare, trial};
use crate::sync::Task;

const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A new agent binary whose compatibility check keeps timing out or being killed is rejected after both this
/// much time and this many attempts.
const UNRESPONSIVE_LIMIT: (Duration, u32) = (Duration::from_mins(2), 4);

/// An agent update that is being prepared.
#[derive(Debug)]
pub(super) struct PendingUpdate {
    signed: SignedManifest,
    blob: Blob,
    _task: Task,
    events: mpsc::Receiver<UpdateEvent>,
}

/// The result of an attempt to prepare an agent update.
#[derive(Debug)]
pub(super) enum UpdateEvent {
    /// The new agent binary is staged and passed its compatibility check.
    Ready,
    /// The attempt failed and will be retried.
    Delayed(SelfUpdateError),
    /// The new agent binary is incompatible, or its check kept giving no result. It is not retried.
    Rejected(SelfUpdateError),
}

/// Waits for the next event of the pending update. Never completes if there is none.
pub(super) async fn next_event(update: &mut Option<PendingUpdate>) -> UpdateEvent {
    if let Some(update) = update
        && let Some(event) = update.events.recv().await
    {
        return event;
    }
    std::future::pending().await
}

impl Converger {
    /// Cancels any pending update, and starts one if a valid manifest names another agent binary that is not
    /// recorded as failed. Returns `true` if it did; the manifest is then left for the new binary to apply.
    pub(super) fn start_update_if_needed(&mut self, signed: &SignedManifest) -> bool {
        self.pending_update = None;
        let identity = &self.executor.context.identity;
        let Ok(head) = identity.verify_signature(signed) else { return false };
        if head.node != identity.node || head.generation < self.machine.generation() {
            return false;
        }
        let needed = self.self_update.needed_update(&head.agent);
        if let Err(error) = &needed {
            tracing::warn!(error = chain(error), "failed to clear the record of a failed agent update");
        }
        self.status.self_update(self.self_update.failed_update(), None);
        let Ok(Some(blob)) = needed else { return false };
        tracing::info!(agent = blob.digest.short(), "starting an agent update");
        self.spawn_update(signed.clone(), blob, Duration::ZERO);
        true
    }

    fn spawn_update(&mut self, signed: SignedManifest, blob: Blob, after: Duration) {
        let (sender, events) = mpsc::channel(1);
        let preparation =
            prepare_with_retries(self.executor.clone(), signed.clone(), blob.clone(), after, sender);
        self.pending_update = Some(PendingUpdate { signed, blob, _task: Task::spawn(preparation), events });
    }

    /// Returns the digest of the pending agent binary, which must not be garbage-collected.
    pub(super) fn pending_agent(&self) -> Option<Digest> {
        self.pending_update.as_ref().map(|update| update.blob.digest.clone())
    }

    /// Installs, delays or abandons the update. Returns `true` if this process must exit for the new binary.
    pub(super) fn handle_update_event(&mut self, event: UpdateEvent) -> bool {
        match event {
            UpdateEvent::Ready => return self.hand_over(),
            UpdateEvent::Delayed(error) => self.report_update_delay(&error),
            UpdateEvent::Rejected(error) => self.abandon_update(&error),
        }
        false
    }

    fn report_update_delay(&mut self, error: &dyn std::error::Error) {
        let cause = chain(error);
        tracing::warn!(cause, "the agent update is delayed");
        let message = format!("the agent update is delayed: {cause}");
        self.status.self_update(self.self_update.failed_update(), Some(message));
    }

    fn hand_over(&mut self) -> bool {
        let Some(update) = self.pending_update.take() else { return false };
        if let Err(error) = trial::begin(&self.executor.paths, &update.blob.digest) {
            self.report_update_delay(&error);
            self.spawn_update(update.signed, update.blob, RETRY_DELAY);
            return false;
        }
        tracing::info!("exiting so that the new agent can take over; components keep running");
        true
    }

    /// Records the update as failed, and tries to apply its manifest with the running agent binary.
    fn abandon_update(&mut self, error: &SelfUpdateError) {
        let Some(update) = self.pending_update.take() else { return };
        let failed = FailedAgentUpdate { agent: update.blob.digest, reason: chain(error) };
        tracing::error!(agent = failed.agent.short(), reason = failed.reason, "abandoned an agent update");
        if let Err(error) = self.self_update.record_failure(failed) {
            tracing::error!(error = chain(&error), "failed to record the failed agent update");
        }
        self.status.self_update(self.self_update.failed_update(), None);
        self.accept(update.signed);
    }
}

async fn prepare_with_retries(
    executor: Arc<ActionExecutor>,
    signed: SignedManifest,
    blob: Blob,
    after: Duration,
    sender: mpsc::Sender<UpdateEvent>,
) {
    tokio::time::sleep(after).await;
    let mut unresponsive = None;
    loop {
        let event = match prepare(&executor, &signed, &blob).await {
            Ok(()) => UpdateEvent::Ready,
            Err(error) => classify_failure(error, &mut unresponsive, Instant::now()),
        };
        let retry = matches!(event, UpdateEvent::Delayed(_));
        // Sending fails only when the agent is shutting down.
        drop(sender.send(event).await);
        if !retry {
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Rejects the update if the binary is at fault or [`UNRESPONSIVE_LIMIT`] is reached; otherwise retries.
/// `unresponsive` holds the start time and count of consecutive checks that timed out or were killed.
fn classify_failure(
    error: SelfUpdateError,
    unresponsive: &mut Option<(Instant, u32)>,
    now: Instant,
) -> UpdateEvent {
    let (since, attempts) = unresponsive.unwrap_or((now, 0));
    *unresponsive = error.is_unresponsive().then_some((since, attempts + 1));
    let (min_duration, min_attempts) = UNRESPONSIVE_LIMIT;
    let exhausted = unresponsive.is_some_and(|(since, attempts)| {
        now.duration_since(since) >= min_duration && attempts >= min_attempts
    });
    if error.is_final() || exhausted { UpdateEvent::Rejected(error) } else { UpdateEvent::Delayed(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_new_agent_is_eventually_rejected() {
        let mut unresponsive = None;
        let begin = Instant::now();
        let mut after =
            |seconds, error| classify_failure(error, &mut unresponsive, begin + Duration::from_secs(seconds));
        assert!(matches!(after(0, SelfUpdateError::TimedOut), UpdateEvent::Delayed(_)));
        assert!(matches!(after(100, SelfUpdateError::TimedOut), UpdateEvent::Delayed(_)));
        assert!(matches!(after(110, SelfUpdateError::NoThread), UpdateEvent::Delayed(_)));
        assert!(
            matches!(after(130, SelfUpdateError::TimedOut), UpdateEvent::Delayed(_)),
            "a different error resets the count"
        );
        for seconds in [250, 251] {
            assert!(
                matches!(after(seconds, SelfUpdateError::TimedOut), UpdateEvent::Delayed(_)),
                "time may have jumped"
            );
        }
        assert!(matches!(after(252, SelfUpdateError::TimedOut), UpdateEvent::Rejected(_)));
    }
}
