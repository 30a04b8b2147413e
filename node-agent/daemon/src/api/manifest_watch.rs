//! Long-polls the masters for a newer manifest of this node.
//!
//! Only verified manifests are passed on. Otherwise one compromised master could block all updates with a huge generation.

use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder as _, Retryable as _};
use castrum_model::manifest::{Peer, SignedManifest};
use tokio::sync::watch;
use tracing::{info, warn};

use super::Context;
use crate::backoff::BACKOFF;
use crate::client::{self, Call, Connection};
use crate::error::chain;
use crate::http::HttpError;
use crate::relay::{PublishError, Relay};

const MAX_MANIFEST_BYTES: usize = 8 * 1024 * 1024;
/// The time allowed for a long poll in addition to its wait.
const RESPONSE_MARGIN: Duration = Duration::from_secs(5);
/// After this many empty polls, the node switches masters in case the current one missed a manifest.
const MAX_EMPTY_POLLS: u32 = 8;
/// How often a master polls the other masters for its own manifest, in case it missed a publication. A
/// rollout that needs such a manifest is delayed by up to this interval.
const PEER_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Sends each newer manifest of this node to `tx`, as it arrives from a master. Never returns.
pub async fn follow(ctx: Arc<Context>, tx: watch::Sender<Option<SignedManifest>>) {
    match &ctx.cluster.relay {
        Some(relay) => {
            tokio::join!(follow_local_relay(&ctx, relay, &tx), poll_other_masters(&ctx, relay, &tx));
        }
        None => follow_masters(&ctx, &tx).await,
    }
}

fn current_generation(tx: &watch::Sender<Option<SignedManifest>>) -> u64 {
    tx.borrow().as_ref().map_or(0, |signed| signed.generation)
}

fn send_if_newer(tx: &watch::Sender<Option<SignedManifest>>, signed: SignedManifest) {
    if signed.generation > current_generation(tx) {
        info!(generation = signed.generation, "received a newer manifest");
        tx.send_replace(Some(signed));
    }
}

async fn follow_local_relay(ctx: &Context, relay: &Relay, tx: &watch::Sender<Option<SignedManifest>>) {
    let poll = || async {
        let after = current_generation(tx);
        relay.wait_for_manifest(&ctx.identity.node, after, ctx.limits.long_poll).await.transpose()
    };
    loop {
        let polled = poll.retry(BACKOFF).notify(|error, _| {
            warn!(error = chain(error), "failed to read the manifest from the local relay");
        });
        if let Ok(Some(signed)) = polled.await {
            send_if_newer(tx, signed);
        }
    }
}

/// Keeps polling the other masters for this master's own manifest, which it may have missed while down.
async fn poll_other_masters(ctx: &Context, relay: &Relay, tx: &watch::Sender<Option<SignedManifest>>) {
    let mut connection = Connection::default();
    let mut unstored: Option<SignedManifest> = None;
    loop {
        if let Some(signed) = &unstored {
            let retry = relay.publish(signed);
            if !matches!(retry, Err(PublishError::Store(_))) {
                unstored = None;
            }
        }

        for master in ctx.cluster.masters.all() {
            match poll_manifest(ctx, &mut connection, &master, current_generation(tx), Duration::ZERO).await {
                Ok(Some(signed)) => match relay.publish(&signed) {
                    Ok(()) => send_if_newer(tx, signed),
                    // A storage failure is local, so the manifest is still used. If the node cannot save it
                    // either, its status reports why.
                    Err(error @ PublishError::Store(_)) => {
                        warn!(error = chain(&error), "failed to store this node's manifest in the relay");
                        unstored = Some(signed.clone());
                        send_if_newer(tx, signed);
                    }
                    Err(error) => {
                        warn!(master = %master.name, error = chain(&error), "received an invalid manifest");
                    }
                },
                Ok(None) => {}
                Err(error) => {
                    warn!(master = %master.name, error = chain(&error), "failed to poll for the manifest");
                }
            }
        }

        connection = Connection::default();
        tokio::time::sleep(PEER_POLL_INTERVAL).await;
    }
}

async fn follow_masters(ctx: &Context, tx: &watch::Sender<Option<SignedManifest>>) {
    let mut connection = Connection::default();
    let mut backoff = BACKOFF.build();
    let mut empty_polls = 0;
    loop {
        let master = ctx.cluster.masters.wait_for_master().await;
        let result = tokio::select! {
            result = poll_manifest(ctx, &mut connection, &master, current_generation(tx), ctx.limits.long_poll) => result,
            // Poll the newly selected master instead, for example after a heartbeat to this one failed.
            () = ctx.cluster.masters.wait_for_failover(&master) => continue,
        };

        match result {
            Ok(Some(signed)) => {
                empty_polls = 0;
                backoff = BACKOFF.build();
                send_if_newer(tx, signed);
            }
            Ok(None) => {
                empty_polls += 1;
                backoff = BACKOFF.build();
                if empty_polls % MAX_EMPTY_POLLS == 0 {
                    ctx.cluster.masters.mark_failed(&master);
                }
            }
            Err(error) => {
                warn!(master = %master.name, error = chain(&error), "failed to poll for the manifest");
                ctx.cluster.masters.mark_failed(&master);
                tokio::time::sleep(backoff.next().unwrap_or(PEER_POLL_INTERVAL)).await;
            }
        }
    }
}

/// Long-polls `master` for this node's verified manifest above generation `after`; `None` after `wait`.
async fn poll_manifest(
    ctx: &Context,
    connection: &mut Connection,
    master: &Peer,
    after: u64,
    wait: Duration,
) -> Result<Option<SignedManifest>, HttpError> {
    let path = format!("/v1/manifest/{}?after={after}&wait={}", ctx.identity.node, wait.as_secs());
    let call = Call::get(&path, wait + RESPONSE_MARGIN).limit(MAX_MANIFEST_BYTES);
    let response = connection.call(&ctx.cluster.client, master, call).await?;
    let to = master.name.as_str();
    if response.status == 204 {
        return Ok(None);
    }
    let signed: SignedManifest = client::parse_json(to, &response)?;
    let invalid = |error: String| HttpError::Status { to: to.to_owned(), status: response.status, error };
    let head = ctx.identity.verify_signature(&signed).map_err(|error| invalid(chain(&error)))?;
    if head.node != ctx.identity.node || signed.generation <= after {
        return Err(invalid("the manifest is for another node or is not newer".to_owned()));
    }
    Ok(Some(signed))
}
