//! Explains which Ingresses, load balancers and network policies the platform refuses, and which hosts lack a certificate.
//! Each refusal harms only its own namespace, so it is a warning and no problem of the cluster's health.
//!
//! Admission verifies only changes, so this also reports the Nodes that were forged before a policy existed.

use std::collections::BTreeMap;

use castrum_config::stack::{KubernetesComponent, Stack};
use castrum_kube_api::access_rules::{AccessRule, load_balancer_refusal, uses_built_in_load_balancer};
use castrum_kube_api::https::{self, HostProblem};
use castrum_kube_api::ingress;
use castrum_kube_api::keys::{NODE_LABEL, POLICY_REFUSALS, SYSTEM_NAMESPACE};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Service};
use k8s_openapi::api::networking::v1::Ingress;
use kube::{Client, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::ext::{ApiExt as _, ClientExt as _, ObjectExt as _};
use crate::Error;

const INGRESS: &str = KubernetesComponent::IngressGateway.as_str();
const LOAD_BALANCER: &str = KubernetesComponent::LoadBalancerPorts.as_str();
const POLICIES: &str = KubernetesComponent::PolicyServer.as_str();
/// The components that refuse objects, and their program.
pub const COMPONENTS: [&str; 4] =
    [INGRESS, LOAD_BALANCER, POLICIES, KubernetesComponent::CastrumKube.as_str()];
/// One namespace must not bury the warnings about the others.
const MAX_PER_NAMESPACE: usize = 20;
pub const KUBELET_PORT: i32 = 10250;

pub struct Refusal {
    /// The refusal applies only if the stack has this component.
    component: &'static str,
    namespace: String,
    text: String,
}

/// A refusal that applies to the cluster's stack. A release's warnings include its text.
#[derive(Debug, Clone, derive_more::Display)]
pub enum NamespaceWarning {
    /// `verdict` is the text of the controller that judges the object.
    #[display("namespace {namespace}: {verdict}")]
    Refused { namespace: String, verdict: String },
    #[display("namespace {namespace}: {count} more warnings are not shown")]
    Omitted { namespace: String, count: usize },
}

/// A Node that would get the requests for another kubelet.
#[derive(Debug, Clone)]
pub struct ForgedNode {
    pub node: String,
    /// The address of the node's machine.
    pub address: String,
    pub forgery: Forgery,
}

/// The wrong part of a Node's status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Forgery {
    /// `kind` is the type of the entry, such as `InternalIP`.
    Address {
        kind: String,
        address: String,
    },
    Port(i32),
}

/// The refusals of the cluster's objects. Those of Ingresses are the gateway's verdicts.
pub async fn in_cluster(client: &Client) -> Result<Vec<Refusal>, Error> {
    let verdicts = client.within::<ConfigMap>(SYSTEM_NAMESPACE).find(ingress::PROBLEMS_NAME).await?;
    let warnings = ingress::recorded_warnings(verdicts.unwrap_or_default());
    let mut refusals: Vec<_> =
        warnings.map(|(namespace, text)| Refusal { component: INGRESS, namespace, text }).collect();
    refusals.extend(client.all().list_all().await?.iter().filter_map(refused_load_balancer));

    let record = client.within::<ConfigMap>(SYSTEM_NAMESPACE).find(POLICY_REFUSALS).await?;
    let recorded = record.and_then(|record| record.data).unwrap_or_default();
    refusals.extend(recorded.into_iter().map(|(namespace, text)| Refusal {
        component: POLICIES,
        namespace,
        text,
    }));

    let orders = client.within::<ConfigMap>(SYSTEM_NAMESPACE).find(https::CONFIG_MAP).await?;
    let reported = orders.and_then(|orders| orders.data?.remove(https::PROBLEMS_KEY)).unwrap_or_default();
    for HostProblem { namespace, message, .. } in
        serde_json::from_str::<Vec<HostProblem>>(&reported).unwrap_or_default()
    {
        refusals.push(Refusal { component: INGRESS, namespace, text: message });
    }
    Ok(refusals)
}

/// `machines` has each node's address, from its provider.
pub async fn forged_nodes(
    client: &Client,
    machines: &BTreeMap<&str, String>,
) -> Result<Vec<ForgedNode>, Error> {
    Ok(client.all().list_all().await?.iter().filter_map(|node| forgery(node, machines)).collect())
}

fn forgery(node: &Node, machines: &BTreeMap<&str, String>) -> Option<ForgedNode> {
    let (name, own) = machines.get_key_value(node.label(NODE_LABEL)?)?;
    let status = node.status.as_ref()?;
    let port = status.daemon_endpoints.as_ref().and_then(|all| Some(all.kubelet_endpoint.as_ref()?.port));

    // The API server uses the first InternalIP. A cloud controller manager may add any number of other entries.
    let entries = status.addresses.as_ref()?;
    let used = entries.iter().find(|entry| entry.type_ == "InternalIP");
    let of_cluster = entries.iter().filter(|entry| {
        machines.iter().any(|(node, address)| entry.address == *node || entry.address == *address)
    });
    let foreign =
        used.into_iter().chain(of_cluster).find(|entry| entry.address != *own && entry.address != *name);

    let forgery = match foreign {
        Some(entry) => Forgery::Address { kind: entry.type_.clone(), address: entry.address.clone() },
        None => Forgery::Port(port.filter(|port| ![0, KUBELET_PORT].contains(port))?),
    };
    Some(ForgedNode { node: (*name).to_owned(), address: own.clone(), forgery })
}

/// Predicts the refusals of the objects of a release in `namespace`, which no controller has seen yet.
pub(super) fn in_manifest(objects: &[Value], namespace: &str) -> Vec<Refusal> {
    let services: Vec<Service> = of_kind(objects, namespace);
    let service_rules = services
        .iter()
        .filter_map(|service| {
            Some(((service.namespace(), service.name_any()), AccessRule::find(&service.metadata)?))
        })
        .collect();

    let ingresses = of_kind::<Ingress>(objects, namespace).into_iter().filter(ingress::is_built_in);
    let refused = ingresses
        .filter_map(|object| Some(refuse(INGRESS, &object, &ingress::refusal(&object, &service_rules)?)));
    refused.chain(services.iter().filter_map(refused_load_balancer)).collect()
}

fn of_kind<K: Resource<DynamicType = ()> + DeserializeOwned>(objects: &[Value], namespace: &str) -> Vec<K> {
    // Decoding fails for an object of another kind.
    let mut typed: Vec<_> = objects.iter().filter_map(|object| K::deserialize(object).ok()).collect();
    for object in &mut typed {
        object.meta_mut().namespace.get_or_insert_with(|| namespace.to_owned());
    }
    typed
}

fn refused_load_balancer(service: &Service) -> Option<Refusal> {
    let cause = load_balancer_refusal(service)?;
    uses_built_in_load_balancer(service).then(|| refuse(LOAD_BALANCER, service, &cause))
}

fn refuse<K: Resource<DynamicType = ()>>(component: &'static str, object: &K, cause: &str) -> Refusal {
    let text = format!("{}/{} is not served, because {cause}", K::kind(&()), object.name_any());
    Refusal { component, namespace: object.namespace().unwrap_or_default(), text }
}

/// The refusals that apply to `stack`, by namespace.
pub fn warnings(refusals: &[Refusal], stack: &Stack) -> Vec<NamespaceWarning> {
    let mut by_namespace: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for refusal in refusals.iter().filter(|refusal| stack.components.contains_key(refusal.component)) {
        by_namespace.entry(&refusal.namespace).or_default().push(&refusal.text);
    }

    let mut warnings = Vec::new();
    for (namespace, verdicts) in by_namespace {
        let count = verdicts.len().saturating_sub(MAX_PER_NAMESPACE);
        for verdict in verdicts.into_iter().take(MAX_PER_NAMESPACE) {
            warnings
                .push(NamespaceWarning::Refused { namespace: namespace.clone(), verdict: verdict.clone() });
        }
        if count > 0 {
            warnings.push(NamespaceWarning::Omitted { namespace: namespace.clone(), count });
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn manifest_is_checked_for_rules_on_backends_and_load_balancers() {
        let service = |name: &str, key: &str| {
            let metadata = json!({ "name": name, "annotations": { key: "true" } });
            json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": { "type": "LoadBalancer" } })
        };
        let ingress = |class: &str| {
            let spec =
                json!({ "ingressClassName": class, "defaultBackend": { "service": { "name": "web" } } });
            json!({ "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": { "name": class }, "spec": spec })
        };
        let objects = [
            ingress("traefik"),
            ingress("kong"),
            service("web", "konghq.com/plugins"),
            service("private", "service.beta.kubernetes.io/azure-load-balancer-internal"),
            service("alibaba", "service.beta.kubernetes.io/alibaba-cloud-loadbalancer-acl-id"),
            service("oracle", "oci-network-load-balancer.oraclecloud.com/internal"),
            service("scaleway", "service.beta.kubernetes.io/scw-loadbalancer-private"),
            service("public", "service.beta.kubernetes.io/aws-load-balancer-access-log-enabled"),
        ];

        let refusals = in_manifest(&objects, "shop");
        let refused: Vec<_> = refusals.iter().filter_map(|refusal| refusal.text.split(' ').next()).collect();
        assert_eq!(
            refused,
            ["Ingress/traefik", "Service/private", "Service/alibaba", "Service/oracle", "Service/scaleway"]
        );
        assert_eq!(refusals[0].namespace, "shop");
    }

    #[test]
    fn node_with_a_foreign_address_name_or_port_is_reported() {
        let machines = [("a", "10.0.0.1".to_owned()), ("b", "10.0.0.2".to_owned())].into();
        let address = |kind: &str, address: &str| {
            Some(Forgery::Address { kind: kind.to_owned(), address: address.to_owned() })
        };
        for (first, (kind, second), port, expected) in [
            ("10.0.0.1", ("Hostname", "a"), 10250, None),
            ("10.0.0.1", ("InternalIP", "10.0.0.9"), 10250, None),
            ("10.0.0.2", ("InternalIP", "10.0.0.1"), 10250, address("InternalIP", "10.0.0.2")),
            ("127.0.0.1", ("Hostname", "a"), 10250, address("InternalIP", "127.0.0.1")),
            ("10.0.0.1", ("ExternalIP", "10.0.0.2"), 10250, address("ExternalIP", "10.0.0.2")),
            ("10.0.0.1", ("Hostname", "b"), 10250, address("Hostname", "b")),
            ("10.0.0.1", ("Hostname", "a"), 6443, Some(Forgery::Port(6443))),
        ] {
            let status = json!({
                "addresses": [{ "type": "InternalIP", "address": first }, { "type": kind, "address": second }],
                "daemonEndpoints": { "kubeletEndpoint": { "Port": port } },
            });
            let node = json!({ "metadata": { "labels": { NODE_LABEL: "a" } }, "status": status });

            let forged = forgery(&serde_json::from_value(node).unwrap(), &machines);
            assert!(forged.as_ref().is_none_or(|forged| forged.node == "a" && forged.address == "10.0.0.1"));
            assert_eq!(forged.map(|forged| forged.forgery), expected);
        }
    }
}
