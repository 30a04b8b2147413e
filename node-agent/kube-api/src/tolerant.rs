//! Decodes objects with dates that the API server accepts but `jiff` does not. A tenant or a kubelet can write such a date.

use k8s_openapi::jiff::Timestamp;
use k8s_openapi::serde::de::DeserializeOwned;
use k8s_openapi::serde_json::{Error, Value};

/// Converts `object` to its type. Replaces its dates only if that fails.
pub fn decode<K: DeserializeOwned>(object: &mut Value) -> Result<K, Error> {
    if let Ok(decoded) = K::deserialize(&*object) {
        return Ok(decoded);
    }

    clamp_dates(object);
    K::deserialize(&*object)
}

/// Replaces the dates that `jiff` cannot represent, such as `9999-12-31T23:59:59Z`.
fn clamp_dates(value: &mut Value) {
    let looks_like_date = |text: &str| {
        text.ends_with('Z')
            && text.contains(':')
            && text.chars().all(|c| c.is_ascii_digit() || "-T:.Z".contains(c))
    };
    match value {
        Value::Array(items) => items.iter_mut().for_each(clamp_dates),
        Value::Object(fields) => fields.values_mut().for_each(clamp_dates),
        Value::String(text) if looks_like_date(text.as_str()) && text.parse::<Timestamp>().is_err() => {
            "9999-01-01T00:00:00Z".clone_into(text);
        }
        _ => {}
    }
}
