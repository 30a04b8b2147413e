//! Decides which hosts get a certificate by ACME. The gateway orders them, and reports its problems to the CLI.

use serde::{Deserialize, Serialize};

/// On an Ingress: with the value `false`, its hosts get no certificate.
pub const CERTIFICATE_ANNOTATION: &str = "castrum.internal/https-certificate";
/// On an Ingress: with the value `false`, its paths are also served over HTTP.
pub const REDIRECT_ANNOTATION: &str = "castrum.internal/https-redirect";

/// In the system namespace. It exists while the blueprint has an `https` section.
pub const CONFIG_MAP: &str = "https-orders";
/// A list of [`HostProblem`].
pub const PROBLEMS_KEY: &str = "problems.json";

/// Reserved by IANA or ICANN, or in common private use.
const PRIVATE_TOP_LEVEL_DOMAINS: [&str; 11] =
    ["arpa", "corp", "example", "home", "internal", "invalid", "lan", "local", "localhost", "svc", "test"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostProblem {
    pub namespace: String,
    pub host: String,
    /// Names the host, the cause and the next step.
    pub message: String,
    /// Whether the host's certificate is in the last sixth of its lifetime, or has expired.
    pub is_expiring: bool,
    /// Whether the first order is under way, or the current certificate leaves time for further attempts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pending: bool,
}

pub fn is_lets_encrypt(server: &str) -> bool {
    server.contains(".api.letsencrypt.org/")
}

/// Why the CA at `server` cannot issue a certificate for `host`, and what to do about it.
pub fn unsupported_name(host: &str, server: &str) -> Option<&'static str> {
    let Some((_, top_level)) = host.rsplit_once('.') else {
        return Some("its name has no domain: use a full DNS name");
    };

    if host.starts_with('*') {
        Some("a wildcard cannot be validated over HTTP: name a TLS Secret, such as one from cert-manager")
    } else if is_lets_encrypt(server) && PRIVATE_TOP_LEVEL_DOMAINS.contains(&top_level) {
        Some(
            "a public CA issues none for a private name: name a TLS Secret, or a private CA in `https.server`",
        )
    } else {
        None
    }
}
