//! Reads objects that the API server accepts, but our libraries do not. A tenant or a kubelet can write such an object.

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

/// `serde_json` refuses a document with 128 levels.
const MAX_DEPTH: usize = 120;

/// Empties the maps and lists that lie too deep in a stream of JSON. Any user can nest the `managedFields` of an object
/// thousands of levels deep, which would make every list with that object unreadable.
#[derive(Default)]
pub struct DepthLimit {
    depth: usize,
    in_string: bool,
    after_backslash: bool,
}

impl DepthLimit {
    /// Filters the next part of the stream, which may end anywhere.
    pub fn filter(&mut self, chunk: &[u8]) -> Vec<u8> {
        let mut kept = Vec::with_capacity(chunk.len());
        for &byte in chunk {
            let depth_before = self.depth;
            match byte {
                _ if self.after_backslash => self.after_backslash = false,
                b'\\' => self.after_backslash = true,
                b'"' => self.in_string = !self.in_string,
                b'{' | b'[' if !self.in_string => self.depth += 1,
                b'}' | b']' if !self.in_string => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }

            if depth_before < MAX_DEPTH || self.depth < MAX_DEPTH {
                kept.push(byte);
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::serde_json::from_slice;

    use super::*;

    #[test]
    fn deep_object_does_not_hide_its_neighbours() {
        let deep = [r#"{"]\"}":["#.repeat(500), "]}".repeat(500)].concat();
        let brackets = "[".repeat(200);
        let list = format!(r#"["\\", "{brackets}", {deep}, "last"]"#);
        assert!(from_slice::<Value>(list.as_bytes()).is_err());

        let mut limit = DepthLimit::default();
        let filtered: Vec<u8> = list.as_bytes().chunks(1).flat_map(|chunk| limit.filter(chunk)).collect();

        let items: Value = from_slice(&filtered).unwrap();
        assert_eq!(items[1], brackets);
        assert_eq!(items[3], "last");
    }
}
