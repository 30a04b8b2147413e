//! Creates each object only once although listings are eventually consistent, and chooses among duplicates.

use std::time::{Duration, Instant};

use castrum_kit::status::StatusBuilder;
use castrum_kit::wait::Backoff;
use castrum_model::names::{Digest, ResourcePath};
use castrum_provider::{Failure, idempotency_key};

use crate::client::Aws;
use crate::failure::not_listed;
use crate::list::{Listing, OwnedObject};

/// How many client tokens to try when creating an object. The token of a deleted object cannot be reused.
pub(crate) const MAX_TOKEN_ATTEMPTS: u32 = 16;

impl Aws {
    /// How long listings may be out of date.
    pub(crate) fn consistency_window(&self) -> Duration {
        Duration::from_millis(self.settings.stale_ms)
    }

    /// The start of a part's client tokens, which end with an attempt number. A token has at most 64 characters.
    pub(crate) fn token_prefix(&self, path: &ResourcePath, part: &str) -> String {
        format!("{}-{}-", idempotency_key(&self.site.cluster, path), Digest::of(part.as_bytes()).short())
    }

    /// Calls `list` again while a new object `is_missing` from its result, for at most the consistency window. Returns the
    /// last result, in which the object may still be missing.
    pub(crate) async fn relist_while<T, L: Future<Output = Result<T, Failure>>>(
        &self,
        is_missing: impl Fn(&T) -> bool,
        list: impl Fn() -> L,
    ) -> Result<T, Failure> {
        let mut backoff = Backoff::new();
        loop {
            let listed = list().await?;
            if !is_missing(&listed) || backoff.spent() >= self.consistency_window() {
                return Ok(listed);
            }
            backoff.wait(|| "AWS does not list a new object".to_owned()).await?;
        }
    }

    /// Creates a part with a call that has no client token. Then lists the part, because a concurrent call may have created
    /// it too, and returns the object to keep.
    pub(crate) async fn create_once<T: Clone, L: Future<Output = Listing<T>>>(
        &self,
        path: &ResourcePath,
        part: &str,
        create: impl Future<Output = Result<(), Failure>>,
        list: impl Fn() -> L,
    ) -> Result<OwnedObject<T>, Failure> {
        let created_at = self.cache().created.get(path).and_then(|parts| parts.get(part).copied());
        if created_at.is_some_and(|at| at.elapsed() < self.consistency_window()) {
            return Err(not_listed(part, path));
        }
        create.await?;
        self.cache().created.entry(path.clone()).or_default().insert(part.to_owned(), Instant::now());
        let listed = self.relist_while(Vec::is_empty, list).await?;
        choose(&listed, |_| false).cloned().ok_or_else(|| not_listed(part, path))
    }

    /// Creates a part with one client token after another, until it is listed. `create` returns false if the token was used
    /// with other parameters. A token also has no effect if its object was deleted.
    pub(crate) async fn create_with_token<T: Clone, C, L>(
        &self,
        path: &ResourcePath,
        part: &str,
        create: impl Fn(String) -> C,
        list: impl Fn() -> L,
    ) -> Result<OwnedObject<T>, Failure>
    where
        C: Future<Output = Result<bool, Failure>>,
        L: Future<Output = Listing<T>>,
    {
        for attempt in 0..MAX_TOKEN_ATTEMPTS {
            if create(format!("{}{attempt}", self.token_prefix(path, part))).await? {
                let listed = self.relist_while(Vec::is_empty, &list).await?;
                if let Some(object) = choose(&listed, |_| false) {
                    return Ok(object.clone());
                }
            }
        }
        Err(Failure::not_ready(format!(
            "the {part} of `{path}` was recently created and deleted too many times"
        )))
    }
}

/// The object to keep among duplicates: one that is in use, then a completely created one, then the lowest ID.
pub(crate) fn choose<'a, T>(
    objects: impl IntoIterator<Item = &'a OwnedObject<T>>,
    is_used: impl Fn(&T) -> bool,
) -> Option<&'a OwnedObject<T>> {
    objects.into_iter().min_by_key(|&object| (!is_used(&object.inner), object.label.is_pending(), &object.id))
}

/// Notes a duplicate instance or volume. It will only be deleted if its creation was never completed.
pub(crate) fn note_stateful_duplicate<T>(status: &mut StatusBuilder, duplicate: &OwnedObject<T>) {
    if duplicate.label.is_pending() {
        status.duplicate(&duplicate.id);
    } else {
        status.add_problem(format!("it has the duplicate {}, which may hold data", duplicate.id));
    }
}

/// Fails unless `duplicate` was left by an incomplete creation, and so has never held data.
pub(crate) fn require_disposable<T>(duplicate: &OwnedObject<T>) -> Result<(), Failure> {
    if duplicate.label.is_pending() {
        return Ok(());
    }
    let text = format!("`{}` has the duplicate {}, which may hold data", duplicate.label.path, duplicate.id);
    Err(Failure::not_owned(text)
        .with_hint("delete the one that you do not need, or remove its `castrum-id` tag"))
}

/// The results of concurrent calls, or their first failure. `try_join_all` would instead abandon calls in flight, which a
/// retry would then duplicate.
pub(crate) fn all_ok<T>(results: Vec<Result<T, Failure>>) -> Result<Vec<T>, Failure> {
    results.into_iter().collect()
}
