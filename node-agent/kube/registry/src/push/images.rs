//! Lists and deletes the images of a user's repositories.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Context as _;
use castrum_kube_api::images::{StoredImage, Verb};
use castrum_kube_runtime::status::runtime_directory;
use serde_json::{Value, json};

use super::access::Caller;
use super::protocol::Failure;
use super::{Server, access};
use crate::deletion;
use crate::history::{Push, list};

impl Server {
    /// The pushes in the repositories from which `caller` may pull.
    pub(super) async fn list_images(&self, caller: &Caller) -> Result<Vec<StoredImage>, Failure> {
        let _turn = self.cleanup_turn.lock().await;
        let mut pushes = self.stored.pushes().await?;

        let repositories: BTreeSet<_> =
            pushes.iter().filter(|push| !push.is_tombstone()).map(|push| push.repository.clone()).collect();
        for repository in repositories {
            match access::authorize(&self.api, caller, &repository, Verb::Pull).await {
                Err(Failure::Denied(_)) => pushes.retain(|push| push.repository != repository),
                decision => decision?,
            }
        }
        Ok(list(&self.stored, &pushes).await?)
    }

    /// The tags that users have pushed. The registry's own list also has the immutable tag of each push.
    pub(super) async fn list_tags(&self, repository: &str) -> Result<Value, Failure> {
        let pushes = self.stored.pushes_of(repository).await?;
        if pushes.is_empty() {
            return Err(Failure::UnknownRepository);
        }

        let tags: BTreeSet<_> = pushes.into_iter().map(|push| push.tag).collect();
        Ok(json!({ "name": repository, "tags": tags }))
    }

    /// Deletes the pushes of a tag up to the time `until`, in Unix milliseconds.
    pub(super) async fn delete_tag(
        self: &Arc<Self>,
        repository: &str,
        tag: &str,
        until: u64,
    ) -> Result<(), Failure> {
        let cleanup_turn = Arc::clone(&self.cleanup_turn).lock_owned().await;

        // The tombstone gets the time of a real push, so a client cannot make it cover future ones.
        let pushes = self.stored.pushes_of(repository).await?;
        let last = pushes.into_iter().rfind(|push| push.tag == tag && push.time <= until);
        let last = last.ok_or(Failure::UnknownTag)?;

        // A client that hangs up must not interrupt the write.
        let server = Arc::clone(self);
        let task = tokio::spawn(async move {
            let _turn = cleanup_turn;
            server.delete(&last).await?;
            server.announce(last.tombstone()).await
        });
        Ok(task.await.context("the deletion ended unexpectedly")??)
    }

    async fn delete(&self, last: &Push) -> anyhow::Result<()> {
        let _turn = self.write_turn.lock().await;
        let writer = self.storage.open(&runtime_directory()?).await?;
        deletion::delete(&self.storage, &writer, last).await
    }
}
