//! Finds the faults of a cluster whose processes all run. The masters raise alerts for them, and `status` warns.
//!
//! They are no health checks: a drain or a tenant's pods can cause most of them, and neither may stop a rollout.

use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, ValidatingWebhookConfiguration, WebhookClientConfig,
};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;

/// On an `EndpointSlice`: the name of its Service.
pub const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Has the Leases of the API servers and of the leaders.
pub const LEASE_NAMESPACE: &str = "kube-system";
/// A leader renews its Lease every 2 seconds, and is replaced after 15.
const MAX_LEASE_AGE: SignedDuration = SignedDuration::from_mins(1);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fault {
    /// Such as `no-leader`.
    pub kind: &'static str,
    /// The cause, its effect and the next command. It stays the same while the fault lasts, because it is a label.
    pub message: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceId {
    pub namespace: String,
    pub name: String,
}

/// The slice's Service, if the slice has a ready endpoint.
pub fn ready_service(slice: &EndpointSlice) -> Option<ServiceId> {
    let namespace = slice.metadata.namespace.clone()?;
    let name = slice.metadata.labels.as_ref()?.get(SERVICE_LABEL)?.clone();

    // The API defines an unknown state as ready.
    let mut states = slice.endpoints.iter().map(|endpoint| endpoint.conditions.as_ref()?.ready);
    states.any(|ready| ready != Some(false)).then_some(ServiceId { namespace, name })
}

/// The Services without which the API refuses the requests that the webhooks match.
pub fn validating_services(configuration: &ValidatingWebhookConfiguration) -> Vec<ServiceId> {
    let webhooks = configuration.webhooks.iter().flatten();
    webhooks
        .filter_map(|each| required_service(&each.client_config, each.failure_policy.as_deref()))
        .collect()
}

/// Like [`validating_services`].
pub fn mutating_services(configuration: &MutatingWebhookConfiguration) -> Vec<ServiceId> {
    let webhooks = configuration.webhooks.iter().flatten();
    webhooks
        .filter_map(|each| required_service(&each.client_config, each.failure_policy.as_deref()))
        .collect()
}

fn required_service(config: &WebhookClientConfig, failure_policy: Option<&str>) -> Option<ServiceId> {
    let service = config.service.clone()?;
    (failure_policy != Some("Ignore"))
        .then_some(ServiceId { namespace: service.namespace, name: service.name })
}

/// The fault of a webhook's Service that is not among the `ready` ones.
pub fn unserved_webhook(service: &ServiceId, ready: &[ServiceId]) -> Option<Fault> {
    let ServiceId { namespace, name } = service;
    let message = format!(
        "the admission webhook at the Service {namespace}/{name} has no ready pod, so the API refuses the requests \
         that it matches: see `castrum kubectl -- get pods --namespace={namespace}`"
    );
    (!ready.contains(service)).then_some(Fault { kind: "webhook-unavailable", message })
}

pub fn unavailable_api(service: &APIService) -> Option<Fault> {
    let name = service.metadata.name.as_ref()?;
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    let is_unavailable = conditions.iter().any(|each| each.type_ == "Available" && each.status != "True");

    let message = format!(
        "the APIService {name} is unavailable, so no namespace can be deleted: \
         see `castrum kubectl -- describe apiservice/{name}`"
    );
    is_unavailable.then_some(Fault { kind: "api-service-unavailable", message })
}

/// Whether a worker takes pods without tolerations. `None` for a Node that its role reserves.
pub fn accepts_pods(node: &Node) -> Option<bool> {
    let spec = node.spec.as_ref()?;
    let taints = spec.taints.as_deref().unwrap_or_default();

    let is_reserved = taints.iter().any(|taint| taint.key.starts_with("node-role.kubernetes.io/"));
    let is_tainted = taints.iter().any(|taint| taint.effect != "PreferNoSchedule");
    (!is_reserved).then_some(!is_tainted && spec.unschedulable != Some(true))
}

/// `workers` has the results of [`accepts_pods`].
pub fn no_schedulable_node(workers: &[bool]) -> Option<Fault> {
    let message = "every worker is cordoned, tainted or not Ready, so new pods stay Pending: \
                   see `castrum kubectl -- describe nodes`";
    let is_closed = !workers.is_empty() && !workers.contains(&true);
    is_closed.then(|| Fault { kind: "no-schedulable-node", message: message.to_owned() })
}

/// `leases` are those in [`LEASE_NAMESPACE`].
pub fn missing_leaders(leases: &[Lease], now: Timestamp) -> Vec<Fault> {
    // The API servers' own Leases tell the cluster's time, so that neither an old list nor a fast clock looks like a fault.
    let renewed = |lease: &Lease| Some(lease.spec.as_ref()?.renew_time.as_ref()?.0);
    let now = leases.iter().filter_map(renewed).max().map_or(now, |newest| newest.min(now));

    let faults = leases.iter().filter_map(|lease| {
        let name = lease.metadata.name.as_deref()?;
        let is_leader = matches!(name, "kube-scheduler" | "kube-controller-manager");
        let is_stale = now.duration_since(renewed(lease)?) > MAX_LEASE_AGE;

        let message = format!(
            "no {name} renews the leader's Lease, so new pods do not start: \
             run `castrum kubectl -- delete lease/{name} --namespace={LEASE_NAMESPACE}` for a new election"
        );
        (is_leader && is_stale).then_some(Fault { kind: "no-leader", message })
    });
    faults.collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn lease_is_stale_only_by_both_the_local_clock_and_that_of_the_cluster() {
        let time = |minute: u8| format!("2026-01-01T00:0{minute}:00.000000Z");
        let lease = |name: &str, minute| -> Lease {
            from_value(json!({ "metadata": { "name": name }, "spec": { "renewTime": time(minute) } }))
                .unwrap()
        };
        let faults = |cluster, local| {
            let leases = [lease("kube-scheduler", 0), lease("add-on", 0), lease("apiserver-1", cluster)];
            missing_leaders(&leases, time(local).parse().unwrap()).len()
        };
        assert_eq!([faults(5, 5), faults(0, 5), faults(5, 0)], [1, 0, 0]);
    }

    #[test]
    fn one_open_worker_is_enough_and_a_master_does_not_count() {
        let tainted = |key: &str| json!({ "taints": [{ "key": key, "effect": "NoSchedule" }] });
        let is_fault = |specs: &[Value]| {
            let workers =
                specs.iter().filter_map(|spec| accepts_pods(&from_value(json!({ "spec": spec })).unwrap()));
            no_schedulable_node(&workers.collect::<Vec<_>>()).is_some()
        };

        assert!(is_fault(&[tainted("gpu"), json!({ "unschedulable": true })]));
        assert!(!is_fault(&[tainted("gpu"), json!({})]));
        assert!(!is_fault(&[tainted("node-role.kubernetes.io/control-plane")]));
    }

    #[test]
    fn webhook_needs_a_ready_endpoint_unless_its_failures_are_ignored() {
        let config: WebhookClientConfig =
            from_value(json!({ "service": { "namespace": "shop", "name": "guard" } })).unwrap();
        assert_eq!(required_service(&config, Some("Ignore")), None);

        let service = required_service(&config, Some("Fail")).unwrap();
        let metadata = json!({ "namespace": "shop", "labels": { SERVICE_LABEL: "guard" } });
        let endpoint = |ready: bool| json!([{ "conditions": { "ready": ready } }]);
        let faults = [endpoint(true), endpoint(false), Value::Null].map(|endpoints| {
            let slice: EndpointSlice =
                from_value(json!({ "metadata": metadata, "endpoints": endpoints })).unwrap();
            unserved_webhook(&service, ready_service(&slice).as_slice()).is_some()
        });
        assert_eq!(faults, [false, true, true]);
    }
}
