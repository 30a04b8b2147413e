//! Asks the pod probes for a new result. `castrum-kube` describes the protocol in `probe/requests.rs`.

use std::collections::BTreeSet;

use castrum_kube_api::keys::{NODE_LABEL, PROBE_REQUEST_LABEL, SYSTEM_NAMESPACE};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Event;
use k8s_openapi::jiff;
use kube::Client;
use serde_json::json;

use super::ext::{ApiExt as _, ClientExt as _, ObjectExt as _};
use crate::Error;

const LEASE: &str = "pod-probe-request";

pub struct ProbeRequest<'a> {
    client: &'a Client,
    id: String,
}

impl<'a> ProbeRequest<'a> {
    /// Replaces any earlier request.
    pub async fn send(client: &'a Client) -> Result<Self, Error> {
        let id = jiff::Timestamp::now().as_microsecond().to_string();
        let metadata = json!({ "name": LEASE, "labels": { PROBE_REQUEST_LABEL: id } });
        let lease = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata });
        client.within::<Lease>(SYSTEM_NAMESPACE).apply(LEASE, "castrum", &lease).await?;
        Ok(Self { client, id })
    }

    /// Castrum's names of the nodes whose probe has succeeded since the request.
    pub async fn succeeded(&self) -> Result<BTreeSet<String>, Error> {
        let selector = format!("{PROBE_REQUEST_LABEL}={}", self.id);
        let events = self.client.within::<Event>(SYSTEM_NAMESPACE).list_labeled(&selector).await?;
        Ok(events.iter().filter_map(|event| event.label(NODE_LABEL)).map(str::to_owned).collect())
    }

    /// Ignores a failure, because a leftover request only causes an Event whenever a probe starts.
    pub async fn withdraw(self) {
        let _ = self.client.within::<Lease>(SYSTEM_NAMESPACE).remove(LEASE).await;
    }
}
