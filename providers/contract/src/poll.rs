//! Waits with a time limit, for the providers and the installer. `backon` limits only the sum of its delays, which
//! leaves out the time that the attempts take.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Paces a polling loop on Tokio's clock, which is virtual in a simulation.
#[derive(Debug)]
pub struct Poller {
    interval: Duration,
    deadline: Instant,
}

impl Poller {
    pub fn new(interval: Duration, timeout: Duration) -> Self {
        Self { interval, deadline: Instant::now() + timeout }
    }

    /// Sleeps until the next poll is due. After the timeout, returns `false` without sleeping.
    #[must_use = "the loop must end after the timeout"]
    pub async fn wait(&self) -> bool {
        let has_time = Instant::now() < self.deadline;
        if has_time {
            sleep(self.interval).await;
        }
        has_time
    }
}

/// Delays for `backon` that end after `timeout` in real time, for retries that wait for the operating system.
pub fn retry_delays(interval: Duration, timeout: Duration) -> impl Iterator<Item = Duration> {
    let started = std::time::Instant::now();
    std::iter::repeat(interval).take_while(move |_| started.elapsed() < timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_polls_count_towards_the_timeout() {
        let started = Instant::now();
        let poller = Poller::new(Duration::from_secs(1), Duration::from_secs(10));
        while poller.wait().await {
            sleep(Duration::from_secs(3)).await;
        }
        assert_eq!(started.elapsed(), Duration::from_secs(12));
    }
}
