//! Decides when a node renews the certificates of its components.
//!
//! Each node renews at fixed times of the wall clock, four times per lifetime. The masters' times are evenly spaced,
//! so components that restart for a renewal do so on one master at a time.

use castrum_model::manifest::Manifest;
use castrum_model::names::{Digest, Timestamp};
use castrum_model::secrets::MIN_LIFETIME_SECONDS;
use castrum_model::trust::Validity;

/// A master issues no certificate to a node whose clock differs more from its own.
pub const MAX_CLOCK_SKEW_MS: u64 = 60 * 60 * 1000;
/// How long a process may keep using a replaced certificate: `CertCallbackRefreshDuration` of Go's Kubernetes client.
const RELOAD_DELAY_MS: u64 = 5 * 60 * 1000;
const RENEWALS_PER_LIFETIME: u64 = 4;

/// How much a certificate needs a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    NotDue,
    Due,
    /// The certificate is invalid, or will be before a running process reads its replacement.
    Overdue,
}

/// Judges a certificate of the manifest's node. `now` is the wall clock.
pub fn urgency(certificate: Validity, manifest: &Manifest, now: Timestamp) -> Urgency {
    // After a change of the setting, the shorter lifetime counts.
    let lifetime = (certificate.lifetime_ms() / 1000).min(manifest.certificate_lifetime());
    let period = lifetime.max(MIN_LIFETIME_SECONDS) / RENEWALS_PER_LIFETIME;
    let offset = offset_seconds(manifest, period);
    let period_of = |time: Timestamp| (time.0 / 1000 + offset) / period;

    let is_from_earlier_period = period_of(certificate.issued()) < period_of(now);
    let is_from_the_future = certificate.issued().since(now) > MAX_CLOCK_SKEW_MS;
    if !is_from_earlier_period && !is_from_the_future {
        return Urgency::NotDue;
    }

    let lasts_until_reloaded = certificate.from <= now && certificate.until.since(now) >= RELOAD_DELAY_MS;
    if lasts_until_reloaded { Urgency::Due } else { Urgency::Overdue }
}

fn offset_seconds(manifest: &Manifest, period: u64) -> u64 {
    if let Some(index) = manifest.masters.iter().position(|master| master.name == manifest.node) {
        return period * index as u64 / manifest.masters.len() as u64;
    }

    let digest = Digest::of(manifest.node.as_str().as_bytes());
    u64::from_str_radix(digest.short(), 16).unwrap_or_default() % period
}
