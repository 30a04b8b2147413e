//! Keeps one object that the library cannot decode from failing a whole list.

use std::borrow::Cow;

use castrum_kube_api::tolerant;
use kube::api::ObjectMeta;
use kube::core::DynamicResourceScope;
use kube::{Api, Resource};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

#[derive(Debug, Clone)]
pub struct Lenient<K> {
    /// Only the name, the namespace and the version.
    identity: ObjectMeta,
    /// Without `managedFields`. `None` if it cannot be decoded.
    pub object: Option<K>,
}

impl<K: Resource<DynamicType = ()>> Lenient<K> {
    pub fn api(api: Api<K>) -> Api<Self> {
        match api.namespace().map(str::to_owned) {
            Some(namespace) => Api::namespaced_with(api.into_client(), &namespace, &()),
            None => Api::all(api.into_client()),
        }
    }
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for Lenient<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut value = Value::deserialize(deserializer)?;
        let metadata = value.get_mut("metadata").and_then(Value::as_object_mut);
        let metadata = metadata.ok_or(D::Error::missing_field("metadata"))?;
        metadata.remove("managedFields");
        let [name, namespace, resource_version] =
            ["name", "namespace", "resourceVersion"].map(|key| Some(metadata.get(key)?.as_str()?.to_owned()));

        let object = match (tolerant::decode(&mut value), &namespace) {
            (Ok(object), _) => Some(object),
            (Err(error), Some(namespace)) => {
                tracing::warn!("ignoring {namespace}/{}: {error}", name.as_deref().unwrap_or_default());
                None
            }
            // Tenants cannot write such objects, and a volume or a Node must never seem to be gone.
            (Err(error), None) => return Err(D::Error::custom(error)),
        };
        let identity = ObjectMeta { name, namespace, resource_version, ..ObjectMeta::default() };
        Ok(Self { identity, object })
    }
}

impl<K: Resource> Resource for Lenient<K> {
    type DynamicType = K::DynamicType;
    type Scope = DynamicResourceScope;

    fn kind(resource: &K::DynamicType) -> Cow<'_, str> {
        K::kind(resource)
    }

    fn group(resource: &K::DynamicType) -> Cow<'_, str> {
        K::group(resource)
    }

    fn version(resource: &K::DynamicType) -> Cow<'_, str> {
        K::version(resource)
    }

    fn plural(resource: &K::DynamicType) -> Cow<'_, str> {
        K::plural(resource)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.identity
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.identity
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Node, Pod};

    use super::*;
    use crate::api::from_yaml;

    #[test]
    fn undecodable_object_hides_only_itself() {
        let [kept, skipped]: [Lenient<Pod>; 2] = from_yaml(
            "
- metadata: {namespace: shop, name: a, managedFields: [{time: '9999-12-31T23:59:59Z'}]}
- metadata: {namespace: shop, name: b, generation: text}",
        );
        assert!(kept.object.is_some() && skipped.object.is_none());
    }

    #[test]
    fn node_with_a_date_out_of_range_is_kept() {
        for date in ["9999-12-31T23:59:59Z", "10000-01-01T09:59:59Z", "-0001-12-31T14:00:00Z"] {
            let node: Lenient<Node> = from_yaml(&format!(
                "metadata: {{name: a}}\nstatus: {{conditions: [{{lastHeartbeatTime: '{date}'}}]}}"
            ));
            assert!(node.object.is_some(), "{date}");
        }
    }
}
