//! Compares two JSON documents field by field, for plans.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use similar::{Algorithm, DiffTag, capture_diff_slices};

/// The values of a document by path, such as `spec.containers[web].image`.
pub type Fields = BTreeMap<String, Value>;

/// The change of a field, of one item of a list, or of one line of a text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct FieldChange {
    pub path: String,
    /// Null if the value is added.
    pub from: Option<String>,
    /// Null if the value is removed.
    pub to: Option<String>,
}

/// The change of a Kubernetes object, or of a part of the infrastructure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ObjectChange {
    /// Such as `Deployment/web` or `cloud/firewall/nodes`.
    pub object: String,
    pub action: ObjectAction,
    pub fields: Vec<FieldChange>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ObjectAction {
    Create,
    Update,
    Delete,
}

/// Flattens maps, and lists whose items have names. Leaves out nulls and empty collections.
pub fn fields(document: &Value) -> Fields {
    let mut fields = Fields::new();
    flatten("", document, &mut fields);
    fields
}

fn flatten(path: &str, value: &Value, fields: &mut Fields) {
    match value {
        Value::Null => {}
        Value::Object(map) => {
            let separator = if path.is_empty() { "" } else { "." };
            for (key, value) in map {
                flatten(&format!("{path}{separator}{key}"), value, fields);
            }
        }
        Value::Array(items) if by_name(items).len() == items.len() => {
            for (name, item) in by_name(items) {
                let path = format!("{path}[{name}]");
                let before = fields.len();
                flatten(&path, item, fields);
                // The path has the name, so repeat it only for an item that has nothing else.
                if fields.len() > before + 1 {
                    fields.remove(&format!("{path}.name"));
                }
            }
        }
        _ => {
            fields.insert(path.to_owned(), value.clone());
        }
    }
}

/// A repeated name, as in two mounts of one volume, gets the suffix `#2`.
fn by_name(items: &[Value]) -> BTreeMap<String, &Value> {
    let mut named = BTreeMap::new();
    let mut counts = BTreeMap::new();
    for item in items {
        let Some(name) = item["name"].as_str().or_else(|| item["metadata"]["name"].as_str()) else {
            continue;
        };
        let count = *counts.entry(name).and_modify(|count| *count += 1).or_insert(1);
        named.insert(if count == 1 { name.to_owned() } else { format!("{name}#{count}") }, item);
    }
    named
}

/// The differences between `old` and `new`. If `is_sensitive` holds for the path and one value of a field, both are masked.
pub fn compare(old: &Fields, new: &Fields, is_sensitive: impl Fn(&str, &Value) -> bool) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    for path in differing_keys(old, new) {
        let values = [old.get(path), new.get(path)];
        if values.iter().flatten().any(|value| is_sensitive(path, value)) {
            let [from, to] = values.map(|value| value.map(|_| "(sensitive)".to_owned()));
            changes.push(FieldChange { path: path.clone(), from, to });
            continue;
        }

        let [mut from, mut to] = values.map(|value| value.map_or_default(parts));
        if from == to {
            // Only the type or a line ending differs.
            [from, to] = values.map(|value| value.map(Value::to_string).into_iter().collect());
        }
        let operations = capture_diff_slices(Algorithm::Myers, &from, &to);
        for operation in operations.iter().filter(|operation| operation.tag() != DiffTag::Equal) {
            let removed = &from[operation.old_range()];
            let added = &to[operation.new_range()];
            for index in 0..removed.len().max(added.len()) {
                changes.push(FieldChange {
                    path: path.clone(),
                    from: removed.get(index).cloned(),
                    to: added.get(index).cloned(),
                });
            }
        }
    }
    changes
}

/// The keys that only one of the maps has, or that have different values, in order.
pub(crate) fn differing_keys<'a, V: PartialEq>(
    old: &'a BTreeMap<String, V>,
    new: &'a BTreeMap<String, V>,
) -> impl Iterator<Item = &'a String> {
    let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    keys.into_iter().filter(move |key| old.get(*key) != new.get(*key))
}

/// All strings and numbers in `value`, as text.
pub fn scalars(value: &Value) -> Vec<String> {
    match value {
        Value::Array(items) => items.iter().flat_map(scalars).collect(),
        Value::Object(map) => map.values().flat_map(scalars).collect(),
        Value::String(text) => vec![text.clone()],
        Value::Number(number) => vec![number.to_string()],
        Value::Bool(_) | Value::Null => Vec::new(),
    }
}

/// The lines of a text, or the items of a list.
fn parts(value: &Value) -> Vec<String> {
    match value {
        Value::String(text) if !text.is_empty() => text.lines().map(str::to_owned).collect(),
        Value::Array(items) => items.iter().flat_map(parts).collect(),
        _ => vec![value.to_string()],
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn changes(old: &Value, new: &Value) -> Vec<String> {
        let all = compare(&fields(old), &fields(new), |_, value| value == "hunter2").into_iter();
        all.map(|change| {
            format!("{}: {}>{}", change.path, change.from.unwrap_or_default(), change.to.unwrap_or_default())
        })
        .collect()
    }

    #[test]
    fn second_item_with_the_same_name_is_one_addition() {
        let [first, second] = ["/a", "/b"].map(|path| json!({ "name": "config", "path": path }));
        assert_eq!(changes(&json!([first]), &json!([first, second])), ["[config#2].path: >/b"]);
    }

    #[test]
    fn only_the_items_and_lines_that_differ_are_listed() {
        let old = json!({ "args": ["-a", "-b"], "env": [{ "name": "A", "value": "1" }], "file": "a\nb\nc\n", "port": 80 });
        let env = json!([{ "name": "B", "value": "2" }, { "name": "A", "value": "1" }]);
        let new = json!({ "args": ["-b"], "env": env, "file": "a\nx\nc\n", "port": "80", "empty": [] });
        assert_eq!(changes(&old, &new), ["args: -a>", "env[B].value: >2", "file: b>x", "port: 80>\"80\""]);
    }

    #[test]
    fn value_that_a_secret_replaces_is_masked_too() {
        assert_eq!(
            changes(&json!({ "token": "old" }), &json!({ "token": "hunter2" })),
            ["token: (sensitive)>(sensitive)"]
        );
    }
}
