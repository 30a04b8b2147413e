//! Builds and merges the JSON of requests.

use serde_json::{Value, json};

/// Lists of named child objects to which others may add their own.
const SHARED_LISTS: [&str; 4] =
    ["subnets", "ipConfigurations", "frontendIPConfigurations", "backendAddressPools"];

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
            let mut list = target[key].as_array().cloned().unwrap_or_default();
            for entry in value.as_array().into_iter().flatten() {
                let found = list.iter().position(|known| known.get("name") == entry.get("name"));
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
