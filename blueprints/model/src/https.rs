//! The settings of automatic HTTPS, which the CLI reads from the blueprint and passes to the ingress gateway.

use serde::{Deserialize, Serialize};

/// The blueprint's `https` section.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Https {
    pub email: String,
    /// The URL of the CA's ACME directory.
    pub server: String,
    /// The path in `caFile`, which the CLI replaces with the file's PEM certificates. The gateway trusts them in addition
    /// to the system's CAs.
    pub ca_certificates: Vec<String>,
}

impl Https {
    pub const DEFAULT_SERVER: &'static str = "https://acme-v02.api.letsencrypt.org/directory";

    /// Names the terms that the account accepts, and where to read them.
    pub fn terms(&self) -> String {
        if self.server == Self::DEFAULT_SERVER {
            "the terms of Let's Encrypt: https://letsencrypt.org/repository/".to_owned()
        } else {
            format!("the terms of the CA: see `meta.termsOfService` at {}", self.server)
        }
    }
}
