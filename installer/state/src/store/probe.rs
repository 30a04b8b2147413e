//! The bucket test for the shared state: tries each operation that a run needs, on an object of its own.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use backon::{ConstantBuilder, Retryable as _};
use bytes::Bytes;

use super::backend::{BackendError, ObjectVersion, StateBackend, WriteCondition};

/// Some stores allow one write per second to an object.
const RETRIES: ConstantBuilder =
    ConstantBuilder::new().with_delay(Duration::from_millis(600)).with_max_times(2);

/// The backends that have passed in this process. `watch` takes the lease in every pass, and each test leaves versions behind
/// in a versioned bucket.
static PASSED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("`{0}` ignores conditional writes, so it cannot prevent concurrent commands")]
    IgnoresConditions(String),
    #[error("`{0}` refuses conditional writes even if their condition holds")]
    RefusesConditions(String),
    #[error("`{0}` does not return or list an object that was just written")]
    Inconsistent(String),
    #[error(transparent)]
    Backend(#[from] BackendError),
}

impl ProbeError {
    /// Whether the test could not finish, as opposed to finding the backend unsuitable.
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Backend(BackendError::Unreachable { .. }))
    }

    pub fn hint(&self) -> &'static str {
        match self {
            Self::IgnoresConditions(_) | Self::RefusesConditions(_) => {
                "use a store that supports conditional writes (`If-Match` and `If-None-Match`), or try a bucket \
                 without versioning; see docs/guides/buckets.md"
            }
            Self::Inconsistent(_) => {
                "use a store that shows each change at once, without a cache in front of it"
            }
            Self::Backend(error) => error.hint(),
        }
    }
}

/// Tests the backend, unless it has already passed. No concurrent test may have the same `id`.
pub(super) async fn probe(backend: &dyn StateBackend, id: &str) -> Result<(), ProbeError> {
    let passed = || PASSED.lock().unwrap_or_else(PoisonError::into_inner);
    if passed().contains(&backend.name()) {
        return Ok(());
    }

    let probe = Probe { backend, name: format!("probes/{id}") };
    let tested = probe.use_object().await;
    let removed = attempt("delete an object", || backend.remove(&probe.name)).await;
    tested?;
    removed?;

    passed().insert(backend.name());
    Ok(())
}

struct Probe<'a> {
    backend: &'a dyn StateBackend,
    name: String,
}

impl Probe<'_> {
    async fn use_object(&self) -> Result<(), ProbeError> {
        let first = self
            .write_accepted("create an object with `If-None-Match`", "first", WriteCondition::Absent)
            .await?;
        self.write_refused(WriteCondition::Absent).await?;

        // The accepted update comes first, because it settles the form of the ETag that the refused one must test.
        let condition = WriteCondition::Matches(first);
        self.write_accepted("replace an object with `If-Match`", "second", condition.clone()).await?;
        self.write_refused(condition).await?;

        let names = attempt("list objects", || self.backend.list("probes")).await?;
        if names.contains(&self.name) { Ok(()) } else { Err(ProbeError::Inconsistent(self.backend.name())) }
    }

    /// Reads the object back, because a write whose response was lost ends in a conflict with itself.
    async fn write_accepted(
        &self,
        operation: &str,
        content: &'static str,
        when: WriteCondition,
    ) -> Result<ObjectVersion, ProbeError> {
        let is_written = self.write(operation, content, when).await?;
        match attempt("read an object", || self.backend.read(&self.name)).await? {
            Some(stored) if stored.bytes == content => Ok(stored.version),
            _ if is_written => Err(ProbeError::Inconsistent(self.backend.name())),
            _ => Err(ProbeError::RefusesConditions(self.backend.name())),
        }
    }

    async fn write_refused(&self, when: WriteCondition) -> Result<(), ProbeError> {
        if self.write("test a condition that does not hold", "unconditional", when).await? {
            return Err(ProbeError::IgnoresConditions(self.backend.name()));
        }
        Ok(())
    }

    /// Returns whether the backend accepted the condition.
    async fn write(
        &self,
        operation: &str,
        content: &'static str,
        when: WriteCondition,
    ) -> Result<bool, BackendError> {
        let write = || self.backend.write(&self.name, Bytes::from(content), when.clone());
        match attempt(operation, write).await {
            Ok(_) => Ok(true),
            Err(BackendError::Conflict { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Repeats a request after a temporary failure, and names the operation in its error.
async fn attempt<T, F>(operation: &str, request: impl FnMut() -> F) -> Result<T, BackendError>
where
    F: Future<Output = Result<T, BackendError>>,
{
    let is_temporary = |error: &BackendError| matches!(error, BackendError::Unreachable { .. });
    let mut result = request.retry(RETRIES).when(is_temporary).await;
    if let Err(BackendError::Unreachable { cause, .. } | BackendError::Refused { cause, .. }) = &mut result {
        *cause = format!("cannot {operation}: {cause}");
    }
    result
}
