//! Reads the objects that a chart renders. They stay JSON, because they can have any kind and need not be valid.

use serde_json::Value;

/// The string at a JSON pointer, or an empty one.
pub fn string<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The list at a JSON pointer, or an empty one.
pub fn list<'a>(object: &'a Value, pointer: &str) -> &'a [Value] {
    object.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

pub fn name_of(object: &Value) -> &str {
    string(object, "/metadata/name")
}

/// `default` is the namespace of an object that names none.
pub fn namespace_of<'a>(object: &'a Value, default: &'a str) -> &'a str {
    object["metadata"]["namespace"].as_str().filter(|own| !own.is_empty()).unwrap_or(default)
}

pub fn display_name(object: &Value) -> String {
    format!("{}/{}", string(object, "/kind"), name_of(object))
}

/// Empty if the object lacks the annotation.
pub fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    object["metadata"]["annotations"][key].as_str().unwrap_or_default()
}
