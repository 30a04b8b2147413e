//! Reads and merges the JSON of Azure Resource Manager, which omits empty fields and ignores the case of IDs.

use std::collections::BTreeSet;

use castrum_kit::json::{items, text};
use serde_json::{Value, json};

/// Lists of named child objects to which others may add their own.
const SHARED_LISTS: [&str; 4] =
    ["subnets", "ipConfigurations", "frontendIPConfigurations", "backendAddressPools"];

/// The entry of `list` that has this name, or null.
pub fn named<'a>(list: &'a Value, name: &str) -> &'a Value {
    items(list).iter().find(|item| text(&item["name"]).eq_ignore_ascii_case(name)).unwrap_or(&Value::Null)
}

/// The ID of an object or a reference, in lower case; empty if there is none.
pub fn id_of(value: &Value) -> String {
    text(&value["id"]).to_lowercase()
}

pub fn ids_of(list: &Value) -> BTreeSet<String> {
    items(list).iter().map(id_of).collect()
}

pub fn reference(id: &str) -> Value {
    json!({ "id": id })
}

/// Applies a JSON merge patch (RFC 7386), except that the entries of [`SHARED_LISTS`] are merged by name.
pub fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else { return target.clone_from(patch) };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in fields {
        if value.is_null() {
            target.as_object_mut().and_then(|target| target.remove(key));
        } else if SHARED_LISTS.contains(&key.as_str()) {
            let mut list = items(&target[key]).to_vec();
            for entry in items(value) {
                let found = list.iter().position(|known| known["name"] == entry["name"]);
                let index = found.unwrap_or_else(|| {
                    list.push(Value::Null);
                    list.len() - 1
                });
                merge(&mut list[index], entry);
            }
            target[key] = list.into();
        } else {
            merge(&mut target[key], value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_the_subnets_of_others_and_replaces_rules() {
        let mut object = json!({
            "subnets": [{ "name": "theirs" }, { "name": "nodes", "routeTable": 1, "natGateway": 2 }],
            "securityRules": [{ "name": "theirs" }],
        });
        let patch = json!({ "subnets": [{ "name": "nodes", "natGateway": null }], "securityRules": [] });
        merge(&mut object, &patch);
        let subnets = json!([{ "name": "theirs" }, { "name": "nodes", "routeTable": 1 }]);
        assert_eq!(object, json!({ "subnets": subnets, "securityRules": [] }));
    }
}
