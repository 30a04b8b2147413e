//! The `ConfigMap`s in which controllers record their results as JSON.

use k8s_openapi::api::core::v1::ConfigMap;
use serde::de::DeserializeOwned;

/// The value under `key`. `None` if it is missing or malformed.
pub fn recorded<T: DeserializeOwned>(record: &ConfigMap, key: &str) -> Option<T> {
    serde_json::from_str(record.data.as_ref()?.get(key)?).ok()
}
