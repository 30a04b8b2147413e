//! The part of backups in a change: the bucket's check, the backups that precede a loss, and the restores that follow it.

pub(crate) mod bucket;
pub(crate) mod health;
pub(crate) mod plan;
pub(super) mod restore;
pub(crate) mod take;
pub(super) mod upgrade;

use std::time::Duration;

use crate::error::{Error, ErrorClass};

/// Limits a request to a bucket or an API whose outage must not hold up a repair.
pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let expired = |_| Error::new(ErrorClass::TimedOut, format!("no answer within {} s", limit.as_secs()));
    tokio::time::timeout(limit, work).await.map_err(expired)?
}
