//! HTTP calls that a stack declares and the node agent makes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// An HTTP call to a service on the node itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Call {
    /// The endpoint to call.
    #[serde(flatten)]
    pub target: Target,
    /// The method; `GET` if left out.
    #[serde(default = "default_method")]
    pub method: String,
    /// The JSON body. Its strings may refer to another node's outputs as `${output:NAME}`. Only the node
    /// substitutes them.
    #[serde(default)]
    pub body: Option<Value>,
    /// The status codes that count as success; any 2xx if empty.
    #[serde(default)]
    pub accept: BTreeSet<u16>,
}

fn default_method() -> String {
    "GET".to_owned()
}

/// The endpoint of a call or a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Target {
    /// A Unix socket to connect to instead of the URL's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<String>,
    /// An `http://` or `https://` URL. With `https`, the node presents its certificate and trusts only the
    /// cluster CA.
    pub url: String,
}
