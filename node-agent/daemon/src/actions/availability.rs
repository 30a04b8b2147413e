//! On a master: cordons, drains or activates a node through the HTTP calls in a component's manifest.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::availability::{Availability, AvailabilityCalls};
use castrum_model::call::Call;
use castrum_model::names::NodeName;
use rustls::ClientConfig;
use serde_json::Value;

use super::call::{self, CallError, With};
use crate::http::Answer;

const TIME: Duration = Duration::from_secs(5);
/// A busy member has many tasks.
const MOST: usize = 16 << 20;
/// A member may change while it is being changed.
const TRIES: u32 = 3;

/// Why an availability was not set.
#[derive(Debug, thiserror::Error)]
pub enum SetError {
    /// A call came to nothing.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The members were not listed as is described.
    #[error("the list of members is not as the stack describes it: {0}")]
    List(String),
    /// Nobody is known by this name.
    #[error("there is no member `{0}`")]
    NoMember(NodeName),
}

/// Sets the availability of every member that `node` is known by.
pub(crate) async fn set(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
    want: Availability,
) -> Result<(), SetError> {
    let mut tries = 1;
    loop {
        match set_once(tls, calls, node, want).await {
            Err(SetError::Call(CallError::Refused { .. })) if tries < TRIES => tries += 1,
            result => return result,
        }
    }
}

async fn set_once(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
    want: Availability,
) -> Result<(), SetError> {
    let members = members(tls, calls, node).await?;
    if members.is_empty() {
        return Err(SetError::NoMember(node.clone()));
    }
    let word = Value::from(calls.set.word(want));
    for Member { id, version, mut spec, .. } in members {
        let fields = spec.as_object_mut().ok_or_else(|| SetError::List("a spec is no object".to_owned()))?;
        if fields.insert(calls.set.key.clone(), word.clone()) == Some(word.clone()) {
            continue;
        }
        make(tls, &calls.set.call, &[("id", &id), ("version", &version)], Some(&spec)).await?;
    }
    Ok(())
}

/// A member as it is listed.
pub(super) struct Member {
    pub(super) id: String,
    version: String,
    spec: Value,
    /// Whether it is there.
    pub(super) alive: bool,
}

/// The members that `node` is known by.
pub(super) async fn members(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
) -> Result<Vec<Member>, SetError> {
    let of = &calls.members;
    let answer = make(tls, &of.call, &[("node", node.as_str())], None).await?;
    let list: Vec<Value> =
        serde_json::from_slice(&answer.body).map_err(|error| SetError::List(error.to_string()))?;
    let at = |member: &Value, pointer: &str| {
        member.pointer(pointer).cloned().ok_or_else(|| SetError::List(format!("nothing is at `{pointer}`")))
    };
    let member = |member: &Value| {
        let (id, version) = (text(&at(member, &of.id)?), text(&at(member, &of.version)?));
        let alive = member.pointer(&calls.leave.alive.pointer) == Some(&calls.leave.alive.equals);
        Ok(Member { id, version, spec: at(member, &of.spec)?, alive })
    };
    list.iter().map(member).collect()
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Makes a call with the placeholders of its URL filled in.
pub(super) async fn make(
    tls: Option<&Arc<ClientConfig>>,
    call: &Call,
    names: &[(&str, &str)],
    body: Option<&Value>,
) -> Result<Answer, SetError> {
    let fill = |url: String, (name, value): &(&str, &str)| url.replace(&format!("${{{name}}}"), value);
    let url = names.iter().fold(call.target.url.clone(), fill);
    let with = With { url, body: body.or(call.body.as_ref()), timeout: TIME, cap: MOST };
    Ok(call::make(tls, call, with, |said| said).await?)
}

#[cfg(test)]
pub(super) mod tests;
