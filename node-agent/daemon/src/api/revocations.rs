//! The keys of machines that have left the cluster. Their certificates last as long as the CA, so the API refuses them.
//!
//! The set only grows, so copies merge in any order. The CLI sends it to the masters, and every node polls them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use castrum_model::names::Digest;
use tracing::{debug, warn};

use super::Context;
use crate::client::Call;
use crate::error::chain;
use crate::host::files::{FileError, write_atomic};
use crate::sync::lock;

const POLL_INTERVAL: Duration = Duration::from_mins(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// SHA-256 digests of public keys in SPKI format.
#[derive(Debug)]
pub(super) struct RevokedKeys {
    path: PathBuf,
    keys: Mutex<BTreeSet<Digest>>,
}

impl RevokedKeys {
    /// A damaged file counts as empty. The next poll or the next `apply` restores it.
    pub(super) fn open(path: PathBuf) -> Self {
        let stored = std::fs::read(&path).ok().and_then(|json| serde_json::from_slice(&json).ok());
        Self { path, keys: Mutex::new(stored.unwrap_or_default()) }
    }

    pub(super) fn contains(&self, key: &Digest) -> bool {
        lock(&self.keys).contains(key)
    }

    /// Returns no key if `known` is the digest of the set.
    pub(super) fn unless_known(&self, known: Option<&Digest>) -> BTreeSet<Digest> {
        if known == Some(&self.digest()) { BTreeSet::new() } else { lock(&self.keys).clone() }
    }

    /// The keys are refused from now on, even if they cannot be saved.
    pub(super) fn extend(&self, more: BTreeSet<Digest>) -> Result<(), FileError> {
        if more.is_empty() {
            return Ok(());
        }

        let mut keys = lock(&self.keys);
        keys.extend(more);
        write_atomic(&self.path, &serde_json::to_vec(&*keys).expect("digests are plain data"), 0o644)
    }

    fn digest(&self) -> Digest {
        Digest::of_json(&*lock(&self.keys))
    }
}

/// Copies the keys that the masters know as revoked. A master asks all others, and an agent one. Never returns.
pub async fn follow_revocations(ctx: Arc<Context>) {
    let count = if ctx.cluster.relay.is_some() { usize::MAX } else { 1 };
    loop {
        for master in ctx.cluster.masters.members().iter().take(count) {
            let path = format!("/v1/revocations?known={}", ctx.revoked.digest().as_str());
            let call = Call::get(&path, CALL_TIMEOUT).limit(ctx.limits.installer_body);
            match ctx.cluster.client.json(master, call).await.map(|keys| ctx.revoked.extend(keys)) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => warn!(error = chain(&error), "failed to save the revoked keys"),
                Err(error) => {
                    debug!(master = %master.name, error = chain(&error), "failed to poll for revoked keys");
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
