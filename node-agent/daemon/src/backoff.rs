//! The delays between retries, and the random numbers for spreading load.

use std::time::Duration;

use backon::ExponentialBuilder;
use ring::rand::{SystemRandom, generate};

/// Endless delays from 0.1 to 3 seconds. The jitter adds up to 100 percent, so that nodes that failed together do not
/// retry together.
pub(crate) const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_millis(1500))
    .with_jitter()
    .without_max_times();

/// Returns a random number below `bound`. Returns 0 if `bound` is 0 or the system RNG fails.
pub(crate) fn random_below(bound: usize) -> usize {
    generate(&SystemRandom::new()).map_or(0, |bytes| usize::from_ne_bytes(bytes.expose())) % bound.max(1)
}

#[cfg(test)]
mod tests {
    use backon::BackoffBuilder as _;

    use super::*;

    #[test]
    fn delays_with_jitter_grow_to_three_seconds_and_do_not_end() {
        let millis: Vec<_> = BACKOFF.build().take(100).map(|delay| delay.as_millis()).collect();
        assert!((100..=200).contains(&millis[0]), "{millis:?}");
        assert!(millis[4..100].iter().all(|delay| (1500..=3000).contains(delay)), "{millis:?}");
    }
}
