//! On a master: cordons, drains or activates a node through the HTTP calls in a component's manifest.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::availability::{Availability, AvailabilityCalls};
use castrum_model::call::Call;
use castrum_model::names::NodeName;
use rustls::ClientConfig;
use serde_json::Value;

use super::call::{self, CallError, CallOptions};
use crate::http::HttpResponse;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The response limit in bytes. It is large because a busy member lists many tasks.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// An update is retried because the member may be modified concurrently.
const MAX_ATTEMPTS: u32 = 3;

/// Why changing a node's availability failed.
#[derive(Debug, thiserror::Error)]
pub enum AvailabilityError {
    /// An HTTP call to the component failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The member list does not have the shape that the stack describes.
    #[error("the member list does not match the stack's description: {0}")]
    List(String),
    /// No member has this node name.
    #[error("there is no member `{0}`")]
    NoMember(NodeName),
}

/// Sets the availability of every member with the name `node`.
pub(crate) async fn set(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
    availability: Availability,
) -> Result<(), AvailabilityError> {
    let mut tries = 1;
    loop {
        match set_once(tls, calls, node, availability).await {
            Err(AvailabilityError::Call(CallError::Refused { .. })) if tries < MAX_ATTEMPTS => tries += 1,
            result => return result,
        }
    }
}

async fn set_once(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
    availability: Availability,
) -> Result<(), AvailabilityError> {
    let members = members(tls, calls, node).await?;
    if members.is_empty() {
        return Err(AvailabilityError::NoMember(node.clone()));
    }
    let value = Value::from(calls.set.value_for(availability));
    for Member { id, version, mut spec, .. } in members {
        let fields = spec
            .as_object_mut()
            .ok_or_else(|| AvailabilityError::List("a member's spec is not an object".to_owned()))?;
        if fields.insert(calls.set.key.clone(), value.clone()) == Some(value.clone()) {
            continue;
        }
        send_call(tls, &calls.set.call, &[("id", &id), ("version", &version)], Some(&spec)).await?;
    }
    Ok(())
}

/// An entry in a component's member list.
pub(super) struct Member {
    pub(super) id: String,
    version: String,
    spec: Value,
    /// Whether the member is up.
    pub(super) alive: bool,
}

/// Lists the members with the name `node`.
pub(super) async fn members(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
) -> Result<Vec<Member>, AvailabilityError> {
    let listing = &calls.members;
    let response = send_call(tls, &listing.call, &[("node", node.as_str())], None).await?;
    let list: Vec<Value> =
        serde_json::from_slice(&response.body).map_err(|error| AvailabilityError::List(error.to_string()))?;
    let at = |member: &Value, pointer: &str| {
        member
            .pointer(pointer)
            .cloned()
            .ok_or_else(|| AvailabilityError::List(format!("no value at `{pointer}`")))
    };
    let member = |member: &Value| {
        let (id, version) = (text(&at(member, &listing.id)?), text(&at(member, &listing.version)?));
        let alive = member.pointer(&calls.leave.alive.pointer) == Some(&calls.leave.alive.equals);
        Ok(Member { id, version, spec: at(member, &listing.spec)?, alive })
    };
    list.iter().map(member).collect()
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Makes a call with the placeholders of its URL filled in.
pub(super) async fn send_call(
    tls: Option<&Arc<ClientConfig>>,
    call: &Call,
    names: &[(&str, &str)],
    body: Option<&Value>,
) -> Result<HttpResponse, AvailabilityError> {
    let fill = |url: String, (name, value): &(&str, &str)| url.replace(&format!("${{{name}}}"), value);
    let url = names.iter().fold(call.target.url.clone(), fill);
    let options = CallOptions {
        url,
        body: body.or(call.body.as_ref()),
        timeout: CALL_TIMEOUT,
        max_bytes: MAX_RESPONSE_BYTES,
    };
    Ok(call::send(tls, call, options, |body_text| body_text).await?)
}

#[cfg(test)]
pub(super) mod tests;
