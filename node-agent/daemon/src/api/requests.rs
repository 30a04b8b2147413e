//! Requests to other agents on behalf of a component: reading facts, and changing this node's availability or membership.

use std::time::Duration;

use castrum_model::availability::Availability;
use castrum_model::manifest::Peer;
use castrum_model::names::ComponentName;
use hyper::Method;
use serde::Serialize;
use serde_json::Value;

use super::Context;
use crate::client::Call;
use crate::http::HttpError;

/// A master may have to try more than once.
const TIME: Duration = Duration::from_secs(20);
const FACT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why no master has set it.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// There is no master to ask.
    #[error("there is no master to ask")]
    NoMaster,
    /// No master has done so; this is what the last of them said.
    #[error("no master has set it")]
    Refused(#[source] HttpError),
}

/// Asks for this node's availability in what `component` is for.
pub(crate) async fn ask(
    ctx: &Context,
    component: &ComponentName,
    want: Availability,
) -> Result<(), AskError> {
    put(ctx, &format!("/v1/availability/{component}/{}", ctx.identity.node), &want).await
}

/// Tells a master which member of what `component` is for this node is: earlier ones of its name are none any more.
pub(crate) async fn supersede(ctx: &Context, component: &ComponentName, own: &str) -> Result<(), AskError> {
    put(ctx, &format!("/v1/member/{component}/{}", ctx.identity.node), &own).await
}

async fn put(ctx: &Context, path: &str, body: &impl Serialize) -> Result<(), AskError> {
    let mut refused = AskError::NoMaster;
    for master in ctx.cluster.masters.all() {
        match ctx.cluster.client.call(&master, Call::with_body(Method::PUT, path, body, TIME)).await {
            Ok(_) => return Ok(()),
            Err(error) => refused = AskError::Refused(error),
        }
    }
    Err(refused)
}

/// Reads a fact of a component that runs on `peer`.
pub async fn fetch_fact(
    ctx: &Context,
    peer: &Peer,
    component: &ComponentName,
    name: &str,
) -> Result<Value, HttpError> {
    ctx.cluster.client.json(peer, Call::get(&format!("/v1/fact/{component}/{name}"), FACT_TIMEOUT)).await
}
