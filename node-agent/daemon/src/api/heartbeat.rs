//! Reports the node's status to one master at a time: immediately after a change, and otherwise every few seconds.

use std::sync::Arc;
use std::time::Duration;

use backon::BackoffBuilder as _;
use castrum_model::manifest::Peer;
use castrum_model::status::NodeStatus;
use hyper::Method;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use super::Context;
use crate::backoff::BACKOFF;
use crate::client::{self, Call, Connection};
use crate::clock::wall_clock;
use crate::error::chain;

/// How often the status is reported while it does not change.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// The minimum gap between two reports. Status changes in between are combined into one.
const DEBOUNCE: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Reports the node's status to the masters until the future or the status sender is dropped.
pub async fn report(ctx: Arc<Context>) {
    let mut status = ctx.status.clone();
    let mut connection = Connection::default();
    loop {
        send_status(&ctx, &mut connection, &mut status).await;
        let sent_at = Instant::now();
        if matches!(tokio::time::timeout_at(sent_at + HEARTBEAT, status.changed()).await, Ok(Err(_))) {
            return;
        }
        tokio::time::sleep_until(sent_at + DEBOUNCE).await;
    }
}

/// Waits until this node's API responds to a call over the network. A master's own heartbeat does not prove
/// this, because it bypasses the API.
pub async fn wait_until_serving(ctx: &Context) {
    let mut connection = Connection::default();
    let path = format!("/v1/manifest/{}?after={}&wait=0", ctx.identity.node, u64::MAX);
    for delay in BACKOFF.build() {
        let attempt = async {
            let address = ctx.identity.address().map_err(|error| chain(&error))?;
            let this_node = Peer::new(ctx.identity.node.clone(), address);
            let response =
                connection.call(&ctx.cluster.client, &this_node, Call::get(&path, CALL_TIMEOUT)).await;
            response.map_err(|error| chain(&error))
        };
        let Err(error) = attempt.await else { return };
        warn!(error, "this agent's API is not responding");
        tokio::time::sleep(delay).await;
    }
}

/// Returns the status stamped with the current time, which the receiver uses to detect clock skew.
fn timestamped_status(status: &mut watch::Receiver<NodeStatus>) -> NodeStatus {
    NodeStatus { at: wall_clock(), ..status.borrow_and_update().clone() }
}

/// Sends the latest status to the masters in turn until one accepts it. A master only tries its own relay.
async fn send_status(ctx: &Context, connection: &mut Connection, status: &mut watch::Receiver<NodeStatus>) {
    if let Some(relay) = &ctx.cluster.relay {
        let own = timestamped_status(status);
        let text = serde_json::to_vec(&own).expect("a status is plain data");
        match relay.record_status(&own, text.into(), ctx.identity.address().ok()) {
            Ok(()) => _ = ctx.acknowledged.send_replace(own.sequence),
            Err(error) => warn!(error = chain(&error), "the local relay rejected this node's status"),
        }
        return;
    }

    for delay in BACKOFF.build() {
        for _ in 0..ctx.cluster.masters.all().len().max(1) {
            let master = ctx.cluster.masters.wait_for_master().await;
            let current = timestamped_status(status);
            let path = if master.is_remote { "/v1/status?remote=true" } else { "/v1/status" };
            let call = Call::with_body(Method::PUT, path, &current, CALL_TIMEOUT);
            let response = connection.call(&ctx.cluster.client, &master, call).await;
            let result = response.and_then(|response| client::check_status(master.name.as_str(), &response));
            let Err(error) = result else {
                ctx.acknowledged.send_replace(current.sequence);
                return;
            };

            warn!(master = %master.name, error = chain(&error), "failed to send this node's status to a master");
            ctx.cluster.masters.mark_failed(&master);
        }
        tokio::time::sleep(delay).await;
    }
}
