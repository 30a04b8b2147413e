//! Creates, changes and deletes machines and disks with `azure_mgmt_compute`. No other module uses that crate, which is
//! no longer maintained. See docs/design/providers.md.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use azure_legacy_core::auth::{AccessToken, TokenCredential};
use azure_legacy_core::error::{Error, ErrorKind};
use azure_legacy_core::headers::Headers;
use azure_legacy_core::{
    Body, ClientOptions, HttpClient, Request, Response, RetryOptions, StatusCode, TransportOptions,
};
use azure_mgmt_compute::{Client, models};
use castrum_kit::PowerAction;
use castrum_provider::{Failure, ObservedResource, PowerState};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::arm::Arm;
use crate::json::merge;
use crate::types::Type;
use crate::{Azure, AzureSettings};

/// Sends the SDK's requests through [`Arm`], which authenticates them and waits for their operations.
struct Transport {
    arm: Arc<Arm>,
    /// A merge patch for the request body, with the fields that must not or cannot pass through the SDK.
    additions: Value,
}

impl fmt::Debug for Transport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Transport").finish_non_exhaustive()
    }
}

#[async_trait]
impl HttpClient for Transport {
    async fn execute_request(&self, request: &Request) -> azure_legacy_core::Result<Response> {
        let method =
            request.method().to_string().parse().map_err(|error| Error::new(ErrorKind::Other, error))?;
        let headers = request.headers().iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let conditions: Vec<_> = headers.filter(|(name, _)| name.starts_with("if-")).collect();
        let body = match request.body() {
            Body::Bytes(bytes) if !bytes.is_empty() => {
                // Merging drops the null that the models write for each read-only timestamp.
                let mut body = Value::Null;
                merge(&mut body, &serde_json::from_slice(bytes)?);
                merge(&mut body, &self.additions);
                Some(body)
            }
            _ => None,
        };
        let result = self.arm.call(method, request.url().clone(), &conditions, body.as_ref()).await;
        result.map_err(|failure| Error::new(ErrorKind::Other, failure))?;
        Ok(Response::new(StatusCode::NoContent, Headers::new(), Box::pin(futures_util::stream::empty())))
    }
}

/// The SDK requires a credential, but its debug log prints requests. It therefore gets an empty token.
#[async_trait]
impl TokenCredential for Transport {
    async fn get_token(&self, _scopes: &[&str]) -> azure_legacy_core::Result<AccessToken> {
        Ok(AccessToken::new("", std::time::SystemTime::now().into()))
    }

    async fn clear_cache(&self) -> azure_legacy_core::Result<()> {
        Ok(())
    }
}

fn model<T: DeserializeOwned>(body: Value) -> Result<T, Failure> {
    serde_json::from_value(body)
        .map_err(|error| Failure::invalid(format!("the Azure SDK rejects the request: {error}")))
}

/// Recovers the failure that the transport reported.
fn outcome<T>(result: azure_legacy_core::Result<T>) -> Result<(), Failure> {
    let unwrap =
        |error: Error| error.into_downcast().unwrap_or_else(|error| Failure::invalid(error.to_string()));
    result.map(drop).map_err(unwrap)
}

impl Azure {
    fn client(&self, additions: Value) -> Client {
        let transport = Arc::new(Transport { arm: Arc::clone(&self.arm), additions });
        let options =
            ClientOptions::new(TransportOptions::new(transport.clone())).retry(RetryOptions::none());
        Client::new(self.arm.endpoint.clone(), transport, Vec::new(), options)
    }

    pub(crate) async fn create_machine(&self, name: &str, mut body: Value) -> Result<(), Failure> {
        let AzureSettings { subscription, resource_group, .. } = &self.settings;
        // The SDK would log the user data, and its model of `userAssignedIdentities` has no fields.
        let identity = body.as_object_mut().and_then(|fields| fields.remove("identity"));
        let mut machine: models::VirtualMachine = model(body)?;
        let profile = machine.properties.as_mut().and_then(|properties| properties.os_profile.as_mut());
        let custom_data = profile.and_then(|profile| profile.custom_data.take());
        let additions =
            json!({ "identity": identity, "properties": { "osProfile": { "customData": custom_data } } });
        let machines = self.client(additions).virtual_machines_client();
        let request = machines.create_or_update(resource_group, name, machine, subscription);
        outcome(request.if_none_match("*").send().await)
    }

    pub(crate) async fn create_disk(&self, name: &str, body: Value) -> Result<(), Failure> {
        let AzureSettings { subscription, resource_group, .. } = &self.settings;
        let disk: models::Disk = model(body)?;
        let disks = self.client(json!({})).disks_client();
        outcome(disks.create_or_update(subscription, resource_group, name, disk).send().await)
    }

    /// Changes only the fields in `patch`.
    pub(crate) async fn patch_compute(
        &self,
        object_type: Type,
        name: &str,
        patch: Value,
    ) -> Result<(), Failure> {
        let AzureSettings { subscription, resource_group, .. } = &self.settings;
        let client = self.client(json!({}));
        if object_type == Type::Machine {
            let update: models::VirtualMachineUpdate = model(patch)?;
            let machines = client.virtual_machines_client();
            outcome(machines.update(resource_group, name, update, subscription).send().await)
        } else {
            let update: models::DiskUpdate = model(patch)?;
            outcome(client.disks_client().update(subscription, resource_group, name, update).send().await)
        }
    }

    pub(crate) async fn delete_compute(&self, object_type: Type, name: &str) -> Result<(), Failure> {
        let AzureSettings { subscription, resource_group, .. } = &self.settings;
        let client = self.client(json!({}));
        if object_type == Type::Machine {
            outcome(client.virtual_machines_client().delete(resource_group, name, subscription).send().await)
        } else {
            outcome(client.disks_client().delete(subscription, resource_group, name).send().await)
        }
    }

    pub(crate) async fn power(&self, machine: &ObservedResource, action: PowerAction) -> Result<(), Failure> {
        let AzureSettings { subscription, resource_group: group, .. } = &self.settings;
        let machines = self.client(json!({})).virtual_machines_client();
        let name = self.name(&machine.path);
        let is_off = machine.machine.as_ref().is_some_and(|machine| machine.power == PowerState::Off);
        match action {
            PowerAction::Start => outcome(machines.start(group, name, subscription).send().await),
            // Azure keeps charging for a machine that is stopped but not deallocated.
            PowerAction::Stop => outcome(machines.deallocate(group, name, subscription).send().await),
            // Azure refuses to power off a deallocated machine.
            PowerAction::ForceStop if is_off => Ok(()),
            PowerAction::ForceStop => {
                outcome(machines.power_off(group, name, subscription).skip_shutdown(true).send().await)
            }
        }
    }
}
