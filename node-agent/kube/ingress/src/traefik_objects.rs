//! Builds objects of Traefik's custom resources.

use kube::core::{ApiResource, DynamicObject, GroupVersionKind};
use serde_json::{Value, json};

use crate::collections::Item;

pub const GROUP: &str = "traefik.io";
pub const VERSION: &str = "v1alpha1";

pub fn resource(kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, VERSION, kind))
}

pub fn object(resource: &ApiResource, namespace: &str, name: &str, spec: &Value) -> DynamicObject {
    DynamicObject::new(name, resource).within(namespace).data(json!({ "spec": spec }))
}

pub fn item(object: &DynamicObject) -> Item {
    Item::new(object).expect("a JSON value can be serialized")
}

pub fn middleware(namespace: &str, name: &str, spec: &Value) -> Item {
    item(&object(&resource("Middleware"), namespace, name, spec))
}
