//! Requests to other agents on behalf of a component: reading outputs, and changing this node's availability
//! or membership.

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

/// The timeout for a request to a master, which may have to retry its calls to the component.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a request to the masters failed.
#[derive(Debug, thiserror::Error)]
pub enum MasterRequestError {
    /// No master is known.
    #[error("no master is known")]
    NoMaster,
    /// The request failed on every master. Holds the last error.
    #[error("the request failed on every master")]
    Refused(#[source] HttpError),
}

/// Requests that a master set this node's availability in the cluster of `component`.
pub(crate) async fn request_availability(
    ctx: &Context,
    component: &ComponentName,
    availability: Availability,
) -> Result<(), MasterRequestError> {
    put(ctx, &format!("/v1/availability/{component}/{}", ctx.identity.node), &availability).await
}

/// Requests that a master remove all members with this node's name except the one with the ID `own`.
pub(crate) async fn request_stale_member_removal(
    ctx: &Context,
    component: &ComponentName,
    own: &str,
) -> Result<(), MasterRequestError> {
    put(ctx, &format!("/v1/member/{component}/{}", ctx.identity.node), &own).await
}

async fn put(ctx: &Context, path: &str, body: &impl Serialize) -> Result<(), MasterRequestError> {
    let mut last_error = MasterRequestError::NoMaster;
    for master in ctx.cluster.masters.all() {
        match ctx
            .cluster
            .client
            .call(&master, Call::with_body(Method::PUT, path, body, REQUEST_TIMEOUT))
            .await
        {
            Ok(_) => return Ok(()),
            Err(error) => last_error = MasterRequestError::Refused(error),
        }
    }
    Err(last_error)
}

/// Reads an output of a component that runs on `peer`.
pub async fn fetch_output(
    ctx: &Context,
    peer: &Peer,
    component: &ComponentName,
    name: &str,
) -> Result<Value, HttpError> {
    ctx.cluster.client.json(peer, Call::get(&format!("/v1/output/{component}/{name}"), OUTPUT_TIMEOUT)).await
}
