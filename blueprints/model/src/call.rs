//! HTTP calls that a stack declares and the node agent makes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// An HTTP call to a service on the node itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Call {
    /// Where it goes.
    #[serde(flatten)]
    pub target: Target,
    /// The method; `GET` if left out.
    #[serde(default = "get")]
    pub method: String,
    /// The JSON body. Strings in it may name facts as `${fact:NAME}`; they are filled in on the node only.
    #[serde(default)]
    pub body: Option<Value>,
    /// The status codes that count as done; any 2xx if empty.
    #[serde(default)]
    pub accept: BTreeSet<u16>,
}

fn get() -> String {
    "GET".to_owned()
}

/// Where a call or a check goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Target {
    /// A Unix socket to connect to instead of the URL's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<String>,
    /// `http://` or `https://`; with `https` the node shows its certificate and trusts the cluster's CA only.
    pub url: String,
}
