//! Lets `castrum apply` ask for a result that is newer than its changes to releases.
//!
//! A request is a Lease with an id in a label. The probe runs at once, and answers its next success with an Event that
//! has the same label. A failure gets no answer: it reaches `apply` through the node agent's health check.

use castrum_kube_api::keys::PROBE_REQUEST_LABEL;
use castrum_kube_runtime::api::{NODE_LABEL, ignore_race};
use castrum_kube_runtime::controller::{Cache, Controller};
use castrum_kube_runtime::status::describe;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, ObjectReference};
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client, Resource as _, ResourceExt as _};

use super::NAMESPACE;

#[derive(Clone, PartialEq)]
pub struct Request {
    id: String,
    lease: ObjectReference,
}

pub struct Requests {
    current: Cache<Request>,
    answered: Option<Request>,
    events: Api<Event>,
}

impl Requests {
    pub fn watch(controller: &Controller, client: &Client) -> Self {
        let leases = Api::<Lease>::namespaced(client.clone(), NAMESPACE);
        let current = controller.watch(leases, PROBE_REQUEST_LABEL, |lease| {
            let id = lease.labels().get(PROBE_REQUEST_LABEL)?.clone();
            Some(Request { id, lease: lease.object_ref(&()) })
        });
        Self { current, answered: None, events: Api::namespaced(client.clone(), NAMESPACE) }
    }

    pub fn unanswered(&self) -> Option<Request> {
        self.current.list().ok()?.pop().filter(|request| self.answered.as_ref() != Some(request))
    }

    /// Reports a successful pass that began after `request`.
    pub async fn answer(&mut self, request: Request, node: &str) {
        let labels =
            [(PROBE_REQUEST_LABEL.to_owned(), request.id.clone()), (NODE_LABEL.to_owned(), node.to_owned())];
        let event = Event {
            metadata: ObjectMeta {
                name: Some(format!("{node}.{}", request.id)),
                labels: Some(labels.into()),
                ..ObjectMeta::default()
            },
            involved_object: request.lease.clone(),
            type_: Some("Normal".to_owned()),
            reason: Some("ProbeSucceeded".to_owned()),
            message: Some(format!("Workloads can run on {node}")),
            ..Event::default()
        };
        match ignore_race(self.events.create(&PostParams::default(), &event).await) {
            Ok(()) => self.answered = Some(request),
            Err(error) => tracing::warn!("failed to answer a probe request: {}", describe(&error.into())),
        }
    }
}
