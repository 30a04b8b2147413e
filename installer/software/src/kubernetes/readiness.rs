//! Judges the objects of a release, apart from the pods of its workloads.
//!
//! The rules for `status` follow kstatus (<https://github.com/kubernetes-sigs/cli-utils/tree/master/pkg/kstatus>).
//! `docs/guides/health.md` lists the differences.

use std::collections::BTreeSet;

use castrum_kube_api::faults::{ServiceId, ready_service};
use castrum_kube_api::ingress::is_built_in;
use castrum_kube_api::verdicts::{ObjectId, Topic, Verdict, Verdicts};
use castrum_model::trust::Validity;
use castrum_planner::software::{ObservedRelease, WorkloadFault, WorkloadId};
use castrum_state::text::{clean, utc};
use futures_util::future::try_join;
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::jiff;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ObjectMeta};
use kube::{Api, Client};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde::Deserialize as _;
use serde_json::Value;

use super::ext::{ApiExt as _, ClientExt as _};
use super::manifest::{list, name_of, string};
use super::releases::{HELM_SELECTOR, LiveObject, LiveObjects, Revision};
use super::scope::Scope;
use super::verdicts;
use super::workloads::timestamp;
use crate::Error;

/// Conditions that report a fault if they are true.
const FAILURES: [&str; 6] = ["Stalled", "Reconciling", "Failed", "Failure", "Error", "Degraded"];
/// Conditions of custom resources that report a fault if they are false.
const SUCCESSES: [&str; 5] = ["Accepted", "Healthy", "Reconciled", "Succeeded", "Synced"];

/// The state of the cluster that the objects of all releases are judged by.
pub struct Readiness {
    /// Helm's Services that have a ready endpoint.
    ready_services: BTreeSet<ServiceId>,
    verdicts: Verdicts,
}

impl Readiness {
    pub async fn read(client: &Client) -> Result<Self, Error> {
        // An `EndpointSlice` inherits the labels of its Service.
        let slices = client.all::<EndpointSlice>();
        let (slices, verdicts) =
            try_join(slices.list_labeled(HELM_SELECTOR), verdicts::read(client, &Scope::All)).await?;
        Ok(Self { ready_services: slices.iter().filter_map(ready_service).collect(), verdicts })
    }

    /// Adds the faults of the revision's objects to `release`, which must already have those of its workloads.
    pub async fn inspect(
        &self,
        client: &Client,
        revision: &Revision,
        live: &LiveObjects,
        release: &mut ObservedRelease,
    ) {
        // A tenant may have written the record, whose names would become part of a command.
        if !revision.history.is_trusted() {
            return;
        }

        // Without its pods, a Service has no endpoints for a reason that is either intended or already reported.
        let has_all_pods = release.faults.is_empty()
            && release.missing.is_empty()
            && release.workloads.iter().all(|workload| workload.ready > 0 || workload.schedule.is_some());
        let is_news = |verdict: &&Verdict| match verdict.topic {
            Topic::Pods => false,
            Topic::Endpoints => has_all_pods,
            _ => true,
        };

        for declared in &revision.objects {
            let Some(LiveObject { metadata, body, .. }) = revision.find(declared, live) else { continue };
            let kind = qualified_kind(declared);
            let id =
                ObjectId::new(string(declared, "/kind"), revision.namespace_of(declared), name_of(declared));

            let specific = match kind.as_str() {
                // Each Secret costs a request, and a tenant could add thousands to the live Ingress.
                "ingress.networking.k8s.io" => certificate_fault(client, &id.namespace, declared).await,
                "service" if has_all_pods && needs_endpoints(declared, &revision.objects) => {
                    let id = ServiceId { namespace: id.namespace.clone(), name: id.name.clone() };
                    (!self.ready_services.contains(&id))
                        .then(|| "its selector matches no ready pod".to_owned())
                }
                _ => None,
            };
            let own = status_fault(&kind, metadata, body).or(specific);
            let own = own.map(|message| Verdict { topic: Topic::Other, message, is_pending: false });
            let Some(verdict) = own.as_ref().or(self.verdicts.get(&id).filter(is_news)) else { continue };

            let faults = if verdict.is_pending { &mut release.pending } else { &mut release.faults };
            faults.push(WorkloadFault {
                workload: WorkloadId { kind: id.kind, namespace: id.namespace, name: id.name },
                // The writer of the status must not be able to suggest a command.
                state: clean(&verdict.message).replace('`', "'"),
                events: Vec::new(),
                qualified_kind: Some(kind),
                is_background: matches!(verdict.topic, Topic::Runs | Topic::Certificate | Topic::Renewal),
            });
        }
    }
}

/// The kind with its API group, as kubectl accepts it: `service` or `deployment.apps`.
fn qualified_kind(object: &Value) -> String {
    let kind = string(object, "/kind").to_lowercase();
    match string(object, "/apiVersion").split_once('/') {
        Some((group, _)) => format!("{kind}.{group}"),
        None => kind,
    }
}

/// The fault that an object reports itself. An object without a status is ready.
fn status_fault(kind: &str, metadata: &ObjectMeta, body: &Value) -> Option<String> {
    if metadata.deletion_timestamp.is_some() {
        return Some("it is being deleted".to_owned());
    }
    if let Some(generation) = metadata.generation
        && body["status"]["observedGeneration"].as_i64().is_some_and(|observed| observed != generation)
    {
        return Some("its controller has not processed its last change".to_owned());
    }

    let required = match kind {
        "pod" if body["status"]["phase"] == "Succeeded" => return None,
        "pod" => ["PodScheduled", "Ready"].as_slice(),
        "apiservice.apiregistration.k8s.io" => &["Available"],
        "customresourcedefinition.apiextensions.k8s.io" => &["NamesAccepted", "Established"],
        _ => &["Ready"],
    };
    let reported = list(body, "/status/conditions").iter().find_map(|condition| {
        let [name, status, reason, message] =
            ["/type", "/status", "/reason", "/message"].map(|field| string(condition, field));
        let is_fault = if status == "True" {
            FAILURES.contains(&name)
        } else {
            required.contains(&name) || (status == "False" && SUCCESSES.contains(&name))
        };

        let state = format!("{name}={status}");
        is_fault.then(|| [state.as_str(), reason, message].iter().filter(|part| !part.is_empty()).join(": "))
    });

    let phase = string(body, "/status/phase");
    reported.or_else(|| matches!(phase, "Failed" | "Error").then(|| format!("its phase is {phase}")))
}

/// Whether a Service should lead to pods of its release, which consists of `objects`. Other Services may be empty on
/// purpose, such as one for the replicas of a database.
fn needs_endpoints(service: &Value, objects: &[Value]) -> bool {
    let Some(selector) = service["spec"]["selector"].as_object() else { return false };
    if selector.is_empty() || service["spec"]["type"] == "ExternalName" {
        return false;
    }

    objects.iter().any(|object| match string(object, "/kind") {
        "Deployment" | "StatefulSet" | "DaemonSet" => {
            let labels = &object["spec"]["template"]["metadata"]["labels"];
            selector.iter().all(|(key, value)| labels[key] == *value)
        }
        "Ingress" => list(object, "/spec/rules")
            .iter()
            .flat_map(|rule| list(rule, "/http/paths"))
            .any(|path| string(path, "/backend/service/name") == name_of(service)),
        _ => false,
    })
}

/// Other controllers may look for their Secrets elsewhere, so only the built-in ingress can miss one.
async fn certificate_fault(client: &Client, namespace: &str, ingress: &Value) -> Option<String> {
    let needs_secrets = Ingress::deserialize(ingress).is_ok_and(|typed| is_built_in(&typed));
    let names = list(ingress, "/spec/tls").iter().map(|entry| string(entry, "/secretName"));
    let names: Vec<_> = names.filter(|name| !name.is_empty()).collect();

    for name in names {
        let fault = match client.within::<Secret>(namespace).find(name).await.ok()? {
            Some(secret) => secret_fault(name, &secret),
            None if !needs_secrets || awaits_cert_manager(client, namespace, ingress, name).await => None,
            None => Some(format!("its TLS Secret {name} does not exist: create it")),
        };
        if fault.is_some() {
            return fault;
        }
    }
    None
}

/// cert-manager creates a `Certificate` for an annotated Ingress, and the Secret only after the issuance.
async fn awaits_cert_manager(client: &Client, namespace: &str, ingress: &Value, secret: &str) -> bool {
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "Certificate"));
    let api = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &kind);
    let certificates = api.list_all().await.unwrap_or_default();

    let keys = ["cert-manager.io/issuer", "cert-manager.io/cluster-issuer", "kubernetes.io/tls-acme"];
    keys.iter().any(|key| ingress["metadata"]["annotations"][*key].is_string())
        || certificates.iter().any(|certificate| certificate.data["spec"]["secretName"] == secret)
}

fn secret_fault(name: &str, secret: &Secret) -> Option<String> {
    let Some(Validity { until, .. }) = validity(secret) else {
        return Some(format!("the Secret {name} has no certificate with a matching key: replace it"));
    };
    (until < timestamp(jiff::Timestamp::now())?)
        .then(|| format!("the certificate in the Secret {name} expired at {}: replace it", utc(until)))
}

/// `None` if the ingress cannot use the Secret.
fn validity(secret: &Secret) -> Option<Validity> {
    let data = secret.data.as_ref()?;
    let leaf = CertificateDer::from_pem_slice(&data.get("tls.crt")?.0).ok()?;
    let key = PrivateKeyDer::from_pem_slice(&data.get("tls.key")?.0).ok()?;

    // Traefik supports more kinds of keys than rustls, so other errors prove nothing.
    let pair = CertifiedKey::from_der(vec![leaf.clone()], key, &castrum_common::tls::provider());
    if matches!(pair, Err(rustls::Error::InconsistentKeys(_))) { None } else { Validity::from_der(&leaf) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kubernetes::ext::decode;

    const WIDGET: &str = "widget.example.org";

    fn fault(kind: &str, status: &Value) -> Option<String> {
        let metadata = ObjectMeta { generation: Some(2), ..ObjectMeta::default() };
        status_fault(kind, &metadata, &json!({ "status": status }))
    }

    #[test]
    fn only_the_standard_conditions_and_those_of_the_kind_count() {
        for (kind, name, status, is_fault) in [
            (WIDGET, "Ready", "True", false),
            (WIDGET, "Ready", "False", true),
            (WIDGET, "Ready", "Unknown", true),
            (WIDGET, "Stalled", "True", true),
            (WIDGET, "Stalled", "False", false),
            (WIDGET, "Reconciling", "True", true),
            (WIDGET, "Failed", "True", true),
            (WIDGET, "Degraded", "True", true),
            (WIDGET, "Degraded", "False", false),
            (WIDGET, "Synced", "False", true),
            (WIDGET, "Synced", "Unknown", false),
            (WIDGET, "Available", "False", false),
            ("apiservice.apiregistration.k8s.io", "Available", "False", true),
            ("customresourcedefinition.apiextensions.k8s.io", "NamesAccepted", "False", true),
            ("poddisruptionbudget.policy", "DisruptionAllowed", "False", false),
            ("pod", "PodScheduled", "False", true),
        ] {
            let found =
                fault(kind, &json!({ "conditions": [{ "type": name, "status": status, "message": "why" }] }));
            assert_eq!(found, is_fault.then(|| format!("{name}={status}: why")), "{kind}");
        }
    }

    #[test]
    fn outdated_status_and_deletion_are_faults_but_a_missing_or_odd_status_is_not() {
        assert!(fault(WIDGET, &json!({ "observedGeneration": 1 })).is_some());
        assert_eq!(fault(WIDGET, &json!({ "phase": "Failed" })).unwrap(), "its phase is Failed");
        for status in [Value::Null, json!("fine"), json!({ "observedGeneration": 2, "conditions": [1] })] {
            assert_eq!(fault(WIDGET, &status), None);
        }

        let deleted: ObjectMeta = decode(json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" })).unwrap();
        assert!(status_fault("configmap", &deleted, &Value::Null).is_some());
    }

    #[test]
    fn completed_pod_need_not_be_ready() {
        let conditions = json!([{ "type": "Ready", "status": "False" }]);
        let faults = ["Succeeded", "Failed", "Running"]
            .map(|phase| fault("pod", &json!({ "phase": phase, "conditions": conditions })).is_some());
        assert_eq!(faults, [false, true, true]);
    }

    #[test]
    fn service_needs_endpoints_only_for_a_workload_or_an_ingress_of_its_release() {
        let path = json!({ "backend": { "service": { "name": "public" } } });
        let objects = [
            json!({ "kind": "Deployment", "spec": { "template": { "metadata": { "labels": { "app": "db" } } } } }),
            json!({ "kind": "Ingress", "spec": { "rules": [{ "http": { "paths": [path] } }] } }),
        ];
        let needs = |name: &str, selector: Value| {
            needs_endpoints(
                &json!({ "metadata": { "name": name }, "spec": { "selector": selector } }),
                &objects,
            )
        };

        assert!(needs("db", json!({ "app": "db" })));
        assert!(needs("public", json!({ "app": "typo" })));
        assert!(!needs("replicas", json!({ "app": "db", "role": "replica" })));
        assert!(!needs("public", json!({})));
    }
}
