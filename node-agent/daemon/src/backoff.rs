//! Exponential backoff with jitter, and the random numbers for spreading load.

use std::time::Duration;

use ring::rand::{SecureRandom as _, SystemRandom};

const FIRST: Duration = Duration::from_millis(200);
const LONGEST: Duration = Duration::from_secs(3);

/// Delays from 0.2 to 3 seconds, with jitter so that nodes that failed together do not retry together.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    tries: u32,
}

impl Backoff {
    pub(crate) fn next(&mut self) -> Duration {
        let full = FIRST.saturating_mul(1 << self.tries.min(4)).min(LONGEST);
        self.tries += 1;
        // The jitter shortens the delay to between 70 and 100 percent.
        full.mul_f64(0.7 + 0.3 * f64::from(random()) / f64::from(u32::MAX))
    }

    pub(crate) fn reset(&mut self) {
        self.tries = 0;
    }
}

/// Returns a random number below `bound`, or 0 if `bound` is 0.
pub(crate) fn random_below(bound: usize) -> usize {
    usize::try_from(random()).unwrap_or_default() % bound.max(1)
}

/// Returns a random number, or 0 if the system RNG fails, which is acceptable for spreading load.
fn random() -> u32 {
    let mut bytes = [0; 4];
    SystemRandom::new().fill(&mut bytes).map_or(0, |()| u32::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_to_a_limit_and_reset() {
        let mut backoff = Backoff::default();
        let waits: Vec<Duration> = (0..8).map(|_| backoff.next()).collect();
        assert!(waits[0] >= Duration::from_millis(140) && waits[0] <= FIRST, "{waits:?}");
        assert!(waits[7] >= Duration::from_millis(2100) && waits[7] <= LONGEST, "{waits:?}");
        backoff.reset();
        assert!(backoff.next() <= FIRST);
    }
}
