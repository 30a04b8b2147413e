//! Converts the JSON of cloud APIs to structs.
//!
//! An object keeps its JSON, so that an update can send back the fields that Castrum does not know. Code reads that JSON
//! only through [`parse`], with a struct from the provider's `model` module. A field that the API always returns is
//! required there, so that a wrong name is an error.

use castrum_provider::Failure;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Converts `body` to `T`. A null field counts as absent, because the APIs use both forms.
///
/// The failure is retryable. It may quote the value of a field that `T` has, so `T` must have no field for a secret.
pub fn parse<T: DeserializeOwned>(body: &Value) -> Result<T, Failure> {
    parse_from("an API object", body)
}

/// Like [`parse`], for the body of a response to `operation`.
pub fn parse_response<T: DeserializeOwned>(operation: &str, body: &Value) -> Result<T, Failure> {
    parse_from(&format!("the response to {operation}"), body)
}

pub(crate) fn parse_from<T: DeserializeOwned>(subject: &str, body: &Value) -> Result<T, Failure> {
    serde_json::from_value(without_nulls(body)).map_err(|error| {
        let model = std::any::type_name::<T>().rsplit("::").next().unwrap_or_default().trim_end_matches('>');
        Failure::transient(format!("cannot read {subject} as `{model}`: {error}")).with_hint(
            "if this persists, and no proxy changes the API's responses, report it as a bug in Castrum",
        )
    })
}

fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        Value::Object(fields) => {
            let present = fields.iter().filter(|(_, field)| !field.is_null());
            present.map(|(key, field)| (key, without_nulls(field))).collect()
        }
        other => other.clone(),
    }
}

/// Adds the top-level fields of `fields` to the object `base`, replacing those with the same name.
pub fn overlay(mut base: Value, fields: &Value) -> Value {
    if let (Value::Object(base), Value::Object(fields)) = (&mut base, fields) {
        base.extend(fields.clone());
    }
    base
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Disk {
        size: u64,
        #[serde(default)]
        users: Vec<String>,
    }

    #[test]
    fn null_and_unknown_fields_are_ignored() {
        let disks = parse(&json!([{ "size": 8, "users": null, "tier": "fast" }]));
        assert_eq!(disks, Ok([Disk { size: 8, users: Vec::new() }]));
    }

    #[test]
    fn missing_field_is_named() {
        let failure = parse_response::<Disk>("disks.get", &json!({ "Size": 8 })).unwrap_err();
        assert_eq!(failure.message, "cannot read the response to disks.get as `Disk`: missing field `size`");
    }
}
