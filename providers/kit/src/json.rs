//! Reads the JSON of cloud APIs, which omit empty fields.

use serde_json::Value;

/// The string in `field`; empty if there is none.
pub fn text(field: &Value) -> &str {
    field.as_str().unwrap_or_default()
}

/// The list in `field`; empty if there is none.
pub fn items(field: &Value) -> &[Value] {
    field.as_array().map_or(&[], Vec::as_slice)
}
