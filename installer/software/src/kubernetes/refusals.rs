//! Explains which Ingresses, load balancers and network policies the platform refuses. Each refusal harms only its own
//! namespace, so it is a warning and no problem of the cluster's health.

use std::collections::BTreeMap;

use castrum_config::stack::{KubernetesComponent, Stack};
use castrum_kube_api::access_rules::{AccessRule, load_balancer_refusal, uses_built_in_load_balancer};
use castrum_kube_api::ingress;
use castrum_kube_api::keys::{POLICY_REFUSALS, SYSTEM_NAMESPACE};
use castrum_state::text::clean;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::networking::v1::Ingress;
use kube::{Client, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::ext::{ApiExt as _, ClientExt as _};
use crate::Error;

const INGRESS: &str = KubernetesComponent::IngressGateway.as_str();
const LOAD_BALANCER: &str = KubernetesComponent::LoadBalancerPorts.as_str();
const POLICIES: &str = KubernetesComponent::PolicyServer.as_str();
/// The components that refuse objects, and their program.
pub const COMPONENTS: [&str; 4] =
    [INGRESS, LOAD_BALANCER, POLICIES, KubernetesComponent::CastrumKube.as_str()];
/// One namespace must not bury the warnings about the others.
const MAX_PER_NAMESPACE: usize = 20;

pub struct Refusal {
    /// The refusal applies only if the stack has this component.
    component: &'static str,
    namespace: String,
    text: String,
}

/// The refusals of the cluster's objects. They follow this version's rules, even if the controllers are still older.
pub async fn in_cluster(client: &Client) -> Result<Vec<Refusal>, Error> {
    let mut refusals =
        evaluate(client.all::<Ingress>().list_all().await?, &client.all::<Service>().list_all().await?);

    let record = client.within::<ConfigMap>(SYSTEM_NAMESPACE).find(POLICY_REFUSALS).await?;
    let recorded = record.and_then(|record| record.data).unwrap_or_default();
    refusals.extend(recorded.into_iter().map(|(namespace, text)| Refusal {
        component: POLICIES,
        namespace,
        text,
    }));
    Ok(refusals)
}

/// The refusals of the objects of a release in `namespace`.
pub(super) fn in_manifest(objects: &[Value], namespace: &str) -> Vec<Refusal> {
    evaluate(of_kind(objects, namespace), &of_kind(objects, namespace))
}

fn of_kind<K: Resource<DynamicType = ()> + DeserializeOwned>(objects: &[Value], namespace: &str) -> Vec<K> {
    // Decoding fails for an object of another kind.
    let mut typed: Vec<_> = objects.iter().filter_map(|object| K::deserialize(object).ok()).collect();
    for object in &mut typed {
        object.meta_mut().namespace.get_or_insert_with(|| namespace.to_owned());
    }
    typed
}

fn evaluate(mut ingresses: Vec<Ingress>, services: &[Service]) -> Vec<Refusal> {
    ingresses.retain(ingress::is_built_in);
    let service_rules = services
        .iter()
        .filter_map(|service| {
            Some(((service.namespace(), service.name_any()), AccessRule::find(&service.metadata)?))
        })
        .collect();

    let mut refusals = Vec::new();
    for namespace in ingress::oversized_namespaces(&ingresses) {
        refusals.push(Refusal { component: INGRESS, namespace, text: ingress::OVERSIZED.to_owned() });
    }
    for object in &ingresses {
        refusals
            .extend(ingress::refusal(object, &service_rules).map(|cause| refuse(INGRESS, object, &cause)));
    }
    for service in services.iter().filter(|service| uses_built_in_load_balancer(service)) {
        refusals.extend(load_balancer_refusal(service).map(|cause| refuse(LOAD_BALANCER, service, &cause)));
    }
    refusals
}

fn refuse<K: Resource<DynamicType = ()>>(component: &'static str, object: &K, cause: &str) -> Refusal {
    let text = format!("{}/{} is not served, because {cause}", K::kind(&()), object.name_any());
    Refusal { component, namespace: object.namespace().unwrap_or_default(), text }
}

/// One sentence for each refusal that applies to `stack`.
pub fn warnings(refusals: &[Refusal], stack: &Stack) -> Vec<String> {
    let mut by_namespace: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for refusal in refusals.iter().filter(|refusal| stack.components.contains_key(refusal.component)) {
        by_namespace.entry(&refusal.namespace).or_default().push(refusal.text.clone());
    }

    let mut warnings = Vec::new();
    for (namespace, mut texts) in by_namespace {
        if texts.len() > MAX_PER_NAMESPACE {
            let omitted = texts.split_off(MAX_PER_NAMESPACE);
            texts.push(format!("{} more objects are not served", omitted.len()));
        }
        warnings.extend(texts.iter().map(|text| clean(&format!("namespace {namespace}: {text}"))));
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
            service("public", "service.beta.kubernetes.io/aws-load-balancer-access-log-enabled"),
        ];

        let refusals = in_manifest(&objects, "shop");
        let refused: Vec<_> = refusals.iter().filter_map(|refusal| refusal.text.split(' ').next()).collect();
        assert_eq!(refused, ["Ingress/traefik", "Service/private"]);
        assert_eq!(refusals[0].namespace, "shop");
    }
}
