//! Tells from `metadata.managedFields` who last set each field of an object.
//!
//! See <https://kubernetes.io/docs/reference/using-api/server-side-apply/#field-management>.

use serde_json::{Map, Value};

use super::manifest::{list, string};

/// The field manager of Helm, which is the name of its program.
pub(super) const HELM: &str = "helm";

/// The beginnings of the names with which interactive tools write. Lens is `node-fetch`, and browsers are `Mozilla`.
const INTERACTIVE_MANAGERS: [&str; 7] =
    ["kubectl", "k9s", "headlamp", "dashboard", "node-fetch", "Mozilla", "curl"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    Helm,
    Person,
    Controller,
}

impl Owner {
    fn of(manager: &str) -> Self {
        if manager == HELM {
            Self::Helm
        } else if INTERACTIVE_MANAGERS.iter().any(|prefix| manager.starts_with(prefix)) {
            Self::Person
        } else {
            Self::Controller
        }
    }
}

/// Whether Helm has set fields of `live` by client-side apply.
pub(super) fn has_client_side_fields(live: &Value) -> bool {
    list(live, "/metadata/managedFields")
        .iter()
        .any(|entry| entry["manager"] == HELM && entry["operation"] == "Update")
}

/// Returns `object` without the fields that `owner` has set in `live`.
pub(super) fn without_fields_of(owner: Owner, live: &Value, object: &Value) -> Value {
    let mut object = object.clone();
    for entry in list(live, "/metadata/managedFields") {
        if Owner::of(string(entry, "/manager")) == owner {
            remove_fields(&mut object, &entry["fieldsV1"]);
        }
    }
    object
}

/// In `owned`, `f:NAME` selects a field, `k:KEYS` a list item by its keys, and `v:VALUE` a list item by its value.
fn remove_fields(value: &mut Value, owned: &Value) {
    for (selector, inner) in owned.as_object().into_iter().flatten() {
        let is_leaf = inner.as_object().is_none_or(Map::is_empty);
        match (selector.split_once(':'), &mut *value) {
            (Some(("f", name)), Value::Object(map)) => {
                if is_leaf {
                    map.remove(name);
                } else if let Some(field) = map.get_mut(name) {
                    remove_fields(field, inner);
                }
            }
            (Some(("k", keys)), Value::Array(items)) => {
                let keys: Map<String, Value> = serde_json::from_str(keys).unwrap_or_default();
                let Some(index) =
                    items.iter().position(|item| keys.iter().all(|(key, value)| item[key] == *value))
                else {
                    continue;
                };

                // `.` is the item itself.
                if is_leaf || inner.get(".").is_some() {
                    items.remove(index);
                } else {
                    remove_fields(&mut items[index], inner);
                }
            }
            (Some(("v", json)), Value::Array(items)) => {
                let selected: Value = serde_json::from_str(json).unwrap_or_default();
                items.retain(|item| *item != selected);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_of_controllers_and_of_people_are_told_apart() {
        let injected = json!({ "f:webhooks": { r#"k:{"name":"a"}"#: { "f:caBundle": {} } } });
        let edited = json!({ "f:webhooks": { r#"k:{"name":"b"}"#: { ".": {}, "f:name": {} } } });
        let managers = json!([{ "manager": "cainjector", "fieldsV1": injected }, { "manager": "kubectl-edit", "fieldsV1": edited }]);
        let live = json!({ "metadata": { "managedFields": managers }, "webhooks": [{ "name": "a", "caBundle": "x" }, { "name": "b" }] });

        let rest = |owner| without_fields_of(owner, &live, &live)["webhooks"].clone();
        assert_eq!(rest(Owner::Controller), json!([{ "name": "a" }, { "name": "b" }]));
        assert_eq!(rest(Owner::Person), json!([{ "name": "a", "caBundle": "x" }]));
    }
}
