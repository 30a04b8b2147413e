//! Adaptive rate limiting of provider calls. A provider's limit is not published, so it is inferred from
//! throttling errors.
//!
//! ```text
//! unlimited ── throttled ──▶ limited: one call per `spacing`, in FIFO order
//!    ▲                         │  throttled again: `spacing` grows by the retry-after time
//!    └── (a new run)           └─ periodically one extra call: if it is accepted, `spacing` is halved
//! ```
//!
//! A throttled call had no effect, so it is resent here instead of failing its step. A call that is throttled
//! repeatedly fails, and the reconcile loop retries it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use castrum_model::names::{ResourceKind, SiteName, Timestamp};
use castrum_provider::{Clock, Failure, FailureClass};

use crate::cancel::Cancel;

/// Identifies calls that share a rate limit: a site, and the kind of resource being ensured (`None` for
/// deletions).
pub(super) type LaneKey = (SiteName, Option<ResourceKind>);

/// The rate limiters of one run, one per `LaneKey`.
#[derive(Default)]
pub(super) struct RateLimiter {
    lanes: Mutex<BTreeMap<LaneKey, Arc<Lane>>>,
}

/// The initial burst size while no limit is known.
const BURST: u32 = 16;
/// The pause after a burst, which gives the provider time to throttle. Each burst is twice as large as the
/// previous one.
const BURST_MS: u64 = 50;
/// After this many accepted calls, one extra call probes for a higher limit.
const PROBE_AFTER: u32 = 64;
/// The retry-after time to assume if the provider gives none.
const DEFAULT_RETRY_AFTER_MS: u64 = 250;
/// A call fails after being throttled this many times.
const MAX_TRIES: u32 = 8;

/// The rate limiter for the calls with one [`LaneKey`].
struct Lane {
    /// Queues callers in FIFO order.
    turn: tokio::sync::Mutex<()>,
    state: Mutex<LaneState>,
}

#[derive(Debug, Clone, Copy, Default)]
struct LaneState {
    /// The milliseconds between two calls. 0 means that no limit is known.
    spacing: u64,
    /// The earliest time for the next regular call.
    next: Timestamp,
    /// The number of calls in the current burst, while no limit is known.
    burst_size: u32,
    /// How many of those calls are left.
    burst_left: u32,
    /// Incremented when `spacing` changes, so that results of earlier calls are ignored.
    epoch: u32,
    /// The number of accepted calls since the last probe.
    accepted: u32,
    /// When the last regular call was sent.
    sent_at: Timestamp,
}

/// Permission to send one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Permit {
    epoch: u32,
    /// Whether this is an extra call that tests for a higher limit.
    probe: bool,
}

impl RateLimiter {
    /// Sends `call` when the limit allows. Resends it if throttled, and fails after [`MAX_TRIES`] tries.
    pub(super) async fn send<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        key: LaneKey,
        clock: &dyn Clock,
        cancel: &Cancel,
        call: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let lane = {
            let mut lanes = self.lanes.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(lanes.entry(key).or_insert_with(|| Arc::new(Lane::new(clock.now()))))
        };

        let mut tries = 0;
        loop {
            let Some(permit) = lane.acquire(clock, cancel).await else {
                let text = "the request was not sent because the run was cancelled";
                return Err(Failure::not_ready(text));
            };

            tries += 1;
            match call().await {
                Err(failure) if failure.class == FailureClass::Throttled => {
                    lane.state().throttled(permit, failure.retry_after_ms, clock.now());
                    if tries >= MAX_TRIES {
                        return Err(failure);
                    }
                }
                result => {
                    lane.state().accepted(permit);
                    return result;
                }
            }
        }
    }
}

impl Lane {
    fn new(now: Timestamp) -> Self {
        Self { turn: tokio::sync::Mutex::default(), state: Mutex::new(LaneState::new(now)) }
    }

    fn state(&self) -> MutexGuard<'_, LaneState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a call may be sent. Returns `None` if the run is cancelled first.
    async fn acquire(&self, clock: &dyn Clock, cancel: &Cancel) -> Option<Permit> {
        let _turn = self.turn.lock().await;
        loop {
            if cancel.is_set() {
                return None;
            }
            let until = match self.state().acquire(clock.now()) {
                Ok(permit) => return Some(permit),
                Err(until) => until,
            };
            tokio::select! {
                biased;
                () = clock.sleep_until(until) => {}
                () = cancel.wait() => {}
            }
        }
    }
}

impl LaneState {
    fn new(now: Timestamp) -> Self {
        Self { next: now, burst_size: BURST, burst_left: BURST, ..Self::default() }
    }

    /// Returns a permit, or the time at which to try again.
    fn acquire(&mut self, now: Timestamp) -> Result<Permit, Timestamp> {
        // Probe just after a regular call, when the probe can succeed only if there is spare capacity.
        let probe = self.spacing > 0 && self.accepted >= PROBE_AFTER && self.sent_at == now;
        if probe {
            self.accepted = 0;
            return Ok(Permit { epoch: self.epoch, probe });
        }

        if self.next > now {
            return Err(self.next);
        }

        if self.spacing > 0 {
            // A late call does not delay the next one, because the provider's token bucket has refilled. The
            // credit is capped at one interval.
            let latest = Timestamp(now.0.saturating_sub(self.spacing));
            self.next = self.next.max(latest).plus(self.spacing);
            self.sent_at = now;
        } else if self.burst_left > 1 {
            self.burst_left -= 1;
        } else {
            self.burst_size = self.burst_size.saturating_mul(2);
            self.burst_left = self.burst_size;
            self.next = now.plus(BURST_MS);
        }
        Ok(Permit { epoch: self.epoch, probe })
    }

    fn throttled(&mut self, permit: Permit, retry_after: Option<u64>, now: Timestamp) {
        // Ignore throttled probes, and calls that were sent before the spacing last changed.
        if permit.epoch != self.epoch || permit.probe {
            return;
        }
        let retry_after = retry_after.unwrap_or_else(|| self.spacing.max(DEFAULT_RETRY_AFTER_MS)).max(1);
        self.spacing += retry_after;
        self.next = now.plus(retry_after);
        self.epoch += 1;
        self.accepted = 0;
    }

    fn accepted(&mut self, permit: Permit) {
        if self.spacing == 0 {
            return;
        }
        self.accepted += 1;
        if permit.probe && permit.epoch == self.epoch {
            self.spacing = (self.spacing / 2).max(1);
            self.epoch += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> LaneState {
        LaneState::new(Timestamp(0))
    }

    #[test]
    fn throttled_burst_adjusts_the_spacing_once() {
        let mut state = state();
        let permits: Vec<Permit> =
            (0..BURST).map(|_| state.acquire(Timestamp(5)).expect("no limit is known")).collect();
        assert_eq!(state.acquire(Timestamp(5)), Err(Timestamp(5 + BURST_MS)));
        for permit in &permits[5..] {
            state.throttled(*permit, Some(500), Timestamp(5));
        }
        assert_eq!((state.spacing, state.next), (500, Timestamp(505)));
        assert!(state.acquire(Timestamp(504)).is_err());
        assert!(
            state.acquire(Timestamp(520)).is_ok() && state.acquire(Timestamp(520)) == Err(Timestamp(1_005))
        );
        assert!(
            state.acquire(Timestamp(9_000)).is_ok() && state.acquire(Timestamp(9_000)).is_ok(),
            "a late call leaves credit for one more"
        );
        assert_eq!(state.acquire(Timestamp(9_000)), Err(Timestamp(9_500)));
    }

    #[test]
    fn spacing_grows_by_the_retry_after_time() {
        let mut state = LaneState { spacing: 200, next: Timestamp(0), ..state() };
        let permit = state.acquire(Timestamp(0)).expect("the call is due");
        state.throttled(permit, Some(300), Timestamp(0));
        assert_eq!((state.spacing, state.next), (500, Timestamp(300)));
        let second = state.acquire(Timestamp(300)).expect("the call is due");
        state.throttled(second, None, Timestamp(300));
        assert_eq!(state.spacing, 1_000, "without a retry-after time, the spacing doubles");
    }

    #[test]
    fn probe_call_halves_the_spacing_only_if_it_is_accepted() {
        let mut state = LaneState { spacing: 500, next: Timestamp(100), accepted: PROBE_AFTER, ..state() };
        assert_eq!(state.acquire(Timestamp(50)), Err(Timestamp(100)), "no probe is sent between two calls");
        assert!(!state.acquire(Timestamp(100)).expect("the call is due").probe);
        let probe = state.acquire(Timestamp(100)).expect("a probe does not wait");
        assert!(probe.probe && state.acquire(Timestamp(100)) == Err(Timestamp(600)));
        state.throttled(probe, Some(400), Timestamp(100));
        assert_eq!((state.spacing, state.next), (500, Timestamp(600)));
        state.accepted(probe);
        assert_eq!(state.spacing, 250, "an accepted probe halves the spacing");
    }
}
