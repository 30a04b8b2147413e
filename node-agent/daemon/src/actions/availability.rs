//! On a master: cordons, drains or activates a node through the HTTP calls in a component's manifest.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castrum_model::availability::{Availability, AvailabilityCalls};
use castrum_model::call::Call;
use castrum_model::names::NodeName;
use rustls::ClientConfig;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::call::{self, CallError};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit for a response, in bytes. It is large because a busy member lists many tasks.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// The maximum attempts at an update that the component refuses, as it does after a concurrent change.
const MAX_ATTEMPTS: u32 = 3;

/// Why reading, changing or removing a node's entries in a component's member list failed.
#[derive(Debug, thiserror::Error)]
pub enum AvailabilityError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("the member list does not match the stack's description: {0}")]
    List(String),
    #[error("there is no member `{0}`")]
    NoMember(NodeName),
}

/// An entry in a component's member list.
pub(super) struct Member {
    pub(super) id: String,
    version: String,
    spec: Value,
    pub(super) alive: bool,
}

/// One node's entries in the member list of a component's cluster, such as a Swarm. There is normally one,
/// but a replaced machine leaves its entry behind under the same name.
pub(crate) struct NodeMembers<'a> {
    pub(crate) tls: Option<&'a Arc<ClientConfig>>,
    pub(crate) calls: &'a AvailabilityCalls,
    pub(crate) node: &'a NodeName,
}

impl NodeMembers<'_> {
    pub(crate) async fn set_availability(&self, availability: Availability) -> Result<(), AvailabilityError> {
        for _ in 1..MAX_ATTEMPTS {
            match self.set_once(availability).await {
                Err(AvailabilityError::Call(CallError::Refused { .. })) => {}
                result => return result,
            }
        }
        self.set_once(availability).await
    }

    async fn set_once(&self, availability: Availability) -> Result<(), AvailabilityError> {
        let members = self.list().await?;
        if members.is_empty() {
            return Err(AvailabilityError::NoMember(self.node.clone()));
        }
        let update = &self.calls.set;
        let value = Value::from(update.value_for(availability));
        for Member { id, version, mut spec, .. } in members {
            let fields = spec
                .as_object_mut()
                .ok_or_else(|| AvailabilityError::List("a member's spec is not an object".to_owned()))?;
            if fields.insert(update.key.clone(), value.clone()) != Some(value.clone()) {
                let call = Call { body: Some(spec), ..update.call.clone() };
                self.send(&call, &[("id", &id), ("version", &version)]).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn list(&self) -> Result<Vec<Member>, AvailabilityError> {
        let (lookup, alive) = (&self.calls.members, &self.calls.leave.alive);
        let list: Vec<Value> = self.query(&lookup.call, &[("node", self.node.as_str())]).await?;
        let parse = |member: &Value| {
            Ok(Member {
                id: text(value_at(member, &lookup.id)?),
                version: text(value_at(member, &lookup.version)?),
                spec: value_at(member, &lookup.spec)?.clone(),
                alive: member.pointer(&alive.pointer) == Some(&alive.equals),
            })
        };
        list.iter().map(parse).collect()
    }

    /// Like [`Self::send`], and parses the response as JSON.
    pub(super) async fn query<T: DeserializeOwned>(
        &self,
        call: &Call,
        placeholders: &[(&str, &str)],
    ) -> Result<T, AvailabilityError> {
        let body = self.send(call, placeholders).await?;
        serde_json::from_slice(&body).map_err(|error| AvailabilityError::List(error.to_string()))
    }

    /// Makes a call with each `${name}` in its URL filled in, and returns the response body.
    pub(super) async fn send(&self, call: &Call, placeholders: &[(&str, &str)]) -> Result<Bytes, CallError> {
        let mut call = call.clone();
        for (name, value) in placeholders {
            call.target.url = call.target.url.replace(&format!("${{{name}}}"), value);
        }
        call::send(self.tls, &call, CALL_TIMEOUT, MAX_RESPONSE_BYTES, |message| message).await
    }
}

pub(super) fn value_at<'a>(json: &'a Value, pointer: &str) -> Result<&'a Value, AvailabilityError> {
    json.pointer(pointer).ok_or_else(|| AvailabilityError::List(format!("no value at `{pointer}`")))
}

/// Returns a JSON string without its quotes, and any other value as JSON.
pub(super) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
pub(super) mod tests;
