//! Measures the simulator's own CPU time, so that benchmarks can report it apart from the CLI's.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Adds up CPU time, and logs the total when dropped. It measures nothing unless the debug log is enabled.
#[derive(Debug)]
pub(crate) struct CpuMeter {
    total: Option<Mutex<Duration>>,
}

impl CpuMeter {
    pub(crate) fn new() -> Self {
        Self { total: tracing::enabled!(tracing::Level::DEBUG).then(Mutex::default) }
    }

    /// Runs `work`, and counts the CPU time that this thread spends in it.
    pub(crate) fn measure<R>(&self, work: impl FnOnce() -> R) -> R {
        let Some(total) = &self.total else { return work() };
        let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        let start = now();
        let result = work();
        *total.lock().unwrap_or_else(PoisonError::into_inner) += now().saturating_sub(start);
        result
    }
}

impl Drop for CpuMeter {
    fn drop(&mut self) {
        if let Some(total) = self.total.take() {
            let seconds = total.into_inner().unwrap_or_else(PoisonError::into_inner).as_secs_f64();
            // `make bench` reads this message.
            tracing::debug!("simulator CPU time: {seconds:.6} s");
        }
    }
}
