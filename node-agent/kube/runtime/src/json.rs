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
        // The API server returns `0.0` as `0`.
        (Value::Number(live), Value::Number(desired)) if desired.is_f64() => {
            live.as_f64() == desired.as_f64()
        }
        _ => live == desired,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn whole_number_equals_its_decimal_form() {
        assert!(contains(&json!({ "minimum": 0 }), &json!({ "minimum": 0.0 })));
        assert!(!contains(&json!({ "minimum": 1 }), &json!({ "minimum": 0.0 })));
    }
}
