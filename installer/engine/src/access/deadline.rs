//! Limits the time that a request may take.

use std::time::Duration;

use castrum_project::error::{Error, ErrorClass};

/// Limits a request to a bucket or an API whose outage must not hold up a command.
pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let expired = |_| Error::new(ErrorClass::TimedOut, format!("no answer within {} s", limit.as_secs()));
    tokio::time::timeout(limit, work).await.map_err(expired)?
}
