//! Checks that stop a run: unsafe disruptions, failed preflight checks, and waits that cannot end.

pub(crate) mod crash_loop;
pub(crate) mod disruption;
pub(crate) mod preflight;
pub(crate) mod progress;

pub use disruption::{AvailabilityRule, DisruptionReport, DisruptionWarning, Violation, check_disruption};
