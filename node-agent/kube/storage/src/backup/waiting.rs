//! Waits by polling.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Repeats `attempt` until it succeeds. After `limit`, returns its last error.
pub async fn retry<T>(limit: Duration, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => {}
            result => return result,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits for a value that another future of this process provides.
pub async fn wait_for<T>(mut value: impl FnMut() -> Option<T>) -> T {
    loop {
        if let Some(value) = value() {
            return value;
        }
        sleep(Duration::from_millis(100)).await;
    }
}
