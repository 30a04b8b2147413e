//! Reads links to objects, such as `projects/shop/zones/europe-west3-a/disks/data`. The API accepts this relative form, and
//! returns full URLs.

use serde_json::Value;

/// The link without the API's URL. Any other text is returned unchanged.
pub fn relative(text: &str) -> &str {
    text.split_once("/compute/v1/").map_or(text, |(_, link)| link)
}

/// The relative link in a JSON field; empty if the field is missing.
pub fn of(field: &Value) -> &str {
    relative(field.as_str().unwrap_or_default())
}

pub fn project(link: &str) -> &str {
    link.split('/').nth(1).unwrap_or_default()
}

/// The zone or region of an object that is not global.
pub fn location(link: &str) -> &str {
    link.split('/').nth(3).unwrap_or_default()
}

pub fn name(link: &str) -> &str {
    link.rsplit('/').next().unwrap_or_default()
}

/// Whether any field of `body`, at any depth, has the relative link `target`.
pub fn mentions(body: &Value, target: &str) -> bool {
    match body {
        Value::Array(items) => items.iter().any(|item| mentions(item, target)),
        Value::Object(fields) => fields.values().any(|field| mentions(field, target)),
        field => of(field) == target,
    }
}
