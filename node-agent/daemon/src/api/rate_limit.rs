//! A token bucket that limits the rate of unauthenticated requests.

use std::time::Instant;

/// A token bucket.
#[derive(Debug)]
pub(crate) struct Bucket {
    size: f64,
    a_second: f64,
    left: f64,
    at: Instant,
}

impl Bucket {
    /// A full bucket of `size` that is filled with `a_second`.
    pub(crate) fn new(size: u32, a_second: u32, now: Instant) -> Self {
        Self { size: size.into(), a_second: a_second.into(), left: size.into(), at: now }
    }

    /// Whether there was one left to take.
    pub(crate) fn take(&mut self, now: Instant) -> bool {
        let gained = now.saturating_duration_since(self.at).as_secs_f64() * self.a_second;
        self.left = (self.left + gained).min(self.size);
        self.at = now;
        let some = self.left >= 1.0;
        if some {
            self.left -= 1.0;
        }
        some
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_bucket_gives_no_more_than_it_gets() {
        let start = Instant::now();
        let mut bucket = Bucket::new(3, 2, start);
        let taken = (0..10).filter(|_| bucket.take(start)).count();
        assert_eq!(taken, 3);
        assert!(!bucket.take(start + Duration::from_millis(400)));
        assert!(bucket.take(start + Duration::from_millis(600)));
        let later = start + Duration::from_mins(1);
        assert_eq!((0..10).filter(|_| bucket.take(later)).count(), 3);
    }
}
