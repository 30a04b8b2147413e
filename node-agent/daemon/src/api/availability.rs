//! A node asks for its own availability: one master after the other, until one has set it.

use std::time::Duration;

use castrum_model::availability::Availability;
use castrum_model::manifest::Peer;
use castrum_model::names::ComponentName;
use hyper::Method;
use serde::Serialize;

use super::{Context, client};
use crate::http::{HttpError, Link, within};

/// A master may have to try more than once.
const TIME: Duration = Duration::from_secs(20);
const CAP: usize = 64 * 1024;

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
    for master in ctx.masters.all() {
        match put_to(ctx, &master, path, body).await {
            Ok(()) => return Ok(()),
            Err(error) => refused = AskError::Refused(error),
        }
    }
    Err(refused)
}

async fn put_to(ctx: &Context, master: &Peer, path: &str, body: &impl Serialize) -> Result<(), HttpError> {
    let endpoint = client::agent(&ctx.tls.client, master, ctx.identity.api_port)?;
    let body = serde_json::to_vec(body)
        .map_err(|source| HttpError::Answer { to: endpoint.name().to_owned(), source })?;
    let answer = within(TIME, endpoint.name(), async {
        Link::open(&endpoint).await?.ask(Method::PUT, path, Some(body.into()), CAP).await
    });
    client::good(endpoint.name(), &answer.await?)
}
