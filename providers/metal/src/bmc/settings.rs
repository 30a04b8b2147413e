//! The address of a server's BMC, and the login for it.

use std::net::IpAddr;

use castrum_model::names::Digest;
use castrum_provider::SecretRef;
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::Url;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ipmi;

pub(super) const DEFAULT_TIMEOUT_SECONDS: u16 = 30;

/// The `bmc` setting of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BmcSettings {
    /// `https://HOST/redfish/v1/Systems/ID` for Redfish, or `ipmi://HOST[:PORT]`. The path is optional if the BMC
    /// manages one system.
    #[schemars(pattern("^(https?|ipmi)://.+$"))]
    pub url: String,
    /// The BMC user.
    #[schemars(length(min = 1))]
    pub username: String,
    /// The BMC user's password. Written as `env:NAME` or `file:PATH`.
    pub password: SecretRef,
    /// Redfish only. The SHA-256 fingerprint of the BMC's certificate. Without it, the certificate must be signed by a
    /// CA that this machine trusts.
    #[schemars(pattern("^([0-9A-Fa-f]{2}:?){32}$"))]
    pub certificate_sha256: Option<String>,
    /// IPMI only. The cipher suite. By default, `ipmitool` asks the BMC.
    #[schemars(extend("enum" = [3, 8, 12, 17]))]
    pub cipher_suite: Option<u8>,
    /// How long to wait for the BMC's answer to one command.
    #[schemars(range(min = 1, max = 600), extend("default" = DEFAULT_TIMEOUT_SECONDS))]
    pub timeout_seconds: Option<u16>,
}

impl BmcSettings {
    /// Checks the rules that the schema cannot express. The error is a message for the blueprint's author.
    pub fn check(&self) -> Result<(), String> {
        self.checked_url().and(self.fingerprint()).map(drop)
    }

    /// IPMI needs `ipmitool`, and has no virtual media.
    pub fn is_ipmi(&self) -> bool {
        self.url.starts_with("ipmi:")
    }

    /// Whether both URLs name the same system, however they are spelled.
    pub fn has_same_url(&self, other: &Self) -> bool {
        let normalized = |settings: &Self| {
            let url = Url::parse(&settings.url).ok()?;
            let port = url.port_or_known_default().unwrap_or(ipmi::DEFAULT_PORT);
            Some(format!("{}:{port}{}", host(&url).to_lowercase(), url.path().trim_end_matches('/')))
        };
        normalized(self).is_some_and(|url| Some(url) == normalized(other))
    }

    pub(super) fn checked_url(&self) -> Result<Url, String> {
        // No message quotes the URL, because it may contain a password.
        let url = Url::parse(&self.url).map_err(|error| format!("`bmc.url` is not a valid URL: {error}"))?;
        let problem = match url.scheme() {
            _ if !url.username().is_empty() || url.password().is_some() => {
                "`bmc.url` must not contain credentials; use `bmc.username` and `bmc.password`"
            }
            _ if host(&url).is_empty() => "`bmc.url` has no host",
            "http" if !is_loopback(&url) => {
                "`bmc.url` must use `https`, because `http` would send the password unencrypted"
            }
            "http" | "ipmi" if self.certificate_sha256.is_some() => {
                "`bmc.certificateSha256` applies only to an `https` URL"
            }
            "http" | "https" if self.cipher_suite.is_some() => {
                "`bmc.cipherSuite` applies only to an `ipmi` URL"
            }
            "ipmi" if url.path().len() > 1 => "an `ipmi` URL has no path",
            "http" | "https" | "ipmi" => return Ok(url),
            _ => "`bmc.url` must start with `https://` or `ipmi://`",
        };
        Err(problem.to_owned())
    }

    pub(super) fn fingerprint(&self) -> Result<Option<Digest>, String> {
        let parsed =
            self.certificate_sha256.as_ref().map(|text| text.replace(':', "").to_lowercase().parse());
        parsed.transpose().map_err(|_| "`bmc.certificateSha256` must have 64 hexadecimal digits".to_owned())
    }
}

/// The host of `url`, without the brackets around an IPv6 address.
pub(super) fn host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

fn is_loopback(url: &Url) -> bool {
    host(url).parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// The host of the proxy that the environment selects for `url`. Only a TLS tunnel hides the password from a proxy.
pub(super) fn proxy_for(url: &Url) -> Option<String> {
    if url.scheme() != "https" || is_loopback(url) || host(url) == "localhost" {
        return None;
    }
    Matcher::from_env().intercept(&url.as_str().parse().ok()?)?.uri().host().map(str::to_owned)
}
