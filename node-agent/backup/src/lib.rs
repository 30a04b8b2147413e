//! The backup store, its schedule and its retention. The masters and the CLI use the same code.
//!
//! A store is a directory or a prefix in a bucket. It needs no conditional writes.
//!
//! ```text
//! cluster-ID/
//!   epoch                   fences the masters from before a restore
//!   keyring.age, keys.age   for a rebuild of the cluster
//!   former/                 their copies for earlier recovery keys
//!   records/NAME.DIGEST     one for each complete backup
//!   index                   a cache of the records
//!   snapshots/NAME.age      the data of a component
//!   restic/SUBJECT-KEYID/   the files of a claim, or the images; later generations end in `-N`
//! ```

pub mod bucket;
pub mod choice;
mod error;
mod http;
mod keys;
mod listing;
mod names;
pub mod plan;
pub mod recovery;
pub mod remote;
mod repository;
pub mod restic;
pub mod snapshot;
pub mod storage;
mod store;
#[cfg(test)]
mod testing;

use std::time::UNIX_EPOCH;

use castrum_model::names::{Digest, Timestamp};
use jiff::civil::DateTime;
use jiff::tz::Offset;

pub use error::{Error, Result};
pub use keys::Keys;
pub use listing::{Listing, Unreadable, revision};
pub use names::backup_name;
pub use repository::Repository;
pub use store::Store;

const MINUTE_MILLIS: u64 = 60_000;
const DAY_MILLIS: u64 = 24 * 60 * MINUTE_MILLIS;

/// Reads the system clock.
pub fn now() -> Timestamp {
    Timestamp(u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX))
}

/// Whether `time` is further ahead than the clocks of working machines differ.
fn is_future(time: Timestamp, now: Timestamp) -> bool {
    time.since(now) > 5 * MINUTE_MILLIS
}

/// The date and time in UTC, to the second.
fn utc(time: Timestamp) -> DateTime {
    Offset::UTC.to_datetime(jiff::Timestamp::from_second((time.0 / 1000).cast_signed()).unwrap_or_default())
}

/// The inverse of [`utc`]; `None` before 1970.
fn from_utc(time: DateTime) -> Option<Timestamp> {
    Some(Timestamp(Offset::UTC.to_timestamp(time).ok()?.as_millisecond().try_into().ok()?))
}

/// Uses `ring`, which is several times faster than [`Digest::of`] on processors without SHA instructions.
fn sha256(bytes: &[u8]) -> Digest {
    to_digest(ring::digest::digest(&ring::digest::SHA256, bytes))
}

fn to_digest(hash: ring::digest::Digest) -> Digest {
    Digest::from_bytes(hash.as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and will drop the caller.
        Err(_) => std::future::pending().await,
    }
}
