//! HTTP calls that a stack declares and the node agent makes.

use serde::{Deserialize, Serialize};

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
