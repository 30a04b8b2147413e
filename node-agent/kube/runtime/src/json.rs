//! Compares a document with the desired one, although other programs add fields to it.

use serde_json::Value;

/// Whether `live` has every field of `desired`. Lists must have the same length and order.
pub fn contains(live: &Value, desired: &Value) -> bool {
    match (live, desired) {
        (Value::Object(live), Value::Object(desired)) => {
            desired.iter().all(|(key, value)| live.get(key).is_some_and(|live| contains(live, value)))
        }
        (Value::Array(live), Value::Array(desired)) => {
            live.len() == desired.len() && live.iter().zip(desired).all(|(live, value)| contains(live, value))
        }
        _ => live == desired,
    }
}
