//! The lease protocol, which decides which command may change a cluster with remote state. This module does
//! no I/O.
//!
//! One object, `lease.json`, names the holder and the digests of the current state file and keyring, whose
//! bytes are in separate immutable objects. Every write is a compare-and-swap (CAS) on that object. A holder
//! therefore updates those digests atomically with its claim to the lease, and a superseded holder cannot
//! write.
//!
//! ```text
//!            create or CAS, token + 1                     CAS: renew after a third of the lease
//!   free ─────────────────────────────▶ held by A ◀────┐
//!    ▲                                   │  │  └───────┘
//!    └──── CAS: release or `unlock` ─────┘  │ B sees no change for a full lease duration
//!                                           └───────▶ held by B, token + 1     (A's next CAS fails)
//! ```
//!
//! **Clocks of different machines are never compared.** The times in the object are only for display. A
//! waiter takes over once a version has been unchanged for a full lease duration, measured from when it
//! *received* that version. A holder measures from when it *sent* its last successful write, and stops a
//! sixth of the duration early. The holder thus stops before any takeover, provided that no clock runs 10%
//! faster than another. The cost is that taking over from a dead holder takes a full lease duration.
//! [`MonotonicTime`] also advances during suspend.

use castrum_model::names::{Digest, Timestamp};
use serde::{Deserialize, Serialize};

use super::LockHolder;

pub const LEASE_FORMAT: u32 = 2;

/// A reading of this machine's monotonic clock, in milliseconds. It is meaningless on other machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MonotonicTime(pub u64);

impl MonotonicTime {
    #[must_use]
    pub fn plus(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

/// The content of `lease.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRecord {
    /// Always [`LEASE_FORMAT`].
    pub format_version: u32,
    /// The fencing token. Incremented whenever the lease is acquired or broken.
    pub token: u64,
    /// Incremented on every write, so that the content never repeats.
    pub count: u64,
    /// The current lease. `None` if the state is unlocked.
    pub lease: Option<Lease>,
    /// Who last released or broke a lease. A takeover after expiry leaves it unchanged. Only for display.
    pub ended: Option<LeaseEnd>,
    /// The digest of the current state file.
    pub state: Option<Digest>,
    /// The digest of the current keyring.
    pub keyring: Option<Digest>,
}

/// A lease and its holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The ID to pass to `castrum state unlock`.
    pub id: String,
    /// The holder, as `user@host`.
    pub who: String,
    pub holder: LockHolder,
    /// The lease duration in milliseconds.
    pub length_ms: u64,
    /// When the lease was acquired, by the holder's clock. Only for display.
    pub taken_at: Timestamp,
    /// When the lease was last renewed, by the holder's clock. Only for display.
    pub renewed_at: Timestamp,
    /// When the lease expires unless renewed, by the holder's clock. Never used to decide a takeover.
    pub expires_at: Timestamp,
}

/// How a lease ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseEnd {
    /// The user who ended the lease, as `user@host`.
    pub who: String,
    /// Whether the lease was broken with `castrum state unlock` rather than released.
    pub broken: bool,
}

/// A file whose current version `lease.json` points to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StateFile {
    /// The cluster's state.
    State,
    /// The encrypted keyring.
    Keyring,
}

impl StateFile {
    /// The name of the object that holds the version of this file with `digest`.
    pub fn object(self, digest: &Digest) -> String {
        match self {
            Self::State => format!("state/{}", digest.as_str()),
            Self::Keyring => format!("keyring/{}", digest.as_str()),
        }
    }
}

impl LeaseRecord {
    /// The record of an unused backend.
    pub fn new() -> Self {
        Self {
            format_version: LEASE_FORMAT,
            token: 0,
            count: 0,
            lease: None,
            ended: None,
            state: None,
            keyring: None,
        }
    }

    /// Returns the record after an acquisition. `lease` builds the lease from the new fencing token.
    #[must_use]
    pub fn taken(&self, lease: impl FnOnce(u64) -> Lease) -> Self {
        let token = self.token + 1;
        Self { token, count: self.count + 1, lease: Some(lease(token)), ..self.clone() }
    }

    /// Returns the record after a renewal at `now`.
    #[must_use]
    pub fn renewed(&self, now: Timestamp) -> Self {
        let lease = self.lease.clone().map(|lease| Lease {
            renewed_at: now,
            expires_at: now.plus(lease.length_ms),
            ..lease
        });
        Self { count: self.count + 1, lease, ..self.clone() }
    }

    /// Returns the record without a lease. Breaking a lease increments the fencing token.
    #[must_use]
    pub fn free(&self, ended: LeaseEnd) -> Self {
        let token = self.token + u64::from(ended.broken);
        Self { token, count: self.count + 1, lease: None, ended: Some(ended), ..self.clone() }
    }

    /// The digest of the current version of `file`.
    pub fn pin(&self, file: StateFile) -> Option<&Digest> {
        match file {
            StateFile::State => self.state.as_ref(),
            StateFile::Keyring => self.keyring.as_ref(),
        }
    }

    /// Returns the record with `file` pointing to `digest`.
    #[must_use]
    pub fn pinning(mut self, file: StateFile, digest: Digest) -> Self {
        match file {
            StateFile::State => self.state = Some(digest),
            StateFile::Keyring => self.keyring = Some(digest),
        }
        self
    }
}

/// The state of the lease, as judged by a command that is waiting to acquire it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseVerdict {
    /// The lease is free. It may be acquired with a CAS on the observed version.
    Free,
    /// The lease was not renewed for its full duration. It may be taken over with a CAS on the observed
    /// version.
    Expired,
    /// The lease was renewed, so its holder is still running.
    Alive,
    /// Undecided. Read the record again by this time at the latest.
    Unsure(MonotonicTime),
}

/// Tracks how long a waiter has seen the lease unchanged.
#[derive(Debug, Default)]
pub struct LeaseWatcher {
    /// The write count of the first record read, and when that response arrived.
    first: Option<(u64, MonotonicTime)>,
}

impl LeaseWatcher {
    /// Processes a record whose response arrived at `answered`.
    pub fn observe(&mut self, record: &LeaseRecord, answered: MonotonicTime) -> LeaseVerdict {
        let Some(lease) = &record.lease else { return LeaseVerdict::Free };
        let (count, since) = *self.first.get_or_insert((record.count, answered));
        let expiry = since.plus(lease.length_ms);
        if count != record.count {
            LeaseVerdict::Alive
        } else if answered >= expiry {
            LeaseVerdict::Expired
        } else {
            LeaseVerdict::Unsure(expiry)
        }
    }
}

/// The period during which the lease holder may change the cluster, by its own clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTerm {
    length_ms: u64,
    renewed: MonotonicTime,
}

impl LeaseTerm {
    /// Starts a term with a successful write that was sent at `sent`.
    pub fn new(length_ms: u64, sent: MonotonicTime) -> Self {
        Self { length_ms, renewed: sent }
    }

    /// Extends the term after a successful write. `sent` is the time of the first attempt.
    #[must_use]
    pub fn renewed(self, sent: MonotonicTime) -> Self {
        Self { renewed: self.renewed.max(sent), ..self }
    }

    /// When the lease is due for renewal.
    pub fn renew_at(&self) -> MonotonicTime {
        self.renewed.plus(self.length_ms / 3)
    }

    /// When the holder must stop starting new work.
    pub fn ends_at(&self) -> MonotonicTime {
        self.renewed.plus(self.length_ms - self.length_ms / 6)
    }
}

#[cfg(test)]
mod tests;
