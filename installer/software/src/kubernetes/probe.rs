//! Asks the pod probes for a new result. `castrum-kube` describes the protocol in `probe/requests.rs`.

use std::collections::BTreeSet;

use serde_json::json;

use super::api::Api;
use super::health::NODE_LABEL;
use super::objects::AnyObject;
use crate::Error;

const REQUEST_LABEL: &str = "castrum.internal/probe-request";
const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/castrum-system/leases/pod-probe-request";
const EVENTS: &str = "/api/v1/namespaces/castrum-system/events";

pub struct ProbeRequest<'a> {
    api: &'a Api,
    id: String,
}

impl<'a> ProbeRequest<'a> {
    /// Replaces any earlier request.
    pub async fn send(api: &'a Api) -> Result<Self, Error> {
        let id = jiff::Timestamp::now().as_microsecond().to_string();
        let metadata = json!({ "name": "pod-probe-request", "labels": { REQUEST_LABEL: id } });
        let lease = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata });
        api.apply(LEASE, "castrum", &lease.to_string()).await?;
        Ok(Self { api, id })
    }

    /// Castrum's names of the nodes whose probe has succeeded since the request.
    pub async fn succeeded(&self) -> Result<BTreeSet<String>, Error> {
        let selector = format!("{REQUEST_LABEL}={}", self.id);
        let events: Vec<AnyObject> = self.api.list_as(EVENTS, &[("labelSelector", &selector)]).await?;
        Ok(events.into_iter().filter_map(|mut event| event.metadata.labels.remove(NODE_LABEL)).collect())
    }

    /// Ignores a failure, because a leftover request only causes an Event whenever a probe starts.
    pub async fn withdraw(self) {
        let _ = self.api.delete(LEASE).await;
    }
}
