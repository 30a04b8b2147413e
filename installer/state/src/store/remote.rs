//! A project's state in a bucket: lease, state file, keyring and journal.
//!
//! ```text
//! lease.json           the holder, and the digests of the current state file and keyring
//! state/DIGEST         every state file that was ever uploaded
//! keyring/DIGEST       the encrypted keyring
//! inputs/DIGEST        the encrypted inputs of the last `apply`
//! journal/TOKEN-RUN/   the events of a run, in chunks
//! backups/             a backup store, which needs no lease
//! probes/              objects of the bucket test, while it runs
//! ```
//!
//! Network I/O runs on its own thread in real time, because a lease must not follow the virtual time of a
//! simulation. Callers block on it as they would on a disk. Every write requires the lease. A change is
//! committed to the bucket before it is written locally or acted on.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use backon::Retryable as _;
use bytes::Bytes;
use castrum_model::names::Digest;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{mpsc, oneshot};

use super::backend::{BackendError, StateBackend, WriteCondition};
use super::lease::{Lease, LeaseRecord, StateFile};
use super::lease_guard::{LeaseGuard, LeaseLost};
use super::lease_renewal::{self, AcquireLeaseError, RenewerRequest};
use super::probe::probe;
use super::remote_journal::{self, JournalChunks, JournalMessage, RemoteJournal};
use super::{LockHolder, StateError, random_bytes};

/// How long to wait for the journal to be flushed and the lease to be released at the end of a run.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay between attempts to upload a state file or keyring.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The state of one cluster in a state backend.
#[derive(derive_more::Debug)]
#[debug("RemoteState({})", backend.name())]
pub struct RemoteState {
    backend: Arc<dyn StateBackend>,
    length_ms: u64,
    runtime: Option<Runtime>,
    active_lease: Mutex<Option<ActiveLease>>,
    /// A cache of immutable objects, by name.
    cache: Mutex<BTreeMap<String, Bytes>>,
    chunks: tokio::sync::Mutex<JournalChunks>,
    /// Locked while the keyring is read, changed and uploaded.
    pub(crate) keyring_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The handles of a command that holds the lease.
struct ActiveLease {
    lease_guard: Arc<LeaseGuard>,
    requests: mpsc::Sender<RenewerRequest>,
    entries: mpsc::UnboundedSender<JournalMessage>,
    /// The current lease record, which only this command can change.
    record: LeaseRecord,
}

impl RemoteState {
    /// Creates a client for `backend` with leases of `length_ms` milliseconds. Sends no request.
    pub fn new(backend: Arc<dyn StateBackend>, length_ms: u64) -> std::io::Result<Self> {
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name("state").enable_all().build()?;
        Ok(Self {
            backend,
            length_ms,
            runtime: Some(runtime),
            active_lease: Mutex::default(),
            cache: Mutex::default(),
            chunks: tokio::sync::Mutex::default(),
            keyring_lock: Arc::default(),
        })
    }

    /// The backend's location, for messages.
    pub fn name(&self) -> String {
        self.backend.name()
    }

    /// Acquires the lease for `holder`. Calls `wait` with the current lease if it has to wait for that to
    /// expire.
    pub fn acquire_lease(
        &self,
        holder: &LockHolder,
        wait: &(dyn Fn(&Lease) + Sync),
    ) -> Result<(), AcquireLeaseError> {
        let who = user_at_host();
        let suffix = random_suffix();
        self.block(probe(&*self.backend, &format!("{}-{suffix}", holder.run)))?;

        let lease = |token| {
            let now = castrum_provider::now();
            Lease {
                id: format!("{token}-{suffix}"),
                who: who.clone(),
                holder: holder.clone(),
                length_ms: self.length_ms,
                taken_at: now,
                renewed_at: now,
                expires_at: now.plus(self.length_ms),
            }
        };
        let renewer = self.block(lease_renewal::acquire(Arc::clone(&self.backend), lease, wait))?;

        let lease_guard = Arc::clone(&renewer.guard);
        let record = renewer.record.clone();
        let (requests, request_receiver) = mpsc::channel(1);
        let (entries, written) = mpsc::unbounded_channel();
        let name = format!("{:08}-{}", record.token, holder.run);
        let journal_writer =
            remote_journal::write(Arc::clone(&self.backend), Arc::clone(&lease_guard), name, written);
        self.runtime().spawn(renewer.run(request_receiver));
        self.runtime().spawn(journal_writer);

        *lock(&self.active_lease) = Some(ActiveLease { lease_guard, requests, entries, record });
        Ok(())
    }

    /// Flushes the journal and releases the lease, if held. Gives up after 15 s; the lease then expires.
    pub fn release(&self) {
        let Some(ActiveLease { requests, entries, .. }) = lock(&self.active_lease).take() else { return };
        let shutdown = async {
            let (answer, flushed) = oneshot::channel();
            let _ = entries.send(JournalMessage::End(answer));
            let _ = flushed.await;
            let (answer, released) = oneshot::channel();
            let _ = requests.send(RenewerRequest::Release(answer)).await;
            let _ = released.await;
        };
        let _ = self.block(async { tokio::time::timeout(SHUTDOWN_TIMEOUT, shutdown).await });
    }

    /// Breaks the lease `id`; `None` if there is no such lease.
    pub fn unlock(&self, id: &str) -> Result<Option<Lease>, StateError> {
        Ok(self.block(lease_renewal::unlock(&*self.backend, id, &user_at_host()))?)
    }

    /// Reads the current lease from the backend.
    pub fn lease(&self) -> Result<Option<Lease>, StateError> {
        Ok(self.read_record()?.lease)
    }

    fn read_record(&self) -> Result<LeaseRecord, StateError> {
        Ok(self.block(lease_renewal::read_record(&*self.backend))?.0)
    }

    /// The guard of the lease that this process acquired.
    pub fn lease_guard(&self) -> Option<Arc<LeaseGuard>> {
        lock(&self.active_lease).as_ref().map(|active| Arc::clone(&active.lease_guard))
    }

    /// A listener that writes the journal of this run.
    pub fn journal_listener(&self) -> Option<RemoteJournal> {
        lock(&self.active_lease).as_ref().map(|active| RemoteJournal(active.entries.clone()))
    }

    /// The journal of all runs, or of only the last one, as JSON Lines, oldest first.
    pub fn journal(&self, last_run_only: bool) -> Result<Vec<u8>, StateError> {
        Ok(self.block(async { self.chunks.lock().await.read(&*self.backend, last_run_only).await })?)
    }

    /// Reads the current content of `file`. `None` if it was never uploaded, or if the keyring was deleted.
    pub fn pinned(&self, file: StateFile) -> Result<Option<Bytes>, StateError> {
        // Use the known digest while holding the lease, because no other process can change it.
        let known = lock(&self.active_lease).as_ref().map(|active| active.record.pin(file).cloned());
        let current_digest = || match &known {
            Some(digest) => Ok(digest.clone()),
            None => self.read_record().map(|record| record.pin(file).cloned()),
        };
        let Some(first) = current_digest()? else { return Ok(None) };
        if let Some(bytes) = self.object(file, &first)? {
            return Ok(Some(bytes));
        }
        // The holder may have replaced the file after its digest was read, so read the digest again.
        let Some(digest) = current_digest()? else { return Ok(None) };
        match (self.object(file, &digest)?, file) {
            (Some(bytes), _) => Ok(Some(bytes)),
            // A missing keyring object is not corruption: a user who has lost its key deletes it.
            (None, StateFile::Keyring) => Ok(None),
            (None, StateFile::State) => {
                Err(self.corrupt_error(file.object(&digest), "the object is missing"))
            }
        }
    }

    /// Uploads `bytes` as the current `file`, visible to all once this returns. Requires the lease.
    pub fn pin(&self, file: StateFile, bytes: &[u8]) -> Result<(), StateError> {
        let digest = Digest::of(bytes);
        let (lease_guard, requests, before) = match &*lock(&self.active_lease) {
            Some(active) => {
                (Arc::clone(&active.lease_guard), active.requests.clone(), active.record.pin(file).cloned())
            }
            None => return Err(StateError::NoLease { backend: self.name() }),
        };
        if before.as_ref() == Some(&digest) {
            return Ok(());
        }

        self.require_lease()?;
        let bytes = Bytes::copy_from_slice(bytes);
        let put = self.block(self.put(file, &digest, bytes, &lease_guard, &requests));
        if put.is_err() {
            // If the lease was lost, report that instead of the failed write.
            self.require_lease()?;
        }
        put?;

        if let Some(active) = &mut *lock(&self.active_lease) {
            active.record = active.record.clone().pinning(file, digest);
        }

        if let (StateFile::Keyring, Some(before)) = (file, before) {
            // Old state files are kept as history. Old keyrings are deleted, because they contain secrets.
            let name = file.object(&before);
            lock(&self.cache).remove(&name);
            if let Err(error) = self.block(self.backend.remove(&name)) {
                tracing::warn!(%error, "failed to delete an old keyring from the state backend");
            }
        }
        Ok(())
    }

    async fn put(
        &self,
        file: StateFile,
        digest: &Digest,
        bytes: Bytes,
        lease_guard: &LeaseGuard,
        requests: &mpsc::Sender<RenewerRequest>,
    ) -> Result<(), StateError> {
        let name = file.object(digest);
        self.create(&name, bytes.clone(), lease_guard).await?;
        lock(&self.cache).insert(name, bytes);

        let (answer, answered) = oneshot::channel();
        let _ = requests.send(RenewerRequest::Pin(file, digest.clone(), answer)).await;
        Ok(answered.await.map_err(|_| StateError::NoLease { backend: self.name() })??)
    }

    pub(super) fn object(&self, file: StateFile, digest: &Digest) -> Result<Option<Bytes>, StateError> {
        let name = file.object(digest);
        if let Some(bytes) = lock(&self.cache).get(&name) {
            return Ok(Some(bytes.clone()));
        }
        let Some(stored) = self.block(self.backend.read(&name))? else { return Ok(None) };
        if Digest::of(&stored.bytes) != *digest {
            return Err(self.corrupt_error(name, "its content does not match its digest"));
        }
        lock(&self.cache).insert(name, stored.bytes.clone());
        Ok(Some(stored.bytes))
    }

    pub(super) fn read_object(&self, name: &str) -> Result<Option<Vec<u8>>, StateError> {
        Ok(self.block(self.backend.read(name))?.map(|stored| stored.bytes.into()))
    }

    /// Creates an object that is named after its content. Requires the lease.
    pub(super) fn create_object(&self, name: &str, bytes: &[u8]) -> Result<(), StateError> {
        self.require_lease()?;
        let lease_guard = self.lease_guard().ok_or_else(|| StateError::NoLease { backend: self.name() })?;
        self.block(self.create(name, Bytes::copy_from_slice(bytes), &lease_guard))
    }

    /// Deletes the objects in `directory`, except `kept`. Requires the lease.
    pub(super) fn remove_objects(&self, directory: &str, kept: Option<&str>) -> Result<(), StateError> {
        for name in self.block(self.backend.list(directory))? {
            if kept != Some(&name) {
                self.require_lease()?;
                self.block(self.backend.remove(&name))?;
            }
        }
        Ok(())
    }

    async fn create(&self, name: &str, bytes: Bytes, lease_guard: &LeaseGuard) -> Result<(), StateError> {
        let write = || self.backend.write(name, bytes.clone(), WriteCondition::Absent);
        // Retrying is safe while the lease is held.
        let may_retry =
            |error: &BackendError| matches!(error, BackendError::Unreachable { .. }) && lease_guard.is_held();
        match write.retry(std::iter::repeat(RETRY_DELAY)).when(may_retry).await {
            // An existing object has the same digest, and thus the same bytes.
            Ok(_) | Err(BackendError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn corrupt_error(&self, name: String, cause: &str) -> StateError {
        BackendError::Corrupt { backend: self.name(), name, cause: cause.to_owned() }.into()
    }

    /// Fails unless this process holds the lease. If the lease was lost, waits briefly for the renewer to learn the reason.
    pub fn require_lease(&self) -> Result<(), StateError> {
        let guard = self.lease_guard().ok_or_else(|| StateError::NoLease { backend: self.name() })?;
        if guard.is_held() {
            return Ok(());
        }
        let _ = self.block(async { tokio::time::timeout(SHUTDOWN_TIMEOUT, guard.wait()).await });
        let expired =
            || LeaseLost::Expired { backend: self.name(), cause: "the request timed out".to_owned() };
        Err(guard.lost().unwrap_or_else(expired).into())
    }

    fn runtime(&self) -> &Handle {
        self.runtime.as_ref().expect("the runtime is taken only on drop").handle()
    }

    /// Runs `work` on this client's own Tokio runtime and blocks until it finishes.
    fn block<T: Send>(&self, work: impl Future<Output = T> + Send) -> T {
        let handle = self.runtime();
        // Use a new thread, because `block_on` panics on a thread that drives another Tokio runtime.
        std::thread::scope(|scope| scope.spawn(|| handle.block_on(work)).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for RemoteState {
    fn drop(&mut self) {
        self.release();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The login name of the person who runs this process, also under `sudo`. Containers often set none of the variables.
pub fn login_name() -> String {
    let mut names = ["SUDO_USER", "USER", "LOGNAME"].into_iter().filter_map(|name| std::env::var(name).ok());
    names.find(|name| !name.is_empty()).unwrap_or_else(|| match rustix::process::getuid().as_raw() {
        0 => "root".to_owned(),
        uid => format!("uid-{uid}"),
    })
}

/// Returns `user@host` for this process.
pub fn user_at_host() -> String {
    let host = rustix::system::uname();
    format!("{}@{}", login_name(), host.nodename().to_string_lossy())
}

/// Returns six random hex digits, which distinguish leases with the same fencing token.
fn random_suffix() -> String {
    // Fall back to the time. Mutual exclusion comes from the backend, not from this suffix.
    let number = random_bytes().map_or_else(|_| castrum_provider::now().0, u64::from_le_bytes);
    format!("{:06x}", number & 0x00ff_ffff)
}
