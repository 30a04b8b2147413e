//! Acquires and renews the lease. A single task writes `lease.json`, which serialises the holder's writes.
//!
//! After an unconfirmed write the object is read back. If it has the new content, the write succeeded (content never repeats).
//! If it still has the previous version, the write is retried. Otherwise another process has taken the lease.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castrum_model::names::Digest;
use tokio::sync::{mpsc, oneshot};

use super::backend::{BackendError, ObjectVersion, StateBackend, StoredObject, WriteCondition};
use super::lease::{
    LEASE_FORMAT, Lease, LeaseEnd, LeaseRecord, LeaseTerm, LeaseVerdict, LeaseWatcher, StateFile,
};
use super::lease_guard::{LeaseGuard, LeaseLost, monotonic_now};
use super::probe::ProbeError;
use crate::text::{clean, utc};

/// The name of the lease object, which points to all other state.
pub const LEASE_OBJECT: &str = "lease.json";
/// The interval between renewal checks, and between retries of a failed write.
const TICK: Duration = Duration::from_millis(200);

/// A request to the lease renewer.
pub enum RenewerRequest {
    /// Makes the digest the current version of the file.
    Pin(StateFile, Digest, oneshot::Sender<Result<(), LeaseLost>>),
    Release(oneshot::Sender<()>),
}

#[derive(Debug, thiserror::Error)]
pub enum AcquireLeaseError {
    #[error("another command is changing this cluster: {}", describe_lease(.0))]
    Held(Box<Lease>),
    #[error(transparent)]
    Probe(#[from] ProbeError),
    #[error(transparent)]
    Backend(#[from] BackendError),
}

/// Describes a lease and its holder for messages.
pub fn describe_lease(lease: &Lease) -> String {
    let Lease { holder, who, taken_at, expires_at, id, .. } = lease;
    let text = format!(
        "`castrum {}` from {who} (process {}, since {}, expires {} unless renewed, lease `{id}`)",
        holder.verb,
        holder.pid,
        utc(*taken_at),
        utc(*expires_at),
    );
    clean(&text)
}

/// Reads `lease.json`. Returns an empty record if it does not exist.
pub async fn read_record(
    backend: &dyn StateBackend,
) -> Result<(LeaseRecord, Option<ObjectVersion>), BackendError> {
    match backend.read(LEASE_OBJECT).await? {
        None => Ok((LeaseRecord::new(), None)),
        Some(StoredObject { bytes, version }) => Ok((parse(backend, &bytes)?, Some(version))),
    }
}

fn parse(backend: &dyn StateBackend, bytes: &[u8]) -> Result<LeaseRecord, BackendError> {
    let corrupt = |cause: &str| BackendError::Corrupt {
        backend: backend.name(),
        name: LEASE_OBJECT.to_owned(),
        cause: cause.to_owned(),
    };
    let value: serde_json::Value =
        serde_json::from_slice(bytes).map_err(|_| corrupt("it is not valid JSON"))?;
    if value["format_version"] != LEASE_FORMAT {
        return Err(corrupt("it was written by another version of Castrum"));
    }
    serde_json::from_value(value).map_err(|_| corrupt("it is not a valid lease record"))
}

/// The outcome of a conditional write.
enum WriteOutcome {
    Done(ObjectVersion),
    /// Another process wrote this record instead.
    Superseded(LeaseRecord),
    /// The write was not confirmed, and no other write was observed.
    Unknown(BackendError),
}

/// Writes the record once. After an error, reads it back to determine the outcome.
async fn write(
    backend: &dyn StateBackend,
    next: &LeaseRecord,
    expected: Option<&ObjectVersion>,
) -> WriteOutcome {
    let bytes = Bytes::from(serde_json::to_vec_pretty(next).unwrap_or_default());
    let when = expected.map_or(WriteCondition::Absent, |version| WriteCondition::Matches(version.clone()));
    let error = match backend.write(LEASE_OBJECT, bytes.clone(), when).await {
        Ok(version) => return WriteOutcome::Done(version),
        Err(error) => error,
    };
    match backend.read(LEASE_OBJECT).await {
        Ok(Some(stored)) if stored.bytes == bytes => WriteOutcome::Done(stored.version),
        Ok(stored) if stored.as_ref().map(|stored| &stored.version) == expected => {
            WriteOutcome::Unknown(error)
        }
        Ok(Some(stored)) => {
            parse(backend, &stored.bytes).map_or_else(WriteOutcome::Unknown, WriteOutcome::Superseded)
        }
        Ok(None) => WriteOutcome::Superseded(LeaseRecord::new()),
        Err(error) => WriteOutcome::Unknown(error),
    }
}

/// Acquires the lease: at once if it is free, or after its full duration if the holder does not renew it.
/// Fails as soon as the holder renews it. Calls `wait` once before waiting.
pub async fn acquire(
    backend: Arc<dyn StateBackend>,
    lease: impl Fn(u64) -> Lease,
    wait: &(dyn Fn(&Lease) + Sync),
) -> Result<LeaseRenewer, AcquireLeaseError> {
    let mut watch = LeaseWatcher::default();
    let mut notified = false;
    loop {
        let (record, version) = read_record(&*backend).await?;
        let answered = monotonic_now();
        match (watch.observe(&record, answered), &record.lease) {
            (LeaseVerdict::Alive, Some(lease)) => {
                return Err(AcquireLeaseError::Held(Box::new(lease.clone())));
            }
            (LeaseVerdict::Unsure(until), Some(lease)) => {
                if !notified {
                    notified = true;
                    wait(lease);
                }
                let left = until.0.saturating_sub(answered.0).min(lease.length_ms / 6).max(1);
                tokio::time::sleep(Duration::from_millis(left)).await;
                continue;
            }
            _ => {}
        }

        let next = record.taken(&lease);
        let sent = monotonic_now();
        match write(&*backend, &next, version.as_ref()).await {
            WriteOutcome::Done(version) => {
                let term = LeaseTerm::new(next.lease.as_ref().map_or(0, |lease| lease.length_ms), sent);
                let guard = Arc::new(LeaseGuard::new(term));
                return Ok(LeaseRenewer { backend, record: next, version, term, guard });
            }
            // Another process acquired the lease first. Watch its lease from now on.
            WriteOutcome::Superseded(_) => {}
            WriteOutcome::Unknown(error) => return Err(error.into()),
        }
    }
}

/// Breaks the lease with this id; `None` if there is no such lease.
pub async fn unlock(backend: &dyn StateBackend, id: &str, who: &str) -> Result<Option<Lease>, BackendError> {
    let (record, version) = read_record(backend).await?;
    let Some(lease) = record.lease.clone().filter(|lease| lease.id == id) else { return Ok(None) };
    let ended = LeaseEnd { who: who.to_owned(), broken: true };
    match write(backend, &record.free(ended), version.as_ref()).await {
        WriteOutcome::Done(_) => Ok(Some(lease)),
        // The same holder renewed the lease in the meantime, so retry.
        WriteOutcome::Superseded(record) if record.lease.as_ref().is_some_and(|lease| lease.id == id) => {
            Box::pin(unlock(backend, id, who)).await
        }
        WriteOutcome::Superseded(_) => Ok(None),
        WriteOutcome::Unknown(error) => Err(error),
    }
}

/// Holds a lease and renews it in the background.
pub struct LeaseRenewer {
    backend: Arc<dyn StateBackend>,
    /// The record that this process wrote last.
    pub record: LeaseRecord,
    version: ObjectVersion,
    term: LeaseTerm,
    pub guard: Arc<LeaseGuard>,
}

impl LeaseRenewer {
    /// Serves requests until the lease is released or the channel closes. Renews the lease until it is lost.
    pub async fn run(mut self, mut requests: mpsc::Receiver<RenewerRequest>) {
        let mut lost = None;
        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(RenewerRequest::Pin(file, digest, answer)) => {
                        let next = self.record.renewed(castrum_provider::now()).pinning(file, digest);
                        let ended = match lost.clone() { None => self.swap(next).await, Some(lost) => Err(lost) };
                        lost = ended.clone().err();
                        let _ = answer.send(ended);
                    }
                    Some(RenewerRequest::Release(answer)) => {
                        if lost.is_none() {
                            // Ignore errors, because an unreleased lease expires on its own.
                            let who = self.record.lease.as_ref().map_or_default(|lease| lease.who.clone());
                            let _ = self.swap(self.record.free(LeaseEnd { who, broken: false })).await;
                        }
                        let _ = answer.send(());
                        return;
                    }
                    None => return,
                },
                () = tokio::time::sleep(TICK), if lost.is_none() => {
                    if monotonic_now() >= self.term.renew_at() {
                        let next = self.record.renewed(castrum_provider::now());
                        lost = self.swap(next).await.err();
                    }
                }
            }
        }
    }

    /// Writes `next` with a CAS, retrying unconfirmed writes until the term ends. A failure loses the lease.
    async fn swap(&mut self, next: LeaseRecord) -> Result<(), LeaseLost> {
        let sent = monotonic_now();
        let mut cause = "this process was suspended".to_owned();
        loop {
            let left = self.term.ends_at().0.saturating_sub(monotonic_now().0);
            if left == 0 {
                return Err(self.expire(cause).await);
            }
            let write = write(&*self.backend, &next, Some(&self.version));
            match tokio::time::timeout(Duration::from_millis(left), write).await {
                Ok(WriteOutcome::Done(version)) => {
                    // Count from the first attempt, because that may be the one that succeeded.
                    self.term = self.term.renewed(sent);
                    self.guard.renewed(self.term);
                    self.record = next;
                    self.version = version;
                    return Ok(());
                }
                Ok(WriteOutcome::Superseded(record)) => return Err(self.lose(self.loss_reason(&record))),
                Ok(WriteOutcome::Unknown(error)) => cause = error.to_string(),
                Err(_) => "the request timed out".clone_into(&mut cause),
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// Marks the lease as lost after its term has ended. Reads the current holder only for the error message.
    async fn expire(&self, cause: String) -> LeaseLost {
        let reason = match tokio::time::timeout(Duration::from_secs(5), read_record(&*self.backend)).await {
            Ok(Ok((record, _))) if record.token != self.record.token || record.lease.is_none() => {
                self.loss_reason(&record)
            }
            _ => LeaseLost::Expired { backend: self.backend.name(), cause },
        };
        self.lose(reason)
    }

    fn loss_reason(&self, record: &LeaseRecord) -> LeaseLost {
        let backend = self.backend.name();
        match (&record.lease, &record.ended) {
            (Some(lease), _) => LeaseLost::TakenOver { backend, by: describe_lease(lease) },
            (None, Some(LeaseEnd { who, broken: true })) => LeaseLost::Broken { backend, by: clean(who) },
            (None, ended) => {
                let who = ended.as_ref().map_or("another user", |ended| &ended.who);
                LeaseLost::TakenOver { backend, by: format!("{}, who has since released it", clean(who)) }
            }
        }
    }

    fn lose(&self, reason: LeaseLost) -> LeaseLost {
        self.guard.lose(reason.clone());
        reason
    }
}
