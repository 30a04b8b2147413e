//! Builds objects of Traefik's custom resources.

use kube::core::{ApiResource, DynamicObject, GroupVersionKind};
use serde_json::{Value, json};

use crate::collections::Item;

pub const GROUP: &str = "traefik.io";
pub const VERSION: &str = "v1alpha1";

pub fn resource(kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, VERSION, kind))
}

pub fn item(kind: &str, namespace: &str, name: &str, spec: &Value) -> Item {
    let object = DynamicObject::new(name, &resource(kind)).within(namespace).data(json!({ "spec": spec }));
    Item::new(&object).expect("a JSON value can be serialized")
}
