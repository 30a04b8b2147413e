//! Tells the ingress gateway which hosts belong to the blueprint. It cannot trust a mark on a route, which a tenant could copy.

use castrum_kube_api::hosts::{DECLARED_NAME, Owners, hosts};
use castrum_kube_api::ingress::is_built_in;
use castrum_kube_api::keys::SYSTEM_NAMESPACE;
use castrum_planner::software::ReleaseChange;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::Ingress;
use kube::Client;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::ext::{ApiExt as _, ClientExt as _, Meta};
use super::manifest::{list, namespace_of};
use crate::Error;

/// Replaces the release's entry with the hosts of the routes among `objects`.
pub(super) async fn record(client: &Client, change: &ReleaseChange, objects: &[Value]) -> Result<(), Error> {
    let release = change.name.as_str();
    let owners = owners(objects, &change.namespace);
    let mut record =
        json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": DECLARED_NAME } });
    if !owners.is_empty() {
        record["data"] = json!({ release: json!(owners).to_string() });
    }

    // Each release has its own field manager, so it leaves the entries of the others alone.
    let records = client.within::<Meta<ConfigMap>>(SYSTEM_NAMESPACE);
    records.apply(DECLARED_NAME, &format!("castrum-{release}"), &record).await.map(drop)
}

/// `default` is the namespace of an object that names none.
fn owners(objects: &[Value], default: &str) -> Owners {
    let mut owners = Owners::new();
    for object in objects {
        let with_namespace = |host: &str| (host.to_owned(), namespace_of(object, default).to_owned());
        if object["kind"] == "HTTPRoute" {
            owners
                .extend(list(object, "/spec/hostnames").iter().filter_map(Value::as_str).map(with_namespace));
        } else if object["kind"] == "Ingress"
            && let Ok(ingress) = Ingress::deserialize(object)
            && is_built_in(&ingress)
        {
            owners.extend(hosts(&ingress).map(with_namespace));
        }
    }
    owners
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::releases::parse_objects;

    #[test]
    fn hosts_come_from_the_routes_of_the_built_in_ingress() {
        let objects = parse_objects(
            "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: a}, spec: {rules: [{host: a.test}, {}]}}\n---\n\
             {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: b}, spec: {ingressClassName: nginx, rules: [{host: b.test}]}}\n---\n\
             {apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: c, namespace: edge}, spec: {hostnames: [c.test]}}\n",
        );
        assert_eq!(
            json!(owners(&objects, "shop")),
            json!({ "*": "shop", "a.test": "shop", "c.test": "edge" })
        );
    }
}
