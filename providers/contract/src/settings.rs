//! Reads a `settings` map into a struct, and derives the map's JSON Schema from the same struct.
//!
//! Castrum checks a blueprint against the schema, and reports every violation with its position. The doc comments of the
//! fields become the descriptions in those messages and in `castrum explain`, so write them for the operator.

use castrum_model::settings::Settings;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde::Deserialize;
use serde::de::value::MapDeserializer;
use serde_json::{Value, json};

use crate::Failure;

/// Reads the settings of `owner`, such as "the site". If `T` has a secret, the failure omits the cause, which could quote
/// a password that was written in the wrong place.
pub fn parse<'a, T: Deserialize<'a> + JsonSchema>(owner: &str, settings: &'a Settings) -> Result<T, Failure> {
    let entries = settings.iter().map(|(key, value)| (key.as_str(), value));
    T::deserialize(MapDeserializer::new(entries)).map_err(|error: serde_json::Error| {
        let has_secret = schema::<T>().to_string().contains(r#""writeOnly":true"#);
        let cause = if has_secret { String::new() } else { format!(": {error}") };
        Failure::invalid(format!("the settings of {owner} are not valid{cause}"))
            .with_hint("run `castrum validate` for details")
    })
}

/// The schema of `T`. It refuses unknown keys, and `null` for an optional setting.
pub fn schema<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.inline_subschemas = true)
        .with_transform(RecursiveTransform(simplify));
    settings.into_generator().into_root_schema_for::<T>().into()
}

/// Rewrites one derived subschema in the form from which Castrum makes its messages.
fn simplify(schema: &mut Schema) {
    let Some(keywords) = schema.as_object_mut() else { return };

    keywords.retain(|keyword, value| match keyword.as_str() {
        "format" | "title" => false,
        // The fields of a struct show their own defaults.
        "default" => !value.is_object() && ![Value::Null, json!(""), json!([])].contains(value),
        _ => true,
    });
    if keywords.contains_key("properties") {
        keywords.insert("additionalProperties".to_owned(), false.into());
    }
    if let Some(Value::String(description)) = keywords.get_mut("description") {
        *description = description.replace('\n', " ");
    }

    // `Option` adds `null` to one of these lists.
    for (keyword, null) in
        [("type", json!("null")), ("enum", Value::Null), ("anyOf", json!({ "type": "null" }))]
    {
        if let Some(Value::Array(options)) = keywords.get_mut(keyword) {
            options.retain(|option| *option != null);
        }
    }
    if let Some([only]) = keywords.get("type").and_then(Value::as_array).map(Vec::as_slice) {
        keywords.insert("type".to_owned(), only.clone());
    }
    if let Some([Value::Object(only)]) = keywords.get("anyOf").and_then(Value::as_array).map(Vec::as_slice) {
        let mut merged = only.clone();
        keywords.remove("anyOf");
        merged.append(keywords);
        *keywords = merged;
        simplify(schema);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SecretRef;

    #[derive(Debug, Default, PartialEq, Deserialize, JsonSchema)]
    #[serde(default)]
    struct Port {
        /// The VLAN
        /// of the port.
        #[schemars(range(min = 1, max = 4094))]
        vlan: Option<u16>,
    }

    #[derive(Debug, PartialEq, Deserialize, JsonSchema)]
    struct Switch {
        port: Option<Port>,
        password: Option<SecretRef>,
    }

    #[test]
    fn nested_schema_is_inline_and_refuses_null_and_unknown_keys() {
        let vlan = json!({ "type": "integer", "minimum": 1, "maximum": 4094, "description": "The VLAN of the port." });
        assert_eq!(
            schema::<Switch>()["properties"]["port"],
            json!({ "type": "object", "additionalProperties": false, "properties": { "vlan": vlan } })
        );
    }

    #[test]
    fn invalid_value_is_quoted_unless_the_settings_have_a_secret() {
        let settings = ["vlan", "port"].map(|key| (key.to_owned(), json!("hunter2"))).into();
        assert!(parse::<Port>("the site", &settings).unwrap_err().message.contains("hunter2"));
        assert!(!parse::<Switch>("the site", &settings).unwrap_err().message.contains("hunter2"));
    }
}
