//! The API rate limit of a simulated site: a token bucket.

use castrum_model::names::Timestamp;
use schemars::JsonSchema;
use serde::Deserialize;

/// The parameters of a token bucket for API calls.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RateLimit {
    /// The burst size.
    #[schemars(range(min = 1, max = u32::MAX))]
    pub capacity: u32,
    /// The sustained rate, in calls per second.
    #[schemars(extend("exclusiveMinimum" = 0))]
    pub refill_per_second: f64,
}

/// A class of API calls that share a token bucket. `Network` creates or changes any resource but an image or a machine.
// A doc comment on a variant would keep `schemars` from listing the keys of the `buckets` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum CallClass {
    Observe,
    Image,
    Network,
    Machine,
    Remove,
    Power,
}

impl CallClass {
    /// The name of the provider operation for this class.
    pub(crate) fn verb(self) -> &'static str {
        match self {
            Self::Observe => "observe",
            Self::Image | Self::Network | Self::Machine => "ensure",
            Self::Remove => "remove",
            Self::Power => "power",
        }
    }
}

/// The tolerance for floating-point rounding errors.
const EPSILON: f64 = 1e-6;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Bucket {
    limit: RateLimit,
    tokens: f64,
    at: Timestamp,
}

impl Bucket {
    pub(crate) fn new(limit: RateLimit, now: Timestamp) -> Self {
        Self { limit, tokens: f64::from(limit.capacity), at: now }
    }

    /// Takes a token, or returns the milliseconds until one is available.
    pub(crate) fn take(&mut self, now: Timestamp) -> Result<(), u64> {
        #[expect(clippy::cast_precision_loss, reason = "a span of virtual time is far below 2^52 ms")]
        let passed = now.since(self.at) as f64 / 1000.0;
        self.tokens =
            (self.tokens + passed * self.limit.refill_per_second).min(f64::from(self.limit.capacity));
        self.at = self.at.max(now);
        if self.tokens + EPSILON >= 1.0 {
            self.tokens = (self.tokens - 1.0).max(0.0);
            return Ok(());
        }
        let wait = (1.0 - self.tokens) / self.limit.refill_per_second * 1000.0;
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "positive, and bounded by an hour"
        )]
        Err((wait - EPSILON).ceil().clamp(1.0, 3_600_000.0) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_allows_a_burst_and_refills_over_time() {
        let limit = RateLimit { capacity: 2, refill_per_second: 4.0 };
        let mut bucket = Bucket::new(limit, Timestamp(0));
        assert_eq!([bucket.take(Timestamp(0)), bucket.take(Timestamp(0))], [Ok(()), Ok(())]);
        assert_eq!(bucket.take(Timestamp(0)), Err(250));
        assert_eq!(bucket.take(Timestamp(249)), Err(1));
        assert_eq!(bucket.take(Timestamp(250)), Ok(()));
        let late = Timestamp(1_000_000);
        assert_eq!([bucket.take(late), bucket.take(late)], [Ok(()), Ok(())]);
        assert!(bucket.take(late).is_err(), "a bucket never holds more than its capacity");
    }
}
