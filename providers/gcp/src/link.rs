//! Reads links to objects, such as `projects/shop/zones/europe-west3-a/disks/data`. The API accepts this relative form, and
//! returns full URLs.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A link in relative form, whichever form the JSON has.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String")]
pub struct Link(String);

impl Link {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn name(&self) -> &str {
        name(&self.0)
    }
}

impl From<String> for Link {
    fn from(text: String) -> Self {
        Self(relative(&text).to_owned())
    }
}

impl From<Link> for String {
    fn from(link: Link) -> Self {
        link.0
    }
}

/// The link without the API's URL. Any other text is returned unchanged.
fn relative(text: &str) -> &str {
    text.split_once("/compute/v1/").map_or(text, |(_, link)| link)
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
        Value::String(text) => relative(text) == target,
        _ => false,
    }
}
