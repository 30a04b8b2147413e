//! Tests the remote state with two commands that share an in-memory store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use castrum_model::names::Digest;
use object_store::memory::InMemory;

use super::lease::StateFile;
use super::*;

const LENGTH_MS: u64 = 3_000;

/// A backend that can be disconnected. All calls then fail.
struct FlakyBackend {
    inner: Bucket,
    disconnected: AtomicBool,
}

impl FlakyBackend {
    fn new(store: &Arc<InMemory>) -> Arc<Self> {
        let store = Arc::clone(store);
        Arc::new(Self {
            inner: Bucket::from_store(store, "mem://state".into(), "a/b".into()),
            disconnected: AtomicBool::new(false),
        })
    }

    fn check_connection(&self) -> Result<(), BackendError> {
        let error = BackendError::Unreachable {
            backend: self.inner.name(),
            cause: "disconnected".to_owned(),
            fix: None,
        };
        if self.disconnected.load(Ordering::Relaxed) { Err(error) } else { Ok(()) }
    }
}

#[async_trait]
impl StateBackend for FlakyBackend {
    fn name(&self) -> String {
        self.inner.name()
    }

    async fn read(&self, name: &str) -> Result<Option<StoredObject>, BackendError> {
        self.check_connection()?;
        self.inner.read(name).await
    }

    async fn write(
        &self,
        name: &str,
        bytes: Bytes,
        when: WriteCondition,
    ) -> Result<ObjectVersion, BackendError> {
        self.check_connection()?;
        self.inner.write(name, bytes, when).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<String>, BackendError> {
        self.check_connection()?;
        self.inner.list(prefix).await
    }

    async fn remove(&self, name: &str) -> Result<(), BackendError> {
        self.check_connection()?;
        self.inner.remove(name).await
    }
}

fn remote_state(backend: &Arc<FlakyBackend>) -> RemoteState {
    RemoteState::new(Arc::clone(backend) as Arc<dyn StateBackend>, LENGTH_MS).expect("a thread")
}

fn holder(run: &str) -> LockHolder {
    LockHolder { run: run.to_owned(), pid: 7, verb: "apply".to_owned() }
}

#[test]
fn lease_is_renewed_while_held_and_free_after_release() {
    let store = Arc::new(InMemory::new());
    let first = remote_state(&FlakyBackend::new(&store));
    let second = remote_state(&FlakyBackend::new(&store));
    first.acquire_lease(&holder("one"), &|_| panic!("the lease should be free")).expect("free");
    let refused =
        second.acquire_lease(&holder("two"), &|lease| assert_eq!(lease.holder.run, "one")).expect_err("held");
    assert!(matches!(&refused, AcquireLeaseError::Held(lease) if lease.holder.run == "one"), "{refused}");
    std::thread::sleep(Duration::from_millis(LENGTH_MS * 2));
    assert!(first.lease_guard().expect("taken").is_held(), "the lease is renewed in the background");
    first.pin(StateFile::State, b"one").expect("held");
    first.release();
    second.acquire_lease(&holder("two"), &|_| panic!("the lease should be free")).expect("free");
    assert_eq!(second.pinned(StateFile::State).expect("read").expect("pinned"), "one");
}

#[test]
fn writing_the_lock_file_without_the_lease_is_refused() {
    let store = Arc::new(InMemory::new());
    let remote_state = remote_state(&FlakyBackend::new(&store));
    let refused = remote_state.pin(StateFile::State, b"text").expect_err("no lease");
    assert!(matches!(refused, StateError::NoLease { .. }), "{refused}");
    assert_eq!(remote_state.pinned(StateFile::State).expect("read"), None);
}

#[test]
fn disconnected_holder_stops_before_takeover_and_cannot_write() {
    let store = Arc::new(InMemory::new());
    let backend = FlakyBackend::new(&store);
    let first = remote_state(&backend);
    let second = remote_state(&FlakyBackend::new(&store));
    first.acquire_lease(&holder("one"), &|_| {}).expect("free");
    first.pin(StateFile::State, b"one").expect("held");
    let lease_guard = first.lease_guard().expect("taken");
    backend.disconnected.store(true, Ordering::Relaxed);
    let began = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let late = first.pin(StateFile::State, b"late").expect_err("cut off");
            assert!(
                matches!(late, StateError::LeaseLost(_)),
                "the write is retried until the lease expires: {late}"
            );
        });
        scope.spawn(|| {
            second.acquire_lease(&holder("two"), &|_| {}).expect("the expired lease is taken over");
        });
        while lease_guard.is_held() {
            assert!(second.lease_guard().is_none(), "both commands hold the lease");
            std::thread::sleep(Duration::from_millis(5));
        }
    });
    assert!(began.elapsed() >= Duration::from_millis(LENGTH_MS), "{:?}", began.elapsed());
    second.pin(StateFile::State, b"two").expect("held");

    backend.disconnected.store(false, Ordering::Relaxed);
    let refused = first.pin(StateFile::State, b"three").expect_err("the lease was taken over");
    assert!(matches!(refused, StateError::LeaseLost(_)), "{refused}");
    assert_eq!(second.pinned(StateFile::State).expect("read").expect("pinned"), "two");
    assert_eq!(second.object(StateFile::State, &Digest::of(b"three")).expect("read"), None);
}

#[test]
fn deleted_keyring_can_be_replaced() {
    let store = Arc::new(InMemory::new());
    let backend = FlakyBackend::new(&store);
    let first = remote_state(&backend);
    first.acquire_lease(&holder("one"), &|_| {}).expect("free");
    first.pin(StateFile::Keyring, b"encrypted").expect("held");
    first.pin(StateFile::State, b"text").expect("held");
    first.release();
    let removed = async {
        for (file, bytes) in [(StateFile::Keyring, &b"encrypted"[..]), (StateFile::State, b"text")] {
            backend.remove(&file.object(&Digest::of(bytes))).await.expect("there");
        }
    };
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(removed);
    let second = remote_state(&backend);
    assert_eq!(second.pinned(StateFile::Keyring).expect("read"), None);
    let refused = second.pinned(StateFile::State).expect_err("a missing state file is an error");
    assert!(refused.to_string().contains("the object is missing"), "{refused}");
    second.acquire_lease(&holder("two"), &|_| {}).expect("free");
    second.pin(StateFile::Keyring, b"another").expect("held");
    assert_eq!(second.pinned(StateFile::Keyring).expect("read").expect("pinned"), "another");
}

#[test]
fn keyring_object_that_does_not_match_its_digest_is_rejected() {
    let store = Arc::new(InMemory::new());
    let backend = FlakyBackend::new(&store);
    let first = remote_state(&backend);
    first.acquire_lease(&holder("one"), &|_| {}).expect("free");
    first.pin(StateFile::Keyring, b"encrypted").expect("held");
    first.release();
    let name = StateFile::Keyring.object(&Digest::of(b"encrypted"));
    let alter = async {
        let stored = backend.read(&name).await.expect("read").expect("there");
        backend
            .write(&name, Bytes::from_static(b"other"), WriteCondition::Matches(stored.version))
            .await
            .expect("written");
    };
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(alter);
    let refused = remote_state(&backend).pinned(StateFile::Keyring).expect_err("altered");
    assert!(refused.to_string().contains("does not match its digest"), "{refused}");
}
