//! Reduces each kind of object to its [`Facts`].

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, PodTemplateSpec, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressClass};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::{Metadata, NamespaceResourceScope};
use kube::api::ObjectMeta;
use kube::{Resource, ResourceExt as _};
use serde::Deserialize;
use serde_json::Value;

use super::facts::{Admission, Backend, Facts, ObjectId, Route, ServiceFacts, Summary, Topic, Verdict};
use crate::faults::ready_service;
use crate::ingress::{self, CERTIFICATE_PREFIX, PROBLEMS_NAME, WARNING_KIND};
use crate::keys::{HEALTH_ANNOTATION, SELECTED_NODE_ANNOTATION, owner_key};
use crate::records::recorded;
use crate::replicas::Replicas;
use crate::{faults, https};

/// With this port, the name of a backend refers to an annotation of the AWS Load Balancer Controller, not to a Service.
const ACTION_PORT: &str = "use-annotation";

/// A kind on which verdicts depend.
pub trait Judged: Resource<DynamicType = ()> {
    /// `None` if no verdict depends on the object.
    fn facts(&self) -> Option<Facts>;
}

pub fn summarize<K: Judged>(object: &K) -> Option<Summary> {
    let facts = object.facts()?;
    let namespace = object.namespace().unwrap_or_default();
    let owner = if matches!(facts, Facts::ReadyPorts(_)) {
        object.labels().get(faults::SERVICE_LABEL).map(|name| ObjectId::new("Service", &namespace, name))
    } else {
        object.owner_references().first().map(|owner| ObjectId::new(&owner.kind, &namespace, &owner.name))
    };

    Some(Summary {
        id: ObjectId::new(&K::kind(&()), &namespace, &object.name_any()),
        owner,
        created: object.creation_timestamp().map_or_default(|time| time.0),
        is_exempt: object.annotations().get(HEALTH_ANNOTATION).is_some_and(|value| value == "false"),
        facts,
    })
}

fn fault(topic: Topic, message: impl Into<String>) -> Facts {
    Facts::Fault { verdict: Verdict::failed(topic, message), since: None }
}

fn workload(replicas: Replicas, template: &PodTemplateSpec) -> Option<Facts> {
    let Replicas { ready, desired } = replicas;
    if desired == 0 {
        return Some(Facts::Stopped { pod_labels: template.metadata.as_ref()?.labels.clone()? });
    }
    (ready < desired).then(|| fault(Topic::Pods, format!("it has {ready} of {desired} pods")))
}

impl Judged for Deployment {
    fn facts(&self) -> Option<Facts> {
        let mut conditions = self.status.iter().flat_map(|status| status.conditions.iter().flatten());
        if conditions.any(|each| each.reason.as_deref() == Some("ProgressDeadlineExceeded")) {
            return Some(fault(Topic::Pods, "its rollout does not progress"));
        }
        workload(Replicas::of_deployment(self), &self.spec.as_ref()?.template)
    }
}

impl Judged for StatefulSet {
    fn facts(&self) -> Option<Facts> {
        workload(Replicas::of_stateful_set(self), &self.spec.as_ref()?.template)
    }
}

impl Judged for DaemonSet {
    fn facts(&self) -> Option<Facts> {
        let template = &self.spec.as_ref()?.template;
        let replicas = Replicas::of_daemon_set(self);
        if replicas.desired > 0 {
            return workload(replicas, template);
        }

        // Many charts have a second DaemonSet for Windows.
        let system =
            template.spec.as_ref().and_then(|pod| pod.node_selector.as_ref()?.get("kubernetes.io/os"));
        let is_for_linux = system.is_none_or(|system| system == "linux");
        let is_processed = self.status.as_ref()?.observed_generation.is_some();
        (is_for_linux && is_processed)
            .then(|| fault(Topic::Other, "its selector and tolerations match no node"))
    }
}

impl Judged for HorizontalPodAutoscaler {
    fn facts(&self) -> Option<Facts> {
        // A target with zero replicas disables its autoscaler.
        let condition = self.status.as_ref()?.conditions.iter().flatten().find(|each| {
            matches!(each.type_.as_str(), "AbleToScale" | "ScalingActive")
                && each.status == "False"
                && each.reason.as_deref() != Some("ScalingDisabled")
        })?;

        let message = format!("it cannot scale: {}", condition.message.as_deref().unwrap_or_default());
        let since = condition.last_transition_time.as_ref().map(|time| time.0);
        Some(Facts::Fault { verdict: Verdict::failed(Topic::Other, message), since })
    }
}

impl Judged for PersistentVolumeClaim {
    fn facts(&self) -> Option<Facts> {
        let phase = self.status.as_ref()?.phase.as_deref()?;
        let is_used = self.annotations().contains_key(SELECTED_NODE_ANNOTATION);
        match phase {
            "Bound" => None,
            "Pending" if !is_used => Some(Facts::UnusedClaim {
                class: self.spec.as_ref()?.storage_class_name.clone().unwrap_or_default(),
            }),
            _ => Some(fault(Topic::Other, format!("it is {phase}, and has no volume"))),
        }
    }
}

impl Judged for StorageClass {
    fn facts(&self) -> Option<Facts> {
        (self.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"))
            .then_some(Facts::LateBindingClass)
    }
}

impl Judged for Service {
    fn facts(&self) -> Option<Facts> {
        let spec = self.spec.as_ref()?;
        let mut ports = BTreeMap::new();
        for port in spec.ports.iter().flatten() {
            let name = port.name.clone().unwrap_or_default();
            ports.entry(port.port.to_string()).or_insert_with(|| name.clone());
            ports.insert(name.clone(), name);
        }

        let is_alias = spec.type_.as_deref() == Some("ExternalName");
        let addresses =
            self.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        Some(Facts::Service(ServiceFacts {
            selector: if is_alias { BTreeMap::new() } else { spec.selector.clone().unwrap_or_default() },
            ports,
            lacks_address: spec.type_.as_deref() == Some("LoadBalancer")
                && addresses.is_none_or(Vec::is_empty),
        }))
    }
}

impl Judged for EndpointSlice {
    fn facts(&self) -> Option<Facts> {
        ready_service(self)?;
        let names = self.ports.iter().flatten().map(|port| port.name.clone().unwrap_or_default());
        Some(Facts::ReadyPorts(names.collect()))
    }
}

impl Judged for IngressClass {
    fn facts(&self) -> Option<Facts> {
        let is_built_in = self.labels().keys().any(|key| key.starts_with(&owner_key("")));
        (!is_built_in).then_some(Facts::ForeignIngressClass)
    }
}

impl Judged for Ingress {
    fn facts(&self) -> Option<Facts> {
        let addresses =
            self.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        let admission = if addresses.is_none_or(Vec::is_empty) {
            Admission::NoAddress {
                class: ingress::class(self).cloned(),
                is_built_in: ingress::is_built_in(self),
            }
        } else {
            Admission::Served
        };

        Some(Facts::Route(Route {
            hosts: ingress::rules(self).filter_map(|rule| rule.host.clone()).collect(),
            backends: ingress::backends(self).filter_map(ingress_backend).collect(),
            admission,
        }))
    }
}

fn ingress_backend(backend: &IngressBackend) -> Option<Backend> {
    let service = backend.service.as_ref()?;
    let port = service.port.as_ref()?;
    let port = port.name.clone().or_else(|| port.number.map(|number| number.to_string()))?;
    (port != ACTION_PORT).then(|| Backend { service: service.name.clone(), port })
}

/// An `HTTPRoute` of the Gateway API.
#[derive(Debug, Clone, Deserialize)]
pub struct HttpRoute {
    metadata: ObjectMeta,
    #[serde(default)]
    spec: Value,
    #[serde(default)]
    status: Value,
}

impl k8s_openapi::Resource for HttpRoute {
    const API_VERSION: &'static str = "gateway.networking.k8s.io/v1";
    const GROUP: &'static str = "gateway.networking.k8s.io";
    const KIND: &'static str = "HTTPRoute";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "httproutes";
    type Scope = NamespaceResourceScope;
}

impl Metadata for HttpRoute {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl HttpRoute {
    pub fn hosts(&self) -> Vec<String> {
        items(&self.spec["hostnames"]).iter().filter_map(Value::as_str).map(str::to_owned).collect()
    }
}

impl Judged for HttpRoute {
    fn facts(&self) -> Option<Facts> {
        let parents = items(&self.status["parents"]);
        let refusal = parents.iter().flat_map(|parent| items(&parent["conditions"])).find(|condition| {
            matches!(text(&condition["type"]), "Accepted" | "ResolvedRefs") && condition["status"] == "False"
        });
        let admission = match refusal {
            Some(each) => {
                Admission::Refused(format!("{}: {}", text(&each["reason"]), text(&each["message"])))
            }
            None if parents.is_empty() => Admission::NoGateway,
            None => Admission::Served,
        };

        let references = items(&self.spec["rules"]).iter().flat_map(|rule| items(&rule["backendRefs"]));
        let backends = references
            .filter(|each| each["kind"] == "Service" && each["namespace"].is_null() && each["weight"] != 0)
            .map(|each| Backend { service: text(&each["name"]).to_owned(), port: each["port"].to_string() });
        Some(Facts::Route(Route { hosts: self.hosts(), backends: backends.collect(), admission }))
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Only for those in the system namespace, in which the built-in ingress records its problems.
impl Judged for ConfigMap {
    fn facts(&self) -> Option<Facts> {
        match self.name_any().as_str() {
            https::CONFIG_MAP => recorded(self, https::PROBLEMS_KEY).map(Facts::HostProblems),
            PROBLEMS_NAME => Some(Facts::RouteProblems(route_problems(self))),
            _ => None,
        }
    }
}

fn route_problems(record: &ConfigMap) -> Vec<(ObjectId, Verdict)> {
    let mut found = Vec::new();
    for namespace in record.data.iter().flat_map(BTreeMap::keys) {
        for (key, message) in recorded::<BTreeMap<String, String>>(record, namespace).unwrap_or_default() {
            let topic = if key.starts_with(CERTIFICATE_PREFIX) { Topic::Certificate } else { Topic::Other };
            let Some((kind, name)) = key.trim_start_matches(CERTIFICATE_PREFIX).split_once('/') else {
                continue;
            };

            let kind = if kind == WARNING_KIND { "Ingress" } else { kind };
            found.push((ObjectId::new(kind, namespace, name), Verdict::failed(topic, message)));
        }
    }

    // A certificate matters only for a route that is served.
    found.sort_by_key(|(_, verdict)| verdict.topic == Topic::Certificate);
    found
}
