//! Reports the node's status to one master at a time: immediately after a change, and otherwise every few seconds.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::manifest::Peer;
use castrum_model::status::NodeStatus;
use hyper::Method;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use super::Context;
use crate::backoff::Backoff;
use crate::client::{self, Call, Connection};
use crate::clock::wall_clock;
use crate::error::chain;

/// Silence that is longer means that the node is in trouble.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// What changes within this time is said together.
const TOGETHER: Duration = Duration::from_millis(50);
const TIME: Duration = Duration::from_secs(3);

/// Reports the node's status to the masters. It runs until it is dropped, or nobody can change the status any more.
pub async fn report(ctx: Arc<Context>) {
    let mut status = ctx.status.clone();
    let mut connection = Connection::default();
    loop {
        say(&ctx, &mut connection, &mut status).await;
        let said = Instant::now();
        if matches!(tokio::time::timeout_at(said + HEARTBEAT, status.changed()).await, Ok(Err(_))) {
            return;
        }
        tokio::time::sleep_until(said + TOGETHER).await;
    }
}

/// Ends when the API of this node has answered a call of its own, as others make them. A master hears itself without that.
pub async fn answers(ctx: &Context) {
    let (mut connection, mut backoff) = (Connection::default(), Backoff::default());
    let path = format!("/v1/manifest/{}?after={}&wait=0", ctx.identity.node, u64::MAX);
    loop {
        let call = Call::get(&path, TIME);
        let own = ctx.identity.address().map(|address| Peer { name: ctx.identity.node.clone(), address });
        let heard = match own {
            Ok(own) => connection
                .call(&ctx.cluster.client, &own, call)
                .await
                .map(drop)
                .map_err(|error| chain(&error)),
            Err(error) => Err(chain(&error)),
        };
        let Err(error) = heard else { return };
        warn!(error, "this agent does not answer calls");
        tokio::time::sleep(backoff.next()).await;
    }
}

/// The status with the time at which it is said: whoever hears it compares clocks by that.
fn said_now(status: &mut watch::Receiver<NodeStatus>) -> NodeStatus {
    NodeStatus { at: wall_clock(), ..status.borrow_and_update().clone() }
}

/// Until somebody has heard it. What changes meanwhile is in what is said next.
async fn say(ctx: &Context, connection: &mut Connection, status: &mut watch::Receiver<NodeStatus>) {
    if let Some(relay) = &ctx.cluster.relay {
        let own = said_now(status);
        let text = serde_json::to_vec(&own).expect("a status is plain data");
        let heard = relay.hear(&own, text.into(), ctx.identity.address().ok());
        if let Err(error) = heard {
            warn!(error = chain(&error), "the relay of this node does not take its status");
            return;
        }
        ctx.heard.send_replace(own.sequence);
        return;
    }
    let mut backoff = Backoff::default();
    let mut left = ctx.cluster.masters.all().len();
    loop {
        let master = ctx.cluster.masters.any().await;
        let said = said_now(status);
        let call = Call::with_body(Method::PUT, "/v1/status", &said, TIME);
        let answer = connection.call(&ctx.cluster.client, &master, call).await;
        let heard = answer.and_then(|answer| client::check_status(master.name.as_str(), &answer));
        let Err(error) = heard else {
            ctx.heard.send_replace(said.sequence);
            return;
        };
        warn!(master = %master.name, error = chain(&error), "cannot report the status");
        ctx.cluster.masters.failed(&master);
        left = left.saturating_sub(1);
        if left == 0 {
            tokio::time::sleep(backoff.next()).await;
            left = ctx.cluster.masters.all().len();
        }
    }
}
