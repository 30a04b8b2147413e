//! Stops an operation that makes no progress, so that it releases its locks and raises an alert.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Result, bail};
use castrum_backup::Listing;
use castrum_model::backup::{Backup, BackupSubject};
use tokio::time::{Instant, sleep_until};

/// A node reports no progress while it clones or reads unchanged files. It gets this time, and more for a large subject.
const BASE_SILENCE: Duration = Duration::from_hours(1);
const MIN_BYTES_PER_SECOND: u64 = 10 << 20;
/// For a subject that has no backup yet.
const ASSUMED_BYTES: u64 = 100 << 30;
/// A node can feign both progress and size.
const MAX_DURATION: Duration = Duration::from_hours(48);

pub struct Watchdog {
    allowed_silence: Duration,
    last_report: RefCell<String>,
    changed_at: Cell<Instant>,
}

impl Watchdog {
    /// Expects each subject to be as large as its newest backup.
    pub fn new(stored: &Listing, subjects: impl IntoIterator<Item = BackupSubject>) -> Self {
        let size = |subject: BackupSubject| stored.of(&subject).pop().map_or(ASSUMED_BYTES, Backup::bytes);
        Self::for_bytes(subjects.into_iter().map(size).fold(0, u64::saturating_add))
    }

    pub fn for_bytes(bytes: u64) -> Self {
        let reading = Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
        let allowed_silence = (BASE_SILENCE + reading).min(MAX_DURATION);
        Self { allowed_silence, last_report: RefCell::default(), changed_at: Cell::new(Instant::now()) }
    }

    /// Wraps `progress`. Only a report that differs from the last one counts.
    pub fn observe(&self, progress: &dyn Fn(String)) -> impl Fn(String) {
        move |text: String| {
            if self.last_report.replace(text.clone()) != text {
                self.changed_at.set(Instant::now());
                progress(text);
            }
        }
    }

    pub async fn guard<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut work = Box::pin(work);
        let started = Instant::now();
        let deadline = || (self.changed_at.get() + self.allowed_silence).min(started + MAX_DURATION);
        while Instant::now() < deadline() {
            tokio::select! {
                result = &mut work => return result,
                () = sleep_until(deadline()) => {}
            }
        }
        bail!(
            "the operation has stalled, and was stopped after {} minutes; check the node's disk and network",
            started.elapsed().as_secs() / 60
        )
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test]
    async fn repeated_report_is_no_progress() {
        let watchdog = Watchdog { allowed_silence: Duration::from_millis(20), ..Watchdog::for_bytes(0) };
        let progress = watchdog.observe(&drop::<String>);
        let work = async {
            for _ in 0..1000 {
                progress("1 MiB".to_owned());
                sleep(Duration::from_millis(1)).await;
            }
            Ok(())
        };

        assert!(watchdog.guard(work).await.is_err());
    }
}
